"""Defines what the watcher of a stock engine writes, and ``kvpoll validate`` reads.

Each rank writes numbered files. A file is an ordinary trace with a ``Header``, and its times are
seconds of the rank's own monotonic clock. Nodes are named by the address that their peers use.

The rank that offers its pages is their *owner*: decode in SGLang, and prefill in vLLM. It records
``Reserved``, the message ``OFFER`` as ``Sent``, and ``Released``. Its peer records that message as
``Delivered``, and each transfer as ``WritePosted`` and ``WriteSettled``. Only ``Reserved`` lists
pages. It lists none if they are not observed.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from kvpoll.spec.trace import WITH_PEERS

VERSION: Final = 1

OFFER: Final = "Metadata"
"""The message that names the owner's pages. Its serial tells two offers of one room apart."""

READ_DONE: Final = "ReadDone"
"""The message by which vLLM's decode ends a lease."""

ANYONE: Final = "*"
"""Stands for a peer that the rank does not know."""

ALIVE: Final = "alive"
"""The mark that ends each batch of events, so that an idle rank differs from a silent one."""

GAP: Final = "gap"
"""The mark that stands for lost events. Requests from before it are not recorded any further."""

UNLOADED_KV: Final = "KV"
UNLOADED_WINDOW: Final = "KV in a sliding window"
UNLOADED_CHUNK: Final = "KV in an attention chunk"
UNLOADED_STATE: Final = "state"
SPENT_LEASE: Final = "KV from an ended lease"
SHARED_LEASE: Final = "KV from a shared lease"
"""The values of ``Misread.what``."""

Role = Literal["prefill", "decode", "both", "bootstrap"]


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """The first line of each file.

    node: the rank's address.
    engine, connector: such as "vLLM 0.36.0" and "NixlConnector".
    pulls: decode reads prefill's pages.
    server: the same text for all ranks of a server, also after a restart.
    position: such as "dp1/tp0"; "" for a server's only rank.
    instance: the same text for all files of this process.
    started: the wall clock at time 0, in seconds since 1970. No verdict depends on it.
    number: that of this file, from 0.
    unchecked: what the watcher cannot see on this rank.
    """

    kvpoll_trace: int = WITH_PEERS
    kvpoll_watch: int = VERSION
    part: bool = True
    steps: str = "news"
    node: str
    role: Role
    engine: str
    connector: str
    pulls: bool = False
    server: str
    position: str = ""
    host: str = ""
    pid: int = 0
    instance: str = ""
    started: float = 0.0
    number: int = 0
    unchecked: tuple[str, ...] = ()
