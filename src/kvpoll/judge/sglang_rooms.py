"""The checker's state for one room of an instrumented SGLang, and the facts that can explain its
next table value.

The status table shows a room's new poll but not the reason. A *way* to a value is a sequence of
facts that SGLang's code must have seen. A way is offered only if the trace has evidence for it: a
received message, a method call, or the thread that stored the value. A kind of evidence that the
node's recorder has not shown so far is assumed; if it appears afterwards, it is reported as out of
order.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from kvpoll.judge.sglang_trace import Put
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import TERMINAL_POLLS, Incarnation
from kvpoll.statemachine.machine import Local, Room

UNKNOWN: Final = 64
"""A placeholder for the number of responses that a decode rank waits for, until the trace
shows it.
"""

REPORTS_MAX: Final = 4096
"""The most status reports that are kept for one room until the table shows their effect."""


class Offer(NamedTuple):
    """A candidate fact. meant_for: the incarnation that it addresses, or None for the
    room's own.
    """

    kind: str
    detail: Any = None
    meant_for: Incarnation | None = None


class Pending(NamedTuple):
    """A received message whose effect the table will show once its thread continues."""

    thread: str
    offer: Offer


class Entry:
    """One room on one node: the machine's state, the table's value, and the evidence that is not
    yet consumed.

    shown, line: the table's value, and the trace line that stored it.
    chunks, last: how many chunks were submitted but not yet written, and whether the last one is
        among them.
    concluded: the transfer outcome that a worker has announced.
    reports: (prefill rank, outcome, incarnation) of each status applied since the last put.
    frames: status messages that were received but not yet applied.
    failure: the recorded failure reason.
    trusted: the kinds of evidence that were assumed for this room.
    """

    __slots__ = (
        "ack_frames", "chunks", "concluded", "failure", "frames", "last", "line", "pending",
        "reports", "room", "shown", "trusted",
    )  # fmt: skip

    def __init__(self, room: Room) -> None:
        self.room = room
        self.shown: str | None = None
        self.line = 0
        self.pending: Pending | None = None
        self.chunks = 0
        self.last = False
        self.concluded: str | None = None
        self.reports: list[tuple[int, str, Incarnation]] = []
        self.frames: list[tuple[int, str | None]] = []
        self.ack_frames: set[int | None] = set()
        self.failure: str | None = None
        self.trusted: set[str] = set()

    def used(self) -> None:
        """Discard the evidence that a put has consumed."""
        self.concluded = self.failure = None
        self.reports.clear()


class Node:
    """One rank: its entries, and whether its recorder has shown messages (``hears``) and method
    calls (``calls``).
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.role: Literal["sender", "receiver"] = (
            "sender" if NodeName.parse(name).is_prefill else "receiver"
        )
        self.entries: dict[int, Entry] = {}
        self.hears = False
        self.calls = False
        self.schedulers: set[str] = set()
        self.loses: str | None = None


