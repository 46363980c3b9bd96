"""kvpoll as a KV-transfer backend of SGLang, which needs no change for it (``docs/sglang.md``).

SGLang's scheduler makes one manager, which owns the endpoint, and for each request a sender on prefill or a receiver on
decode. Nothing of the protocol is decided here.

Rules that no signature of SGLang shows:

* its scheduler calls all of this between two steps, so nothing may wait; and whatever is raised ends the server, but
  for ``failure_exception``, which has to raise;
* when any rank polls Failed, it answers the client and frees the request's pages on all ranks; ``sglang_quarantine``
  postpones the second part until every rank has finished with them;
* after Success it decodes from the pages and frees them itself; ``clear`` comes long before;
* it says nothing of a request's prompt to a sender or receiver: a hook does, where it makes them;
* prefill's metadata row, a piece of each of several buffers, is written when the last pages are sent, and decode reads
  its own as soon as it hears Success.
"""

from __future__ import annotations

import ctypes
import json
import logging
import os
import socket
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Final

import torch
import torch.distributed as dist
from sglang import version
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.disaggregation.base.conn import (
    BaseKVBootstrapServer,
    BaseKVManager,
    BaseKVReceiver,
    BaseKVSender,
    KVTransferMetric,
)
from sglang.srt.disaggregation.common.conn import KVTransferError
from sglang.srt.runtime_context import get_device, get_disagg, get_exec, get_parallel, get_serving

from kvpoll.engines import options, sglang_hooks, sglang_timeouts
from kvpoll.engines.sglang_quarantine import Quarantine
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, KVPool, Layout, PrefillEndpoint, logs
from kvpoll.runtime.pools.aux_row import ROW_BYTES
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

logger = logging.getLogger(__name__)

VARIABLE: Final = "KVPOLL_OPTIONS"
"""Names the environment variable with the options, as JSON: SGLang has no place for those of a backend."""

DTYPES: Final = {"bf16": "bfloat16", "fp8_e4m3": "float8_e4m3fn", "fp8_e5m2": "float8_e5m2"}
"""``--kv-cache-dtype`` -> its name in ``Layout``, where that is another one."""

SAME_ROOM: Final = ": another request has it; with n > 1 SGLang gives all samples the same one, so ask n times instead"

SIZES: Final = ("pp_size", "dp_size", "attn_cp_size", "dcp_size")


