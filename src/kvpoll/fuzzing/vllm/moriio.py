"""The declaration of vLLM's MoRIIOConnector, with the proxies of its two modes."""

from __future__ import annotations

import mmap
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Final
from unittest import mock

import msgspec

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.libraries import mori
from kvpoll.fuzzing.system.rebinding import around
from kvpoll.fuzzing.vllm.declaration import (
    EXTRA,
    NAME,
    Call,
    Config,
    Connector,
    Proxy,
    Site,
)
from kvpoll.fuzzing.vllm.transfer_connectors import at_most

NOTIFY_PORT: Final = 20
HTTP_PORT: Final = 39
"""Both are offsets from an engine's first port, which is that of the handshake."""

TIMEOUTS: Final = {"transfer_timeout": 0.25, "defer_timeout": 0.5, "recv_abort_timeout": 1.0}
"""Shares of a case's timeout, in the proportions of the defaults, so they expire in that order."""

MSGPACK: Final = {
    "msgpack": {"dumps": msgspec.msgpack.encode, "loads": msgspec.msgpack.decode},
    "msgpack.exceptions": dict.fromkeys(("ExtraData", "UnpackException"), msgspec.DecodeError),
}
"""The connector imports this package, which vLLM's CPU build does not install."""


class WriteProxy(Proxy):
    """Sends both legs at once. As in vLLM's example proxy, the request id has both addresses."""

    is_concurrent = True

    def request_id(self, call: Call) -> str:
        prefill = _address(call.prefill)
        decode = _address(call.decode)
        hex_id = call.id.encode().hex()
        return f"___prefill_addr_{prefill}___decode_addr_{decode}_{hex_id:0>32}-{call.id}"

    def prefill(self, call: Call) -> Config:
        return _params(call, call.decode)

    def decode(self, call: Call, answer: Config | None) -> Config | None:
        return _params(call, call.prefill)


class ReadProxy(WriteProxy):
    """Waits for prefill, and tells decode which blocks to read."""

    is_concurrent = False

    def decode(self, call: Call, answer: Config | None) -> Config | None:
        if not answer:
            return answer
        passed_on = ("remote_engine_id", "remote_block_ids", "transfer_id")
        return _params(call, call.prefill) | {key: answer[key] for key in passed_on}


def _address(site: Site) -> str:
    return f"host:{site.host},handshake:{site.port},notify:{site.port + NOTIFY_PORT}"


def _params(call: Call, peer: Site) -> Config:
    return {
        "do_remote_prefill": peer.side == "prefill",
        "do_remote_decode": peer.side == "decode",
        "remote_engine_id": None,
        "remote_block_ids": None,
        "remote_dp_size": 1,
        "remote_tp_size": peer.tp,
        "transfer_id": f"tx-{call.id}",
    }


def _allocate_as_on_rocm(allocate: Callable[..., object], *args: object) -> object:
    """Allocate the KV cache in whole pages of memory, as the connector of vLLM 0.32 expects."""
    torch = import_module("torch")

    def zeros(size: int, dtype: object, device: object) -> object:
        padding = -size % mmap.PAGESIZE
        return torch.frombuffer(mmap.mmap(-1, size + padding, mmap.MAP_PRIVATE), dtype=dtype)

    with mock.patch.object(torch, "zeros", zeros):
        return allocate(*args)


class MoRIIO(Connector):
    """MoRIIOConnector. Prefill writes, unless the configuration has ``read_mode``."""

    config = {NAME: "MoRIIOConnector"}
    pipelines = True
    decode_pipelines = True
    lags = True
    libraries = {**mori.LIBRARIES, **({} if find_spec("msgpack") else MSGPACK)}

    def __init__(self, given: Config) -> None:
        super().__init__(given)
        decode_reads = str(self.extra.get("read_mode")).strip().lower() in ("true", "1")
        self.proxy = ReadProxy if decode_reads else WriteProxy

    def prepare(self) -> None:
        """Shorten the hour for which prefill keeps unread blocks. No setting changes it."""
        common = import_module("vllm.distributed.kv_transfer.kv_connector.v1.moriio.moriio_common")
        common.MoRIIOConstants.VLLM_MORI_READ_ABORT_REQUEST_TIMEOUT = Case().timeout_s
        around(
            import_module("kvpoll.fuzzing.vllm.worker"), "allocate_kv_cache", _allocate_as_on_rocm
        )

    def configure(self, config: Config, site: Site) -> None:
        """Without ``proxy_ip`` it starts no process that registers with the proxy."""
        ports = {
            "handshake_port": site.port,
            "notify_port": site.port + NOTIFY_PORT,
            "http_port": site.port + HTTP_PORT,
        }
        for key, share in TIMEOUTS.items():
            config[EXTRA] = at_most(config[EXTRA], share * site.timeout_s, key)
        config[EXTRA] |= ports | {"host_ip": site.host, "proxy_ip": "", "proxy_ping_port": 0}
