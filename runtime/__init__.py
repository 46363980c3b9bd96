"""The protocol on real processes, sockets and memory.

``api`` is what an engine calls, ``hosting`` runs a rank, and ``observability`` is what an operator
sees. ``bootstrap`` is the rendezvous server and its client, ``control`` carries the messages
between ranks, ``transports`` move the bytes, ``pools`` hold them. Protocol decisions are made in
``statemachine``, which the simulator and the explorer run too.

A serving engine uses the names below, which are imported on first use:

    from kvpoll.runtime import DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings
"""

from typing import TYPE_CHECKING, Any

from kvpoll.lazy import import_lazily

if TYPE_CHECKING:
    from kvpoll.runtime.api.decode_transfer import DecodeTransfer
    from kvpoll.runtime.api.endpoint import DecodeEndpoint, Endpoint, PrefillEndpoint
    from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
    from kvpoll.runtime.api.rank_group import GroupEvent, RankGroup
    from kvpoll.runtime.api.settings import Settings
    from kvpoll.runtime.api.transfer import Transfer
    from kvpoll.runtime.api.transfer_state import KVPoll, TransferError
    from kvpoll.runtime.bootstrap.server import BootstrapServer
    from kvpoll.runtime.observability.health import Health
    from kvpoll.runtime.pools.aux_row import AuxRow, Stamp
    from kvpoll.runtime.pools.layout import Layout
    from kvpoll.runtime.pools.pool import KVPool
    from kvpoll.spec.source import BadInput
    from kvpoll.statemachine.mapping import Sizes

__all__ = [
    "AuxRow",
    "BadInput",
    "BootstrapServer",
    "DecodeEndpoint",
    "DecodeTransfer",
    "Endpoint",
    "GroupEvent",
    "Health",
    "KVPoll",
    "KVPool",
    "Layout",
    "PrefillEndpoint",
    "PrefillTransfer",
    "RankGroup",
    "Settings",
    "Sizes",
    "Stamp",
    "Transfer",
    "TransferError",
]

_HOMES = {
    **dict.fromkeys(("AuxRow", "Stamp"), "runtime.pools.aux_row"),
    "BadInput": "spec.source",
    "BootstrapServer": "runtime.bootstrap.server",
    **dict.fromkeys(("DecodeEndpoint", "Endpoint", "PrefillEndpoint"), "runtime.api.endpoint"),
    **dict.fromkeys(("GroupEvent", "RankGroup"), "runtime.api.rank_group"),
    "DecodeTransfer": "runtime.api.decode_transfer",
    "PrefillTransfer": "runtime.api.prefill_transfer",
    "Health": "runtime.observability.health",
    "KVPool": "runtime.pools.pool",
    "Layout": "runtime.pools.layout",
    "Settings": "runtime.api.settings",
    "Sizes": "statemachine.mapping",
    **dict.fromkeys(("KVPoll", "Transfer", "TransferError"), "runtime.api.transfer"),
}


if not TYPE_CHECKING:  # a type checker would accept every misspelled name

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_lazily(f"kvpoll.{_HOMES[name]}"), name)