class Manager(BaseKVManager):
    """The endpoint of one scheduler, and the memory that SGLang gives it."""

    def __init__(
        self, args: Any, disaggregation_mode: Any, server_args: Any, is_mla_backend: bool | None = False
    ) -> None:
        sglang_hooks.check_internals()
        _check(args, bool(is_mla_backend))
        self.kv_args = args
        self.prefill_info_table = _AnyPrefill()
        given = read_options()
        pool = _adopt(args, server_args, given)
        self.group = get_parallel().attn_tp_group.cpu_group
        self.quarantine = Quarantine(self.group)
        creation = {
            sglang_hooks.CREATE_SENDER: self._create_sender,
            sglang_hooks.CREATE_RECEIVER: self._create_receiver,
        }
        sglang_hooks.install(creation | self.quarantine.hooks)
        self.endpoint: Any
        if disaggregation_mode.value == "prefill":
            address = f"{given.get('advertise') or _host(given)}:{get_disagg().disaggregation_bootstrap_port}"
            self.endpoint = PrefillEndpoint(options.settings(given, pool, bootstrap=address))
        else:
            name = f"{socket.gethostname()}:{get_serving().port}"
            self.endpoint = DecodeEndpoint(options.settings(given, pool, name=name))
        logging.getLogger(logs.NAME).setLevel(logging.WARNING)  # SGLang has a line for each request already
        options.begin(self.endpoint, given)
        logger.info("%s moves KV: %d pages of %d tokens", self.endpoint.node, pool.layout.pages, args.page_size)

    def register_to_bootstrap(self) -> None:
        """The endpoint does it by itself, and again when the server was restarted."""

    def should_verify_kv_checksum(self, bootstrap_addr: str) -> bool:
        """Prefill's checksum is one of the whole prompt, decode's of what it had not in its cache."""
        return not get_disagg().disaggregation_decode_enable_radix_cache

    def submit_prefill_recompute(self, kv_receiver: Receiver, payload: dict[str, Any]) -> None:
        """For requests that SGLang takes back while it gets new weights."""
        kv_receiver.give_up("kvpoll cannot have a prompt computed again yet")

    def shared_cause(self, own: str | None) -> str | None:
        """A request's cause of failure on this rank, or else on the first TP rank that has one. A collective."""
        causes = [own] * dist.get_world_size(self.group)
        if len(causes) > 1:
            dist.all_gather_object(causes, own, group=self.group)
        return own or next(filter(None, causes), None)

    def read_row(self, row: int) -> bytes:
        """What SGLang's metadata buffers say of a request."""
        return b"".join(ctypes.string_at(address, nbytes) for address, nbytes in self._row(row))

    def write_row(self, row: int, said: bytes) -> None:
        """Put there what ``read_row`` has read on prefill."""
        for address, nbytes in self._row(row):
            ctypes.memmove(address, said[:nbytes], nbytes)
            said = said[nbytes:]

    def _row(self, row: int) -> Iterator[tuple[int, int]]:
        args = self.kv_args
        return (
            (start + row * nbytes, nbytes) for start, nbytes in zip(args.aux_data_ptrs, args.aux_item_lens, strict=True)
        )

    def _create_sender(self, create: Callable[..., Any], queue: Any, req: Any, *rest: Any, **more: Any) -> Any:
        """Hook: prefill gives a request its sender, unless it refuses the request."""
        if created := create(queue, req, *rest, **more):
            self._attach(req, req.disagg_kv_sender)
        return created

    def _create_receiver(self, create: Callable[..., Any], queue: Any, req: Any, *rest: Any, **more: Any) -> Any:
        """Hook: decode gives a request its receiver."""
        if created := create(queue, req, *rest, **more):
            self._attach(req, created.kv_receiver)
        return created

    def _attach(self, req: Any, transfer: Any) -> None:
        if isinstance(transfer, _Transfer):  # warm-up and health checks use SGLang's fake backend
            transfer.prompt = options.digest(req.origin_input_ids_unpadded)
            self.quarantine.watch(req, transfer)


class _AnyPrefill:
    """What decode asks of a prefill engine before it makes a receiver: its DP ranks. kvpoll finds the rank itself."""

    def get(self, bootstrap_addr: str) -> Any:
        return SimpleNamespace(dp_size=1)


class _Transfer:
    """What sender and receiver have in common. A defect of kvpoll costs this one request."""

    def __init__(self, manager: Manager, room: int, admit: Callable[..., Any], *where: str) -> None:
        self.kv_mgr = manager
        self.room = room
        self.row = -1
        self.prompt = b""
        self.cause: str | None = None
        self.transfer: Any = None
        self.was_given_pages = self.was_dropped = False  # by the scheduler, so on all ranks alike
        self.contained(lambda: setattr(self, "transfer", admit(room, *where)))

    @property
    def needs_quarantine(self) -> bool:
        """True if the scheduler gave this transfer pages and then dropped it."""
        return self.was_given_pages and self.was_dropped

    @property
    def pages_free(self) -> bool:
        """True if nothing can read or write the request's pages on this rank any more."""
        return self.transfer is None or bool(self.transfer.pages_free)

    def contained(self, order: Callable[[], Any]) -> None:
        """Carry out an order of the scheduler; what it raises fails the request."""
        try:
            order()
        except Exception as error:
            logger.exception("room %s", self.room)
            self.give_up(f"{type(error).__name__}: {error}")

    def give_up(self, cause: str) -> None:
        """The request has failed, whatever the other side says; unless it had failed before, for this cause."""
        if self.transfer is not None:
            cause = self.transfer.failure or cause
            self.transfer.abort(cause)
            self.transfer.release()
        self.cause = self.cause or cause

    def poll(self) -> int:
        """One of the five numbers, which SGLang counts as kvpoll does."""
        return int(KVPoll.Failed if self.cause is not None else self.transfer.poll())

    poll_pp_consensus = poll

    def failure_exception(self) -> None:
        """Raises the cause of the failure. The client reads that of rank 0, which may not be the rank that failed.

        SGLang calls this only after a merged poll of Failed, so all ranks enter the collective together.
        """
        self.was_dropped = True
        own = self.cause or self.transfer.failure
        self.give_up(self.kv_mgr.shared_cause(own) or "given up by SGLang")
        raise KVTransferError(self.room, str(self.cause) + (SAME_ROOM if self.cause == "room_in_use" else ""))

    def abort(self) -> None:
        """The client has left, or SGLang will not serve the request."""
        self.was_dropped = True
        self.give_up("aborted")

    def clear(self) -> None:
        """SGLang is done with the transfer."""
        if self.transfer is not None:
            self.transfer.release()


