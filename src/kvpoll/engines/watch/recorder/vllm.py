"""Observes vLLM's NixlConnector in the scheduler's process, and reports wrong KV at once."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Final, NamedTuple

from kvpoll.engines.vllm import releases
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder import files, used_names, vllm_metrics
from kvpoll.engines.watch.recorder.events import Sample
from kvpoll.engines.watch.recorder.recorder import (
    NotWatchable,
    Recorder,
    folder,
    observing,
    setting_up,
)
from kvpoll.engines.watch.recorder.vllm_blocks import Blocks, Filled, Unloaded
from kvpoll.engines.watch.recorder.vllm_events import VllmEvents
from kvpoll.spec.invariants.monitor import Recent

logger = logging.getLogger("vllm.kvpoll.watch")

OBSERVED: Final = "NixlPullConnectorScheduler"
ROLES: Final[dict[str, recording.Role]] = {"kv_producer": "prefill", "kv_consumer": "decode"}
UNCHECKED: Final = (
    "the contents of KV blocks, and which of prefill's blocks a read takes",
    "who reuses wrong KV from decode's prefix cache",
)

READ_TWICE: Final = Unloaded(recording.SPENT_LEASE, "prefill frees its blocks after the first read")
TWO_PROMPTS: Final = Unloaded(
    recording.SHARED_LEASE, "a request with another prompt reads the same blocks"
)

RACING_REPORTS: Final = 1
"""A read that ends at most so many reports after another may have ended before the lease did."""

READ_ERRORS: Final = {
    "num_failed_handshakes": recording.HANDSHAKE_FAILED,
    "num_declined_expired_reads": recording.READ_DECLINED,
    "num_failed_transfers": recording.READ_FAILED,
}
"""The workers' statistics that tell why a read has failed. They name no request."""

READ_ERROR_S: Final = 5.0
"""Such a count explains the reads that are reported as failed within this time."""

DIGESTED_TOKENS: Final = 16

Lease = tuple[str, str, str]
"""The engine that holds a lease, its request there, and its first deadline."""


@functools.cache
def install() -> None:
    """Hook the creation of a scheduler and of the metrics, once. Any problem is logged."""
    with setting_up(logger):
        used_names.require(used_names.VLLM, releases.version(), used_names.EVERY_BACKEND)
        scheduler_class = import_module("vllm.v1.core.sched.scheduler").Scheduler
        metrics = import_module("vllm.distributed.kv_transfer.kv_connector.v1.metrics")
        PATCHES.around(metrics.KVConnectorProm, "KVConnectorProm.__init__", _create_metrics)
        PATCHES.around(scheduler_class, "Scheduler.__init__", _create_scheduler)
        manager = import_module("vllm.v1.engine.utils").CoreEngineProcManager
        PATCHES.around(manager, "CoreEngineProcManager.shutdown", _shut_down)


