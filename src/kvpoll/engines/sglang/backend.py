"""kvpoll as a KV-transfer backend of SGLang, which needs no change for it (``docs/sglang.md``).

SGLang's scheduler makes one manager, which owns the endpoint, and for each request a sender on
prefill or a receiver on decode (``transfers``). The protocol's decisions are made in
``statemachine``.

Rules that no signature of SGLang shows:

* its scheduler calls all of this between two steps, so nothing may wait for a peer; and whatever is
  raised ends the server, but for ``failure_exception``, which has to raise;
* when any rank polls Failed, it answers the client and frees the request's pages on all ranks;
  ``quarantine`` postpones the second part until every rank has finished with them;
* after Success it decodes from the pages and frees them itself; ``clear`` comes long before;
* it does not pass a request's prompt to the sender or receiver, so a hook on their creation does;
* prefill's metadata row, a piece of each of several buffers, is written when the last pages are
  sent, and decode reads its own as soon as it polls Success.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

import torch
import torch.distributed as dist
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.disaggregation.base.conn import BaseKVBootstrapServer, BaseKVManager
from sglang.srt.environ import envs
from sglang.srt.runtime_context import (
    get_device,
    get_disagg,
    get_exec,
    get_memory,
    get_observability,
    get_parallel,
    get_serving,
)

from kvpoll.engines import identity, options, readiness, recipes
from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import (
    caches,
    dynamo,
    health,
    hooks,
    recompute,
    releases,
    retraction,
    timeouts,
)
from kvpoll.engines.sglang.admission import Admission
from kvpoll.engines.sglang.causes import Causes
from kvpoll.engines.sglang.endings import Endings
from kvpoll.engines.sglang.groups import STATES
from kvpoll.engines.sglang.openings import Openings
from kvpoll.engines.sglang.quarantine import Quarantine
from kvpoll.engines.sglang.streams import Streams
from kvpoll.engines.sglang.transfers import Receiver, Sender, Transfer
from kvpoll.engines.sglang.updates import Updates
from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint
from kvpoll.runtime.bootstrap.client import checked_address
from kvpoll.runtime.operations.metrics_export import Exporter, snapshot
from kvpoll.runtime.system import logs
from kvpoll.runtime.system.addresses import Address, advertised, parse_address
from kvpoll.runtime.transports.gpu.cuda_device import selector
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import BAD_REQUEST
from kvpoll.statemachine.mapping import Sizes

if TYPE_CHECKING:
    from kvpoll.engines.sglang.stages import Stages

logger = logging.getLogger(__name__)

VARIABLE: Final = recipes.VARIABLE
"""The environment variable that holds the options as JSON. SGLang has no setting for a backend's
options.
"""

EXPORT_S: Final = 1.0
"""The interval at which metrics are copied to SGLang's."""

ROW_ROOM_MAX: Final = 2**63 - 1

WORKAROUNDS: Final = {
    "block_scale": " (use a --kv-cache-dtype without block scales, such as fp8_e4m3)",
    "draft_ring": " (leave out --speculative-dflash-draft-kv-ring)",
}
"""How to avoid some of the state components that are refused."""