class Sender(_Transfer, BaseKVSender):
    """A request on prefill."""

    _early_send_wait_event: Any = None  # SGLang sets it, on a GPU, before it sends pages that are still being written

    def __init__(
        self, mgr: Manager, bootstrap_addr: str, bootstrap_room: int, req_has_disagg_prefill_dp_rank: bool = False
    ) -> None:
        self.pages = self.sent = 0
        super().__init__(mgr, bootstrap_room, mgr.endpoint.admit)

    def init(self, num_kv_indices: int, aux_index: int = -1) -> None:
        """So many pages will come, and this will be the metadata row."""
        self.pages, self.row = num_kv_indices, aux_index

    def send(self, kv_indices: Any, state_indices: Any = None, num_kv_tokens: int | None = None) -> None:
        """The next pages, int32 [pages]."""
        self.was_given_pages = True
        self.contained(lambda: self._send(kv_indices))

    def _send(self, pages: Any) -> None:
        cached = self.pages - self.transfer.wanted  # by decode, which lacks the last ones only
        new = pages[max(0, cached - self.sent) :]
        self.sent += len(pages)
        is_last = self.sent == self.pages
        after, self._early_send_wait_event = self._early_send_wait_event, None
        if len(new) or is_last:
            payload = self.prompt + self.kv_mgr.read_row(self.row) if is_last else b""
            self.transfer.send(new, is_last, payload=payload, after=after)

    def get_transfer_metric(self) -> Any:
        layout, pages = self.kv_mgr.endpoint.settings.layout, self.transfer.wanted or 0
        return KVTransferMetric(transfer_total_bytes=pages * layout.page_bytes * len(layout.planes))


class Receiver(_Transfer, BaseKVReceiver):
    """A request on decode."""

    def __init__(self, mgr: Manager, bootstrap_addr: str, bootstrap_room: int | None = None) -> None:
        self.is_told = False
        super().__init__(mgr, bootstrap_room or 0, mgr.endpoint.admit, bootstrap_addr)

    def init(self, prefill_dp_rank: int) -> None:
        """kvpoll finds the rank by itself."""

    def send_metadata(
        self, kv_indices: Any, aux_index: int = -1, state_indices: Any = None,
        decode_prefix_len: int | None = None, destination: Any = None,
    ) -> None:  # fmt: skip
        """There is room for the pages that decode has not in its cache, int32 [pages]."""
        self.row, self.was_given_pages = aux_index, True
        self.contained(lambda: self.transfer.publish(kv_indices))

    def poll(self) -> int:
        if not self.is_told and super().poll() == KVPoll.Success:
            self.is_told = True
            self.contained(self._tell)
        return super().poll()

    def _tell(self) -> None:
        said = options.told(self.transfer, self.prompt)
        if said is None:
            self.give_up(options.OTHER_PROMPT)
            return
        self.kv_mgr.write_row(self.row, said)
        self.transfer.commit()


class Server(BaseKVBootstrapServer):
    """Where decode finds prefill; in the main process of prefill, before its scheduler starts."""

    def __init__(self, host: str, port: int) -> None:
        given = read_options()
        self.server = BootstrapServer(
            load(), load().profile("reference"), _host(given), port, options.read(given, "token")
        )
        self.server.start()


