"""Makes kvpoll a KV-transfer backend of an unmodified SGLang (``docs/sglang.md``).

SGLang's scheduler makes one manager, which owns the endpoint, and for each request a sender on
prefill or a receiver on decode (``transfers``). The protocol's decisions are made in
``statemachine``.

Rules that no signature of SGLang shows:

* its scheduler calls all of this between two steps, so nothing may wait for a peer; and whatever is
  raised ends the server, except from ``failure_exception``, which has to raise;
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
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from enum import Enum
from http import HTTPStatus
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import torch
import torch.distributed as dist
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.disaggregation.base.conn import BaseKVBootstrapServer, BaseKVManager
from sglang.srt.environ import envs
from sglang.srt.runtime_context import (
    get_device,
    get_disagg,
    get_parallel,
    get_serving,
)

from kvpoll.engines import identity, options, recipes
from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import (
    caches,
    dynamo,
    health,
    hooks,
    recompute,
    releases,
    retraction,
    rust_frontend,
    support,
    timeouts,
)
from kvpoll.engines.sglang.admission import Admission, drop_failed, length_problem
from kvpoll.engines.sglang.causes import Causes
from kvpoll.engines.sglang.endings import Endings
from kvpoll.engines.sglang.groups import has_state
from kvpoll.engines.sglang.memory_saver import MemorySaver
from kvpoll.engines.sglang.openings import Openings
from kvpoll.engines.sglang.quarantine import Quarantine
from kvpoll.engines.sglang.reporting import Reporting
from kvpoll.engines.sglang.streams import Streams
from kvpoll.engines.sglang.transfers import Receiver, Sender, Transfer
from kvpoll.engines.sglang.updates import Updates
from kvpoll.runtime import DecodeEndpoint, DecodeTransfer, KVPool, PrefillEndpoint, PrefillTransfer
from kvpoll.runtime.bootstrap.client import checked_address
from kvpoll.runtime.system.addresses import Address, advertised
from kvpoll.runtime.transports.gpu.cuda_device import selector
from kvpoll.spec.vocabulary import BAD_REQUEST
from kvpoll.statemachine.mapping import Sizes

if TYPE_CHECKING:
    from sglang.srt.disaggregation.base.conn import KVArgs
    from sglang.srt.disaggregation.decode import DecodePreallocQueue, DecodeRequest
    from sglang.srt.disaggregation.prefill import PrefillBootstrapQueue
    from sglang.srt.disaggregation.utils import MetadataBuffers
    from sglang.srt.lora.lora_manager import LoRAManager
    from sglang.srt.managers.io_struct import BaseReq
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs

    from kvpoll.engines.sglang.hooks import Hook
    from kvpoll.engines.sglang.stages import Stages

logger = logging.getLogger(__name__)

VARIABLE: Final = recipes.VARIABLE
"""The environment variable that holds the options as JSON. SGLang has no setting for a backend's
options.
"""

ROW_ROOM_MAX: Final = 2**63 - 1
"""The largest bootstrap room that SGLang can store in a metadata row."""


class Manager(BaseKVManager):
    """Owns the endpoint of one scheduler, and the memory that SGLang gives it.

    prefill_dp: the DP rank named by the request whose sender or receiver is being created.
    group: the CPU process group of the ranks that schedule the same requests.
    pages: turns SGLang's page indices into those of the endpoint's pool.
    index_waiter: on a GPU, the thread that waits until a chunk's page indices have been copied to
        the host, so that the scheduler need not.
    failed_releases: the transfers whose release has raised. The next step tries again.
    rows: SGLang's metadata buffers, which are known from the first request on.
    """

    # SGLang's prefill reads these three attributes from every backend's manager.
    deferred_bootstrap = None
    enable_all_cp_ranks_for_transfer = False
    kv_shard_size = 1

    rows: caches.Rows
    endpoint: PrefillEndpoint | DecodeEndpoint

    def __init__(
        self,
        args: KVArgs,
        disaggregation_mode: Enum,
        server_args: ServerArgs,
        is_mla_backend: bool | None = False,
    ) -> None:
        support.check_settings(args)
        side = disaggregation_mode.value
        self.kv_args = args
        self.is_hybrid_mla_backend = args.is_hybrid_mla_backend
        self.prefill_info_table = _PrefillInfoTable()
        self.prefill_dp: int | None = None
        self.causes = Causes()
        self.failed_releases = deque[Transfer[PrefillTransfer | DecodeTransfer]]()
        self._has_prefix_cache = get_disagg().disaggregation_decode_enable_radix_cache

        given, warnings = _read_recipe()
        parallel = get_parallel()
        if not parallel.attn_tp_rank:
            for warning in warnings:
                logger.warning("%s", warning)

        model = ModelConfig.from_server_args(server_args)
        is_mla = bool(is_mla_backend or args.is_hybrid_mla_backend)
        support.check_features(args, server_args, model, given, is_mla)
        self.weights = caches.weights_of(args, server_args, model, given)
        self.updates = Updates(self.weights, before=self._before_update, after=self._after_update)
        self.updates.set_version(getattr(get_serving(), "weight_version", None))
        self._memory_saver = MemorySaver(self.updates)
        self.updates.follow_extensions(given, server_args, self._memory_saver.has_weights)
        self._earlier_dp_ranks: dict[str, int] = {}
        self._has_undescribed_adapters = bool(server_args.enable_lora or server_args.lora_paths)

        pool, self.pages = caches.adopt(args, server_args, model, given, is_mla)
        # All CP ranks hold the same cache, so only the first one sends.
        self.is_dummy_cp_rank = parallel.attn_cp_rank > 0
        self.index_waiter: ThreadPoolExecutor | None = None
        if get_device().device != "cpu":
            self.index_waiter = ThreadPoolExecutor(
                max_workers=1,
                thread_name_prefix="kvpoll page numbers",
                initializer=selector(pool.regions()),
            )
        self._recompute_threads = ThreadPoolExecutor(recompute.THREADS, "kvpoll recompute")

        self.group = _scheduler_group()
        self.quarantine = Quarantine(self.group)
        self.endings = Endings(self.quarantine.user_of)
        self.stages = _stages(self.group)
        self.streams = Streams()
        stream_hooks = self.streams.hooks(
            side,
            has_host_cache=getattr(server_args, "enable_hierarchical_cache", False),
            has_request_state=has_state(args, "c128_state"),
        )
        hooks.install(self._hooks() | stream_hooks | _retraction_hooks(args, server_args, side))

        self._start_endpoint(side, given, pool)
        logger.info(
            "%s moves KV: %d pages of %d tokens",
            self.endpoint.node,
            pool.layout.pages,
            args.page_size,
        )

    def _start_endpoint(self, side: str, given: dict[str, Any], pool: KVPool) -> None:
        """Create the endpoint and the parts that depend on it. This is a collective."""
        own_values = tuple(_of_first_rank(given))
        first = _FirstRank._make(get_parallel().world_group.broadcast_object(own_values, src=0))
        options.check_node(given, first.machine)
        place = _place(self.kv_args, first.epoch)
        self._is_prefill = side == "prefill"
        if self._is_prefill:
            settings = options.settings(given, pool, bootstrap=first.bootstrap, place=place)
            self._settings = replace(settings, http_port=first.http_port)
        else:
            self._settings = options.settings(given, pool, name=first.decode_name, place=place)
        self._open_endpoint()
        timeout_s = self.endpoint.profile.number("admission_timeout_s")
        self._admission = Admission(self.quarantine, side, timeout_s)
        if self._is_prefill and releases.has("admission"):
            hooks.install({releases.add_request_target(): self._admission.note_refusal})
        self._reporting = Reporting(self.endpoint, given, place, first.board)
        if place.rank(self._settings.tp) == 0:
            rust_frontend.warn_of_gaps(side, given)

    def _open_endpoint(self) -> None:
        settings = self._settings
        if settings.epoch is not None:  # A single rank's endpoint chooses its own epoch.
            settings = replace(settings, epoch=settings.epoch + self._memory_saver.release_requests)
        self.endpoint = PrefillEndpoint(settings) if self._is_prefill else DecodeEndpoint(settings)
        self.openings = Openings(self.endpoint)
        self.endings.attach(self.endpoint)
        self.weights.on_uncompared = self.endpoint.metrics.uncompared.update

    def deregister_buffer_to_engine(self) -> None:
        """Close the endpoint before the memory saver frees the cache.

        SGLang has checked that it is idle, which includes the quarantine, so no write is in flight.
        """
        if not self._memory_saver.is_enabled or self.endpoint.is_closed:
            return
        # Retracted requests outlast the release, and need these to be computed again.
        lookups = self.endpoint.host.lookups
        for engine in list(lookups.plans):
            self._earlier_dp_ranks[engine] = lookups.dp_ranks(engine)
        self._reporting.detach()
        if isinstance(self.endpoint, PrefillEndpoint) and releases.holds_requests_while_released():
            self.endpoint.suspend()
        else:
            self.endpoint.close()

    def register_buffer_to_engine(self) -> None:
        """Open a new endpoint, now that the memory saver has allocated the cache again."""
        if self.endpoint.is_closed:
            self._open_endpoint()
            self._reporting.attach(self.endpoint)

    def register_to_bootstrap(self) -> None:
        """No-op: the endpoint registers by itself, and again after a restart of the server."""

    def should_verify_kv_checksum(self, bootstrap_addr: str) -> bool:
        """Return whether the checksums of the two sides can be compared.

        With a prefix cache, decode's covers only the uncached part, and prefill's the whole prompt.
        """
        return not self._has_prefix_cache

    def submit_prefill_recompute(self, kv_receiver: Receiver, payload: dict[str, object]) -> None:
        """Have prefill compute a retracted request again. The first rank asks for all ranks."""
        if not isinstance(kv_receiver, Receiver):
            return
        is_first_rank = not self.endpoint.settings.tp and not self.endpoint.settings.pp
        if is_first_rank:
            with kv_receiver.failing_on_error():
                profile = self.endpoint.host.profile
                self._recompute_threads.submit(recompute.recompute, kv_receiver, payload, profile)

    # -- hooks

    def _hooks(self) -> dict[str, Hook]:
        by_target = self.quarantine.hooks | self.updates.hooks(self._has_undescribed_adapters)
        by_target |= self._memory_saver.hooks | rust_frontend.sample_hooks()
        by_target[hooks.CREATE_SENDER] = self._create_sender
        by_target[hooks.CREATE_RECEIVER] = self._create_receiver
        by_target[hooks.INGEST_REQUESTS] = self._begin_step
        by_target[hooks.PREPARE_ABORT] = self._prepare_abort
        if releases.has("endings"):
            by_target |= self.endings.hooks
        if releases.has("row"):
            by_target[hooks.FILL_ROW] = self._fill_row
        if self.stages is not None:
            by_target[hooks.RETIRE_TRANSFERS] = releases.relay_failures
            if releases.broadcasts_aborts():
                by_target[hooks.SPLIT_INPUT] = self.stages.split_input
        if self._has_prefix_cache:
            by_target |= releases.match_prefix_hook(self._prefix_limit)
        return by_target

    def _create_sender(
        self,
        create: Callable[..., object],
        queue: PrefillBootstrapQueue,
        req: Req,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Connect a request to its new sender. A request that prefill refuses gets none."""
        self.prefill_dp = req.disagg_prefill_dp_rank
        created = create(queue, req, *args, **kwargs)
        sender = req.disagg_kv_sender
        self._attach(queue, req, sender)
        if isinstance(sender, Sender):
            with logged("checking a prompt's length"):
                if problem := length_problem(req, queue):
                    sender.give_up(problem)
        return created

    def _create_receiver(
        self,
        create: Callable[..., DecodeRequest | None],
        queue: DecodePreallocQueue,
        req: Req,
        *args: object,
        **kwargs: object,
    ) -> DecodeRequest | None:
        """Connect a request to its new receiver."""
        # SGLang would exit on None. An empty host fails only this request, as a bad address.
        req.bootstrap_host = req.bootstrap_host or ""
        # The flag comes by keyword, or as the first further argument.
        is_rebootstrap = kwargs.get("is_rebootstrap", any(args[:1]))
        if is_rebootstrap and req.disagg_prefill_dp_rank is None:
            with logged("choosing the DP rank for a retracted request"):
                req.disagg_prefill_dp_rank = self._recomputing_dp(req)
        self.prefill_dp = req.disagg_prefill_dp_rank
        decode_req = create(queue, req, *args, **kwargs)
        if decode_req:
            self._attach(queue, req, decode_req.kv_receiver)
        return decode_req

    def _recomputing_dp(self, req: Req) -> int | None:
        """Choose the prefill DP rank that computes a retracted request again.

        Prefill gets the request only after decode has published its pages, for which decode must
        know the rank. So decode chooses it, and SGLang names it in the request to prefill.
        """
        engine = checked_address(f"{req.bootstrap_host}:{req.bootstrap_port}")
        ranks = self.endpoint.host.lookups.dp_ranks(engine) or self._earlier_dp_ranks.get(engine, 0)
        return req.bootstrap_room % ranks if ranks > 1 else None

    def _attach(
        self, queue: PrefillBootstrapQueue | DecodePreallocQueue, req: Req, transfer: object
    ) -> None:
        """Start watching a new transfer, and give it the request's prompt and LoRA adapter."""
        # Warm-up requests and health checks use SGLang's fake backend.
        if not isinstance(transfer, Transfer):
            return
        self.endings.opened(req)
        with transfer.failing_on_error():
            # This comes before anything that can raise: all ranks must number the same transfers.
            if self.stages is not None:
                self.stages.watch(transfer)
            self.quarantine.watch(req, transfer)
            if not hasattr(self, "rows"):
                hidden = queue.metadata_buffers.output_hidden_states
                self.rows = caches.Rows(self.kv_args, hidden.device.type, hidden.data_ptr())
            transfer.prompt = prompt_digest(req, queue.scheduler)
            transfer.numbering = rust_frontend.numbering(req)
            if self._has_prefix_cache and isinstance(transfer, Receiver):
                req.skip_radix_cache_insert |= _keeps_unsent_window(
                    req, queue.scheduler, self.kv_args
                )
            if req.lora_id is not None:
                lora = _lora_manager(queue.scheduler).lora_refs[req.lora_id]
                adapter = self.updates.adapter(lora)
                transfer.adapter = adapter._replace(prompt=prompt_digest(req, scheduler=None))
            if releases.has("row") and (problem := _row_overflow(req, queue.metadata_buffers)):
                transfer.give_up(problem)

    def _fill_row(
        self,
        fill: Callable[..., object],
        buffers: MetadataBuffers,
        req: Req,
        *args: object,
        **kwargs: object,
    ) -> None:
        """Fail only the request if a client's value does not fit its row. SGLang would exit."""
        transfer = self.quarantine.user_of(req)
        if isinstance(transfer, Transfer):
            with transfer.failing_on_error():
                fill(buffers, req, *args, **kwargs)
        else:
            with logged("filling a metadata row"):
                fill(buffers, req, *args, **kwargs)

    def _before_update(self) -> None:
        """Mark the requests that prefill has begun to compute with the old weights."""
        for req, transfer in self.quarantine.watched():
            if isinstance(transfer, Sender) and transfer.mark is None and req.kv.holds_kv:
                transfer.mark = self.weights.mark

    def _after_update(self) -> None:
        """Check the KV that decode has received against the new weights."""
        for _, transfer in self.quarantine.watched():
            if isinstance(transfer, Receiver):
                transfer.compare_weights_again()

    def _begin_step(
        self,
        ingest: Callable[..., list[BaseReq]],
        scheduler: Scheduler,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Do the adapter's work for one step.

        The hook is on the input, which every scheduler loop reads once a step, even while paused.
        """
        self.streams.begin_step(scheduler)
        # A release that raises again joins the queue again, so the loop has a fixed length.
        for _ in range(len(self.failed_releases)):
            self.failed_releases.popleft().release()
        with logged("checking quarantined pages"):
            self.quarantine.release_free()
        # The LoRA adapters of the command line were loaded before the hooks existed.
        if self._has_undescribed_adapters:
            self._has_undescribed_adapters = False
            with logged("finding the LoRA adapters"):
                self.updates.describe_adapters(_lora_manager(scheduler))
        received = ingest(scheduler, *args, **kwargs)
        with logged("looking for weight updates"):
            self.updates.step(received)
        with logged("reporting the scheduler's progress"):
            is_paused = releases.is_paused(scheduler)
            if not is_paused:
                self.endpoint.progressed()
            self._admission.step(is_paused)
        if self.stages is not None:
            with logged("merging the pipeline stages"):
                received = self.stages.step(received)
                if self._is_prefill:
                    drop_failed(scheduler)
        return received

    def _prefix_limit(self, req: Req) -> int | None:
        """Return the longest cache hit that decode may use, in tokens, or None for no limit.

        The last page stays out of it: a transfer needs one page, with which the first token comes.
        """
        transfer = self.quarantine.user_of(req)
        if isinstance(transfer, Receiver) and not transfer.was_given_pages:
            with transfer.failing_on_error():
                return len(req.origin_input_ids) - 1
        return None

    def _prepare_abort(
        self,
        prepare: Callable[..., None],
        req: Req,
        error_message: str,
        status_code: int | None = None,
        *args: object,
        **kwargs: object,
    ) -> None:
        """Correct the status of a failed transfer, which SGLang always reports as HTTP 500."""
        transfer = self.quarantine.user_of(req)
        was_aborted_without_pages = (
            isinstance(transfer, Receiver) and transfer.was_dropped and not transfer.was_given_pages
        )
        if self.stages is not None and was_aborted_without_pages and status_code is None:
            # SGLang would mark the request at once. A later stage would then drop it although
            # stage 0 has just given it pages, and stage 0 would wait for ever. The receiver's
            # failure ends the request on all stages instead.
            return
        is_server_error = status_code == HTTPStatus.INTERNAL_SERVER_ERROR
        # An abort on decode is no fault of prefill. Without a status, SGLang reports a plain abort.
        if isinstance(transfer, Sender) and is_server_error and transfer.was_aborted_by_decode:
            status_code = None
        if isinstance(transfer, Transfer) and transfer.is_client_error:
            status_code = HTTPStatus.BAD_REQUEST
        prepare(req, error_message, status_code, *args, **kwargs)


class _PrefillInfoTable:
    """Stands in for SGLang's table of prefill engines.

    It reports one DP rank for every engine, because the endpoint finds the right rank itself.
    """

    def get(self, bootstrap_addr: str) -> SimpleNamespace:
        return SimpleNamespace(dp_size=1)


class Server(BaseKVBootstrapServer):
    """Runs the bootstrap server, in the main process of prefill's first node."""

    def __init__(self, host: str, port: int) -> None:
        given = read_options()
        if dynamo.worker_id():
            dynamo.publish_host(given, get_parallel().dist_init_addr)
        address = Address(options.host(given), port)
        self.server = options.start_bootstrap(given, address, "--disaggregation-bootstrap-port")


CLASSES: Final[dict[str, Callable[..., object]]] = {
    "manager": Manager,
    "sender": Sender,
    "receiver": Receiver,
    "bootstrap_server": Server,
}
"""The backend's classes, by the values of SGLang's ``KVClassType``."""


def read_options() -> dict[str, Any]:
    """Read the options in ``VARIABLE``, with SGLang's settings as defaults. Raises BadInput."""
    return _read_recipe().options


def _read_recipe() -> recipes.Recipe:
    given = recipes.json_object(os.environ.get(VARIABLE, "{}"), VARIABLE)
    options.check(given, VARIABLE)
    numbers = timeouts.numbers(given.get("numbers", {}))
    ib_device = getattr(get_disagg(), "disaggregation_ib_device", None)
    return recipes.of_sglang(given | {"numbers": numbers}, ib_device)


def prompt_digest(req: Req, scheduler: Scheduler | None) -> bytes:
    """Return a digest of everything in a request that its KV depends on.

    scheduler: where the LoRA adapter is looked up. None leaves the adapter out.
    """
    if req.output_ids:
        # The request was retracted, so its prompt is what prefill is sent again.
        tokens = req.build_rebootstrap_payload()["input_ids"]
    else:
        tokens = req.origin_input_ids_unpadded
    return identity.digest(tokens, _other_inputs(req, scheduler))


def _other_inputs(req: Req, scheduler: Scheduler | None) -> Iterator[str | bytes]:
    """Yield what the KV depends on besides the tokens: the adapter, images and embeddings."""
    if req.lora_id is not None and scheduler is not None:
        # Each server chooses its own ids, so the id does not identify the adapter.
        lora = _lora_manager(scheduler).lora_refs[req.lora_id]
        yield identity.adapter(lora.lora_name, lora.lora_path, req.lora_id)
    # With SGLANG_MM_SKIP_COMPUTE_HASH, the hashes are random numbers.
    if req.multimodal_inputs is not None and not envs.SGLANG_MM_SKIP_COMPUTE_HASH.get():
        yield from (str(item.hash) for item in req.multimodal_inputs.mm_items)
    if req.input_embeds is not None:
        yield torch.as_tensor(req.input_embeds, dtype=torch.float32).cpu().numpy().tobytes()


def _row_overflow(req: Req, buffers: MetadataBuffers) -> str | None:
    """Return a cause of failure if the request does not fit its metadata row, or else None."""
    if req.bootstrap_room > ROW_ROOM_MAX:
        return f"bad_room: SGLang cannot store {req.bootstrap_room}; use rooms from 1 to 2^63 - 1"
    asked = req.logprob.top_logprobs_num if req.return_logprob else 0
    most = buffers.output_top_logprobs_val.shape[1]
    if (asked or 0) > most:
        return (
            f"{BAD_REQUEST}: top_logprobs_num is {asked}, and prefill can pass on only {most}; "
            "ask for fewer"
        )
    return None


def _keeps_unsent_window(req: Req, scheduler: Scheduler, args: KVArgs) -> bool:
    """Return whether decode allocates sliding-window pages before those that are transferred.

    Such pages must not enter the prefix cache. For that cache, SGLang allocates one token more
    than the window, and with a page size of 1 the whole prompt.
    """
    if not has_state(args, "swa"):
        return False
    window = scheduler.sliding_window_size
    if not window:
        return False
    tokens = len(req.origin_input_ids) + len(req.output_ids)
    page_size = args.page_size
    first_kept_token = 0 if page_size == 1 else max(0, tokens - 1 - max(window, page_size))
    first_sent_token = tokens - window
    return bool(first_kept_token // page_size < first_sent_token // page_size)


def _lora_manager(scheduler: Scheduler) -> LoRAManager:
    return scheduler.tp_worker.model_runner.lora_manager


def _retraction_hooks(args: KVArgs, server_args: ServerArgs, side: str) -> dict[str, Hook]:
    """Return the hooks of ``retraction`` that this server needs. Raises BadInput."""
    # A pipeline has a scheduler loop of its own, without overlap.
    if side != "decode" or get_parallel().pp_size != 1:
        return {}
    by_target: dict[str, Hook] = {}
    if releases.stops_receiving():
        by_target[hooks.PROCESS_QUEUES] = retraction.keep_receiving
    has_overlap = not getattr(server_args, "disable_overlap_schedule", False)
    if has_overlap and has_state(args, "mamba") and releases.retracts_too_early():
        releases.require(["mamba overlap"])
        by_target |= retraction.DeferredRetraction().hooks
    return by_target


def _stages(group: dist.ProcessGroup) -> Stages | None:
    """Connect the pipeline stages, if there are several. This is a collective."""
    if get_parallel().pp_size == 1:
        return None
    # Only a pipeline imports this module, because it needs more of SGLang's internals.
    from kvpoll.engines.sglang.stages import Stages

    return Stages(group)


class _FirstRank(NamedTuple):
    """Holds the values that the ranks of all nodes take from the first rank.

    epoch: identifies this start of the server.
    machine: the first node's host name.
    decode_name: the default name of a decode engine.
    http_port: the port of SGLang's API. A Dynamo worker has none.
    bootstrap: the address of the bootstrap server.
    board: the address of the readiness board, if the main process has opened one.
    """

    epoch: int
    machine: str
    decode_name: str
    http_port: int | None
    bootstrap: str
    board: str | None


def _of_first_rank(given: dict[str, Any]) -> _FirstRank:
    host = advertised(options.host(given), given.get("advertise"))
    bootstrap = Address(host, get_disagg().disaggregation_bootstrap_port)
    machine = socket.gethostname()
    worker = dynamo.worker_id()
    port = None if worker else get_serving().port
    return _FirstRank(
        epoch=_parent_start_us(),
        machine=machine,
        decode_name=f"{machine}:{worker or port}",
        http_port=port,
        bootstrap=str(bootstrap),
        board=os.environ.get(health.BOARD),
    )


def _parent_start_us() -> int:
    """Return the start time of this scheduler's parent process.

    It serves as the epoch because plain DP replicas share that parent, but no process group.
    """
    stat = Path(f"/proc/{os.getppid()}/stat").read_text(encoding="utf-8")
    # The command's name may contain spaces. "starttime" is the 20th field after it; see proc(5).
    fields = stat.rpartition(")")[2].split()
    ticks_since_boot = int(fields[19])
    lines = Path("/proc/stat").read_text(encoding="ascii").splitlines()
    boot_line = next(line for line in lines if line.startswith("btime"))
    boot_s = int(boot_line.split()[1])
    return boot_s * 10**6 + ticks_since_boot * 10**6 // os.sysconf("SC_CLK_TCK")


def _place(args: KVArgs, epoch: int) -> options.Place:
    """Return this rank's position in the engine's parallel layout."""
    parallel = get_parallel()
    sizes = Sizes(
        dp=releases.dp_size(parallel),
        pp=parallel.pp_size,
        tp=parallel.attn_tp_size,
        cp=parallel.attn_cp_size,
    )
    is_only_rank = sizes == Sizes()
    has_dp_attention = parallel.attn_dp_size > 1
    follows_room = parallel.load_balance_method == "follow_bootstrap_room"
    # Behind the Rust frontend, a request runs on the rank whose port it was sent to.
    is_queried = sizes.dp > 1 and (
        rust_frontend.is_in_use() or envs.SGLANG_DISAGGREGATION_FORCE_QUERY_PREFILL_DP_RANK.get()
    )
    return options.Place(
        sizes=sizes,
        epoch=None if is_only_rank else epoch,
        dp=parallel.attn_dp_rank if has_dp_attention else (args.system_dp_rank or 0),
        pp=args.pp_rank,
        cp=parallel.attn_cp_rank,
        follows_room=follows_room and not is_queried,
    )


def _scheduler_group() -> dist.ProcessGroup:
    """Return the CPU group of the TP and CP ranks that schedule the same requests in one stage.

    This is a collective.
    """
    parallel = get_parallel()
    if parallel.attn_cp_size == 1:
        tp_group: dist.ProcessGroup = parallel.attn_tp_group.cpu_group
        return tp_group
    own_place = (parallel.pp_rank, parallel.attn_dp_rank)
    places = [own_place] * dist.get_world_size()
    dist.all_gather_object(places, own_place, group=parallel.world_group.cpu_group)
    members: dict[tuple[int, int], list[int]] = {}
    for rank, place in enumerate(places):
        members.setdefault(place, []).append(rank)
    # torch requires every rank to create every group, in the same order.
    groups = {place: dist.new_group(ranks, backend="gloo") for place, ranks in members.items()}
    # torch returns a number only for a group that this rank is not in.
    return cast("dist.ProcessGroup", groups[own_place])
