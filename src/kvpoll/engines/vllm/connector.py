"""kvpoll as a KV connector of vLLM, which needs no change for it (``docs/vllm.md``).

vLLM makes two objects of ``KvpollConnector``, in two processes. The one beside the scheduler writes
down orders (``offers`` on prefill, ``loads`` on decode); the one in the worker owns the endpoints
(``workers``). An order travels with the metadata of the next step, and what became of it comes back
through ``get_transfer_results``, ``get_block_ids_with_load_errors`` and ``Quarantine``.

No timeout runs out while a request is healthy. Prefill admits it as computing, so its wait for
decode starts when the prompt is complete. Decode admits it on arrival, so keep-alives flow while it
waits for a slot or for blocks.

Rules that no signature of vLLM shows:

* whatever a hook raises ends the engine, so after start-up every hook is ``contained`` and costs
  one request at most;
* a request is reported as sent or received once, and only if that was promised; vLLM reuses its
  blocks when every TP rank has reported it, so they must be free by then, or pinned
  (``Quarantine``);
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
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import torch
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorHandshakeMetadata,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.distributed.parallel_state import get_pp_group, get_tp_group

from kvpoll.engines import identity, library_settings, options, recipes
from kvpoll.engines.containment import contained, logged
from kvpoll.engines.vllm import (
    balancing,
    dynamo,
    health,
    internals,
    kinds,
    plugin,
    prompts,
    refusals,
    timeouts,
    weights,
)
from kvpoll.engines.vllm import caches as vllm_caches
from kvpoll.engines.vllm import params as vllm_params
from kvpoll.engines.vllm.loads import Loads
from kvpoll.engines.vllm.metrics import PromMetrics, Stats
from kvpoll.engines.vllm.offers import Offers, without_room
from kvpoll.engines.vllm.patches import Owners
from kvpoll.engines.vllm.pauses import Pause
from kvpoll.engines.vllm.queued_kernels import QueuedKernels
from kvpoll.engines.vllm.scheduler import Scheduler
from kvpoll.engines.vllm.snapshots import SnapshotSchedule
from kvpoll.engines.vllm.workers import DecodeWorker, Orders, PrefillWorker, Quarantine, logger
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

dynamo.register("KvpollConnector")
health.join_route()
# for workers that are forked from this process, also if VLLM_PLUGINS leaves kvpoll out
plugin.register()
refusals.join_api()
balancing.join_balancer()

IDLE_S: Final = 0.002
"""vLLM steps without work while blocks await a transfer. Such a step waits this long for news
instead of spinning.
"""


@dataclass
class Bootstrap(KVConnectorHandshakeMetadata):
    """From the workers to the scheduler, at start: the address at which decode finds
    this prefill.
    """

    address: str


@internals.fitted
class KvpollConnector(KVConnectorBase_V1, SupportsHMA):
    """The connector. Every public method is a hook of vLLM; ``KVConnectorBase_V1`` documents when
    each is called.
    """

    _cache_hit_source = releases.cache_hit_source() or getattr(
        KVConnectorBase_V1, "_cache_hit_source", None
    )

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        # vLLM prints only the loggers below its own
        for handler in logging.getLogger("vllm").handlers:
            logging.getLogger("kvpoll").addHandler(handler)
        logging.getLogger(logs.NAME).setLevel(logging.WARNING)
        self.extra = self._read_options(role)
        self.kv_role = self._kv_transfer_config.kv_role
        internals.check_hooks(KvpollConnector)
        internals.check_settings(vllm_config, kv_cache_config, self.extra["transport"])
        self.extra["numbers"] = timeouts.numbers(self.extra.get("numbers", {}))
        self.groups = releases.groups(kv_cache_config, vllm_config)
        self.bootstrap = (
            "" if self.kv_role == "kv_consumer" else self._reachable(self._listens_at().port)
        )
        self._worker, scheduler, core = Owners.find()
        self.orders, self.scheduler = Orders(), Scheduler(scheduler)
        shared = (vllm_config, kv_cache_config), self.orders, self.scheduler, RoomChoice()
        self.offers = Offers(*shared)
        self.loads = Loads(*shared, self.extra["numbers"]["admission_timeout_s"])
        self.kernels = QueuedKernels(vllm_config, self.groups, self.scheduler)
        if core is not None:
            weights.follow_engine_core(core)
            prompts.digest_in_input_thread(
                core, self.kv_role, kinds.held_back(vllm_config, self.groups)
            )
            health.answer_in_engine_core(core, self.extra)
        self.pause = Pause(self.scheduler.own, core, self.extra["numbers"], self.offers.resumed)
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
        self.news = threading.Event()
        self.snapshots = SnapshotSchedule(self.scheduler, core)
        self._is_snapshot_due = False

    def _read_options(self, role: KVConnectorRole) -> dict[str, Any]:
        """The options, completed from the settings of vLLM's own connectors. Raises BadInput."""
        config = self._kv_transfer_config
        given = {
            name: getattr(config, name, None)
            for name in ("kv_buffer_device", "enable_permute_local_kv")
        }
        changed = {
            name: value
            for name, value in given.items()
            if value != getattr(type(config)(), name, None)
        }
        recipe = recipes.of_vllm(config.kv_connector_extra_config, **changed)
        for warning in recipe.warnings if role is KVConnectorRole.SCHEDULER else ():
            logger.warning("%s", warning)
        if getattr(self._vllm_config.cache_config, "enable_extensible_kv_cache", False):
            library_settings.for_extensible_cache(recipe.options["transport"])
        return recipe.options

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: Any) -> str | None:
        """Heads before tokens, as on a CPU; most GPU backends default to the opposite. MLA has only
        one head.
        """
        return None if getattr(vllm_config.model_config, "use_mla", False) else "LBHNC"

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: Any) -> Any:
        """How vLLM must allocate the cache so that the transport can reach it."""
        extra = kv_transfer_config.kv_connector_extra_config
        return internals.cache_access(extra.get("transport", ADAPTERS["vllm"].transport))

    def _listens_at(self) -> Address:
        """The address of the bootstrap server. Each DP rank has its own, at the next port.

        With ``kv_both`` a decode server has one too, so its default is any free port.
        """
        given = self.extra.get("bootstrap")
        default = Address(options.host(self.extra), 0 if self.kv_role == "kv_both" else PORT)
        host, port = default if given is None else parse_address(str(given), 0)
        return Address(host, port and port + self._vllm_config.parallel_config.data_parallel_index)

    def _reachable(self, port: int) -> str:
        """The address of the bootstrap server as decode is to use it; "" while its port is not
        known.
        """
        _, host = options.bootstrap_hosts(self.extra)
        return str(Address(host, port)) if port else ""

    # -- beside the scheduler

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[tuple[int, int], Any]) -> None:
        if isinstance(first := metadata.get((0, 0)), Bootstrap):
            self.bootstrap = first.address

    def _abandon(
        self, cause: str, request: Any, blocks: Any = None, num_external_tokens: int = 0
    ) -> None:
        """Go on with a request without a transfer. The workers end its transfer, or else log and
        count the cause.
        """
        rid = request.request_id
        self.orders.send.pop(rid, None)
        rooms = self.offers.abandon(rid), self.loads.abandon(rid, num_external_tokens > 0)
        self.orders.give_up.setdefault(rid, (max(rooms), cause))

    def _abandon_load(self, cause: str, request: Any, *rest: Any, **more: Any) -> tuple[int, bool]:
        self._abandon(cause, request)
        return 0, False

    def _abandon_blocks(
        self, cause: str, request: Any, *rest: Any, **more: Any
    ) -> tuple[bool, dict[str, Any] | None]:
        self._abandon(cause, request)
        return request.request_id in self.loads.discarded, contained()(without_room)(request)

    @contained(_abandon)
    def on_new_request(self, request: Any) -> None:
        """A request whose ``kv_transfer_params`` are invalid is served as if it had none."""
        given = request.kv_transfer_params
        is_from_prefill = isinstance(given, dict) and (
            given.get("do_remote_prefill") or given.get("kv_media")
        )
        if (self.kv_role == "kv_consumer" or is_from_prefill) and not getattr(
            request, "abort_immediately", False
        ):
            self._check_inputs(request)
        try:
            params = vllm_params.read(given, self.kv_role)
        except BadInput as error:
            self._abandon(f"bad_params: {error}", request)
            request.kv_transfer_params = {}
            return
        if params.sends and self.bootstrap:
            self.offers.arrive(request, params.room)
        elif params.loads:
            self.loads.arrive(request, params)

    @contained(lambda self, cause, request: self.loads.refuse(request.request_id, cause))
    def _check_inputs(self, request: Any) -> None:
        """A request of which it is not known whether decode has its inputs must not be computed."""
        try:
            self.loads.check_inputs(request)
        except BadInput as error:
            self.loads.refuse(request.request_id, f"bad_params: {error}")

    @contained(_abandon_load)
    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        count = self.loads.matched(request, num_computed_tokens)
        if count is None:
            self.scheduler.pass_over(request)
        return count, bool(count)

    def get_loaded_kv_cache_group_ids(self, request: Any) -> tuple[int, ...]:
        """A load fills every group, also those without a prefix cache. vLLM would zero or recompute
        any other.
        """
        return tuple(range(len(self.groups)))

    @contained(_abandon)
    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        self.offers.allocated(request.request_id)
        self.loads.allocated(request, blocks, num_external_tokens)

    def build_connector_meta(self, scheduler_output: Any) -> Orders:
        self.scheduler.end_step()
        for half in (self.loads, self.offers):
            if half.follows_steps:
                with logged("planning a step"):
                    half.scheduled(scheduler_output.num_scheduled_tokens)
        with logged("describing a step"):
            if not scheduler_output.total_num_scheduled_tokens:
                self.orders.has_forward, self.orders.is_paused = False, self.scheduler.is_paused
            if self.pause.is_long:
                self.loads.decline_queued()
        if self.kv_role != "kv_producer":
            self.orders.after_kernels = self.kernels.plan_step(
                scheduler_output, self.orders.receive
            )
        with logged("planning a snapshot of the metrics"):
            if self.orders.give_up:
                self.snapshots.note_change()
            self.orders.takes_snapshot = self.snapshots.plan_step()
        return self.orders.take()

    def request_finished(
        self, request: Any, block_ids: list[int]
    ) -> tuple[bool, dict[str, Any] | None]:
        """Called instead of the next one inside a MultiConnector that has a member with only one
        group.
        """
        return self.request_finished_all_groups(request, (block_ids,))

    @contained(_abandon_blocks)
    def request_finished_all_groups(
        self, request: Any, block_ids: Any
    ) -> tuple[bool, dict[str, Any] | None]:
        self.snapshots.note_change()
        if self.loads.finish(request.request_id):
            return True, None
        return self.offers.finish(request, block_ids, self.bootstrap)

    def bind_gpu_block_pool(self, gpu_block_pool: Any) -> None:
        self.loads.pool, self.offers.null_block = gpu_block_pool, gpu_block_pool.null_block.block_id

    @contained()
    def update_connector_output(self, connector_output: Any) -> None:
        self.loads.reported(connector_output)
        has_report = connector_output.kv_connector_worker_meta is not None
        if has_report or connector_output.finished_recving or connector_output.finished_sending:
            self.snapshots.note_change()

    def has_pending_push_work(self) -> bool:
        """Have an idle engine step for what needs the workers: pinned blocks, loads to decline, and
        metrics.
        """
        has_loads_to_decline = self.pause.is_long and bool(self.loads.queued())
        return self.loads.pins.has_work or has_loads_to_decline or self.snapshots.needs_step

    # -- in the worker

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        config, tp, pp = self._vllm_config, get_tp_group(), get_pp_group()
        ranks = tp.rank_in_group, tp.world_size
        self._device = next((each.device for each in kv_caches.values()), self._device)
        updates = weights.Updates(self.extra, config, self._worker)
        by_heads = self.extra.get(vllm_caches.GROUP_BY_HEADS, False)
        caches = vllm_caches.Caches(
            kv_caches,
            config,
            self._kv_cache_config,
            self._identify(),
            ranks,
            by_heads,
            self._worker,
        )
        self.readiness = readiness = health.Readiness(
            self.extra, config.parallel_config, self._worker
        )
        first = (
            (*self._lead(), readiness.open_board())
            if tp.rank_in_group == pp.rank_in_group == 0
            else None
        )
        epoch, machine, pid, self.bootstrap, board = pp.broadcast_object(tp.broadcast_object(first))
        options.check_node(self.extra, machine)
        sizes, parallel = Sizes(pp=pp.world_size, tp=tp.world_size), config.parallel_config
        replicas = {
            "replica": parallel.data_parallel_index,
            "replicas": parallel.data_parallel_size,
        }

        def reopen(place: options.Place) -> None:
            self._open_workers(caches, updates, f"decode@{machine}:{pid}", place)
            readiness.report([each.endpoint for each in self.workers], place, board)

        self._reopen = reopen
        reopen(options.Place(sizes, epoch, pp=pp.rank_in_group, **replicas))

    def _open_workers(
        self, caches: vllm_caches.Caches, updates: weights.Updates, name: str, place: options.Place
    ) -> None:
        """Open this rank's endpoints. name: of decode."""
        self.place = place
        if self.kv_role != "kv_consumer":
            settings = options.settings(
                self._options(place, 0), caches.pool(), self.bootstrap, place=place
            )
            self.sender = PrefillWorker(settings, caches, updates, self.news, self._event)
        if self.kv_role != "kv_producer":
            settings = options.settings(
                self._options(place, 1), caches.pool(), name=name, place=place
            )
            self.receiver = DecodeWorker(settings, caches, updates, self.news, self._event)
            updates.weights.on_uncompared = self.receiver.endpoint.metrics.uncompared.update
            if settings.transport == "shm":
                logger.warning(
                    "vLLM's KV memory cannot be shared, so it is written over tcp in place of shm"
                )
        self.workers = [each for each in (self.sender, self.receiver) if each is not None]
        self.admin = options.begin([each.endpoint for each in self.workers], self.extra, place)

    def _options(self, place: options.Place, role: int) -> dict[str, Any]:
        """The options of prefill's endpoint (0) or decode's (1). With both, each DP rank takes two
        ports for each of its ranks: the workers of a dense model do not know how many DP ranks
        there are.
        """
        if self.kv_role != "kv_both" or not self.extra.get("port"):
            return self.extra
        return self.extra | {
            "port": self.extra["port"] + (place.replica + role) * place.sizes.pp * place.sizes.tp
        }

    def _event(self) -> Any:
        """An event behind the work that the model's stream has got so far; None on a CPU."""
        if self._device.type != "cuda":
            return None
        event = torch.cuda.Event()  # type: ignore[no-untyped-call, unused-ignore]
        event.record(torch.cuda.current_stream(self._device))
        return event

    def _close_workers(self) -> None:
        if self.readiness is not None:
            self.readiness.endpoints.clear()
        for each in filter(None, [*(worker.endpoint for worker in self.workers), self.admin]):
            each.close()
        self.admin = None

    def unregister_kv_caches(self) -> None:
        """Before sleep, which keeps the cache's addresses and replaces its memory. No block is in
        use by then.

        An endpoint registers its memory once, so one whose transport holds on to that memory is
        closed.
        """
        if (
            self.extra["transport"] not in internals.IN_PROCESS
            and self.workers
            and not self._is_asleep
        ):
            self._last_samples = self._samples()
            self._close_workers()
            self._is_asleep = True

    def restore_kv_caches(self) -> None:
        """After sleep. To its peers, this engine has restarted."""
        if self._is_asleep:
            self._reopen(self.place._replace(epoch=(self.place.epoch or 0) + 1))
            self._is_asleep = False

    def _lead(self) -> tuple[int, str, int, str]:
        """What the first rank chooses for those of all nodes: the epoch, its host and pid, the
        bootstrap address.
        """
        process = next_epoch(), socket.gethostname(), os.getpid()
        if self.kv_role == "kv_consumer":
            return *process, ""
        option = '"bootstrap" in kv_connector_extra_config'
        self.bootstrap_server = options.start_bootstrap(self.extra, self._listens_at(), option)
        return *process, self._reachable(self.bootstrap_server.port)

    def _identify(self) -> identity.Identity:
        """The traits of the draft model are named only by a server that has one, so one side alone
        may have it.
        """
        config, speculation = self._vllm_config, self._vllm_config.speculative_config

        def identify(model: Any) -> identity.Identity:
            files = model.model, model.revision, config.load_config.download_dir
            return identity.identify(
                self.extra, model.hf_text_config.to_dict(), model.max_model_len, *files
            )

        def backends(names: list[str]) -> str:
            return ", ".join(
                sorted({each.get_name() for each in get_current_attn_backends(config, names)})
            )

        digest, traits = identify(config.model_config)
        layers = list(config.compilation_config.static_forward_context)
        target = backends([name for name in layers if not vllm_caches.is_draft(name, config)])
        everything = backends(layers)
        more = {"attention backend" + " with the draft model" * (everything != target): everything}
        more["attention backend of the target model"] = target
        if releases.has_draft_layers(speculation):
            draft = f"{speculation.method} {identify(speculation.draft_model_config).weights}"
            more[vllm_caches.DRAFT_WEIGHTS] = draft[:200]
            more["method of the draft model (--speculative-config)"] = str(speculation.method)
        return identity.Identity(digest, (*traits, *more.items()))

    def get_handshake_metadata(self) -> Bootstrap | None:
        """Only from the first stage: in a MultiConnector, most other members refuse metadata of a
        later one.
        """
        return Bootstrap(self.bootstrap) if self.bootstrap and not self.place.pp else None

    @contained()
    def bind_connector_metadata(self, connector_metadata: Any) -> None:
        """Prefill sends here, before the forward pass. vLLM calls ``start_load_kv`` only
        after it.
        """
        super().bind_connector_metadata(connector_metadata)
        self._is_snapshot_due |= connector_metadata.takes_snapshot
        if self.receiver is not None and connector_metadata.receive:
            self.receiver.before_forward(connector_metadata)
        if self.receiver is not None and not connector_metadata.is_paused:
            self.receiver.progressed()
        if self.sender is not None:
            # also in a pause, which ends only when decode has fetched all blocks
            self.sender.progressed()
            self.sender.carry_out(connector_metadata)

    @contained()
    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        orders = self._get_connector_metadata()
        if self.receiver is not None:
            self.receiver.carry_out(orders)
        for rid, (room, cause) in orders.give_up.items():
            worker = next((each for each in self.workers if rid in each.live), self.workers[-1])
            worker.give_up(rid, room, cause)

    def wait_for_layer_load(self, layer_name: str) -> None:
        """No-op: a load is complete before its request is scheduled."""

    def save_kv_layer(
        self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any
    ) -> None:
        """No-op: blocks are sent when the prompt is complete."""

    @contained()
    def wait_for_save(self) -> None:
        """Waits for nothing: vLLM keeps the blocks until they are sent. It calls this after the
        draft model.
        """
        if self.sender is not None:
            self.sender.forward_enqueued()

    @property
    def supports_transfer_polling(self) -> bool:
        """vLLM may ask for results between steps too, so that a load is reported with the step that
        is running.
        """
        return True

    @contained(lambda *arguments, **more: (None, None))
    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str] | None, set[str] | None]:
        if self.news.is_set():
            self.news.clear()
        done = self._finished(finished_req_ids)
        is_idle_step = (
            self.has_connector_metadata() and not self._get_connector_metadata().has_forward
        )
        if is_idle_step and not any(done) and any(each.is_waiting for each in self.workers):
            self.news.wait(IDLE_S)
            done = self._finished(set())
        # this snapshot may be the last, so it must miss no request
        if is_idle_step and self._is_snapshot_due:
            for worker in self.workers:
                if worker.has_given_up:
                    worker.catch_up()
        return done

    def _finished(self, ended: set[str]) -> tuple[set[str] | None, set[str] | None]:
        sent = None if self.sender is None else self.sender.finished(ended)
        received = None if self.receiver is None else self.receiver.finished(ended)
        if self.receiver is not None and self.receiver.discarding:
            sent = (sent or set()) | self.receiver.discarded()
        return sent, received

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        """Name failed loads by request too. Only then does vLLM give up all their blocks, and not
        recompute in them.
        """
        results = super().get_transfer_results(finished_req_ids)
        if self.receiver is not None:
            results.failed_recving, self.receiver.failed = self.receiver.failed, set()
        return results

    def build_connector_worker_meta(self) -> Quarantine | None:
        return None if self.receiver is None else self.receiver.report()

    def get_block_ids_with_load_errors(self) -> set[int]:
        """vLLM acts on these without waiting for the other TP ranks. It accepts them only with one
        group of caches.
        """
        if self.receiver is None:
            return set()
        lost, self.receiver.lost = self.receiver.lost, set()
        return lost if len(self.groups) == 1 else set()

    @contained()
    def get_kv_connector_stats(self) -> Stats | None:
        if not self._is_snapshot_due or not self.workers or self._is_asleep:
            return None
        self._is_snapshot_due = False
        return Stats({"samples": self._samples()})

    def _samples(self) -> Snapshot:
        """The endpoints' metrics. After sleep they follow the last ones of the closed endpoints."""
        endpoints = [each.endpoint for each in self.workers]
        found = [sample for each in endpoints for sample in snapshot(each.metrics, each.node)]
        last, self._last_samples = self._last_samples, []
        return last + found

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> Stats:
        return Stats(data or {})

    @classmethod
    def build_prom_metrics(
        cls, vllm_config: Any, metric_types: Any, labelnames: Any, per_engine_labelvalues: Any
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
