"""Checks the messages and calls of an instrumented SGLang against each other.

Each function takes one message or call, records it as evidence for a later put, and returns why it
cannot have happened, or None. No state machine is involved.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvpoll.judge.sglang_rooms import (
    REPORTS_MAX,
    AppliedStatus,
    Assumption,
    Entry,
    Node,
    Pairing,
    Status,
)
from kvpoll.spec.vocabulary import TERMINAL_POLLS


def metadata_received(own: Entry | None, on_decode: Iterable[Entry]) -> str | None:
    """Metadata arrives before its effect, and from a decode rank that has left Bootstrapping."""
    if own is not None and Assumption.METADATA in own.assumed:
        return "the table showed its effect before it was received"
    if {entry.shown for entry in on_decode} == {"Bootstrapping"}:
        return (
            "no decode rank can have sent it: those that hold the room are still in Bootstrapping"
        )
    return None


def chunk_submitted(entry: Entry, is_last: bool) -> str | None:
    """The scheduler passes a chunk to the transfer workers. SGLang drops it after a failure."""
    has_failed = entry.shown == "Failed"
    if entry.shown == "Success":
        return "the room has ended with Success, and a chunk of it is handed over only now"
    if entry.has_last_chunk and not has_failed:
        return "a chunk follows the one that was the last"
    if Assumption.CHUNKS in entry.assumed:
        return "the table showed its write before it was handed over"
    if not has_failed:
        entry.chunks += 1
        entry.has_last_chunk = is_last
    return None


def transfer_concluded(node: Node, entry: Entry, pairing: Pairing, outcome: str) -> str | None:
    """A transfer worker sends decode the outcome, or Failed if a failure was recorded."""
    entry.concluded = outcome
    if outcome == "Failed" or entry.shown == "Failed" or node.name in pairing.recorded:
        pairing.note_ended(entry.room.incarnation.attempt, "Failed", node.name)
    if outcome != "Success":
        return None
    if Assumption.CONCLUSION in entry.assumed:
        return "the table showed Success before it was announced"
    is_dummy = entry.room.local.owned and entry.room.local.expected == 0
    is_sending = entry.shown in ("WaitingForInput", "Transferring")
    if is_sending and not entry.has_last_chunk and not is_dummy:
        return "its last chunk was never handed over"
    return None


def status_received(entry: Entry, pairing: Pairing, status: Status) -> str | None:
    """A prefill rank stores its outcome before it sends it, and decode applies it afterwards."""
    if len(entry.received) < REPORTS_MAX:
        entry.received.append(status)
    if status in entry.assumed:
        return "it was applied before it was received"
    was_sent = any(outcome == status.outcome for _, outcome in pairing.ended)
    if pairing.held and status.outcome in TERMINAL_POLLS and not was_sent:
        return "no prefill rank of this trace has ended the room so"
    return None


def status_applied(node: Node, entry: Entry, pairing: Pairing, status: Status) -> str | None:
    """Decode applies only a status that it has received, and that a prefill rank has sent."""
    why = None
    if not node.records_messages:
        entry.assumed.add(status)
    elif status in entry.received:
        entry.received.remove(status)
    else:
        why = "no status message of that rank with that outcome was received"

    meant_for = entry.room.incarnation
    if why is None and pairing.held and status.outcome in TERMINAL_POLLS:
        senders = len(pairing.ended.get((meant_for.attempt, status.outcome), ()))
        ranks = {applied.rank for applied in entry.applied_with(status.outcome)} | {status.rank}
        earlier_attempts = [
            attempt
            for attempt, outcome in pairing.ended
            if outcome == status.outcome and attempt < meant_for.attempt
        ]
        if len(ranks) > senders and earlier_attempts:
            meant_for = meant_for._replace(attempt=max(earlier_attempts))  # A late message.
        elif len(ranks) > senders:
            why = (
                f"{senders or 'no'} prefill rank of this trace has ended the room so, "
                f"and {len(ranks)} report it"
            )
    if len(entry.applied) < REPORTS_MAX:
        entry.applied.append(AppliedStatus(status.rank, status.outcome, meant_for))
    return why


def ack_applied(node: Node, entry: Entry, pairing: Pairing, rank: int) -> str | None:
    """Decode notes only an acknowledgement that it has received, and that prefill has sent."""
    if node.records_messages and rank not in entry.acknowledged_by:
        return "no acknowledgement of that rank was received"
    if pairing.held and not pairing.acks_sent:
        return "no prefill rank of this trace has sent one"
    return None
