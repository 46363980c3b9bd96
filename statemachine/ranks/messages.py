"""Defines the control messages between prefill and decode ranks.

The ranks, all three hosts and the runtime's codec use these types. The fields that hooks and faults
can change, and the list of messages in the manual, are derived from them. These fields have the
same meaning in every message:

* addressed: the room, with the epoch of the *receiving* process as the sender knows it.
* node, bit: the sending rank's name, and its index in the receiver's masks.
* sender: the sending rank's own incarnation of the room, to which an answer is addressed.
"""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol

from kvpoll.spec.vocabulary import Incarnation, Outcome
from kvpoll.statemachine.groups import PageGroup, Pages, Span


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
    """Decode to prefill: the request is given up."""

    addressed: Incarnation
    bit: int
    node: str
    sender: Incarnation
    cause: str | None
    reason: str = ""


class AbortAck(NamedTuple):
    """Prefill to decode: no write of this room is running, and none will start."""

    addressed: Incarnation
    bit: int
    sender_epoch: int


class Status(NamedTuple):
    """Prefill to decode: how this rank's part has ended.

    A Success has a cause only if its KV may be another request's: "room_ambiguous".
    """

    addressed: Incarnation
    bit: int
    outcome: Outcome
    cause: str | None = None


class KeepAlive(NamedTuple):
    """Decode to prefill: the request is still wanted."""

    addressed: Incarnation
    node: str
    sender: Incarnation
    has_published: bool


class KeepAliveAck(NamedTuple):
    """Prefill to decode: the request is still here."""

    addressed: Incarnation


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

ToPrefill = Inquiry | WriteGrant | Goodbye
ToDecode = Status | AbortAck | KeepAliveAck | WriteRequest | Leaving | Goodbye
Message = ToPrefill | ToDecode


class AnyMessage(Protocol):
    """Matches a ``Message``, or a message between the schedulers of a simulated engine."""

    @property
    def addressed(self) -> Incarnation:
        """Return the room that the message is about."""


def trace_name(message: AnyMessage) -> str:
    """Return the name of a message in traces, faults and hooks."""
    return f"Status {message.outcome}" if type(message) is Status else type(message).__name__
