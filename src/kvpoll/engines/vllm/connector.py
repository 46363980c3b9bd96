"""kvpoll as a KV connector of vLLM, which needs no change for it (``docs/vllm.md``).

vLLM makes two objects of ``KvpollConnector``, in two processes. The scheduler side decides what to
transfer (``sends`` on prefill, ``loads`` on decode), and the worker side owns the endpoints
(``workers``). The two servers pair a request by its *room*, a random transfer id that prefill
returns in ``kv_transfer_params``. The decisions travel in each step's connector metadata,
``StepMetadata``. Results come back through ``get_transfer_results``,
``get_block_ids_with_load_errors`` and ``WorkerMetadata``.

No timeout runs out while a request is healthy. Prefill admits it as computing, so its wait for
decode starts when the prompt is complete. Decode admits it on arrival, so keep-alives flow while it
waits for a slot or for blocks.

Rules that no signature of vLLM shows:

* whatever a hook raises ends the engine, so after start-up every hook is ``contained`` and costs
  one request at most;
* a request is reported as sent or received once, and only if that was promised; vLLM reuses its
  blocks when every TP rank has reported it, so they must be free by then, or pinned
  (``WorkerMetadata``);
* ``get_finished`` gets every request that has ended, aborted ones too; for a client that hangs up
  vLLM makes a second request with the same ``kv_transfer_params``, which it aborts at once.
"""

# ruff: noqa: E402  (the release is checked before anything is imported from it)

from __future__ import annotations

from kvpoll.engines.vllm import releases

releases.check()

import logging
import os
import socket
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorHandshakeMetadata,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.distributed.parallel_state import get_pp_group, get_tp_group

from kvpoll.engines import library_settings, options, recipes
from kvpoll.engines.containment import contained, logged
from kvpoll.engines.patching import Deployment
from kvpoll.engines.vllm import (
    balancing,
    dynamo,
    health,
    internals,
    kinds,
    model_identity,
    plugin,
    prompts,
    refusals,
    rust_frontend,
    timeouts,
    weights,
)
from kvpoll.engines.vllm import caches as vllm_caches
from kvpoll.engines.vllm import params as vllm_params
from kvpoll.engines.vllm.loads import Loads
from kvpoll.engines.vllm.metrics import PromMetrics, Stats
from kvpoll.engines.vllm.patches import PATCHES, Owners
from kvpoll.engines.vllm.pauses import Pause
from kvpoll.engines.vllm.queued_kernels import QueuedKernels
from kvpoll.engines.vllm.scheduler import Scheduler
from kvpoll.engines.vllm.sends import Sends, without_room
from kvpoll.engines.vllm.snapshots import SnapshotSchedule
from kvpoll.engines.vllm.token_decode import DecodeTokens
from kvpoll.engines.vllm.token_prefill import PrefillTokens
from kvpoll.engines.vllm.token_rules import TokenRules
from kvpoll.engines.vllm.token_runner import RunnerTokens
from kvpoll.engines.vllm.workers import (
    DecodeWorker,
    PrefillWorker,
    StepMetadata,
    WorkerMetadata,
    logger,
)
from kvpoll.runtime import BootstrapServer
from kvpoll.runtime.bootstrap.server import PORT
from kvpoll.runtime.operations.admin import Admin
from kvpoll.runtime.operations.metrics_export import Snapshot, snapshot
from kvpoll.runtime.system import logs
from kvpoll.runtime.system.addresses import Address, parse_address
from kvpoll.runtime.system.own_host import next_epoch
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.scheduling.room_choice import RoomChoice

if TYPE_CHECKING:
    from vllm.config import KVTransferConfig, VllmConfig
    from vllm.config.kv_transfer import KVCacheAccess
    from vllm.forward_context import ForwardContext
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.outputs import KVConnectorOutput
    from vllm.v1.request import Request


dynamo.register("KvpollConnector")
health.patch_routes()
plugin.register_in_every_process()
refusals.patch_api()
balancing.patch_balancer()

