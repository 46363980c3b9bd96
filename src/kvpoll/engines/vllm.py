"""kvpoll as a KV connector of vLLM, which needs no change for it (``docs/vllm.md``).

vLLM makes two objects of ``KvpollConnector``, in two processes. The one beside the scheduler writes down orders; the
one in the worker owns the endpoint and carries them out. An order travels with the metadata of the next step, and what
became of it comes back through ``get_transfer_results``, ``get_block_ids_with_load_errors`` and ``Quarantine``. Nothing
of the protocol is decided here.

No timeout runs out while a request is healthy. Prefill admits it as computing, so its wait for decode starts when the
prompt is complete. Decode admits it on arrival, so keep-alives flow while it waits for a slot or for blocks.

Rules that no signature of vLLM shows:

* whatever is raised in a worker ends the engine, so a transfer that cannot begin is one that has failed;
* a request is reported as sent or received once, and only if that was promised; vLLM reuses its blocks when every TP
  rank has reported it, so they must be free by then, or pinned (``Quarantine``);
* ``get_finished`` is told of every request that has ended, aborted ones too; for a client that hangs up vLLM makes a
  second request with the same ``kv_transfer_params``, which it aborts at once.
"""

from __future__ import annotations

import logging
import secrets
import threading
from dataclasses import dataclass, field
from typing import Any, Final

from vllm import version
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorRole,
    KVConnectorTransferResults,
    KVConnectorWorkerMetadata,
)
from vllm.distributed.parallel_state import get_tensor_model_parallel_rank, get_tensor_model_parallel_world_size
from vllm.logger import init_logger
from vllm.model_executor.models.utils import extract_layer_index
from vllm.v1.kv_cache_interface import is_quantized_kv_cache
from vllm.v1.request import RequestStatus

from kvpoll.engines import options
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, KVPool, Layout, PrefillEndpoint, Settings, logs
from kvpoll.runtime.pools.aux_row import ROW_BYTES
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import ROOM_MAX
from kvpoll.statemachine.ranks.receiver import DECLINED

logger = init_logger("vllm.kvpoll")

ROWS: Final = 1024
"""Requests of a worker that can be under way at once."""

IDLE_S: Final = 0.002
"""While blocks wait for a hand-over vLLM steps without work; such a step waits so long for news instead of spinning."""

KEPT: Final = {"admission_timeout_s": 45.0, "bootstrap_timeout_s": 60.0, "announced_timeout_s": 1.0}
"""Timeouts that are shorter than the runtime's. None of them limits computing or queueing.

bootstrap: prefill holds computed blocks this long for a decode that may never get the request. admission: must be below
that. announced: prefill admits a request before decode gets it, so a room that it does not know has ended.
"""

CLIENT_LEFT: Final = "client_left"
"""The cause of a load whose request vLLM has ended."""

ORDERS: Final = {True: "do_remote_decode", False: "do_remote_prefill"}
"""What a request can ask of a prefill server, and of another one."""

ADDRESS_MAX: Final = 300
"""Characters of HOST:PORT."""

KNOWN_MAX: Final = 4096
"""So many numbers of rooms are known that have been used."""

DONE: Final = (RequestStatus.FINISHED_LENGTH_CAPPED, RequestStatus.FINISHED_STOPPED)
"""How a request ends on prefill when its KV is whole."""


@dataclass
class Orders(KVConnectorMetadata):
    """From the scheduler to the worker, by vLLM's request id.

    Prefill. admit: rooms of requests that are being computed. send: blocks whose KV is whole, and the prompt's digest.

    Decode. expect: room and bootstrap address of requests that have arrived. Each is followed by one of the other two.
    receive: blocks that decode lacks, and the digest. decline: requests that will load nothing.
    """

    admit: dict[str, int] = field(default_factory=dict)
    send: dict[str, tuple[list[int], bytes]] = field(default_factory=dict)
    expect: dict[str, tuple[int, str]] = field(default_factory=dict)
    receive: dict[str, tuple[list[int], bytes]] = field(default_factory=dict)
    decline: list[str] = field(default_factory=list)
    has_forward: bool = True


@dataclass
class Quarantine(KVConnectorWorkerMetadata):
    """From decode's workers to the scheduler: blocks of failed loads that prefill may still write.

    vLLM recomputes a prompt only after its load is reported as finished, and that must not wait for a prefill that may
    never answer. So each rank pins the blocks, with a reference of its own in vLLM's block pool, until they are free on
    that rank. The request continues in other blocks.
    """

    pin: list[int] = field(default_factory=list)
    unpin: list[int] = field(default_factory=list)

    def aggregate(self, other: Any) -> Quarantine:
        """Combine the reports of two ranks. A block appears once per rank."""
        return Quarantine(self.pin + other.pin, self.unpin + other.unpin)


