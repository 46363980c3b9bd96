"""Defines the control messages between prefill and decode ranks.

The ranks, all three hosts and the runtime's codec use these types. The fields that hooks and faults
can change, and the list of messages in the manual, are derived from them. These fields have the
same meaning in every message:

* addressed: the room, with the epoch of the *receiving* process as the sender knows it.
* node, bit: the sending rank's name, and its index in the receiver's masks.
* sender: the sending rank's own incarnation of the room, to which an answer is addressed.
* name: that of a message which a defect declares, or "". Such a message travels as the built-in
  one that it resembles, so the same code identifies it. Only its fact and its name differ.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, NamedTuple, Protocol

from kvpoll.spec.vocabulary import Incarnation, Outcome
from kvpoll.statemachine.groups import PageGroup, Pages, Span
from kvpoll.statemachine.mapping import Sizes


class Publication(NamedTuple):
    """Holds what decode checks each writer's ``Receipt`` against (``decode/receipts.py``).

    number: tells these pages from all others that were ever published. It is never 0.
    digest: that of the prompt. If the engine expects none, the first writer's takes its place.
    digest_bytes: how many bytes of it the writers send; 0 if no prompt is compared.
    """

    number: int
    digest: bytes = b""
    digest_bytes: int = 0


class Receipt(NamedTuple):
    """States which prompt a prefill rank has written, and to which pages.

    publication: the number of the pages to which each of its chunks has gone.
    digest: that of the prompt; empty if the engine has given none, or decode wants none.
    """

    publication: int
    digest: bytes = b""


class Destination(NamedTuple):
    """Describes where prefill has to put a request's KV, as one decode rank has published it.

    node, incarnation, bit: the decode rank's name, its incarnation of the room, and its index.
    pages: the target pages in prompt order; none for a prefill rank that writes nothing.
    row: the aux row; None for all prefill ranks but the one that fills it.
    siblings: how many decode ranks publish to that prefill rank.
    memory: what the transport needs to reach the pages. The rank passes it on unread.
    nbytes: the memory that the message takes, if the host knows it.
    generation: the generation of decode's transport to write through (``fence.py``).
    asks_first: prefill needs a grant before it writes.
    groups: the groups of decode's cache, as in ``RankConfig``.
    spans: where the targets of each of prefill's groups are. Prefill fills this in, and sorts the
        pages by group, if either side has groups.
    is_read: decode reads what prefill offers, and prefill writes nothing.
    publication, digest_bytes: what the ``Receipt`` must name, as in ``Publication``; 0 for none.
    writer_sizes: the parallel sizes that decode takes prefill to have, if it wants a receipt.
    """

    node: str
    incarnation: Incarnation
    bit: int
    pages: Pages
    row: int | None
    siblings: int = 1
    memory: Any = None
    nbytes: int = 0
    generation: int = 0
    asks_first: bool = False
    groups: tuple[PageGroup, ...] = ()
    spans: tuple[Span | None, ...] = ()
    is_read: bool = False
    publication: int = 0
    digest_bytes: int = 0
    writer_sizes: Sizes | None = None

    @property
    def epoch(self) -> int:
        """Return the epoch of the decode rank that published it."""
        return self.incarnation.epoch

    @property
    def all_groups(self) -> tuple[PageGroup, ...]:
        """Return the groups of decode's cache, even if there is only one.

        Its size is then not known.
        """
        return self.groups or (PageGroup(name="", first=0, pages=0),)

    def receipt(self, digest: bytes) -> Receipt:
        """Return the receipt of a rank that has written this prompt here."""
        return Receipt(self.publication, digest[: self.digest_bytes])


# The same without a Python call, since each request reads it several times.
_EPOCH = property(attrgetter("incarnation.epoch"), doc=Destination.epoch.__doc__)
setattr(Destination, "epoch", _EPOCH)  # noqa: B010


class Metadata(NamedTuple):
    """Decode to prefill: the destination pages and aux row."""

    addressed: Incarnation
    destination: Destination

    @property
    def node(self) -> str:
        return self.destination.node

    @property
    def sender(self) -> Incarnation:
        return self.destination.incarnation


class Abort(NamedTuple):
    """Decode to prefill: the request is given up. It names the publication, if there is one."""

    addressed: Incarnation
    bit: int
    node: str
    sender: Incarnation
    cause: str | None
    reason: str = ""
    publication: int = 0


class AbortAck(NamedTuple):
    """Prefill to decode: no write of this room is running, and none will start."""

    addressed: Incarnation
    bit: int
    node: str
    sender_epoch: int
    name: str = ""


class Status(NamedTuple):
    """Prefill to decode: how this rank's part has ended.

    A Success has a cause only if its KV may be another request's: "room_ambiguous".
    """

    addressed: Incarnation
    bit: int
    node: str
    outcome: Outcome
    cause: str | None = None
    receipt: Receipt | None = None
    reason: str = ""


class KeepAlive(NamedTuple):
    """Decode to prefill: the request is still wanted."""

    addressed: Incarnation
    node: str
    sender: Incarnation
    has_published: bool
    name: str = ""


class KeepAliveAck(NamedTuple):
    """Prefill to decode: the request is still here."""

    addressed: Incarnation
    node: str
    name: str = ""


class WriteRequest(NamedTuple):
    """Prefill to decode, where no fence holds: may it start to write?"""

    addressed: Incarnation
    node: str
    sender: Incarnation


class WriteGrant(NamedTuple):
    """Decode to prefill: it may start to write."""

    addressed: Incarnation
    node: str
    sender: Incarnation


class Switch(NamedTuple):
    """Decode to prefill, before a fence: write the rest of this request through a new generation.

    The last three fields are as in ``Destination``.
    """

    addressed: Incarnation
    node: str
    sender: Incarnation
    generation: int
    memory: Any = None
    is_read: bool = False


class SwitchAck(NamedTuple):
    """Prefill to decode: this request needs no generation below this one any more."""

    addressed: Incarnation
    node: str
    generation: int


class Leaving(NamedTuple):
    """Prefill to decode: it only finishes the requests that it has. The room is 0."""

    addressed: Incarnation
    node: str
    sender_epoch: int


class Goodbye(NamedTuple):
    """To the other side: this rank will not write to that instance again. The room is 0."""

    addressed: Incarnation
    node: str
    sender_epoch: int


Inquiry = Metadata | Abort | KeepAlive
"""Prefill answers these messages."""

Answer = Status | AbortAck | KeepAliveAck | WriteRequest | SwitchAck
"""Prefill sends these messages about a room."""

ToPrefill = Inquiry | WriteGrant | Switch | Goodbye
ToDecode = Answer | Leaving | Goodbye
Message = ToPrefill | ToDecode


class AnyMessage(Protocol):
    """Matches a ``Message``, or a message between the schedulers of a simulated engine."""

    @property
    def addressed(self) -> Incarnation:
        """Return the room that the message is about."""


def trace_name(message: AnyMessage) -> str:
    """Return the name of a message in traces, faults and hooks."""
    if type(message) is Status:
        return f"Status {message.outcome}"
    return getattr(message, "name", "") or type(message).__name__
