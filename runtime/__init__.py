"""The protocol on real processes, sockets and memory.

``api`` is what an engine calls, ``hosting`` runs a rank, and ``observability`` is what an operator sees.
``bootstrap`` is the rendezvous server and its client, ``control`` carries the messages between ranks, ``transports``
move the bytes, ``pools`` hold them. Protocol decisions are made in ``statemachine``, which the simulator and the
explorer run too.

A serving engine uses the names below, which are imported on first use::

    from kvpoll.runtime import DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings
"""

from typing import TYPE_CHECKING, Any

from kvpoll.lazy import import_lazily

if TYPE_CHECKING:
    from kvpoll.runtime.api.endpoint import DecodeEndpoint, PrefillEndpoint
    from kvpoll.runtime.api.settings import Settings
    from kvpoll.runtime.api.transfer import DecodeTransfer, KVPoll, PrefillTransfer, TransferError
    from kvpoll.runtime.bootstrap.server import BootstrapServer
    from kvpoll.runtime.pools.aux_row import AuxRow
    from kvpoll.runtime.pools.layout import Layout
    from kvpoll.runtime.pools.pool import KVPool
    from kvpoll.statemachine.mapping import Sizes

__all__ = [
    "AuxRow",
    "BootstrapServer",
    "DecodeEndpoint",
    "DecodeTransfer",
    "KVPoll",
    "KVPool",
    "Layout",
    "PrefillEndpoint",
    "PrefillTransfer",
    "Settings",
    "Sizes",
    "TransferError",
]

_HOMES = {
    "AuxRow": "runtime.pools.aux_row",
    "BootstrapServer": "runtime.bootstrap.server",
    **dict.fromkeys(("DecodeEndpoint", "PrefillEndpoint"), "runtime.api.endpoint"),
    "KVPool": "runtime.pools.pool",
    "Layout": "runtime.pools.layout",
    "Settings": "runtime.api.settings",
    "Sizes": "statemachine.mapping",
    **dict.fromkeys(("DecodeTransfer", "KVPoll", "PrefillTransfer", "TransferError"), "runtime.api.transfer"),
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_lazily(f"kvpoll.{_HOMES[name]}"), name)
