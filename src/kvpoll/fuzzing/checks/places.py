"""Adds to a violation where its request was in the scheduler.

The invariants' monitors do not know that.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from operator import attrgetter

from msgspec.structs import replace

from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness, safety
from kvpoll.spec.trace import Event, Violated


def placed(violations: Sequence[Violated], events: Sequence[Event]) -> list[Violated]:
    """Return the violations of a run with their places, in order of time."""
    has_shared_room = any(violated.invariant == "S12" for violated in violations)
    found: list[Violated] = []
    for (invariant, pair), group in itertools.groupby(violations, attrgetter("invariant", "pair")):
        alike = list(group)
        is_crash = invariant == "S10" and not pair
        if invariant == "L1":
            found += _in_queues(alike[0], events) or alike
        elif invariant == "L2" and _had_handshake(pair, events):
            found += map(_after_handshake, alike)
        elif is_crash and not has_shared_room:
            found += _shared_rooms(alike[0], events) + alike
        else:
            found += alike
    return sorted(found, key=attrgetter("t"))


def _after_handshake(violated: Violated) -> Violated:
    seen = violated.evidence
    assert isinstance(seen, liveness.NotNotified)
    return violated.with_evidence(liveness.NotNotifiedAfterHandshake(seen.bound_s, seen.failed))


def _had_handshake(pair: trace.Pair | None, events: Sequence[Event]) -> bool:
    """Return whether both sides of a request had left Bootstrapping before its first failure."""
    roles = set()
    for event in events:
        if isinstance(event, trace.Stepped) and event.incarnation.pair == pair:
            if event.poll_after == "Failed":
                break
            if event.poll_after in ("WaitingForInput", "Transferring"):
                roles.add(event.role)
    return roles == {"sender", "receiver"}


def _shared_rooms(crash: Violated, events: Sequence[Event]) -> list[Violated]:
    """The rooms in which a rank had two requests when it crashed.

    For the monitor a request ends with Success, but a backend's status belongs to it until the
    scheduler clears it.
    """
    polls: dict[trace.Pair, str] = {}
    for event in events:
        if event.node != crash.node or event.t > crash.t:
            continue
        if isinstance(event, trace.Stepped):
            polls[event.incarnation.pair] = event.poll_after
        elif isinstance(event, trace.NodeStarted):
            polls.clear()
    held = sorted(
        pair for pair, poll in polls.items() if poll not in ("Absent", "Announced", "Failed")
    )
    return [
        replace(crash, invariant="S12", pair=(room, attempt)).with_evidence(
            safety.RoomShared((room, attempt), first_attempt=earlier)
        )
        for (earlier_room, earlier), (room, attempt) in itertools.pairwise(held)
        if earlier_room == room
    ]


def _in_queues(hang: Violated, events: Sequence[Event]) -> list[Violated]:
    """One violation for each scheduler that still has the request in a queue.

    The monitor sees only polls. If a scheduler keeps a request after Success, it would blame a rank
    that never had it.
    """
    admitted = next(
        event for event in events if isinstance(event, trace.Admitted) and event.pair == hang.pair
    )
    queues: dict[str, str] = {}
    polls: dict[str, str] = {}
    for event in events:
        if event.t > hang.t:
            continue
        if isinstance(event, trace.Queued) and event.rid == admitted.rid:
            queues[event.node] = event.entered
        elif isinstance(event, trace.Stepped) and event.incarnation.pair == hang.pair:
            polls[event.node] = event.poll_after
        elif isinstance(event, trace.NodeStopped):
            queues.pop(event.node, None)
    age_s = round(hang.t - admitted.t, 6)
    return [
        replace(hang, node=node).with_evidence(liveness.StillQueued(age_s, queue, polls.get(node)))
        for node, queue in sorted(queues.items())
        if queue
    ]