class Manager(BaseKVManager):
    """The endpoint of one scheduler, and the memory that SGLang gives it.

    prefill_dp: the DP rank that the request names whose sender or receiver is being created.
    copies: on a GPU, the thread that waits for page numbers, so that the scheduler need not.
    unreleased: transfers whose release has raised.
    """

    deferred_bootstrap = None
    enable_all_cp_ranks_for_transfer = False
    kv_shard_size = 1
    rows: caches.Rows

    def __init__(
        self,
        args: Any,
        disaggregation_mode: Any,
        server_args: Any,
        is_mla_backend: bool | None = False,
    ) -> None:
        _check(args)
        self.kv_args = args
        self.is_hybrid_mla_backend = args.is_hybrid_mla_backend
        self.prefill_info_table = _AnyPrefill()
        self.prefill_dp: int | None = None
        self.causes = Causes()
        self.unreleased = deque[Transfer]()
        self._has_prefix_cache = get_disagg().disaggregation_decode_enable_radix_cache
        (given, warnings), parallel = _read_recipe(), get_parallel()
        for warning in () if parallel.attn_tp_rank else warnings:
            logger.warning("%s", warning)
        is_mla = bool(is_mla_backend or args.is_hybrid_mla_backend)
        model = ModelConfig.from_server_args(server_args)
        _check_features(args, server_args, model, given)
        self.weights = caches.weights_of(args, server_args, model, given)
        self.updates = Updates(self.weights, self._before_update, self._after_update)
        self.updates.name(getattr(get_serving(), "weight_version", None))
        self._has_new_adapters = bool(server_args.enable_lora or server_args.lora_paths)
        pool, self.pages = caches.adopt(args, server_args, model, given, is_mla)
        # it has the same cache as the first one, which sends
        self.is_dummy_cp_rank = parallel.attn_cp_rank > 0
        on_cpu = get_device().device == "cpu"
        self.copies = (
            None
            if on_cpu
            else ThreadPoolExecutor(1, "kvpoll page numbers", selector(pool.regions()))
        )
        self.recomputes = ThreadPoolExecutor(recompute.AT_ONCE, "kvpoll recompute")
        self.group = _scheduler_group()
        self.quarantine = Quarantine(self.group)
        self.endings = Endings(self.quarantine.user_of)
        self.stages = _stages(self.group)
        self.streams = Streams()
        has_request_state = any(each.value == "c128_state" for each in args.state_types)
        has_host_cache = getattr(server_args, "enable_hierarchical_cache", False)
        waits = self.streams.hooks(disaggregation_mode.value, has_host_cache, has_request_state)
        hooks.install(
            self._hooks() | waits | _retraction_hooks(args, server_args, disaggregation_mode.value)
        )
        first = parallel.world_group.broadcast_object(_of_first_rank(given), src=0)
        epoch, machine, name, port, address, board = first
        options.check_node(given, machine)
        place = _place(args, epoch)
        self.endpoint: Any
        if disaggregation_mode.value == "prefill":
            settings = options.settings(given, pool, bootstrap=address, place=place)
            self.endpoint = PrefillEndpoint(replace(settings, http_port=port))
        else:
            self.endpoint = DecodeEndpoint(options.settings(given, pool, name=name, place=place))
        self.openings = Openings(self.endpoint)
        self.endings.endpoint = self.endpoint
        self.weights.on_uncompared = self.endpoint.metrics.uncompared.update
        self._admission = Admission(
            self.quarantine.watched, self.endpoint.profile.number("admission_timeout_s")
        )
        self._start_reporting(given, place, board)
        logger.info(
            "%s moves KV: %d pages of %d tokens",
            self.endpoint.node,
            pool.layout.pages,
            args.page_size,
        )

    def _start_reporting(
        self, given: dict[str, Any], place: options.Place, board: str | None
    ) -> None:
        """Connect the endpoint to the log, the readiness board and the metrics. Raises BadInput."""
        # SGLang has a line for each request already
        logging.getLogger(logs.NAME).setLevel(logging.WARNING)
        self.admin = options.begin([self.endpoint], given, place)
        if board:
            readiness.report([self.endpoint], given, place, parse_address(board))
        elif "ready_port" in given:
            raise BadInput(
                "ready_port: SGLang's main process has not started this scheduler; "
                "use metrics_port instead"
            )
        if get_observability().enable_metrics:
            threading.Thread(
                target=self._export_metrics, name="kvpoll metrics", daemon=True
            ).start()

    def register_to_bootstrap(self) -> None:
        """No-op: the endpoint registers by itself, and again after a restart of the server."""

    def should_verify_kv_checksum(self, bootstrap_addr: str) -> bool:
        """Checksums cannot be compared: prefill's covers the whole prompt, decode's only what it
        had not cached.
        """
        return not self._has_prefix_cache

    def submit_prefill_recompute(self, kv_receiver: Receiver, payload: dict[str, Any]) -> None:
        """Have prefill compute a retracted request again. Every rank is called, and the first one
        asks for all.
        """
        if (
            isinstance(kv_receiver, Receiver)
            and not self.endpoint.settings.tp
            and not self.endpoint.settings.pp
        ):
            with kv_receiver.failing_on_error():
                self.recomputes.submit(
                    recompute.recompute, kv_receiver, payload, self.endpoint.host.profile
                )

    def _export_metrics(self) -> None:
        exporter = Exporter()
        while True:
            with logged("exporting metrics"):
                exporter.apply(snapshot(self.endpoint.metrics, self.endpoint.node))
            time.sleep(EXPORT_S)

    # -- hooks

    def _hooks(self) -> dict[str, Callable[..., Any]]:
        found = self.quarantine.hooks | self.updates.hooks(self._has_new_adapters)
        found |= {
            hooks.CREATE_SENDER: self._create_sender,
            hooks.CREATE_RECEIVER: self._create_receiver,
            hooks.INGEST_REQUESTS: self._begin_step,
            hooks.PREPARE_ABORT: self._prepare_abort,
        }
        found |= self.endings.hooks if releases.has("endings") else {}
        found |= {hooks.FILL_ROW: self._fill_row} if releases.has("row") else {}
        if self.stages is not None:
            found |= {
                hooks.RETIRE_TRANSFERS: releases.relay_failures,
                hooks.SPLIT_INPUT: self.stages.split_input,
            }
        return found | (
            releases.match_prefix_hook(self._prefix_limit) if self._has_prefix_cache else {}
        )

    def _create_sender(
        self, create: Callable[..., Any], queue: Any, req: Any, *rest: Any, **more: Any
    ) -> Any:
        """Prefill gives a request its sender, unless it refuses the request."""
        self.prefill_dp = req.disagg_prefill_dp_rank
        created = create(queue, req, *rest, **more)
        self._attach(queue, req, req.disagg_kv_sender)
        return created

    def _create_receiver(
        self, create: Callable[..., Any], queue: Any, req: Any, *rest: Any, **more: Any
    ) -> Any:
        """Decode gives a request its receiver."""
        # SGLang would exit on None; this fails as a bad address
        req.bootstrap_host = req.bootstrap_host or ""
        if more.get("is_rebootstrap", any(rest[:1])) and req.disagg_prefill_dp_rank is None:
            with logged("choosing the DP rank for a retracted request"):
                req.disagg_prefill_dp_rank = self._recomputing_dp(req)
        self.prefill_dp = req.disagg_prefill_dp_rank
        if created := create(queue, req, *rest, **more):
            self._attach(queue, req, created.kv_receiver)
        return created

    def _recomputing_dp(self, req: Any) -> int | None:
        """Prefill gets a retracted request only after decode has published its pages, and decode
        must know the DP rank before that. So decode chooses the rank, and SGLang names it in the
        request to prefill.
        """
        engine = checked_address(f"{req.bootstrap_host}:{req.bootstrap_port}")
        ranks = self.endpoint.host.lookups.dp_ranks(engine)
        return req.bootstrap_room % ranks if ranks > 1 else None

    def _attach(self, queue: Any, req: Any, transfer: Any) -> None:
        # warm-up and health checks use SGLang's fake backend
        if not isinstance(transfer, Transfer):
            return
        self.endings.opened(req)
        with transfer.failing_on_error():
            if self.stages is not None:  # first, because all ranks must number the same transfers
                self.stages.watch(transfer)
            self.quarantine.watch(req, transfer)
            if not hasattr(self, "rows"):
                hidden = queue.metadata_buffers.output_hidden_states
                self.rows = caches.Rows(self.kv_args, hidden.device.type, hidden.data_ptr())
            transfer.prompt = prompt_digest(req, queue.scheduler)
            if self._has_prefix_cache and isinstance(transfer, Receiver):
                req.skip_radix_cache_insert |= _keeps_unsent_window(
                    req, queue.scheduler, self.kv_args
                )
            if req.lora_id is not None:
                adapter = self.updates.adapter(_loras(queue.scheduler).lora_refs[req.lora_id])
                transfer.adapter = adapter._replace(prompt=prompt_digest(req, None))
            if releases.has("row") and (problem := _overflow(req, queue.metadata_buffers)):
                transfer.give_up(problem)

    def _fill_row(
        self, fill: Callable[..., Any], buffers: Any, req: Any, *rest: Any, **more: Any
    ) -> None:
        """SGLang copies values that a client has chosen into the row, and would exit if one did not
        fit.
        """
        transfer = self.quarantine.user_of(req)
        with (
            transfer.failing_on_error()
            if isinstance(transfer, Transfer)
            else logged("filling a metadata row")
        ):
            fill(buffers, req, *rest, **more)

    def _before_update(self) -> None:
        for req, transfer in self.quarantine.watched():
            if isinstance(transfer, Sender) and transfer.mark is None and req.kv.holds_kv:
                transfer.mark = self.weights.mark

    def _after_update(self) -> None:
        for _, transfer in self.quarantine.watched():
            if isinstance(transfer, Receiver):
                transfer.compare_weights_again()

    def _begin_step(
        self, ingest: Callable[..., Any], scheduler: Any, *rest: Any, **more: Any
    ) -> Any:
        """Every scheduler loop reads its input once per step, even while it is paused."""
        self.streams.begin_step(scheduler)
        for _ in range(len(self.unreleased)):
            self.unreleased.popleft().release()
        with logged("checking quarantined pages"):
            self.quarantine.release_free()
        # those of the command line, which are loaded before the hooks exist
        if self._has_new_adapters:
            self._has_new_adapters = False
            with logged("finding the LoRA adapters"):
                self.updates.describe_adapters(_loras(scheduler))
        received = ingest(scheduler, *rest, **more)
        with logged("looking for weight updates"):
            self.updates.step(received)
        with logged("reporting the scheduler's progress"):
            if not (is_paused := releases.is_paused(scheduler)):
                self.endpoint.progressed()
            self._admission.step(is_paused)
        if self.stages is not None:
            with logged("merging the pipeline stages"):
                received = self.stages.step(received)
        return received

    def _prefix_limit(self, req: Any) -> int | None:
        """Keep the last page out of decode's cache hit. A transfer has at least one, and it brings
        the first token.
        """
        transfer = self.quarantine.user_of(req)
        if isinstance(transfer, Receiver) and not transfer.was_given_pages:
            with transfer.failing_on_error():
                return len(req.origin_input_ids) - 1
        return None

    def _prepare_abort(
        self,
        prepare: Callable[..., None],
        req: Any,
        error_message: str,
        status_code: Any = None,
        *rest: Any,
        **more: Any,
    ) -> None:
        """SGLang reports every failed transfer as HTTP 500, on prefill also one that decode has
        aborted.

        In a decode pipeline it also marks an aborted request at once. A later stage would drop that
        request although stage 0 has just given it pages, and stage 0 would wait for ever. The
        receiver's failure ends it on all stages.
        """
        transfer = self.quarantine.user_of(req)
        is_waiting_for_pages = (
            isinstance(transfer, Receiver) and transfer.was_dropped and not transfer.was_given_pages
        )
        if self.stages is not None and is_waiting_for_pages and status_code is None:
            return
        if isinstance(transfer, Sender) and status_code == HTTPStatus.INTERNAL_SERVER_ERROR:
            status_code = None if transfer.was_aborted_by_decode else status_code
        is_client_error = isinstance(transfer, Transfer) and transfer.is_client_error
        prepare(
            req,
            error_message,
            HTTPStatus.BAD_REQUEST if is_client_error else status_code,
            *rest,
            **more,
        )