def _shut_down(original: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    """Record the exit of the engines. By default vLLM kills them before they could do that."""
    wall_s = time.time()
    running = []
    with contextlib.suppress(Exception):  # Without the record, the checker reports a silent rank.
        running = [process.pid for process in args[0].processes if process.is_alive()]
    result = original(*args, **kwargs)
    for pid in running:
        with contextlib.suppress(Exception):
            files.record_exit(folder(), pid, wall_s)
    return result


def _create_metrics(original: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    result = original(*args, **kwargs)
    with setting_up(logger):
        _, config, _, labels_by_engine = (*args, *kwargs.values())
        vllm_metrics.export(config, list(labels_by_engine))
    return result


def _create_scheduler(original: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    result = original(*args, **kwargs)
    with setting_up(logger):
        vllm_metrics.remove_predecessor(args[0].vllm_config)
        _observed_in(args[0])  # Only then is NixlConnector loaded, with what it inherits.
        used_names.require(used_names.VLLM, releases.version(), "nixl")
        watcher = Watcher(args[0])
        watcher.recorder.start()
        logger.info("kvpoll watch records this engine in %s", watcher.recorder.files.folder)
        for unchecked in watcher.blocks.unchecked:
            logger.warning("kvpoll watch does not check %s", unchecked)
    return result


def _schedulers_of(connector: Any) -> Iterator[Any]:
    """Yield the scheduler side of a connector, or of each member of a MultiConnector."""
    yield getattr(connector, "connector_scheduler", None)
    for member in getattr(connector, "_connectors", ()):
        yield from _schedulers_of(member)


def _observed_in(scheduler: Any) -> Any:
    """Return NixlConnector's scheduler side. Raises NotWatchable."""
    for side in _schedulers_of(scheduler.connector):
        if any(base.__name__ == OBSERVED for base in type(side).__mro__):
            return side
    name = type(scheduler.connector).__name__ if scheduler.connector else "no connector"
    raise NotWatchable(f"it watches NixlConnector, and this server has {name}")


@dataclass(slots=True, eq=False)
class Load:
    """A request that names a lease, until its first step.

    is_asked: its parameters tell the connector to read.
    filled, targets, tokens: its blocks, and what it reads into them, once its read is planned.
    is_loaded: its read has succeeded.
    misuse: what is wrong with its use of the lease, if anything is.
    """

    request: Any
    lease: Lease
    is_asked: bool
    filled: list[Filled] | None = None
    targets: Any = ()
    tokens: int = 0
    is_loaded: bool = False
    misuse: Unloaded | None = None

    def comes_after(self, request_id: str) -> None:
        """Note that this read overlaps one of that request, which has ended the lease first."""
        # The samples of one request share a lease by design, and read it at about one time.
        if _parent_of(request_id) != _parent_of(self.request.request_id):
            self.misuse = self.misuse or READ_TWICE


class Spent(NamedTuple):
    """The first read of a lease that has ended: its request, and the number of that report."""

    request_id: str
    report: int


class Watcher:
    """Observes one scheduler. The notes get the arguments of the method that they observe."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._observed = _observed_in(scheduler)
        self.blocks = Blocks(scheduler)
        self._lease_s = min(self._observed._kv_lease_duration, self._observed.decoder_kv_blocks_ttl)
        self._loads: Recent[str, Load] = Recent()
        # The requests that were aborted during their read.
        self._left: Recent[str, Load] = Recent()
        self._leased_s: Recent[str, float] = Recent()
        # By lease: the first request that waits to use it.
        self._first_loads: Recent[Lease, Load] = Recent()
        self._spent_leases: Recent[Lease, Spent] = Recent()
        self._reports = 0
        self._reported_s = time.monotonic()
        # The reads that were planned since the workers' last report.
        self._just_planned: list[Load] = []
        # The requests that a failed read has ended since then.
        self._failed: list[str] = []
        self._read_error = (recording.READ_FAILED, 0.0)
        self._config = scheduler.vllm_config
        self._create_recorder()
        points = {
            "on_new_request": observing(self._self, after=Watcher.arrived),
            "update_state_after_alloc": observing(self._self, after=Watcher.allocated),
            "update_connector_output": observing(self._self, before=Watcher.reported),
            "request_finished": observing(self._self, after=Watcher.finished),
        }
        if hasattr(self._observed, "checkpoint_restore"):
            points["checkpoint_prepare"] = observing(self._self, after=Watcher.suspended)
            points["checkpoint_restore"] = observing(self._self, after=Watcher.restored)
        for name, hook in points.items():
            PATCHES.around(self._observed, f"{OBSERVED}.{name}", hook)

    def _self(self) -> Watcher:
        return self

    def _create_recorder(self) -> None:
        header = self._header(self._config)
        self.recorder = Recorder(header, VllmEvents(header.node), logger)
        self._counts = vllm_metrics.Counts(self._config, header)
        self.recorder.after_flush = self._counts.write
        self.recorder.sample = self._sample

    def _sample(self) -> Sample:
        scheduler = self._scheduler
        is_running = bool(scheduler.running)
        # Under PAUSED_NEW, the running requests are still finished.
        state = scheduler.pause_state.name
        is_paused = state == "PAUSED_ALL" or (state != "UNPAUSED" and not is_running)
        return Sample(scheduler.current_step, is_running, is_paused)

    def suspended(self, *args: Any, **kwargs: Any) -> None:
        # Several copies of a checkpoint may be restored, and they must not share a file.
        self.recorder.close()

    def restored(self, *args: Any, **kwargs: Any) -> None:
        self.recorder.close()
        self._create_recorder()
        self.recorder.start()

    def _header(self, config: Any) -> recording.Header:
        parallel = config.parallel_config
        has_dp = parallel.data_parallel_size > 1 or parallel.data_parallel_index > 0
        return recording.Header(
            node=str(self._observed.engine_id),
            role=ROLES.get(config.kv_transfer_config.kv_role, "both"),
            engine=f"vLLM {releases.version()}",
            connector="NixlConnector",
            pulls=True,
            recomputes=bool(self._scheduler.recompute_kv_load_failures),
            server=vllm_metrics.server_name(config),
            position=f"dp{parallel.data_parallel_index}" if has_dp else "",
            unchecked=(*UNCHECKED, *self.blocks.unchecked),
        )

    def arrived(self, _: None, request: Any, *args: Any, **kwargs: Any) -> None:
        params = request.kv_transfer_params
        if not params or not params.get("remote_block_ids"):
            if not _lacks_parameters(request):
                self.recorder.add(VllmEvents.queued, request.request_id)
            elif request.max_tokens > 1:
                digests = _digests(request.prompt_token_ids, is_shortened=True)
                self.recorder.add(VllmEvents.unpaired, request.request_id, "decode", digests)
            return
        engine = str(params.get("remote_engine_id"))
        remote_id = str(params.get("remote_request_id"))
        self.recorder.add(VllmEvents.arrived, request.request_id, engine, remote_id)
        if request.abort_immediately:
            self.recorder.add(VllmEvents.ended, request.request_id, recording.GIVEN_BACK)
            return
        lease = (engine, remote_id, str(params.get("remote_blocks_expiry_time")))
        is_asked = bool(params.get("do_remote_prefill") or params.get("do_remote_decode"))
        load = Load(request, lease, is_asked)
        self._loads.remember(request.request_id, load)
        first = self._first_loads.get(lease)
        if first is None:
            self._first_loads.remember(lease, load)
        elif first.request.prompt_token_ids != request.prompt_token_ids:
            # The lease holds one of the two prompts, and decode cannot know which.
            first.misuse = load.misuse = TWO_PROMPTS

    def allocated(
        self,
        _: None,
        request: Any,
        blocks: Any,
        num_external_tokens: int,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        """vLLM allocates once before the read, and once more for the first step."""
        request_id = request.request_id
        load = self._loads.get(request_id)
        if load is None:
            return
        planned = self._observed._reqs_need_recv.get(request_id)
        if load.filled is None and num_external_tokens and planned:
            load.targets = planned[1]
            load.tokens = num_external_tokens
            load.filled = self.blocks.filled(request_id, load.targets)
            if load.lease in self._spent_leases:
                load.misuse = load.misuse or READ_TWICE
            self._just_planned.append(load)
            self.recorder.add(VllmEvents.reads, request_id)
            return
        self._forget(load)
        if load.filled is None:
            self.recorder.add(VllmEvents.ended, request_id, self._why_unread(load))
        elif load.is_loaded and request.num_computed_tokens:
            self._conclude(request_id, load.misuse or self.blocks.unloaded(request, load.filled))
        else:
            self.recorder.add(VllmEvents.ended, request_id, recording.READ_FAILED)

    def _why_unread(self, load: Load) -> str:
        """Return why a request has got its blocks without a read."""
        request = load.request
        stats = request.prefill_stats
        # The lease of a conversation's last turn holds only the beginning of the prompt.
        leased = request.kv_transfer_params.get("remote_num_tokens") or stats.num_prompt_tokens
        computed = min(leased, stats.num_prompt_tokens) - stats.num_cached_tokens
        supplied = stats.num_external_cached_tokens
        # Even after a full hit, decode computes the last block.
        if stats.num_cached_tokens and computed <= max(self._scheduler.block_size, supplied):
            return recording.NEEDED_NO_KV
        if supplied:
            return recording.OTHER_CONNECTOR
        if releases.skips_loads(request):
            return recording.PROMPT_LOGPROBS
        if not load.is_asked:
            return recording.LOAD_NOT_ASKED
        if computed < self._observed.kv_recompute_threshold:
            return recording.BELOW_THRESHOLD
        # Some models load only whole blocks, and NixlConnector counts no prompt_embeds.
        is_loadable = computed > self._scheduler.block_size and request.prompt_token_ids
        if not is_loadable or getattr(self._scheduler, "aux_output_connector", None):
            return recording.NOT_LOADABLE
        return recording.LOAD_SKIPPED

    def _forget(self, load: Load) -> None:
        del self._loads[load.request.request_id]
        if self._first_loads.get(load.lease) is load:
            del self._first_loads[load.lease]

    def _conclude(self, request_id: str, wrong: Unloaded | None) -> None:
        self._counts.checked += 1
        if wrong is None:
            self.recorder.add(VllmEvents.runs, request_id, None, "")
            return
        self._counts.wrong += 1
        self.recorder.add(VllmEvents.runs, request_id, wrong.what, wrong.found)
        text = "kvpoll watch: request %r may decode from wrong %s: %s"
        logger.error(text, request_id, wrong.what, wrong.found)

    def reported(self, output: Any) -> None:
        self._reports += 1
        if output.kv_connector_stats is not None:
            self._note_read_errors(output.kv_connector_stats)
        if output.finished_recving:
            self._end_reads(output)
        if output.finished_sending:
            self._end_leases(output)
        while self._failed:
            request_id = self._failed.pop()
            self._fail(request_id)
            self.recorder.add(VllmEvents.ended, request_id)
        self._just_planned.clear()
        self._reported_s = time.monotonic()

    def _note_read_errors(self, stats: Any) -> None:
        for key, cause in READ_ERRORS.items():
            if _count(stats, key):
                self._read_error = (cause, time.monotonic())
                return

    def _end_reads(self, output: Any) -> None:
        step_s = time.monotonic() - self._reported_s if self._scheduler.running else 0.0
        for request_id in output.finished_recving:
            if left := self._left.pop(request_id, None):
                is_complete = not _has_failed(request_id, left, output)
                self.recorder.add(VllmEvents.read, request_id, is_complete)
            load = self._loads.get(request_id)
            if load is None or load.filled is None:
                continue
            load.is_loaded = not _has_failed(request_id, load, output)
            if load.is_loaded:
                self._spend_lease(load)
                size_bytes = self.blocks.size_bytes(load.targets)
                self.recorder.add(VllmEvents.sized, request_id, load.tokens, size_bytes, step_s)
                self.recorder.add(VllmEvents.read, request_id, True)
            else:
                self._fail(request_id)

    def _fail(self, request_id: str) -> None:
        cause, noted_s = self._read_error
        if time.monotonic() > noted_s + READ_ERROR_S:
            cause = recording.READ_FAILED
        self.recorder.add(VllmEvents.read, request_id, False, cause)

    def _spend_lease(self, load: Load) -> None:
        """Note that a read has ended its lease, and which of the reads beside it come too late."""
        request_id = load.request.request_id
        spent = self._spent_leases.get(load.lease)
        if spent is None:
            self._spent_leases.remember(load.lease, Spent(request_id, self._reports))
        elif self._reports > spent.report + RACING_REPORTS:
            load.comes_after(spent.request_id)
        for other in self._just_planned:
            if other.lease == load.lease and load not in self._just_planned:
                other.comes_after(request_id)

    def _end_leases(self, output: Any) -> None:
        now_s = time.monotonic()
        ages_s = {
            request_id: now_s - self._leased_s.pop(request_id)
            for request_id in output.finished_sending
            if request_id in self._leased_s
        }
        old = {request_id for request_id, age_s in ages_s.items() if age_s >= self._lease_s}
        # Each worker reports only how many leases have expired in a step, and not which. Heartbeats
        # may have kept some of the old ones until they were read.
        expiries = _count(output.kv_connector_stats, "num_kv_expired_reqs") if old else 0
        have_all_expired = expiries > (len(old) - 1) * self._config.parallel_config.world_size
        for request_id in ages_s:
            has_expired = (have_all_expired or None) if expiries and request_id in old else False
            self.recorder.add(VllmEvents.lease_ended, request_id, has_expired)

    def finished(
        self, result: tuple[bool, object], request: Any, *args: Any, **kwargs: Any
    ) -> None:
        request_id = request.request_id
        load = self._loads.get(request_id)
        # With the policy "fail", vLLM ends the request first, and then reports its read.
        if load and (load.filled is None or request.status.name != "FINISHED_ERROR"):
            self._forget(load)
            if load.filled is not None and not load.is_loaded:
                self._left.remember(request_id, load)
            self.recorder.add(VllmEvents.left, request_id)
        elif load:
            self._forget(load)
            self._failed.append(request_id)
        keeps_blocks, _ = result
        if keeps_blocks:
            self._leased_s.remember(request_id, time.monotonic())
            self.recorder.add(VllmEvents.leased, request_id, _digests(request.prompt_token_ids))
        elif (request.kv_transfer_params or {}).get("do_remote_decode"):
            is_aborted = request.status.name == "FINISHED_ABORTED"
            cause = recording.ABORTED if is_aborted else recording.NEEDED_NO_KV
            self.recorder.add(VllmEvents.not_leased, request_id, cause)
        elif request.max_tokens == 1:
            digests = _digests(request.prompt_token_ids)
            self.recorder.add(VllmEvents.unpaired, request_id, "prefill", digests)


def _lacks_parameters(request: Any) -> bool:
    params = request.kv_transfer_params or {}
    return not (params.get("do_remote_decode") or params.get("remote_block_ids"))


def _digests(tokens: list[int] | None, is_shortened: bool = False) -> tuple[int, ...]:
    """Return ``Prompted.digests``. For some models, prefill drops the last token."""
    if not tokens:
        return ()
    lengths = (len(tokens), len(tokens) - 1) if is_shortened else (len(tokens),)
    return tuple(
        hash((length, *tokens[: length : length // DIGESTED_TOKENS + 1])) % (1 << 24)
        for length in lengths
    )


def _parent_of(request_id: str) -> str:
    """Return the id of the request that a sample belongs to. vLLM puts its index before that."""
    index, _, parent = request_id.partition("_")
    return parent if index.isdigit() else request_id


def _has_failed(request_id: str, load: Load, output: Any) -> bool:
    if request_id in output.failed_recving:
        return True
    invalid = output.invalid_block_ids
    return bool(invalid) and any(not invalid.isdisjoint(group) for group in load.targets)


def _count(stats: Any, key: str) -> int:
    """Return a count in the statistics of a step, or in those of a MultiConnector's members."""
    data = getattr(stats, "data", stats)
    if not isinstance(data, dict):
        return 0
    if key in data:
        return len(data[key])
    return sum(_count(member, key) for member in data.values() if not isinstance(member, list))
