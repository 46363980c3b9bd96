"""Adds to a violation where its request was in the scheduler, which the invariants' monitors do not
know.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from kvpoll.spec import trace
from kvpoll.spec.trace import Event, Violated

AFTER_HANDSHAKE: Final = " after the handshake"
WAITS_IN: Final = "; it waits in "


def placed(violations: Sequence[Violated], events: Sequence[Event]) -> list[Violated]:
    """The violations of a run with their places, in order of time."""
    found: list[Violated] = []
    for (invariant, pair), group in itertools.groupby(
        violations, lambda each: (each.invariant, each.pair)
    ):
        same = list(group)
        if invariant == "L1":
            same = _in_queues(same[0], events) or same
        elif invariant == "L2" and _have_met(pair, events):
            same = [replace(each, text=each.text + AFTER_HANDSHAKE) for each in same]
        elif (
            invariant == "S10" and not pair and all(each.invariant != "S12" for each in violations)
        ):
            same = _shared_rooms(same[0], events) + same
        found += same
    return sorted(found, key=lambda each: each.t)


def _have_met(pair: trace.Pair | None, events: Sequence[Event]) -> bool:
    """Whether both sides of a request had left Bootstrapping before its first failure."""
    steps = (
        each for each in events if isinstance(each, trace.Stepped) and each.incarnation.pair == pair
    )
    before = itertools.takewhile(lambda each: each.poll_after != "Failed", steps)
    return (
        len(
            {each.role for each in before if each.poll_after in ("WaitingForInput", "Transferring")}
        )
        == 2
    )


def _shared_rooms(crash: Violated, events: Sequence[Event]) -> list[Violated]:
    """The rooms in which a rank had two requests when it crashed.

    For the monitor a request ends with Success, but a backend's status belongs to it until the
    scheduler clears it.
    """
    polls: dict[trace.Pair, str] = {}
    for event in (each for each in events if each.node == crash.node and each.t <= crash.t):
        if isinstance(event, trace.Stepped):
            polls[event.incarnation.pair] = event.poll_after
        elif isinstance(event, trace.NodeStarted):
            polls.clear()
    held = sorted(
        pair for pair, poll in polls.items() if poll not in ("Absent", "Announced", "Failed")
    )
    text = "room {} (attempt {}) was opened while attempt {} of the room was live"
    return [
        replace(crash, invariant="S12", pair=second, text=text.format(*second, first[1]))
        for first, second in itertools.pairwise(held)
        if first[0] == second[0]
    ]


def _in_queues(hang: Violated, events: Sequence[Event]) -> list[Violated]:
    """One violation for each scheduler that still has the request in a queue.

    The monitor sees only polls. If a scheduler keeps a request after Success, it would blame a rank
    that never had it.
    """
    admitted = next(
        each for each in events if isinstance(each, trace.Admitted) and each.pair == hang.pair
    )
    queues, polls = dict[str, str](), dict[str, str]()
    for event in (each for each in events if each.t <= hang.t):
        if isinstance(event, trace.Queued) and event.rid == admitted.rid:
            queues[event.node] = event.entered
        elif isinstance(event, trace.Stepped) and event.incarnation.pair == hang.pair:
            polls[event.node] = f" with the status {event.poll_after}"
        elif isinstance(event, trace.NodeStopped):
            queues.pop(event.node, None)
    text = f"the room has not ended {round(hang.t - admitted.t, 6):g} s after admission{WAITS_IN}"
    return [
        replace(hang, node=node, text=f"{text}the {queue} queue{polls.get(node, '')}")
        for node, queue in sorted(queues.items())
        if queue
    ]