class KvpollConnector(KVConnectorBase_V1):
    """What vLLM calls; see ``KVConnectorBase_V1`` for when.

    It is no ``SupportsHMA``: so vLLM keeps the layers of models with sliding windows in one group.
    """

    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self.extra = dict(self._kv_transfer_config.kv_connector_extra_config)
        self.is_prefill = self._kv_transfer_config.kv_role == "kv_producer"
        _check(vllm_config, self._kv_transfer_config.kv_role, self.extra, kv_cache_config)
        self.extra["numbers"] = KEPT | self.extra.get("numbers", {})
        self.bootstrap = str(self.extra.get("bootstrap", "127.0.0.1:8998"))
        self.orders = Orders()
        self.rooms: dict[str, int] = {}
        self.loading: dict[int, str] = {}
        self.known: dict[int, None] = {}
        self.block_pool: Any = None
        self.pins = 0
        self.server: BootstrapServer | None = None
        self.worker: PrefillWorker | DecodeWorker | None = None
        if role == KVConnectorRole.SCHEDULER and self.is_prefill:
            host, _, port = self.bootstrap.rpartition(":")
            self.server = BootstrapServer(
                load(), load().profile("reference"), host, int(port), options.read(self.extra, "token")
            )
            self.server.start()

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: Any) -> str:
        """Heads before tokens, as on a CPU. By itself vLLM has it the other way round on most GPUs."""
        return "LBHNC"

    # -- beside the scheduler

    def _params(self, request: Any) -> dict[str, Any]:
        """What a request says of its KV. Clients write that: what cannot be is as if they had not."""
        params = request.kv_transfer_params or {}
        problem = _problem(params, self.is_prefill)
        if problem is not None:
            told = "%s: kv_transfer_params: %s; it is served as if there were none"
            logger.warning(told, request.request_id, problem)
            params = request.kv_transfer_params = {}
        return params

    def on_new_request(self, request: Any) -> None:
        """Decode claims the room at once; the other hooks are not called while the request waits for a slot.

        Of several samples of one prompt the first loads; the others find it cached, or compute it. So does a request
        whose room was used before: prefill has forgotten it.
        """
        params, rid = self._params(request), request.request_id
        room = params.get("room") or 0
        if params.get("do_remote_prefill") and room not in self.loading and room not in self.known:
            self.loading[room] = rid
            self.orders.expect[rid] = room, params["bootstrap"]

    def _awaits_blocks(self, request: Any) -> bool:
        """Has this request claimed a room, and neither started nor declined its load?"""
        params = self._params(request)
        return bool(params.get("do_remote_prefill")) and self.loading.get(params["room"]) == request.request_id

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int | None, bool]:
        if not self._awaits_blocks(request):
            return 0, False
        count = len(request.prompt_token_ids or ()) - num_computed_tokens
        return max(0, count), count > 0

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        params, rid = self._params(request), request.request_id
        if params.get("do_remote_decode") and rid not in self.rooms:
            room = params.get("room")  # two requests with one number would get each other's KV
            self.rooms[rid] = self.orders.admit[rid] = room = (
                secrets.randbits(62) + 1 if room is None or room in self.known else room
            )
            self._remember(room)
        if self._awaits_blocks(request):
            if num_external_tokens > 0:
                (new,) = blocks.get_unhashed_block_ids_all_groups()
                self.orders.receive[rid] = new, options.digest(request.prompt_token_ids)
            else:
                self.orders.decline.append(rid)
        if params.get("do_remote_prefill"):
            params["do_remote_prefill"] = False  # this is called again when the KV is there

    def _remember(self, room: int) -> None:
        """This number has been used here."""
        if len(self.known) >= KNOWN_MAX:
            del self.known[next(iter(self.known))]
        self.known[room] = None

    def build_connector_meta(self, scheduler_output: Any) -> Orders:
        orders, self.orders = self.orders, Orders()
        orders.has_forward = scheduler_output.total_num_scheduled_tokens > 0
        return orders

    def request_finished(self, request: Any, block_ids: list[int]) -> tuple[bool, dict[str, Any] | None]:
        params, rid = self._params(request), request.request_id
        room = params.get("room") or 0
        if self._awaits_blocks(request):
            self.orders.decline.append(rid)
        if self.loading.get(room) == rid:
            del self.loading[room]
            self._remember(room)
        own = self.rooms.pop(rid, None)
        if own is None or request.status not in DONE:
            return False, None  # the worker hears of it by ``get_finished``
        whole = -(-request.num_prompt_tokens // self._vllm_config.cache_config.block_size)
        blocks = block_ids[:whole]  # what it has generated, decode generates again
        self.orders.send[rid] = blocks, options.digest(request.prompt_token_ids)
        return True, {"do_remote_prefill": True, "do_remote_decode": False, "room": own, "bootstrap": self.bootstrap}

    def bind_gpu_block_pool(self, gpu_block_pool: Any) -> None:
        self.block_pool = gpu_block_pool

    def update_connector_output(self, connector_output: Any) -> None:
        """Pin and unpin blocks. vLLM calls this before it frees the blocks of the loads that the same step finished."""
        quarantine, pool = connector_output.kv_connector_worker_meta, self.block_pool
        if quarantine is not None:
            pool.touch([pool.blocks[number] for number in quarantine.pin])
            pool.free_blocks([pool.blocks[number] for number in quarantine.unpin])
            self.pins += len(quarantine.pin) - len(quarantine.unpin)

    def has_pending_push_work(self) -> bool:
        """Keep an idle engine stepping while blocks are pinned: workers can report only in a step."""
        return self.pins > 0

    # -- in the worker

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        config = self._vllm_config.model_config
        folder = self._vllm_config.load_config.download_dir
        pool = _adopt(kv_caches, self._vllm_config, options.weights(self.extra, config.model, config.revision, folder))
        settings = options.settings(self.extra, pool, self.bootstrap if self.is_prefill else "")
        for handler in logging.getLogger("vllm").handlers:  # vLLM shows what its own loggers say, and nobody else's
            logging.getLogger(logs.NAME).addHandler(handler)
        logging.getLogger(logs.NAME).setLevel(logging.WARNING)
        self.worker = PrefillWorker(settings) if self.is_prefill else DecodeWorker(settings)
        options.begin(self.worker.endpoint, self.extra)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        if self.worker is not None:
            self.worker.carry_out(self._get_connector_metadata())

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Loads are over before a request is scheduled."""

    def save_kv_layer(self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any) -> None:
        """Blocks are sent when the request has ended."""

    def wait_for_save(self) -> None:
        """vLLM keeps the blocks until they are sent."""

    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str] | None, set[str] | None]:
        if self.worker is None:
            return None, None
        done = self.worker.finished(finished_req_ids)
        if not done and self.worker.is_waiting and not self._get_connector_metadata().has_forward:
            self.worker.news.clear()
            self.worker.news.wait(IDLE_S)
            done = self.worker.finished(set())
        return (done, None) if self.is_prefill else (None, done)

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        """Name failed loads by request too. Only then does vLLM give up all their blocks, and not recompute in them."""
        results = super().get_transfer_results(finished_req_ids)
        if isinstance(self.worker, DecodeWorker):
            results.failed_recving, self.worker.failed = self.worker.failed, set()
        return results

    def build_connector_worker_meta(self) -> Quarantine | None:
        if not isinstance(self.worker, DecodeWorker):
            return None
        quarantine, self.worker.quarantine = self.worker.quarantine, Quarantine()
        return quarantine if quarantine.pin or quarantine.unpin else None

    def get_block_ids_with_load_errors(self) -> set[int]:
        """vLLM acts on these without waiting for the other TP ranks."""
        if self.worker is None:
            return set()
        lost, self.worker.lost = self.worker.lost, set()
        return lost

    def shutdown(self) -> None:
        if self.worker is not None:
            self.worker.endpoint.close()
        if self.server is not None:
            self.server.close()


class Worker:
    """The transfers of one endpoint by vLLM's request id. Each side has ``carry_out``, for orders of the scheduler, and
    ``finished``, which is told the requests that vLLM has done with, and says whose blocks it may use again.

    news: is set when one may have changed. lost: blocks of failed loads that vLLM has not been told of.
    """

    endpoint: Any

    def __init__(self) -> None:
        self.live: dict[str, Any] = {}
        self.news = threading.Event()
        self.lost: set[int] = set()

    @property
    def is_waiting(self) -> bool:
        """Is a transfer open?"""
        return bool(self.live)

    def heard(self, *of: Any) -> None:
        """Something has changed. In the endpoint's thread."""
        self.news.set()


class PrefillWorker(Worker):
    """Blocks go out when they are computed and decode has published, whichever comes last: in a step of vLLM, or in the
    endpoint's thread.
    """

    def __init__(self, settings: Settings) -> None:
        super().__init__()
        self.endpoint = PrefillEndpoint(settings)
        self.computed: dict[str, tuple[list[int], bytes]] = {}
        self.promised: set[str] = set()
        self._sending = threading.Lock()

    def carry_out(self, orders: Orders) -> None:
        for rid, room in orders.admit.items():
            self.live[rid] = self.endpoint.admit(
                room, rid=rid, on_poll=self._polled, on_pages_free=self.heard, computing=True
            )
        for rid, computed in orders.send.items():
            self.promised.add(rid)
            self.computed[rid] = computed
            self.live[rid].computed()
            self._send(self.live[rid])

    def _polled(self, transfer: Any, poll: KVPoll) -> None:
        self._send(transfer)
        self.heard()

    def _send(self, transfer: Any) -> None:
        """Send the blocks that decode lacks: the last ones."""
        with self._sending:
            if transfer.wanted is None or transfer.rid not in self.computed:
                return
            blocks, prompt = self.computed.pop(transfer.rid)
        transfer.send(blocks[-transfer.wanted :], last=True, payload=prompt)

    def finished(self, ended: set[str]) -> set[str]:
        for rid in ended & self.live.keys() - self.promised:  # aborted: nothing was sent
            self.live.pop(rid).release()
        done = set()
        for rid in list(self.promised):
            transfer = self.live[rid]
            if transfer.poll() not in (KVPoll.Success, KVPoll.Failed):
                continue
            transfer.release()
            if transfer.pages_free:
                self.computed.pop(rid, None)
                del self.live[rid]
                self.promised.remove(rid)
                done.add(rid)
        return done


class DecodeWorker(Worker):
    """Admits a request when it arrives, and publishes its blocks when vLLM has allocated them and prefill is found.

    loads: blocks and prompt digest of each request that vLLM waits for. unpublished: their blocks, until one of the two
    threads takes them. pinned: blocks of failed loads that are not free yet. failed, quarantine: for the next report.
    """

    def __init__(self, settings: Settings) -> None:
        super().__init__()
        self.endpoint = DecodeEndpoint(settings)
        self.loads: dict[str, tuple[list[int], bytes]] = {}
        self.unpublished: dict[str, list[int]] = {}
        self.pinned: dict[Any, list[int]] = {}
        self.failed: set[str] = set()
        self.quarantine = Quarantine()

    @property
    def is_waiting(self) -> bool:
        """Is a transfer open, or a block pinned?"""
        return bool(self.live or self.pinned)

    def carry_out(self, orders: Orders) -> None:
        for rid, (room, bootstrap) in orders.expect.items():
            self.live[rid] = self.endpoint.admit(
                room, bootstrap, rid=rid, on_poll=self._polled, on_pages_free=self.heard
            )
        for rid, (blocks, prompt) in orders.receive.items():
            self.loads[rid], self.unpublished[rid] = (blocks, prompt), blocks
            self._publish(self.live[rid])
        for rid in orders.decline:
            transfer = self.live.pop(rid)
            transfer.abort(DECLINED)
            transfer.release()

    def _polled(self, transfer: Any, poll: KVPoll) -> None:
        self._publish(transfer)
        self.heard()

    def _publish(self, transfer: Any) -> None:
        if transfer.poll() == KVPoll.WaitingForInput and (blocks := self.unpublished.pop(transfer.rid, None)):
            transfer.publish(blocks)

    def finished(self, ended: set[str]) -> set[str]:
        for rid in ended & self.loads.keys():
            self.live[rid].abort(CLIENT_LEFT)
        for transfer in [each for each in self.pinned if each.pages_free]:
            self.quarantine.unpin += self.pinned.pop(transfer)
        done = {rid for rid in self.loads if self._settle(rid)}
        for rid in done:
            del self.live[rid], self.loads[rid]
            self.unpublished.pop(rid, None)
        return done

    def _settle(self, rid: str) -> bool:
        """Commit a load that has succeeded, or report one that has failed. Returns whether vLLM may continue."""
        transfer, (blocks, prompt) = self.live[rid], self.loads[rid]
        poll = transfer.poll()
        if poll not in (KVPoll.Success, KVPoll.Failed):
            return False
        if poll == KVPoll.Success and options.told(transfer, prompt) is None:
            transfer.abort(options.OTHER_PROMPT)
        if poll == KVPoll.Success and transfer.given_up_as is None:
            transfer.commit()
            transfer.release()
            return bool(transfer.pages_free)
        transfer.release()
        self.failed.add(rid)
        if transfer.given_up_as != CLIENT_LEFT:
            self.lost.update(blocks)
            logger.warning("%s: its KV did not arrive: %s", rid, transfer.failure or transfer.given_up_as)
        if not transfer.pages_free:
            self.pinned[transfer] = blocks
            self.quarantine.pin += blocks
        return True


def _check(vllm_config: Any, role: str, extra: dict[str, Any], kv_cache_config: Any) -> None:
    """Raises BadInput, at start, for what is not supported."""
    options.check(extra, "kv_connector_extra_config", "bootstrap")
    if role not in ("kv_producer", "kv_consumer"):
        raise BadInput(f"kv_role is {role!r}; a prefill server is 'kv_producer', a decode server 'kv_consumer'")
    parallel = vllm_config.parallel_config
    for name in ("pipeline_parallel_size", "data_parallel_size", "decode_context_parallel_size"):
        if getattr(parallel, name, 1) != 1:
            raise BadInput(f"{name} is {getattr(parallel, name)}; KvpollConnector serves engines with 1 so far")
    if kv_cache_config is not None and len(kv_cache_config.kv_cache_groups) != 1:
        raise BadInput("this model has several groups of KV caches; KvpollConnector serves models with one so far")


def _problem(params: dict[str, Any], is_prefill: bool) -> str | None:
    """Why a request's ``kv_transfer_params`` mean nothing here, or None."""
    room, bootstrap = params.get("room"), params.get("bootstrap")
    if params.get(ORDERS[not is_prefill]):
        return f"{ORDERS[not is_prefill]} is for a {'decode' if is_prefill else 'prefill'} server"
    if room is not None and (type(room) is not int or not 0 < room <= ROOM_MAX):
        return f"room is {str(room)[:40]!r}, no number from 1 to 2^64 - 1"
    if bootstrap is not None and (type(bootstrap) is not str or len(bootstrap) > ADDRESS_MAX):
        return f"bootstrap is {str(bootstrap)[:40]!r}, no HOST:PORT"
    if not is_prefill and params.get(ORDERS[False]) and None in (room, bootstrap):
        return "room and bootstrap are missing, which kvpoll's prefill tells"
    return None


def _adopt(kv_caches: dict[str, Any], vllm_config: Any, weights: str) -> KVPool:
    """vLLM's own tensors as a pool.

    Each layer has one, [blocks, heads of this rank, tokens, 2 * head_dim], with keys and values side by side. Quantized
    ones are all uint8, whatever that means.
    """
    config, kind = vllm_config.model_config, vllm_config.cache_config.cache_dtype.removesuffix("_e4m3")
    quantized = f"{kind} KV, " if is_quantized_kv_cache(kind) else ""
    model = f"{config.get_total_num_hidden_layers()} layers, {quantized}vLLM {version.__version__}"
    total_heads = config.get_total_num_kv_heads()
    tensors = {extract_layer_index(name): tensor for name, tensor in kv_caches.items()}
    first = next(iter(tensors.values()))
    if first.ndim != 4 or not first[0].is_contiguous() or len(tensors) != len(kv_caches):
        form = f"shape {tuple(first.shape)} and strides {first.stride()}"
        raise BadInput(f"KV caches of {form}: this attention backend is not supported yet")
    blocks, heads, tokens, content = first.shape
    if tokens != (wanted := vllm_config.cache_config.block_size):
        told = f"--block-size {wanted}: this attention backend divides blocks, which is not supported yet"
        raise BadInput(f"{told}; give --block-size {tokens}, on both sides")
    rank, size = get_tensor_model_parallel_rank(), get_tensor_model_parallel_world_size()
    if heads * size != total_heads:
        raise BadInput(f"{total_heads} KV heads, and {heads} on each of {size} ranks: copies are not supported yet")
    layout = Layout(
        tuple(sorted(tensors)), blocks, tokens, total_heads, content, str(first.dtype).removeprefix("torch."), "kv",
        "HND", rows=ROWS, row_bytes=ROW_BYTES + options.DIGEST_BYTES, tp_rank=rank, tp_size=size, model=model,
        weights=weights,
    )  # fmt: skip
    return KVPool.adopt(layout, {(layer, "kv"): tensor for layer, tensor in tensors.items()})