class Pairing:
    """What the prefill and decode ranks of one room number have exchanged.

    attempt: that of the latest opening on a decode rank, or None if there was none.
    senders: those that published pages for that attempt, in order; a sender's index is its bit.
    published: decode node -> sender.
    ended: (attempt, outcome) -> the prefill ranks that sent that outcome to decode.
    held: the prefill ranks that ever held the room.
    acks: prefill rank -> acknowledgements that the machine has emitted and the trace has not shown
        yet.
    sent: the number of acknowledgements that the trace has shown.
    recorded: prefill rank -> the attempt of its first recorded failure. SGLang keys that record by
        room number and keeps it when the room is cleared, so it can fail a later attempt.
    """

    __slots__ = (
        "acks",
        "attempt",
        "ended",
        "held",
        "opened",
        "published",
        "recorded",
        "senders",
        "sent",
    )

    def __init__(self) -> None:
        self.attempt: int | None = None
        self.opened: dict[str, int] = {}
        self.senders: list[str] = []
        self.published: dict[str, str] = {}
        self.ended: dict[tuple[int, str], set[str]] = {}
        self.held: set[str] = set()
        self.acks: dict[str, int] = {}
        self.sent = 0
        self.recorded: dict[str, int] = {}

    def open(self, node: Node, at_least: int) -> int:
        """Count an opening of the room on a node, and return its attempt: from 0, and no less than
        ``at_least``.
        """
        attempt = self.opened[node.name] = max(self.opened.get(node.name, -1) + 1, at_least)
        if node.role == "receiver" and attempt != self.attempt:
            self.attempt = attempt
            self.senders, self.published = [], {}
        return attempt

    def bit_of(self, sender: str) -> int:
        """The index of a sender of metadata, in order of first appearance."""
        if sender not in self.senders:
            self.senders.append(sender)
        return self.senders.index(sender)

    def has_published(self, node: str) -> bool:
        """Whether this decode rank may have published its pages. Binds it to a sender that no other
        rank has.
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
        """The pairing of a room number, created on first use."""
        pairing = self.get(room)
        if pairing is None:
            if len(self) >= self.LIMIT:
                self.popitem(last=False)
            pairing = self[room] = Pairing()
        return pairing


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


def sender_ways(
    node: Node, entry: Entry, put: Put, own: Incarnation, recorded: int | None
) -> Iterator[list[Offer]]:
    """The fact sequences that can take a prefill room to the stored value, not counting a pending
    message.

    recorded: the attempt whose failure is recorded for this room number, if any.
    """
    local, before, after = entry.room.local, put.before, put.after
    by_scheduler = not node.schedulers or put.thread in node.schedulers or before is None
    if before is None and after is None:
        return  # an absent entry cannot be removed
    if after is None:
        yield from _ends(entry, before)
    elif before is None and after == "Bootstrapping":
        yield [Offer("RequestOpened", 1, own)]
    elif before is None and after == "WaitingForInput":
        if entry.pending is not None:
            yield []
        elif put.thread in node.schedulers or not node.schedulers:
            yield [Offer("RequestOpened", 0, own)]
        elif not node.hears:
            yield [Offer("DestinationRegistered", (0, 1), own)]
    elif after == before and after != "Transferring":
        if not local.owned and after != "Bootstrapping":
            yield [Offer("RequestOpened", 1, entry.room.incarnation)]
        yield []
    elif after == "WaitingForInput" and before == "Bootstrapping":
        yield [] if node.hears else [Offer("DestinationRegistered", (0, 1))]
    elif after == "Transferring" and before in ("WaitingForInput", "Transferring"):
        if entry.chunks or not node.calls:
            yield _writes(entry, 1)
        elif after == before:
            yield []
    elif after == "Success":
        yield from _successes(node, entry)
    elif after == "Failed":
        yield from _sender_failures(entry, by_scheduler, recorded)


def _ends(entry: Entry, before: str | None) -> Iterator[list[Offer]]:
    """The facts of clearing a room. A room that has not ended is aborted first."""
    if before in TERMINAL_POLLS:
        yield [Offer("Cleared")]
    else:
        yield [Offer("AbortRequested", entry.failure or "cleared"), Offer("Cleared")]


def _writes(entry: Entry, number: int) -> list[Offer]:
    """The facts of posting the next chunks. The final chunk carries the aux row."""
    reserved = [Offer("PagesReserved")] if entry.room.local.lease == "Unreserved" else []
    are_last = entry.last and number >= entry.chunks
    return [
        *reserved,
        *(Offer("WritePosted", False) for _ in range(number - 1)),
        Offer("WritePosted", are_last),
    ]


def _successes(node: Node, entry: Entry) -> Iterator[list[Offer]]:
    """The facts of a success: every chunk was written and a worker announced it. A dummy rank
    writes nothing.
    """
    local = entry.room.local
    if local.expected == 0 and local.owned:
        yield [Offer("PagesReserved"), Offer("WritePosted", True), Offer("WriteCompleted")]
        return
    if entry.concluded != "Success" and node.calls:
        return
    open_writes, posts = local.outstanding, list[Offer]()
    if entry.chunks:
        posts = _writes(entry, entry.chunks)
    elif not node.calls and not local.last:
        posts = [*_writes(entry, 1)[:-1], Offer("WritePosted", True)]
    open_writes += sum(offer.kind == "WritePosted" for offer in posts)
    yield [*posts, *(Offer("WriteCompleted") for _ in range(open_writes))]


def _sender_failures(
    entry: Entry, by_scheduler: bool, recorded: int | None
) -> Iterator[list[Offer]]:
    if entry.pending is not None and entry.pending.offer.kind == "PeerAborted":
        yield []
    if entry.concluded == "Failed" or (entry.concluded is not None and recorded is not None):
        posts = (
            _writes(entry, max(entry.chunks, 1))
            if entry.shown == "WaitingForInput" or entry.chunks
            else []
        )
        whose = None
        if entry.concluded != "Failed" and recorded is not None:
            whose = entry.room.incarnation._replace(attempt=recorded)
        yield [*posts, Offer("WriteFailed", None, whose)]
    if by_scheduler:
        reason = entry.failure or "given_up"
        if _says(reason, "timed out", "timeout"):
            yield [Offer("DeadlineReached", "bootstrap")]
        if _says(reason, "conflict"):
            yield [Offer("DpConflictFound", reason)]
        yield [Offer("AbortRequested", reason)]


def receiver_ways(
    node: Node, entry: Entry, put: Put, own: Incarnation, published: bool
) -> Iterator[list[Offer]]:
    """The fact sequences that can take a decode room to the stored value."""
    before, after, local = put.before, put.after, entry.room.local
    publish = (
        published and local.poll == "WaitingForInput" and local.lease in ("Unreserved", "Reserved")
    )
    first = [Offer("PagesReserved"), Offer("MetadataSent")] if publish else []
    if before is None and after is None:
        return
    if after is None:
        yield from ([*first, *way] for way in _ends(entry, before))
    elif before is None and after == "Bootstrapping":
        yield [Offer("RequestOpened", None, own)]
    elif after == before:
        yield []
    elif after == "WaitingForInput" and before == "Bootstrapping":
        yield [Offer("RoutesResolved", (1, UNKNOWN)), Offer("SetupFinished")]
    elif after == "WaitingForInput" and before == "Failed":
        yield [Offer("SetupFinished")]
    elif after == "Success":
        good = [report for report in entry.reports if report[1] == "Success"]
        if good:
            yield [
                *first,
                *(Offer("StatusReceived", (*report[:2], None), report[2]) for report in good),
            ]
    elif after == "Failed":
        yield from ([*first, *way] for way in _receiver_failures(node, entry, put))


def _receiver_failures(node: Node, entry: Entry, put: Put) -> Iterator[list[Offer]]:
    bad = [report for report in entry.reports if report[1] == "Failed"]
    if bad:
        yield [Offer("StatusReceived", (*bad[0][:2], "failed_by_prefill"), bad[0][2])]
    if node.loses == put.thread:
        yield [Offer("PeerSuspected")]
    if node.schedulers and put.thread not in node.schedulers:
        return
    reason = entry.failure or "given_up"
    if _says(reason, "timed out", "timeout"):
        yield [Offer("DeadlineReached", "waiting")]
    if put.before == "Bootstrapping" and not _says(reason, "abort"):
        yield [Offer("RouteUnavailable", reason)]
    yield [Offer("AbortRequested", reason)]


def _says(reason: str, *words: str) -> bool:
    return any(word in reason.lower() for word in words)
