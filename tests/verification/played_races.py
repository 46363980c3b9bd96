"""Runs the bundled races, and answers questions about their events."""

from __future__ import annotations

import functools
from collections import Counter
from typing import Any, NamedTuple

from kvpoll.sim.inputs.scenario import Expectation, Scenario, find, load_scenario, names_available
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec import trace
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import Pair

PROTOCOL = load()
SCENARIOS = {
    name: load_scenario(find(name), PROTOCOL)
    for name in names_available() + names_available("engines")
}


class Played(NamedTuple):
    """A recorded run: its outcome, and every event in order."""

    outcome: Outcome
    events: list[Any]

    def of(self, event_type: type[Any], /, **fields: Any) -> list[Any]:
        """Events of one type whose fields have these values."""
        return [
            event
            for event in self.events
            if type(event) is event_type
            and all(getattr(event, name) == value for name, value in fields.items())
        ]

    def admitted(self, rid: str) -> trace.Admitted:
        admitted: trace.Admitted
        (admitted,) = self.of(trace.Admitted, rid=rid)
        return admitted

    def resulted(self, rid: str) -> trace.Resulted:
        resulted: trace.Resulted
        (resulted,) = self.of(trace.Resulted, rid=rid)
        return resulted

    def ttft_s(self, rid: str) -> float:
        ttft_s = self.resulted(rid).ttft_s
        assert ttft_s is not None, f"{rid} failed"
        return ttft_s

    def of_pair(self, event_type: type[Any], pair: Pair, /, **fields: Any) -> list[Any]:
        """Events of one type about the incarnations of one request."""
        return [event for event in self.of(event_type, **fields) if event.incarnation.pair == pair]

    def polls(self, node: str, pair: Pair) -> list[str]:
        """The polls that a node went through for one request, from Absent on."""
        steps = self.of_pair(trace.Stepped, pair, node=node)
        return [
            "Absent",
            *(step.poll_after for step in steps if step.poll_after != step.poll_before),
        ]

    def left(self) -> dict[str, dict[str, int]]:
        """What the survey of the idle cluster found, by node; empty tables are left out."""
        found = {
            event.node: {name: n for name, n in event.tables if n}
            for event in self.of(trace.Surveyed)
        }
        return {node: tables for node, tables in found.items() if tables}

    def length(self, node: str, queue: str, until_s: float) -> int:
        """How many requests were in a queue at a time."""
        return sum(
            event.delta(queue) for event in self.of(trace.Queued, node=node) if event.t <= until_s
        )

    def gauge(self, queue: str) -> dict[str, int]:
        """The value of a queue's gauge at the end, by node, counted from what entered and left."""
        counts: Counter[str] = Counter()
        for event in self.of(trace.Queued):
            if queue in (event.left, event.entered):
                counts[event.node] += event.delta(queue)
        return dict(counts)


def expectation(name: str, label: str) -> Expectation:
    (found,) = [each for each in SCENARIOS[name].expectations if each.profile.name == label]
    return found


@functools.cache
def play(name: str, label: str) -> Played:
    """One scenario under one of its profiles, at seed 0."""
    return play_changed(SCENARIOS[name], expectation(name, label))


def play_changed(scenario: Scenario, expected: Expectation, **fields: Any) -> Played:
    """A scenario with something changed; ``fields`` are further fields of Run."""
    events: list[Any] = []
    return Played(Run(PROTOCOL, scenario, expected.profile, collect=events, **fields)(), events)