class _AnyPrefill:
    """What decode asks of a prefill engine before it makes a receiver: its DP ranks. kvpoll finds
    the rank itself.
    """

    def get(self, bootstrap_addr: str) -> Any:
        return SimpleNamespace(dp_size=1)


class Server(BaseKVBootstrapServer):
    """The bootstrap server, which runs in the main process of prefill's first node."""

    def __init__(self, host: str, port: int) -> None:
        given = read_options()
        if dynamo.worker_id():
            dynamo.publish_host(given, get_parallel().dist_init_addr)
        address = Address(options.host(given), port)
        self.server = options.start_bootstrap(given, address, "--disaggregation-bootstrap-port")


CLASSES: Final[dict[str, Any]] = {
    "manager": Manager,
    "sender": Sender,
    "receiver": Receiver,
    "bootstrap_server": Server,
}
"""The backend's classes, by the values of SGLang's ``KVClassType``."""


def read_options() -> dict[str, Any]:
    """The options in ``VARIABLE``, with SGLang's own settings as defaults. Raises BadInput."""
    return _read_recipe().options


def _read_recipe() -> recipes.Recipe:
    given = recipes.json_object(os.environ.get(VARIABLE, "{}"), VARIABLE)
    options.check(given, VARIABLE)
    numbers = timeouts.numbers(given.get("numbers", {}))
    return recipes.of_sglang(
        given | {"numbers": numbers}, getattr(get_disagg(), "disaggregation_ib_device", None)
    )


