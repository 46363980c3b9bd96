"""Defines what the watcher of a stock engine writes, and ``kvpoll validate`` reads.

Each rank writes numbered files of JSON lines: a ``Header``, and then the events of a trace and the
``Record``s below. Times are seconds of the rank's own monotonic clock. Nodes are named by the
address that their peers use.

The rank that offers its pages is their *owner*: decode in SGLang, and prefill in vLLM. It records
``Reserved``, the message ``OFFER`` as ``Sent``, and ``Released``. Its peer records that message as
``Delivered``, and each transfer as ``WritePosted`` and ``WriteSettled``. ``Reserved`` lists no
pages if they are not observed, and only the first if it follows a ``PageList``.
"""

from __future__ import annotations

import re
import zlib
from typing import Annotated, Any, Final, Literal

import msgspec
import numpy as np

from kvpoll.spec.trace import WITH_PEERS, Pair

VERSION: Final = 3
READABLE: Final = (1, 2, VERSION)
"""Each format only adds to the one before it.

* 2: the first three ``Record``s, ``follows_t``, and more causes of a failure.
* 3: the other ``Record``s, and ``recomputes``. In vLLM also why decode has computed a prompt, the
  wait for prefill's forward pass, and the end of a read that outlasts its request.
"""

TESTED: Final = {"vLLM": ("0.32", "0.36"), "SGLang": ("0.5.23", "1.0.1", "1.0.2")}
"""The releases on which the watcher has run."""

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

LEASE_EXPIRED: Final = "lease_expired"
LEASE_MAY_HAVE_EXPIRED: Final = "lease_may_have_expired"
READ_FAILED: Final = "read_failed"
HANDSHAKE_FAILED: Final = "handshake_failed"
READ_DECLINED: Final = "read_declined"
ABORTED: Final = "aborted"
GIVEN_BACK: Final = "given_back"
NEEDED_NO_KV: Final = "needed_no_kv"
LOAD_NOT_ASKED: Final = "load_not_asked"
PROMPT_LOGPROBS: Final = "prompt_logprobs"
BELOW_THRESHOLD: Final = "below_threshold"
OTHER_CONNECTOR: Final = "other_connector"
NOT_LOADABLE: Final = "not_loadable"
LOAD_SKIPPED: Final = "load_skipped"
"""The values of ``Stepped.cause`` in vLLM. In SGLang it is the engine's own message.

``GIVEN_BACK`` ends the copy of a request with which vLLM only releases its lease. That follows any
request that has got no answer, whether or not the scheduler has seen it.
"""

RECOMPUTED: Final = (
    LOAD_NOT_ASKED,
    PROMPT_LOGPROBS,
    BELOW_THRESHOLD,
    OTHER_CONNECTOR,
    NOT_LOADABLE,
    LOAD_SKIPPED,
)
"""The causes for which decode has computed a prompt without trying to read its lease."""

Role = Literal["prefill", "decode", "both", "bootstrap"]
Count = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
State = Literal["idle", "computing", "long_step", "paused"]


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """The first line of each file.

    node: the rank's address.
    engine, connector: such as "vLLM 0.36.0" and "NixlConnector".
    pulls: decode reads prefill's pages.
    recomputes: decode computes the prompt itself after a read has failed.
    server: the same text for all ranks of a server, also after a restart.
    position: such as "dp1/tp0"; "" for a server's only rank.
    instance: the same text for all files of this process.
    started: the wall clock at time 0, in seconds since 1970. It only dates what is reported.
    number: that of this file, from 0.
    follows_t: the time of the last event in the file before it.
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
    recomputes: bool = False
    server: str
    position: str = ""
    host: str = ""
    pid: int = 0
    instance: str = ""
    started: float = 0.0
    number: int = 0
    follows_t: float = 0.0
    unchecked: tuple[str, ...] = ()

    @property
    def untested_warning(self) -> str:
        """The warning about this release of the engine, or "" if it has been tested."""
        name, _, version = self.engine.partition(" ")
        tested = TESTED.get(name, ())
        if not tested or any(re.match(rf"{re.escape(each)}(?!\d)", version) for each in tested):
            return ""
        return (
            f"kvpoll watch has not been tested with {self.engine}, and may miss faults in it; "
            f"tested: {', '.join(tested)}"
        )


class Record(msgspec.Struct, frozen=True, gc=False, tag_field="event", tag=True):
    """A line that only a recording has. No monitor reads it."""

    t: float
    node: str


class PageList(Record, frozen=True):
    """The pages of the next ``Reserved``, if they are many.

    The ranks of a TP group offer the same pages, so only one of them packs each list. The others
    name it by its ``digest``.
    """

    digest: int
    packed: bytes = b""


class Prompted(Record, frozen=True):
    """Lets two legs of a request of vLLM be matched although no lease connects them.

    leg: "lease" if prefill has leased its blocks as ``pair``. "prefill" and "decode" stand for a
        request without ``kv_transfer_params``, which has asked for one token or for more.
    digests: 24 bits of a few of the prompt's tokens, for each length that prefill may have seen.
    """

    rid: str
    leg: Literal["lease", "prefill", "decode"]
    digests: tuple[int, ...]
    pair: Pair | None = None


class Unregistered(Record, frozen=True):
    """A prefill rank of SGLang has given up registering at its bootstrap server."""

    message: str


class Sampled(Record, frozen=True):
    """What the scheduler has done since the last batch. Of "idle", only the first is recorded.

    state: "long_step" if one forward pass has taken all of that time.
    """

    state: State


class Sized(Record, frozen=True):
    """How much KV a request of decode gets on this rank.

    step_s: in vLLM, the length of the forward pass during which its read has ended. The scheduler
        learns of that end only after the pass.
    """

    pair: Pair
    tokens: Count
    size_bytes: Count
    step_s: float = 0.0


class LastChunk(Record, frozen=True):
    """A transfer thread of SGLang has taken the last chunk of a request."""

    pair: Pair


RECORDS: Final = (PageList, Prompted, Unregistered, Sampled, Sized, LastChunk)


def pack_pages(pages: Any) -> bytes:
    """Compress a NumPy array of pages, without its order. Most of the work releases the GIL."""
    steps = np.diff(np.sort(pages), prepend=0).astype("<i4")
    # The high bytes are nearly all 0, so they compress best side by side.
    return zlib.compress(steps.view(np.uint8).reshape(-1, 4).T.tobytes(), 1)


def unpack_pages(packed: bytes, size_bytes_max: int = 64 << 20) -> tuple[int, ...]:
    """Return the pages that ``pack_pages`` was given, or none if the bytes are damaged."""
    try:
        planes = np.frombuffer(zlib.decompressobj().decompress(packed, size_bytes_max), np.uint8)
        steps = planes.reshape(4, -1).T.copy().view("<i4")
    except (zlib.error, ValueError):
        return ()
    return tuple(steps.cumsum().tolist())
