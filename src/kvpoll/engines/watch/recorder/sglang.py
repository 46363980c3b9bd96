"""Observes SGLang's Mooncake and NIXL backends. Nothing here runs in each step or reads a tensor.

SGLang's allocator keeps its page numbers on the GPU. So the watcher knows only the pages that
decode sends to prefill, which are in host memory by then.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import logging
import socket
import threading
import traceback
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Final

import numpy as np

from kvpoll.engines.sglang import hooks, releases
from kvpoll.engines.watch.recorder import statuses, used_names
from kvpoll.engines.watch.recorder.events import Sample
from kvpoll.engines.watch.recorder.recorder import (
    EngineChanged,
    NotWatchable,
    Recorder,
    call_note,
    observing,
    setting_up,
)
from kvpoll.engines.watch.recorder.sglang_events import SglangEvents, Target
from kvpoll.engines.watch.recording import Header
from kvpoll.spec.invariants.monitor import Recent
from kvpoll.spec.vocabulary import POLL_NUMBERS

logger = logging.getLogger(__name__)

FAILED: Final = POLL_NUMBERS["Failed"]
BOOTSTRAPPING: Final = POLL_NUMBERS["Bootstrapping"]
WAITING_FOR_INPUT: Final = POLL_NUMBERS["WaitingForInput"]

BACKENDS: Final = {"mooncake": "Mooncake", "nixl": "NIXL"}
FAKE_BACKEND: Final = f"{hooks.PACKAGE}.disaggregation.fake.conn"
COMPLETE_RESULTS: Final = (0, (True, False), None)
"""What the methods of ``hooks.WAIT_FOR_WRITE`` return after a success. One raises otherwise."""

BACKEND_LOGGER: Final = f"{hooks.PACKAGE}.disaggregation.common.conn"
REGISTERING: Final = ("register_to_bootstrap", "_register_topology_row")
LOOKING_UP: Final = hooks.LOOK_UP_PREFILL.rpartition(".")[2]

LAST_ERRORS: Final[dict[str, str]] = {}
"""By function of the backend: its last error. SGLang only logs why those above have failed."""

UNCHECKED: Final = (
    "the contents of KV pages",
    "late writes to window pages, Mamba state, aux rows, host memory and staging buffers",
    "who reuses wrong KV from decode's prefix cache",
)


def install() -> None:
    """Hook the backend of this process. Any problem is logged, and leaves the watcher off."""
    settings = import_module(f"{hooks.PACKAGE}.runtime_context").get_disagg()
    is_disaggregated = settings.disaggregation_mode != "null"
    _install(settings.disaggregation_transfer_backend if is_disaggregated else "a single server")


@functools.cache
def _install(backend: str) -> None:
    with setting_up(logger):
        if backend not in BACKENDS:
            raise NotWatchable(f"it watches the backends mooncake and nixl, and not {backend}")
        names = used_names.require(used_names.SGLANG, _version(), used_names.EVERY_BACKEND, backend)
        hooks.install_on_top(_points(backend, names))
        logging.getLogger(BACKEND_LOGGER).addFilter(_keep_error)
        # This comes last, so that the other hooks stay idle if one of them could not be applied.
        hooks.install_on_top({hooks.CREATE_MANAGER: functools.partial(_create_manager, backend)})
        hook = functools.partial(_thread_has_raised, threading.excepthook)
        hooks.PATCHES.replace(threading, hooks.THREAD_ERRORS, hook)


def _keep_error(record: logging.LogRecord) -> bool:
    if record.levelno >= logging.ERROR and record.funcName in (*REGISTERING, LOOKING_UP):
        with contextlib.suppress(Exception):  # An error in a filter would reach SGLang's code.
            LAST_ERRORS[record.funcName] = str(record.msg)
    return True


def _points(backend: str, names: set[str]) -> dict[str, hooks.Hook]:
    """Return the hooks. names: the full names of the internals that this release has."""
    point = functools.partial(observing, lambda: Rank.here)
    points: dict[str, hooks.Hook] = {
        hooks.CREATE_SENDER: point(after=Rank.sender_created),
        hooks.CREATE_RECEIVER: point(after=Rank.receiver_created),
        hooks.LOOK_UP_PREFILL: point(after=Rank.looked_up),
        hooks.SEND_METADATA[backend]: point(before=Rank.publishes),
        hooks.RELEASE_KV: point(before=Rank.releases),
        hooks.TAKE_CHUNK: point(after=Rank.took_chunk),
        hooks.RUN_BOOTSTRAP: functools.partial(_run_bootstrap, backend),
    }
    for name in hooks.WAIT_FOR_WRITE[backend]:
        if f"{hooks.PACKAGE}.{name}" in names:
            points[name] = point(before=Rank.writes, after=Rank.wrote, raised=Rank.write_has_raised)
    return points


class Rank:
    """Observes one KV manager. The notes get the arguments of the function that they observe."""

    here: ClassVar[Rank | None] = None
    """The rank of this process."""

    def __init__(self, manager: Any, backend: str) -> None:
        self._manager = manager
        self._is_prefill = manager.disaggregation_mode.value == "prefill"
        header = Header(
            node=f"{manager.local_ip}:{manager.rank_port}",
            role="prefill" if self._is_prefill else "decode",
            engine=_engine(),
            connector=BACKENDS[backend],
            server=_server_name(manager.server_args),
            position=_position(manager),
            unchecked=UNCHECKED,
        )
        # With decode context parallelism, the ranks of a TP group may have different pages.
        is_shared = getattr(manager, "dcp_size", 1) == 1
        share = (manager.attn_tp_rank, manager.attn_tp_size) if is_shared else (0, 1)
        events = SglangEvents(header.node, "sender" if self._is_prefill else "receiver", share)
        self.recorder = Recorder(header, events, logger)
        self._failing_lookups: Recent[str, None] = Recent()
        for function in REGISTERING:
            if message := LAST_ERRORS.pop(function, None):
                self.recorder.add(SglangEvents.unregistered, message)
        _require_own_table(manager)
        table = statuses.observed(manager.request_status, self._status_changes)
        hooks.PATCHES.replace(manager, hooks.STATUS_TABLE, table)

    def sender_created(self, _: object, queue: Any, req: Any, *args: Any, **kwargs: Any) -> None:
        self._sample(queue)
        # SGLang 0.5 makes no sender for a prompt that is too long.
        if sender := getattr(req, "disagg_kv_sender", None):
            self._opened(sender, req, bootstrap="")

    def receiver_created(self, entry: Any, queue: Any, *args: Any, **kwargs: Any) -> None:
        self._sample(queue)
        receiver = entry.kv_receiver
        hooks.PATCHES.replace(receiver, hooks.RECEIVER_KEY, id(entry.req))
        self._opened(receiver, entry.req, getattr(receiver, "bootstrap_addr", ""))

    def _sample(self, queue: Any) -> None:
        """The manager does not know its scheduler, so this waits for the first request."""
        if self.recorder.sample is None:
            self.recorder.sample = functools.partial(_sample_of, queue.scheduler)

    def _opened(self, transfer: Any, req: Any, bootstrap: str) -> None:
        room = req.bootstrap_room
        poll = self._manager.request_status.get(room)
        # Warm-up requests and health checks get a fake transfer.
        if poll is not None and type(transfer).__module__ != FAKE_BACKEND:
            cause = self._manager.failure_records.get(room) if poll == FAILED else None
            self.recorder.add(SglangEvents.opened, room, poll, id(req), req.rid, bootstrap, cause)

    def looked_up(
        self, is_known: bool, manager: Any, bootstrap_addr: str, *args: Any, **kwargs: Any
    ) -> None:
        if not is_known:
            self._failing_lookups.remember(bootstrap_addr, None)
            error = LAST_ERRORS.pop(LOOKING_UP, "")
            message = f"Could not fetch prefill parallel info from {bootstrap_addr}: {error}"
            self.recorder.add(SglangEvents.looked_up, bootstrap_addr, message)
        elif bootstrap_addr in self._failing_lookups:
            del self._failing_lookups[bootstrap_addr]
            self.recorder.add(SglangEvents.looked_up, bootstrap_addr, None)

    def _status_changes(self, room: int, poll: int | None) -> None:
        recorder = self.recorder
        try:
            # A new room is recorded together with its request.
            if poll == BOOTSTRAPPING:
                return
            if poll is None:
                recorder.add(SglangEvents.cleared, room)
            elif poll == FAILED:
                cause = self._manager.failure_records.get(room)
                recorder.add(SglangEvents.stored, room, poll, cause)
            elif poll == WAITING_FOR_INPUT and self._is_prefill:
                recorder.add(SglangEvents.addressed, room, self._targets(room))
            else:
                recorder.add(SglangEvents.stored, room, poll, None)
        except Exception as error:
            recorder.fail(error)

    def _targets(self, room: int) -> list[Target]:
        # This copies the values in one step, because other threads change the table.
        infos = list(self._manager.transfer_infos.get(room, {}).values())
        return [
            (info.endpoint, info.dst_port, info.dst_aux_index)
            for info in infos
            if not info.is_dummy
        ]

    def publishes(
        self, receiver: Any, kv_indices: Any, aux_index: int, *args: Any, **kwargs: Any
    ) -> None:
        key = getattr(receiver, "kvpoll_watch_key", None)
        peers = [
            (info["rank_ip"], info["rank_port"])
            for info in receiver.bootstrap_infos or ()
            if not info["is_dummy"]
        ]
        # With staging, prefill writes to a buffer, and not to these pages.
        is_target = isinstance(kv_indices, np.ndarray) and not receiver.require_staging
        pages = kv_indices.copy() if is_target else None
        size_bytes = 0 if pages is None else pages.nbytes
        count = len(kv_indices)
        size = (count * self._manager.kv_args.page_size, count * self._manager.kv_item_lens_sum)
        self.recorder.add(
            SglangEvents.published, key, pages, int(aux_index), peers, size, size_bytes=size_bytes
        )

    def releases(self, req: Any, *args: Any, **kwargs: Any) -> None:
        if not self._is_prefill:
            self.recorder.add(SglangEvents.released, id(req))

    def took_chunk(self, chunk: Any, *args: Any, **kwargs: Any) -> None:
        if chunk is not None:
            targets = self._targets(chunk.room)
            thread = threading.get_ident()
            self.recorder.add(
                SglangEvents.dequeued, thread, chunk.room, targets, chunk.is_last_chunk
            )

    def writes(self, *args: Any, **kwargs: Any) -> None:
        # The last argument lists what is written or awaited.
        if args[-1]:
            self.recorder.add(SglangEvents.posted, threading.get_ident())

    def wrote(self, result: object, *args: Any, **kwargs: Any) -> None:
        self.recorder.add(SglangEvents.settled, threading.get_ident(), result in COMPLETE_RESULTS)

    def write_has_raised(self) -> None:
        self.recorder.add(SglangEvents.settled, threading.get_ident(), False)

    def thread_has_raised(self, raised: threading.ExceptHookArgs) -> None:
        frames = [
            frame.f_code
            for frame, _ in traceback.walk_tb(raised.exc_traceback)
            if "disaggregation" in Path(frame.f_code.co_filename).parts
        ]
        if frames:
            # The error's text is left out, because it could quote a request.
            cause = f"{raised.exc_type.__name__} in {frames[-1].co_name}"
            self.recorder.add(SglangEvents.loop_ended, frames[0].co_name, cause)


def _sample_of(scheduler: Any) -> Sample:
    # With overlap, the GPU still runs the last batch. Only a pipeline has micro-batches.
    batches = (scheduler.cur_batch_for_debug, scheduler.last_batch, *getattr(scheduler, "mbs", ()))
    is_running = any(batch is not None for batch in batches)
    return Sample(scheduler.forward_ct, is_running, releases.is_paused(scheduler))


def _require_own_table(manager: Any) -> None:
    """Raise EngineChanged unless the status table can be replaced.

    A plain dict is observed through a copy. Whoever kept the original would never see a change.
    """
    table = manager.request_status
    if isinstance(table, dict) and len(gc.get_referrers(table)) > 1:
        raise EngineChanged("the manager shares its table request_status with another object")


def _create_manager(
    backend: str, original: Callable[..., object], /, *args: Any, **kwargs: Any
) -> object:
    result = original(*args, **kwargs)
    with setting_up(logger):
        if Rank.here is not None:  # The server has switched its role.
            Rank.here.recorder.close()
        Rank.here = Rank(args[0], backend)
        Rank.here.recorder.start()
        logger.info("kvpoll watch records this rank in %s", Rank.here.recorder.files.folder)
    return result


def _thread_has_raised(earlier: Callable[..., object], raised: threading.ExceptHookArgs) -> None:
    if Rank.here is not None:
        call_note(Rank.thread_has_raised, Rank.here, raised)
    earlier(raised)


def _run_bootstrap(
    backend: str, original: Callable[..., object], /, *args: Any, **kwargs: Any
) -> object:
    """Start a recording when the bootstrap server ends. It has no other event to record."""
    result = original(*args, **kwargs)
    with setting_up(logger):
        address = f"{socket.gethostname()}:{args[0].port}"
        header = Header(
            node=address,
            role="bootstrap",
            engine=_engine(),
            connector=BACKENDS[backend],
            server=address,
        )
        recorder = Recorder(header, SglangEvents(address, "sender"), logger)
        cause = f"nothing listens on port {args[0].port}"
        recorder.add(SglangEvents.loop_ended, "bootstrap server", cause)
        recorder.start()
    return result


def _engine() -> str:
    return f"SGLang {_version()}"


def _version() -> str:
    return str(import_module("sglang").__version__)


def _server_name(server_args: Any) -> str:
    if server_args.nnodes > 1:
        return str(server_args.dist_init_addr)
    return f"{socket.gethostname()}:{server_args.port}"


def _position(manager: Any) -> str:
    axes = {
        "dp": (
            max(manager.system_dp_rank, manager.attn_dp_rank),
            max(manager.system_dp_size, manager.attn_dp_size),
        ),
        "pp": (manager.pp_rank, manager.pp_size),
        "cp": (manager.attn_cp_rank, manager.attn_cp_size),
        "tp": (manager.attn_tp_rank, manager.attn_tp_size),
    }
    return "/".join(f"{axis}{index}" for axis, (index, size) in axes.items() if size > 1)