def prompt_digest(req: Any, scheduler: Any) -> bytes:
    """A digest of everything in a request that its KV depends on. A retracted one has what prefill
    is sent again.

    scheduler: None leaves out the LoRA adapter.
    """
    tokens = (
        req.build_rebootstrap_payload()["input_ids"]
        if req.output_ids
        else req.origin_input_ids_unpadded
    )
    return identity.digest(tokens, _beside_tokens(req, scheduler))


def _beside_tokens(req: Any, scheduler: Any) -> Iterator[str | bytes]:
    if req.lora_id is not None and scheduler is not None:  # the id is the server's own
        lora = _loras(scheduler).lora_refs[req.lora_id]
        yield identity.adapter(lora.lora_name, lora.lora_path, req.lora_id)
    # then hashes are random
    if req.multimodal_inputs is not None and not envs.SGLANG_MM_SKIP_COMPUTE_HASH.get():
        yield from (str(item.hash) for item in req.multimodal_inputs.mm_items)
    if req.input_embeds is not None:
        yield torch.as_tensor(req.input_embeds, dtype=torch.float32).cpu().numpy().tobytes()


def _overflow(req: Any, buffers: Any) -> str | None:
    """The cause of failure of a request that its metadata row cannot hold, or None."""
    if req.bootstrap_room > ROW_ROOM_MAX:
        return f"bad_room: SGLang cannot store {req.bootstrap_room}; use rooms from 1 to 2^63 - 1"
    asked, most = (
        req.logprob.top_logprobs_num if req.return_logprob else 0,
        buffers.output_top_logprobs_val.shape[1],
    )
    if (asked or 0) > most:
        return (
            f"{BAD_REQUEST}: top_logprobs_num is {asked}, and prefill can pass on only {most}; "
            "ask for fewer"
        )
    return None