IDLE_S: Final = 0.002
"""vLLM steps without work while blocks await a transfer. Such a step waits this long for a transfer
to change, instead of spinning.
"""


@dataclass
class Bootstrap(KVConnectorHandshakeMetadata):
    """Gives the scheduler this prefill's bootstrap address, as vLLM's handshake metadata."""

    address: str


@internals.without_unusable_hooks
class KvpollConnector(KVConnectorBase_V1, SupportsHMA):
    """Moves KV from prefill to decode. ``KVConnectorBase_V1`` documents each public method.

    * extra: the options from ``kv_connector_extra_config``, with their defaults.
    * bootstrap: the address at which decode finds this prefill; "" on decode, or until it is known.
    * next_step: the metadata that the scheduler side collects for the next step.
    * sender, receiver: the worker side of prefill and of decode. ``kv_both`` has both.
    * transfer_changed: set by an endpoint's thread when a transfer has changed.
    """

    _cache_hit_source = releases.cache_hit_source() or getattr(
        KVConnectorBase_V1, "_cache_hit_source", None
    )

    def __init__(
        self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig
    ) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        # vLLM prints only the loggers below its own.
        for handler in logging.getLogger("vllm").handlers:
            logging.getLogger("kvpoll").addHandler(handler)
        logging.getLogger(logs.NAME).setLevel(logging.WARNING)
        self.extra = self._read_options(role)
        self.kv_role = self._kv_transfer_config.kv_role
        if role is KVConnectorRole.SCHEDULER and rust_frontend.is_in_use():
            self._warn_of_gaps()
        internals.check_hooks(KvpollConnector)
        internals.check_settings(vllm_config, kv_cache_config, self.extra["transport"])
        self.extra["numbers"] = timeouts.numbers(self.extra.get("numbers", {}))
        self.groups = releases.groups(kv_cache_config, vllm_config)
        self.bootstrap = ""
        if self.kv_role != "kv_consumer":
            self.bootstrap = self._advertised_address(self._bootstrap_address().port)
        self._worker, scheduler, core = Owners.find()
        self.next_step = StepMetadata()
        self.scheduler = Scheduler(scheduler)
        held_back = kinds.held_back(vllm_config, self.groups)
        self._token_rules = TokenRules(vllm_config, self.extra.get("first_token", True), held_back)
        self._runner_tokens = RunnerTokens()
        self.sends, self.loads = self._make_planners()
        self.kernels = QueuedKernels(vllm_config, self.groups, self.scheduler)
        if core is not None:
            weights.follow_engine_core(core, self.extra)
            prompts.digest_in_input_thread(core, self.kv_role, held_back)
            health.answer_in_engine_core(core, self.extra)
        elif role is KVConnectorRole.SCHEDULER:
            weights.cannot_follow(self.extra, "engine core")
        self.pause = Pause(self.scheduler.wrapped, core, self.extra["numbers"], self.sends.resumed)
        self.readiness: health.Readiness | None = None
        self._device = torch.device("cpu")
        self.sender: PrefillWorker | None = None
        self.receiver: DecodeWorker | None = None
        self.workers: list[PrefillWorker | DecodeWorker] = []
        self.bootstrap_server: BootstrapServer | None = None
        self.admin: Admin | None = None
        self.place = options.Place(Sizes())
        self._reopen: Callable[[options.Place], None] = lambda place: None
        self._is_asleep = False
        self._last_samples: Snapshot = []
        self.transfer_changed = threading.Event()
        self.snapshots = SnapshotSchedule(self.scheduler, core)
        self._is_snapshot_due = False

    def _warn_of_gaps(self) -> None:
        """Log what this server lacks behind the Rust frontend, once on each node."""
        if self._vllm_config.parallel_config.data_parallel_rank_local:
            return
        deployment = Deployment(is_decode=self.kv_role != "kv_producer", options=self.extra)
        if warning := PATCHES.rust_warning(deployment):
            logger.warning("%s", warning)

    def _make_planners(self) -> tuple[Sends, Loads]:
        config = self._vllm_config
        shared = ((config, self._kv_cache_config), self.next_step, self.scheduler, RoomChoice())
        ignores_min_tokens = self.extra.get("ignore_min_tokens", dynamo.is_worker())
        prefill_tokens = PrefillTokens(
            self._token_rules, self.scheduler, config, ignores_min_tokens
        )
        decode_tokens = DecodeTokens(self._token_rules, self.scheduler, config, self.groups)
        sends = Sends(*shared, prefill_tokens, self.extra.get("tokenize_once", False))
        loads = Loads(*shared, self.extra["numbers"]["admission_timeout_s"], decode_tokens)
        return sends, loads

    def _read_options(self, role: KVConnectorRole) -> dict[str, Any]:
        """Read the options, and carry over those of vLLM's own connectors. Raises BadInput."""
        config = self._kv_transfer_config
        defaults = type(config)()
        changed = {}
        for name in ("kv_buffer_device", "enable_permute_local_kv"):
            value = getattr(config, name, None)
            if value != getattr(defaults, name, None):
                changed[name] = value
        recipe = recipes.of_vllm(config.kv_connector_extra_config, **changed)
        if role is KVConnectorRole.SCHEDULER:  # Every worker would repeat the warnings.
            for warning in recipe.warnings:
                logger.warning("%s", warning)
        if getattr(self._vllm_config.cache_config, "enable_extensible_kv_cache", False):
            library_settings.for_extensible_cache(recipe.options["transport"])
        return recipe.options

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: VllmConfig) -> str | None:
        """Ask for heads before tokens, as on a CPU. Most GPU backends default to the opposite.

        MLA has only one head, so the order makes no difference there.
        """
        return None if getattr(vllm_config.model_config, "use_mla", False) else "LBHNC"

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: KVTransferConfig) -> KVCacheAccess:
        """Return how vLLM must allocate the cache so that the transport can reach it."""
        extra = kv_transfer_config.kv_connector_extra_config
        return internals.cache_access(extra.get("transport", ADAPTERS["vllm"].transport))

    def _bootstrap_address(self) -> Address:
        """Return the address of the bootstrap server.

        Each DP rank has its own, at the next port.

        With ``kv_both`` a decode server has one too, so its default is any free port.
        """
        given = self.extra.get("bootstrap")
        default = Address(options.host(self.extra), 0 if self.kv_role == "kv_both" else PORT)
        host, port = default if given is None else parse_address(str(given), 0)
        if port:
            port += self._vllm_config.parallel_config.data_parallel_index
        return Address(host, port)

    def _advertised_address(self, port: int) -> str:
        """Return the bootstrap address to give to decode, or "" while the port is unknown."""
        _, host = options.bootstrap_hosts(self.extra)
        return str(Address(host, port)) if port else ""

    # -- Scheduler side

    def set_xfer_handshake_metadata_pp_aware(
        self, metadata: dict[tuple[int, int], KVConnectorHandshakeMetadata]
    ) -> None:
        first = metadata.get((0, 0))  # The keys are the PP and TP ranks.
        if isinstance(first, Bootstrap):
            self.bootstrap = first.address

    def _abandon(
        self,
        cause: str,
        request: Request,
        blocks: KVCacheBlocks | None = None,
        num_external_tokens: int = 0,
    ) -> None:
        """Let a request continue without its transfer. The workers abort it and count the cause."""
        rid = request.request_id
        self.next_step.send.pop(rid, None)
        send_room = self.sends.abandon(rid)
        load_room = self.loads.abandon(rid, is_awaited=num_external_tokens > 0)
        # A request is a send or a load, so at least one of its two rooms is 0.
        self.next_step.give_up.setdefault(rid, (max(send_room, load_room), cause))

    def _abandon_load(
        self, cause: str, request: Request, *rest: object, **kwargs: object
    ) -> tuple[int, bool]:
        self._abandon(cause, request)
        return 0, False

    def _abandon_blocks(
        self, cause: str, request: Request, *rest: object, **kwargs: object
    ) -> tuple[bool, vllm_params.Json | None]:
        self._abandon(cause, request)
        keeps_blocks = request.request_id in self.loads.discarded
        # This is already a fallback, so nothing else would catch a second exception.
        return keeps_blocks, contained()(without_room)(request)

    @contained(_abandon)
    def on_new_request(self, request: Request) -> None:
        """Route a request to prefill's or decode's side. Invalid parameters count as none."""
        given = request.kv_transfer_params
        is_from_prefill = isinstance(given, dict) and (
            given.get("do_remote_prefill") or given.get("kv_media")
        )
        may_lack_inputs = self.kv_role == "kv_consumer" or is_from_prefill
        if may_lack_inputs and not getattr(request, "abort_immediately", False):
            self._check_inputs(request)
        try:
            params = vllm_params.read(given, self.kv_role)
        except BadInput as error:
            self._abandon(f"bad_params: {error}", request)
            request.kv_transfer_params = {}
            return
        if params.sends and self.bootstrap:
            self.sends.arrive(request, params.room)
        elif params.loads:
            self.loads.arrive(request, params)

    @contained(lambda self, cause, request: self.loads.refuse(request.request_id, cause))
    def _check_inputs(self, request: Request) -> None:
        """Record which inputs decode lacks. If that fails, the request is not safe to compute."""
        try:
            self.loads.check_inputs(request)
        except BadInput as error:
            self.loads.refuse(request.request_id, f"bad_params: {error}")

    @contained(_abandon_load)
    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        if request.request_id in self.scheduler.just_preempted:
            count = None
        else:
            count = self.loads.matched(request, num_computed_tokens)
        if count is None:
            self.scheduler.defer(request)
        return count, bool(count)

    def get_loaded_kv_cache_group_ids(self, request: Request) -> tuple[int, ...]:
        """Return all groups.

        A load fills every group, also those without a prefix cache. vLLM would zero or recompute
        any other.
        """
        return tuple(range(len(self.groups)))

    @contained(_abandon)
    def update_state_after_alloc(
        self, request: Request, blocks: KVCacheBlocks, num_external_tokens: int
    ) -> None:
        self.sends.allocated(request.request_id)
        self.loads.allocated(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> StepMetadata:
        self.scheduler.end_step()
        if self.loads.needs_scheduled_tokens:
            self.loads.scheduled(scheduler_output.num_scheduled_tokens)
        if self.sends.computing:
            self.sends.scheduled(scheduler_output.num_scheduled_tokens)
        if not scheduler_output.total_num_scheduled_tokens:
            with logged("describing a step"):
                self.next_step.has_forward = False
                self.next_step.is_paused = self.scheduler.is_paused
        if self.pause.is_long:
            self.loads.decline_queued()
        if self.kv_role != "kv_producer":
            self.next_step.after_kernels = self.kernels.plan_step(
                scheduler_output, self.next_step.receive
            )
        if self.next_step.give_up:
            with logged("planning a snapshot of the metrics"):
                self.snapshots.note_change()
        if self.snapshots.plan_step(self.next_step.has_forward):
            self.next_step.takes_snapshot = True
            self._is_snapshot_due = True
        return self.next_step.take()

    def request_finished(
        self, request: Request, block_ids: list[int]
    ) -> tuple[bool, vllm_params.Json | None]:
        """Serve a MultiConnector in which another member supports only one cache group."""
        return self.request_finished_all_groups(request, (block_ids,))

    @contained(_abandon_blocks)
    def request_finished_all_groups(
        self, request: Request, block_ids: Sequence[list[int]]
    ) -> tuple[bool, vllm_params.Json | None]:
        self.snapshots.note_change()
        is_loaded = self.loads.has_loaded(request.request_id)
        if self.loads.finish(request.request_id):
            return True, None
        keeps_blocks, for_decode = self.sends.finish(request, block_ids, self.bootstrap)
        report = vllm_params.load_report(request.kv_transfer_params, is_loaded)
        return keeps_blocks, for_decode or report

    def bind_gpu_block_pool(self, gpu_block_pool: BlockPool) -> None:
        self.loads.pool = gpu_block_pool
        self.sends.null_block = gpu_block_pool.null_block.block_id

    @contained()
    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        self.loads.reported(connector_output)
        has_report = connector_output.kv_connector_worker_meta is not None
        if has_report or connector_output.finished_recving or connector_output.finished_sending:
            self.snapshots.note_change()

    def has_pending_push_work(self) -> bool:
        """Keep an idle engine stepping for pinned blocks, loads to decline, or metrics."""
        has_loads_to_decline = self.pause.is_long and bool(self.loads.queued())
        return self.loads.pins.has_work or has_loads_to_decline or self.snapshots.needs_step

    # -- Worker side

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        config = self._vllm_config
        tp = get_tp_group()
        pp = get_pp_group()
        parallel = config.parallel_config
        self._device = next((cache.device for cache in kv_caches.values()), self._device)
        updates = weights.Updates(self.extra, config, self._worker)
        caches = vllm_caches.Caches(
            kv_caches,
            config,
            self._kv_cache_config,
            model=model_identity.identify(self.extra, config),
            tp=(tp.rank_in_group, tp.world_size),
            group_by_heads=self.extra.get(vllm_caches.GROUP_BY_HEADS, False),
            worker=self._worker,
        )
        readiness = health.Readiness(self.extra, parallel, self._worker)
        self.readiness = readiness

        # Peers see all ranks as one engine, so the first rank chooses its name and epoch.
        shared = None
        if tp.rank_in_group == pp.rank_in_group == 0:
            shared = (*self._start_first_rank(), readiness.open_board())
        on_first_stage = tp.broadcast_object(shared)
        epoch, machine, pid, self.bootstrap, board = pp.broadcast_object(on_first_stage)
        options.check_node(self.extra, machine)
        if self._worker is not None and not self._token_rules.server_obstacle:
            self._runner_tokens.attach(self._worker, config, self.kv_role != "kv_consumer")

        def reopen(place: options.Place) -> None:
            self._open_workers(caches, updates, f"decode@{machine}:{pid}", place)
            readiness.report([worker.endpoint for worker in self.workers], place, board)

        self._reopen = reopen
        place = options.Place(
            sizes=Sizes(pp=pp.world_size, tp=tp.world_size),
            epoch=epoch,
            pp=pp.rank_in_group,
            replica=parallel.data_parallel_index,
            replicas=parallel.data_parallel_size,
        )
        reopen(place)

    def _open_workers(
        self, caches: vllm_caches.Caches, updates: weights.Updates, name: str, place: options.Place
    ) -> None:
        """Open this rank's endpoints. ``name`` is the default name of decode's."""
        self.place = place
        shared = (caches, updates, self.transfer_changed, self._record_event)
        if self.kv_role != "kv_consumer":
            settings = options.settings(
                self._options(place, is_decode=False), caches.pool(), self.bootstrap, place=place
            )
            self.sender = PrefillWorker(settings, *shared, self._runner_tokens)
        if self.kv_role != "kv_producer":
            settings = options.settings(
                self._options(place, is_decode=True), caches.pool(), name=name, place=place
            )
            self.receiver = DecodeWorker(settings, *shared, self._runner_tokens.is_attached)
            updates.weights.on_uncompared = self.receiver.endpoint.metrics.uncompared.update
            if settings.transport == "shm":
                logger.warning(
                    "vLLM's KV memory cannot be shared, so it is written over tcp in place of shm"
                )
        self.workers = [worker for worker in (self.sender, self.receiver) if worker is not None]
        self.admin = options.begin([worker.endpoint for worker in self.workers], self.extra, place)

    def _options(self, place: options.Place, is_decode: bool) -> dict[str, Any]:
        """Return the options of one endpoint. With ``kv_both``, the two need different ports."""
        if self.kv_role != "kv_both" or not self.extra.get("port"):
            return self.extra
        # A dense model's workers do not know the DP size, so each DP rank takes two adjacent
        # ranges of ports. ``options.settings`` skips one range for each earlier DP rank itself.
        skipped_ranges = place.replica + 1 if is_decode else place.replica
        ranks = place.sizes.pp * place.sizes.tp
        return self.extra | {"port": self.extra["port"] + skipped_ranges * ranks}

    def _record_event(self) -> torch.cuda.Event | None:
        """Record an event behind the work queued on the model's stream. Returns None on a CPU."""
        if self._device.type != "cuda":
            return None
        # The endpoint's wait for any other event would spin.
        event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call, unused-ignore]
        event.record(torch.cuda.current_stream(self._device))
        return event

    def _close_workers(self) -> None:
        if self.readiness is not None:
            self.readiness.endpoints.clear()
        for worker in self.workers:
            worker.endpoint.close()
        if self.admin is not None:
            self.admin.close()
        self.admin = None

    def unregister_kv_caches(self) -> None:
        """Close the endpoints before sleep, if their transport holds on to the cache's memory.

        Sleep keeps the cache's addresses and replaces its memory, which an endpoint registers only
        once. No block is in use by then.
        """
        is_open = bool(self.workers) and not self._is_asleep
        if is_open and internals.registers_memory(self.extra["transport"]):
            self._last_samples = self._samples()
            self._close_workers()
            self._is_asleep = True

    def restore_kv_caches(self) -> None:
        """Reopen the endpoints after sleep. To its peers, this engine has restarted."""
        if self._is_asleep:
            self._reopen(self.place._replace(epoch=(self.place.epoch or 0) + 1))
            self._is_asleep = False

    def _start_first_rank(self) -> tuple[int, str, int, str]:
        """Start prefill's bootstrap server. Returns the epoch, host, pid and bootstrap address."""
        process = next_epoch(), socket.gethostname(), os.getpid()
        if self.kv_role == "kv_consumer":
            return *process, ""
        option = '"bootstrap" in kv_connector_extra_config'
        self.bootstrap_server = options.start_bootstrap(
            self.extra, self._bootstrap_address(), option
        )
        return *process, self._advertised_address(self.bootstrap_server.port)

    def get_handshake_metadata(self) -> Bootstrap | None:
        """Answer from the first PP stage only: most members of a MultiConnector refuse others."""
        return Bootstrap(self.bootstrap) if self.bootstrap and not self.place.pp else None

    @contained()
    def bind_connector_metadata(self, connector_metadata: StepMetadata) -> None:
        """Start the transfers before the forward pass. ``start_load_kv`` comes only after it.

        In any earlier hook, vLLM has yet to queue this step's zeroing and copies of blocks.
        """
        super().bind_connector_metadata(connector_metadata)
        self._is_snapshot_due |= connector_metadata.takes_snapshot
        if self.receiver is not None:
            self.receiver.start_step(connector_metadata)
        if self.sender is not None:
            # A paused step counts too: the pause completes only when decode has fetched all blocks.
            self.sender.progressed()
            self.sender.start_step(connector_metadata)

    @contained()
    def start_load_kv(self, forward_context: ForwardContext, **kwargs: object) -> None:
        step = self._get_connector_metadata()
        for rid, (room, cause) in step.give_up.items():
            owners = [worker for worker in self.workers if rid in worker.live]
            # Without a transfer there is only a cause to count, which either endpoint can do.
            worker = owners[0] if owners else self.workers[-1]
            worker.give_up(rid, room, cause)

    def wait_for_layer_load(self, layer_name: str) -> None:
        """No-op: a load is complete before its request is scheduled."""

    def save_kv_layer(
        self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: object, **kwargs: object
    ) -> None:
        """No-op: blocks are sent when the prompt is complete."""

    @contained()
    def wait_for_save(self) -> None:
        """Note that the step's kernels are queued, including those of the draft model.

        There is nothing to wait for, because vLLM keeps the blocks until they are sent.
        """
        if self.sender is not None:
            self.sender.forward_enqueued()

    @property
    def supports_transfer_polling(self) -> bool:
        """Let vLLM poll between steps, so that a load is reported with the running step."""
        return True

    @contained(lambda *args, **kwargs: (None, None))
    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str] | None, set[str] | None]:
        if self.transfer_changed.is_set():
            self.transfer_changed.clear()
        done = self._finished(finished_req_ids)
        is_idle_step = (
            self.has_connector_metadata() and not self._get_connector_metadata().has_forward
        )
        if is_idle_step and not any(done) and any(worker.is_waiting for worker in self.workers):
            self.transfer_changed.wait(IDLE_S)
            done = self._finished(set())
        # This snapshot may be the last, so it must miss no request.
        if is_idle_step and self._is_snapshot_due:
            for worker in self.workers:
                if worker.has_given_up:
                    worker.flush_failures()
        return done

    def _finished(self, ended: set[str]) -> tuple[set[str] | None, set[str] | None]:
        sent = None if self.sender is None else self.sender.finished(ended)
        received = None if self.receiver is None else self.receiver.finished(ended)
        if self.receiver is not None and self.receiver.discarding:
            sent = (sent or set()) | self.receiver.discarded()
        return sent, received

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        """Name failed loads by request too.

        Only then does vLLM give up all their blocks, and not recompute in them.
        """
        results = super().get_transfer_results(finished_req_ids)
        if self.receiver is not None and self.receiver.failed:
            results.failed_recving = self.receiver.failed
            self.receiver.failed = set()
        return results

    def build_connector_worker_meta(self) -> WorkerMetadata | None:
        return None if self.receiver is None else self.receiver.report()

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Take the blocks of the loads that have failed.

        vLLM acts on these without waiting for the other TP ranks. It accepts them only with one
        group of caches.
        """
        if self.receiver is None or not self.receiver.invalid_blocks:
            return set()
        invalid_blocks = self.receiver.invalid_blocks
        self.receiver.invalid_blocks = set()
        return invalid_blocks if len(self.groups) == 1 else set()

    @contained()
    def get_kv_connector_stats(self) -> Stats | None:
        if not self._is_snapshot_due or self._is_asleep:
            return None
        self._is_snapshot_due = False
        samples = self._samples() if self.workers else self.loads.first_tokens.take_samples()
        return Stats({"samples": samples}) if samples else None

    def _samples(self) -> Snapshot:
        """Return the endpoints' metrics.

        After sleep they follow the last ones of the closed endpoints.
        """
        endpoints = [worker.endpoint for worker in self.workers]
        found = [
            sample for endpoint in endpoints for sample in snapshot(endpoint.metrics, endpoint.node)
        ]
        last = self._last_samples
        self._last_samples = []
        return last + found

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Snapshot] | None = None) -> Stats:
        return Stats(data or {})

    @classmethod
    def build_prom_metrics(
        cls,
        vllm_config: VllmConfig,
        metric_types: dict[type, type],
        labelnames: list[str],
        per_engine_labelvalues: dict[int, list[object]],
    ) -> PromMetrics:
        return PromMetrics(vllm_config, metric_types, labelnames, per_engine_labelvalues)

    @contained()
    def shutdown(self) -> None:
        self.snapshots.cancel()
        if self.readiness is not None:
            self.readiness.close()
        self._close_workers()
        if self.bootstrap_server is not None:
            self.bootstrap_server.close()
        self.bootstrap_server = None