CLASSES: Final = {"manager": Manager, "sender": Sender, "receiver": Receiver, "bootstrap_server": Server}
"""By the values of SGLang's ``KVClassType``."""


def read_options() -> dict[str, Any]:
    """The options in ``VARIABLE``, with SGLang's timeouts as defaults. Raises BadInput."""
    try:
        given = json.loads(os.environ.get(VARIABLE, "{}"))
    except ValueError as error:
        raise BadInput(f"{VARIABLE} is no JSON: {error}") from None
    if not isinstance(given, dict):
        raise BadInput(f'{VARIABLE} is no JSON object; give {{"NAME": VALUE, ...}}')
    options.check(given, VARIABLE)
    return given | {"numbers": sglang_timeouts.numbers(given.get("numbers", {}))}


def _host(given: dict[str, Any]) -> str:
    """Where kvpoll listens. Not SGLang's ``--host``: clients of the API have no business here."""
    return str(given.get("host", "127.0.0.1"))


def _check(args: Any, is_mla: bool) -> None:
    """Raises BadInput, at start, for what is not supported."""
    found = [f"{name} {size}" for name in SIZES if (size := getattr(get_parallel(), name)) != 1]
    found += [f"state buffers ({state.value})" for state in args.state_types]
    found += ["latent KV (MLA)"] * is_mla
    found += ["draft layers (speculative decoding)"] * bool(args.num_draft_entries)
    found += ["--enable-memory-saver"] * bool(get_exec().features.enable_memory_saver)
    if found:
        raise BadInput(f"--disaggregation-transfer-backend kvpoll does not support this yet: {', '.join(found)}")


def _adopt(args: Any, server_args: Any, given: dict[str, Any]) -> KVPool:
    """SGLang's buffers as a pool: the keys of all layers, then their values, each [pages * tokens, heads, head_dim]."""
    model = ModelConfig.from_server_args(server_args)
    dtype = str(model.dtype).removeprefix("torch.") if args.kv_cache_dtype_str == "auto" else args.kv_cache_dtype_str
    layers = len(args.kv_data_ptrs) // 2
    layout = Layout(
        tuple(range(layers)), args.kv_data_lens[0] // args.kv_item_lens[0], args.page_size,
        model.get_total_num_kv_heads(), model.head_dim, DTYPES.get(dtype, dtype),
        rows=args.aux_data_lens[0] // args.aux_item_lens[0],
        row_bytes=ROW_BYTES + options.DIGEST_BYTES + sum(args.aux_item_lens),
        tp_rank=args.engine_rank, tp_size=get_parallel().tp_size,
        model=f"{model.num_hidden_layers} layers, SGLang {version.__version__}",
        weights=options.weights(given, model.model_path, model.revision, server_args.download_dir),
    )  # fmt: skip
    if {*args.kv_item_lens} != {layout.page_bytes} or len(args.kv_data_ptrs) % 2:
        raise BadInput(
            f"the KV cache has pages of {sorted({*args.kv_item_lens})} bytes, and {layout.heads} heads of "
            f"{layout.head_dim} {layout.dtype} make {layout.page_bytes}: this kind of cache is not supported yet"
        )
    buffers = zip(args.kv_data_ptrs, [min(each, layout.plane_bytes) for each in args.kv_data_lens], strict=True)
    return KVPool.adopt(layout, {
        (at % layers, "k" if at < layers else "v"): _tensor(address, nbytes).view(getattr(torch, layout.dtype))
        for at, (address, nbytes) in enumerate(buffers)
    })  # fmt: skip


def _tensor(address: int, nbytes: int) -> torch.Tensor:
    """SGLang's memory, uint8 [nbytes]; it lives as long as the process."""
    if get_device().device == "cpu":
        return torch.frombuffer((ctypes.c_uint8 * nbytes).from_address(address), dtype=torch.uint8)
    interface = {"shape": (nbytes,), "typestr": "|u1", "data": (address, False), "version": 3}
    return torch.as_tensor(SimpleNamespace(__cuda_array_interface__=interface), device=f"cuda:{get_device().gpu_id}")