def _keeps_unsent_window(req: Any, scheduler: Any, args: Any) -> bool:
    """Whether decode allocates window pages before those that are transferred. They must not enter
    its prefix cache.

    For that cache, SGLang allocates one token more than the window, and with a page size of 1 the
    whole prompt.
    """
    if not (
        any(each.value == "swa" for each in args.state_types)
        and (window := scheduler.sliding_window_size)
    ):
        return False
    tokens, page = len(req.origin_input_ids) + len(req.output_ids), args.page_size
    first_kept = 0 if page == 1 else max(0, tokens - 1 - max(window, page)) // page
    return bool(first_kept < (tokens - window) // page)


def _loras(scheduler: Any) -> Any:
    return scheduler.tp_worker.model_runner.lora_manager


def _retraction_hooks(args: Any, server_args: Any, side: str) -> dict[str, Callable[..., Any]]:
    """Raises BadInput. A pipeline has a loop of its own, without overlap."""
    found: dict[str, Callable[..., Any]] = {}
    if side == "decode" and get_parallel().pp_size == 1:
        if releases.stops_receiving():
            found[hooks.PROCESS_QUEUES] = retraction.keep_receiving
        has_overlap = not getattr(server_args, "disable_overlap_schedule", False)
        if has_overlap and any(each.value == "mamba" for each in args.state_types):
            releases.require(["mamba overlap"])
            found |= retraction.SettledRetraction().hooks
    return found


def _stages(group: Any) -> Stages | None:
    """A collective. The module is imported only for a pipeline, since it needs more of SGLang."""
    if get_parallel().pp_size == 1:
        return None
    from kvpoll.engines.sglang.stages import Stages

    return Stages(group)


def _of_first_rank(given: dict[str, Any]) -> tuple[int, str, str, int | None, str, str | None]:
    """What the ranks of all nodes take from the first one: the epoch, its host name, decode's
    default name, the API port (a Dynamo worker has none), and the addresses of the bootstrap server
    and of the readiness board.
    """
    host = advertised(options.host(given), given.get("advertise"))
    address = Address(host, get_disagg().disaggregation_bootstrap_port)
    machine, worker = socket.gethostname(), dynamo.worker_id()
    port = None if worker else get_serving().port
    return (
        _parent_start_us(),
        machine,
        f"{machine}:{worker or port}",
        port,
        str(address),
        os.environ.get(health.BOARD),
    )


def _parent_start_us() -> int:
    """The start time of this scheduler's parent process. Plain DP replicas share that parent, but
    no process group.
    """
    ticks = int(
        Path(f"/proc/{os.getppid()}/stat")
        .read_text(encoding="utf-8")
        .rpartition(")")[2]
        .split()[19]
    )
    booted = next(
        line
        for line in Path("/proc/stat").read_text(encoding="ascii").splitlines()
        if line[:5] == "btime"
    )
    return int(booted.split()[1]) * 10**6 + ticks * 10**6 // os.sysconf("SC_CLK_TCK")


def _place(args: Any, epoch: int) -> options.Place:
    parallel = get_parallel()
    sizes = Sizes(
        releases.dp_size(parallel), parallel.pp_size, parallel.attn_tp_size, parallel.attn_cp_size
    )
    dp = parallel.attn_dp_rank if parallel.attn_dp_size > 1 else args.system_dp_rank or 0
    follows_room = parallel.load_balance_method == "follow_bootstrap_room"
    is_queried = sizes.dp > 1 and envs.SGLANG_DISAGGREGATION_FORCE_QUERY_PREFILL_DP_RANK.get()
    place = options.Place(
        sizes,
        epoch if sizes != Sizes() else None,
        dp,
        args.pp_rank,
        follows_room and not is_queried,
    )
    return place._replace(cp=parallel.attn_cp_rank)


def _scheduler_group() -> Any:
    """The CPU process group of the ranks that schedule the same requests in one stage: TP and CP. A
    collective.
    """
    parallel = get_parallel()
    if parallel.attn_cp_size == 1:
        return parallel.attn_tp_group.cpu_group
    own = parallel.pp_rank, parallel.attn_dp_rank
    places = [own] * dist.get_world_size()
    dist.all_gather_object(places, own, group=parallel.world_group.cpu_group)
    members = {
        place: [rank for rank, each in enumerate(places) if each == place] for place in places
    }
    return {place: dist.new_group(ranks, backend="gloo") for place, ranks in members.items()}[own]


def _check_features(args: Any, server_args: Any, model: Any, given: dict[str, Any]) -> None:
    """Raises BadInput if the server uses a feature that this SGLang release lacks, or one that
    cannot be checked.
    """
    parallel = get_parallel()
    used = {
        "pipeline": parallel.pp_size > 1,
        "dp": releases.dp_size(parallel) > 1,
        "prefix cache": get_disagg().disaggregation_decode_enable_radix_cache,
        "mamba": any(each.value == "mamba" for each in args.state_types),
        "lora": server_args.enable_lora or server_args.lora_paths,
        "images": model.is_multimodal,
    }
    releases.require(name for name, is_used in used.items() if is_used)
    if (
        model.is_multimodal
        and envs.SGLANG_MM_SKIP_COMPUTE_HASH.get()
        and "images" not in given.get("skip_checks", ())
    ):
        raise BadInput(
            "with SGLANG_MM_SKIP_COMPUTE_HASH, "
            "kvpoll cannot check that prefill has computed a request's own images; "
            "unset it, or give each request its own room and set the option skip_checks to "
            '["images"]'
        )


def _check(args: Any) -> None:
    """Raises BadInput, at start, naming everything that is not supported, and what to
    do instead.
    """
    if not hasattr(args, "kvpoll_pool"):
        raise hooks.not_applied([hooks.SETUP_STATE])
    parallel, disagg = get_parallel(), get_disagg()
    states = [each.value for each in args.state_types]
    has_both = len(args.kv_data_ptrs) > args.num_draft_entries and all(args.state_data_ptrs)
    one_kind = "a model or pipeline stage with only one of the two kinds of layer in a hybrid pool"
    refused = {
        f"decode context parallelism (--dcp-size {parallel.dcp_size})": parallel.dcp_size > 1,
        "context parallelism with Mamba state (use --attn-cp-size 1)": parallel.attn_cp_size > 1
        and "mamba" in states,
        **{
            f"the state component {each!r}{WORKAROUNDS.get(each, '')}": each not in STATES
            for each in states
        },
        f"{one_kind} (use fewer stages{' or --disable-hybrid-swa-memory' * ('swa' in states)})": (
            not has_both and not args.mla_compression_ratios
        ),
        "DeepSeek-V4 in a pipeline (use --pp-size 1)": args.mla_compression_ratios
        and parallel.pp_size > 1,
        "--enable-hisparse": get_memory().enable_hisparse,
        "--enable-memory-saver": get_exec().features.enable_memory_saver,
        "--enable-pd-role-switch": disagg.enable_pd_role_switch,
        **releases.unsupported(parallel, disagg),
    }
    if found := [name for name, is_used in refused.items() if is_used]:
        raise BadInput(
            f"--disaggregation-transfer-backend kvpoll does not support: {', '.join(found)}"
        )
