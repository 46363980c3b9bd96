"""Puts trace events into words, for the HTML page and the Perfetto export."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import Any, Final

from kvpoll.spec import trace
from kvpoll.spec.evidence.rendering import format_pair

RANGES_MAX: Final = 8

_TEMPLATES: Final = {
    "Admitted": "admits the request",
    "IllegalFactRaised": "{fact} is illegal in {state}",
    "LoopStopped": "{loop} loop stops: {cause}",
    "Sent": "sends {message} to {to}",
    "Delivered": "receives {message} from {sender}",
    "Lost": "{message} from {sender} is lost",
    "Requested": "{route} to {server}",
    "Answered": "{route}: {status}",
    "Computed": "has computed chunk {chunk}",
    "WritePosted": "posts the write of chunk {chunk} to {target}",
    "Fenced": "fences the request's writes",
    "Addressed": "publishes its pages to {peer}",
    "Committed": "starts decoding",
    "Overwritten": "a late write lands in {pool} page {page}",
    "Misread": "uses the wrong {what}: {found}",
    "CollectiveEntered": "enters collective {kind}, shape {shape}",
    "Decided": "applies the group's decision: {outcome}",
    "Stalled": "scheduler blocked for {blocked_s:.3g} s on {on}",
    "GivenUp": "request abandoned: {cause}",
    "FaultBegan": "fault begins: {kind}",
    "FaultEnded": "fault ends: {kind}",
    "Marked": "mark: {mark}",
    "NodeStopped": "process stops",
    "NodeStarted": "process starts",
    "Healed": "all faults are over",
    "Surveyed": "idle state is inspected",
    "Violated": "{invariant} violated: {text}",
}


def ranges(pages: Iterable[int]) -> str:
    """Page numbers in short: "3-5, 9"."""
    runs = [
        [page for _, page in run]
        for _, run in groupby(enumerate(sorted(pages)), lambda at: at[1] - at[0])
    ]
    words = [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs[:RANGES_MAX]]
    left = sum(map(len, runs[RANGES_MAX:]))
    return (", ".join(words) or "none") + (f" and {left} more" if left else "")


def pages_of(pool: str, pages: Iterable[int]) -> str:
    """Pages with the name of their pool: "KV pages 3-5"."""
    noun = {"kv": "KV pages", "aux": "aux row"}.get(pool, pool)
    return f"{noun} {ranges(pages)}"


def label(event: Any) -> str:
    """What the node of an event did, in one line."""
    match event:
        case trace.Stepped():
            moves = (
                (event.poll_before, event.poll_after, ""),
                (event.lease_before, event.lease_after, "lease "),
            )
            moved = [
                f"{machine}{before} → {after}"
                for before, after, machine in moves
                if before != after
            ]
            return f"{event.fact}: {', '.join(moved)}" if moved else event.fact
        case trace.Called():
            return f"{event.call} → {event.result}" if event.result else event.call
        case trace.Reserved():
            return f"reserves {pages_of(event.pool, event.pages)}"
        case trace.Released():
            return f"releases {pages_of(event.pool, event.pages) if event.pages else 'the request'}"
        case trace.WriteLanded():
            return f"write lands in {pages_of('kv', event.pages)}"
        case trace.WriteSettled():
            return "write completes" if event.ok else "write fails"
        case trace.Queued():
            return f"queued in {event.entered}" if event.entered else f"leaves {event.left}"
        case trace.Waited():
            holders = ", ".join(map(format_pair, event.holders[:RANGES_MAX]))
            return (
                f"waits for {event.resource}; depends on {holders}" if holders else "stops waiting"
            )
        case trace.Resulted():
            return "client gets its answer" if event.ok else f"client gets an error: {event.cause}"
        case trace.Surveyed() if any(entries for _, entries in event.tables):
            left = (f"{entries} in {name}" for name, entries in event.tables if entries)
            return f"is idle, but has {', '.join(left)}"
        case trace.HealthReported():
            return "reports healthy" if event.healthy else "reports unhealthy"
    name = type(event).__name__
    return _TEMPLATES.get(name, name).format_map(
        {field: getattr(event, field) for field in event.__struct_fields__}
    )


def facts(event: Any) -> dict[str, str]:
    """What an event changed or carried beyond its label, by heading. Empty values are left out."""
    found: dict[str, Any] = {}
    match event:
        case trace.Stepped():
            found = {
                "Poll": _move(event.poll_before, event.poll_after),
                "Lease": _move(event.lease_before, event.lease_after),
                "Actions": ", ".join(event.actions),
                "Failure cause": event.cause,
                "Argument": event.detail,
            }
            if event.fact_incarnation != event.incarnation:
                found["Meant for"] = "room {}, attempt {}, epoch {}".format(*event.fact_incarnation)
        case trace.Called():
            found = {"Source": event.code}
        case trace.Admitted():
            found = {"Prefill": ", ".join(event.prefill), "Decode": ", ".join(event.decode)}
        case trace.WritePosted():
            found = {
                "From": pages_of("kv", event.source_pages),
                "To": pages_of("kv", event.target_pages),
            }
            found |= {"Aux row": event.row, "Last chunk": "yes" if event.last else "no"}
        case trace.Released():
            found = {"Free afterwards": event.free}
        case trace.Requested():
            found = {"Earlier tries": event.repeat or None}
        case trace.Addressed():
            found = {
                "Peer's epoch, as known": event.peer_epoch,
                "Peer's actual epoch": event.current_epoch,
            }
        case trace.CollectiveEntered():
            found = {"Group": event.group, "Sequence": event.sequence, "Ranks": event.ranks}
        case trace.FaultBegan():
            found = {"Cuts off": ", ".join(event.severs)}
        case trace.NodeStarted() | trace.NodeStopped():
            found = {"Epoch": event.epoch}
        case trace.Surveyed():
            found = {name: value for name, value in (*event.tables, *event.gauges) if value}
    return {heading: str(value) for heading, value in found.items() if value not in (None, "")}


def _move(before: str, after: str) -> str:
    return f"{before} (unchanged)" if before == after else f"{before} → {after}"
