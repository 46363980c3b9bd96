"""What the checker of an instrumented SGLang knows about each rank and room."""

from __future__ import annotations

from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final, Literal, NamedTuple

from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.states import Local

REPORTS_MAX: Final = 4096
"""The most status reports that are kept for one room until the table shows their effect."""


class Offer(NamedTuple):
    """A candidate fact.

    meant_for: the incarnation that it addresses, or None for the room's own.
    """

    kind: str
    detail: Any = None
    meant_for: Incarnation | None = None


class Pending(NamedTuple):
    """A received message whose effect the table will show once its thread continues."""

    thread: str
    offer: Offer


class Status(NamedTuple):
    """The outcome that one prefill rank reports to decode."""

    rank: int
    outcome: str


class AppliedStatus(NamedTuple):
    """A status that decode has applied, and the incarnation that it was about."""

    rank: int
    outcome: str
    meant_for: Incarnation


class Assumption(Enum):
    """Evidence that a prefill rank's recorder had not shown when the table needed it."""

    METADATA = auto()
    CHUNKS = auto()
    CONCLUSION = auto()


@dataclass(slots=True)
class Entry:
    """One room on one node: the machine's state, the table's value, and the unused evidence.

    * shown, line: the table's value, and the trace line that stored it.
    * chunks: how many chunks were submitted but not yet written.
    * has_last_chunk: the last chunk is among them.
    * concluded: the transfer outcome that a worker has announced.
    * received: the status messages that were received but not yet applied.
    * applied: those that were applied since the last put.
    * acknowledged_by: the prefill ranks whose acknowledgement of an abort was received.
    * failure: the recorded failure reason.
    * assumed: the evidence that was assumed for this room.
    """

    room: Room
    shown: str | None = None
    line: int = 0
    pending: Pending | None = None
    chunks: int = 0
    has_last_chunk: bool = False
    concluded: str | None = None
    received: list[Status] = field(default_factory=list)
    applied: list[AppliedStatus] = field(default_factory=list)
    acknowledged_by: set[int | None] = field(default_factory=set)
    failure: str | None = None
    assumed: set[Assumption | Status] = field(default_factory=set)

    def applied_with(self, outcome: str) -> list[AppliedStatus]:
        """Return the applied statuses that have this outcome."""
        return [status for status in self.applied if status.outcome == outcome]

    def store(self, value: str | None, line: int) -> None:
        """Record the table's new value, and discard the evidence that it has used."""
        self.shown = value
        self.line = line
        self.concluded = None
        self.failure = None
        self.applied.clear()
        if value in ("Success", None):
            self.chunks = 0
            self.has_last_chunk = False


class Node:
    """One rank, with its entries by room number.

    * records_messages, records_calls: its recorder has shown a message, and a method call.
    * scheduler_threads: the threads that have opened a room.
    * heartbeat_thread: the thread that has last reported a failed prefill node.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.role: Literal["sender", "receiver"] = (
            "sender" if NodeName.parse(name).is_prefill else "receiver"
        )
        self.entries: dict[int, Entry] = {}
        self.records_messages = False
        self.records_calls = False
        self.scheduler_threads: set[str] = set()
        self.heartbeat_thread: str | None = None


@dataclass(slots=True)
class Pairing:
    """What the prefill and decode ranks of one room number have exchanged.

    * attempt: that of the latest opening on a decode rank, or None if there was none.
    * opened: node -> the attempt of its latest opening.
    * senders: those that published pages for that attempt, in order; a sender's index is its bit.
    * published: decode node -> sender.
    * ended: (attempt, outcome) -> the prefill ranks that sent that outcome to decode.
    * held: the prefill ranks that ever held the room.
    * acks_due: prefill rank -> acknowledgements that the machine has emitted and the trace has not
      shown yet.
    * acks_sent: the number of acknowledgements that the trace has shown.
    * recorded: prefill rank -> the attempt of its first recorded failure. SGLang keys that record
      by room number and keeps it when the room is cleared, so it can fail a later attempt.
    """

    attempt: int | None = None
    opened: dict[str, int] = field(default_factory=dict)
    senders: list[str] = field(default_factory=list)
    published: dict[str, str] = field(default_factory=dict)
    ended: dict[tuple[int, str], set[str]] = field(default_factory=dict)
    held: set[str] = field(default_factory=set)
    acks_due: Counter[str] = field(default_factory=Counter)
    acks_sent: int = 0
    recorded: dict[str, int] = field(default_factory=dict)

    def note_ended(self, attempt: int, outcome: str, node: str) -> None:
        """Record that a prefill rank has sent decode an outcome."""
        self.ended.setdefault((attempt, outcome), set()).add(node)

    def open(self, node: Node, at_least: int) -> int:
        """Count an opening of the room on a node. Return its attempt, no less than ``at_least``."""
        attempt = max(self.opened.get(node.name, -1) + 1, at_least)
        self.opened[node.name] = attempt
        if node.role == "receiver" and attempt != self.attempt:
            self.attempt = attempt
            self.senders = []
            self.published = {}
        return attempt

    def bit_of(self, sender: str) -> int:
        """The index of a sender of metadata, in order of first appearance."""
        if sender not in self.senders:
            self.senders.append(sender)
        return self.senders.index(sender)

    def has_published(self, node: str) -> bool:
        """Whether this decode rank may have published its pages.

        Binds it to a sender that no other rank has.
        """
        if node in self.published:
            return True
        free = [sender for sender in self.senders if sender not in self.published.values()]
        if free:
            self.published[node] = free[0]
        return bool(free)


class Pairings(OrderedDict[int, Pairing]):
    """Pairings by room number. Beyond ``LIMIT`` the oldest is evicted."""

    LIMIT: Final = 16_384

    def of(self, room: int) -> Pairing:
        """Return the pairing of a room number, which is created on first use."""
        if room not in self:
            if len(self) >= self.LIMIT:
                self.popitem(last=False)
            self[room] = Pairing()
        return self[room]


def fits(local: Local, shown: str | None) -> bool:
    """Whether the table may hold ``shown`` for a room in this state.

    The table has no entry if the room is absent, only announced by the peer, or cleared but still
    waiting for its memory. Mooncake never stores Transferring, so that state is optional.
    """
    if shown is None:
        return local.poll in ("Absent", "Announced") or (local.cleared and local.poll != "Retired")
    if shown == "WaitingForInput" and local.poll == "Transferring":
        return True
    return local.poll == shown and not local.cleared
