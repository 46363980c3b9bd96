"""Lists the facts that can explain the next value in SGLang's status table.

The status table shows a room's new poll but not the reason. A *way* to a value is a sequence of
facts that SGLang's code must have seen. A way is offered only if the trace has evidence for it: a
received message, a method call, or the thread that stored the value. A kind of evidence that the
node's recorder has not shown so far is assumed; if it appears afterwards, it is reported as out of
order.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvpoll.judge.sglang_rooms import Entry, Node, Offer
from kvpoll.judge.sglang_trace import Put
from kvpoll.spec.vocabulary import TERMINAL_POLLS, Incarnation

UNKNOWN: Final = 64
"""Stands for the number of responses that a decode rank waits for, until the trace shows it."""


def sender_ways(
    node: Node, entry: Entry, put: Put, own: Incarnation, recorded: int | None
) -> Iterator[list[Offer]]:
    """Yield the ways of a prefill room to the stored value, not counting a pending message.

    recorded: the attempt whose failure is recorded for this room number, if any.
    """
    local = entry.room.local
    before = put.before
    after = put.after
    by_scheduler = _may_be_scheduler(node, put) or before is None
    if before is None and after is None:
        return  # An absent entry cannot be removed.
    if after is None:
        yield from _clearing(entry, before)
    elif before is None and after == "Bootstrapping":
        yield [Offer("RequestOpened", 1, own)]
    elif before is None and after == "WaitingForInput":
        if entry.pending is not None:
            yield []
        elif _may_be_scheduler(node, put):
            yield [Offer("RequestOpened", 0, own)]
        elif not node.records_messages:
            yield [Offer("DestinationRegistered", (0, 1), own)]
    elif after == before and after != "Transferring":
        if not local.owned and after != "Bootstrapping":
            yield [Offer("RequestOpened", 1, entry.room.incarnation)]
        yield []
    elif after == "WaitingForInput" and before == "Bootstrapping":
        yield [] if node.records_messages else [Offer("DestinationRegistered", (0, 1))]
    elif after == "Transferring" and before in ("WaitingForInput", "Transferring"):
        if entry.chunks or not node.records_calls:
            yield _writes(entry, 1)
        elif after == before:
            yield []
    elif after == "Success":
        yield from _successes(node, entry)
    elif after == "Failed":
        yield from _sender_failures(entry, by_scheduler, recorded)


def _may_be_scheduler(node: Node, put: Put) -> bool:
    """Until a thread has opened a room, any thread may be the scheduler's."""
    return not node.scheduler_threads or put.thread in node.scheduler_threads


def _clearing(entry: Entry, before: str | None) -> Iterator[list[Offer]]:
    """The facts of clearing a room. A room that has not ended is aborted first."""
    if before in TERMINAL_POLLS:
        yield [Offer("Cleared")]
    else:
        yield [Offer("AbortRequested", entry.failure or "cleared"), Offer("Cleared")]


def _writes(entry: Entry, number: int) -> list[Offer]:
    """The facts of posting the next chunks. The final chunk carries the aux row."""
    reserved = [Offer("PagesReserved")] if entry.room.local.lease == "Unreserved" else []
    is_last = entry.has_last_chunk and number >= entry.chunks
    return [
        *reserved,
        *(Offer("WritePosted", False) for _ in range(number - 1)),
        Offer("WritePosted", is_last),
    ]


def _successes(node: Node, entry: Entry) -> Iterator[list[Offer]]:
    """The facts of a success: every chunk was written and a worker announced it.

    A dummy rank writes nothing.
    """
    local = entry.room.local
    if local.expected == 0 and local.owned:
        yield [Offer("PagesReserved"), Offer("WritePosted", True), Offer("WriteCompleted")]
        return
    if entry.concluded != "Success" and node.records_calls:
        return
    posts: list[Offer] = []
    if entry.chunks:
        posts = _writes(entry, entry.chunks)
    elif not node.records_calls and not local.last:
        posts = [*_writes(entry, 1)[:-1], Offer("WritePosted", True)]
    new_writes = [offer.kind for offer in posts].count("WritePosted")
    completions = [Offer("WriteCompleted")] * (local.outstanding + new_writes)
    yield [*posts, *completions]


def _sender_failures(
    entry: Entry, by_scheduler: bool, recorded: int | None
) -> Iterator[list[Offer]]:
    if entry.pending is not None and entry.pending.offer.kind == "PeerAborted":
        yield []
    if entry.concluded == "Failed" or (entry.concluded is not None and recorded is not None):
        posts: list[Offer] = []
        if entry.shown == "WaitingForInput" or entry.chunks:
            posts = _writes(entry, max(entry.chunks, 1))
        whose = None
        if entry.concluded != "Failed" and recorded is not None:
            whose = entry.room.incarnation._replace(attempt=recorded)
        yield [*posts, Offer("WriteFailed", None, whose)]
    if by_scheduler:
        reason = entry.failure or "given_up"
        if _mentions(reason, "timed out", "timeout"):
            yield [Offer("DeadlineReached", "bootstrap")]
        if _mentions(reason, "conflict"):
            yield [Offer("DpConflictFound", reason)]
        yield [Offer("AbortRequested", reason)]


def receiver_ways(
    node: Node, entry: Entry, put: Put, own: Incarnation, published: bool
) -> Iterator[list[Offer]]:
    """The fact sequences that can take a decode room to the stored value."""
    before = put.before
    after = put.after
    local = entry.room.local
    must_publish = (
        published and local.poll == "WaitingForInput" and local.lease in ("Unreserved", "Reserved")
    )
    first = [Offer("PagesReserved"), Offer("MetadataSent")] if must_publish else []
    if before is None and after is None:
        return
    if after is None:
        yield from ([*first, *way] for way in _clearing(entry, before))
    elif before is None and after == "Bootstrapping":
        yield [Offer("RequestOpened", None, own)]
    elif after == before:
        yield []
    elif after == "WaitingForInput" and before == "Bootstrapping":
        yield [Offer("RoutesResolved", (1, UNKNOWN)), Offer("SetupFinished")]
    elif after == "WaitingForInput" and before == "Failed":
        yield [Offer("SetupFinished")]
    elif after == "Success":
        if successes := entry.applied_with("Success"):
            received = [
                Offer("StatusReceived", (status.rank, status.outcome, None), status.meant_for)
                for status in successes
            ]
            yield [*first, *received]
    elif after == "Failed":
        yield from ([*first, *way] for way in _receiver_failures(node, entry, put))


def _receiver_failures(node: Node, entry: Entry, put: Put) -> Iterator[list[Offer]]:
    if failures := entry.applied_with("Failed"):
        rank, outcome, meant_for = failures[0]
        yield [Offer("StatusReceived", (rank, outcome, "failed_by_prefill"), meant_for)]
    if node.heartbeat_thread == put.thread:
        yield [Offer("PeerSuspected")]
    if not _may_be_scheduler(node, put):
        return
    reason = entry.failure or "given_up"
    if _mentions(reason, "timed out", "timeout"):
        yield [Offer("DeadlineReached", "waiting")]
    if put.before == "Bootstrapping" and not _mentions(reason, "abort"):
        yield [Offer("RouteUnavailable", reason)]
    yield [Offer("AbortRequested", reason)]


def _mentions(reason: str, *words: str) -> bool:
    """Return whether SGLang's failure reason, which is free text, has one of these words."""
    return any(word in reason.lower() for word in words)
