"""Scenarios end as expected on every driver: the simulator, and real processes on each transport.

A story is a scenario under a profile, with what its file expects of it. No story depends on which
driver plays it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

import pytest
from support.real_runs import keeping_up

from kvpoll.harness.cluster.child import PRELOAD
from kvpoll.harness.real_run import RealRun
from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import Committed

if find_spec("nixl"):
    # NIXL imports torch, which would make a rank's restart so slow that the run is inconclusive.
    PRELOAD.append("torch")

PROTOCOL = load()
SPEED = 10.0
PATIENT = {
    "register_backoff_first_s": 3,
    "heartbeat_interval_s": 10,
    "http_timeout_s": 20,
    "http_calls": "asynchronous",
}
"""With these, a rank that waits one second of wall time for a core misses no timeout."""
Play = Callable[[Scenario, str, list[Any]], Outcome]


def simulated(scenario: Scenario, profile: str, events: list[Any]) -> Outcome:
    return Run(PROTOCOL, scenario, PROTOCOL.profile(profile), collect=events)()


def staged(transport: str) -> Play:
    def play(scenario: Scenario, profile: str, events: list[Any]) -> Outcome:
        chosen = PROTOCOL.profile(profile).with_values(PATIENT)
        return keeping_up(
            RealRun(PROTOCOL, scenario, chosen, speed=SPEED, transport=transport, collect=events)
        )

    return play


@pytest.fixture(
    params=[
        "simulator",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("shm", "tcp")),
        *(pytest.param(name, marks=pytest.mark.engines) for name in ("mooncake", "nixl")),
    ]
)
def play(request: pytest.FixtureRequest) -> Play:
    """A driver of the protocol."""
    name = request.param
    return simulated if name == "simulator" else staged(name)


def scenario(name: str) -> Scenario:
    """Load a scenario, with one probe and a quiet time that outlasts the reference's tombstones."""
    found = load_scenario(find(name), PROTOCOL)
    return dataclasses.replace(
        found, timing=dataclasses.replace(found.timing, probes=1, quiet_s=200.0)
    )


STORIES = [
    ("happy", "reference"),
    ("sglang-24772", "before-sglang-24772"),
    ("sglang-24772", "sglang-0.5.23+set-up-overwrites-failed"),
]


def assert_pages_hold_their_request(event: Committed) -> None:
    """Check what was read back from the pages: every part of this request's KV, in order."""
    assert event.row_pair == event.incarnation.pair
    assert tuple(event.contents) == event.components
    for tags in event.contents.values():
        next_part = 0
        for tag in tags:
            assert tag is not None
            assert tag.pair == event.incarnation.pair
            assert tag.part == next_part
            next_part += tag.length


@pytest.mark.parametrize(("name", "profile"), STORIES)
def test_a_story_ends_as_its_file_expects(play: Play, name: str, profile: str) -> None:
    story = scenario(name)
    events: list[Any] = []
    outcome = play(story, profile, events)
    assert outcome.unfired == []

    expected = story.expectation(profile)
    if expected is not None:
        # Between real processes, a defect may break more than its file lists.
        assert set(expected.shows) <= set(outcome.violations)
        assert set(expected.marks) <= set(outcome.marks)
    if expected is None or not expected.violates:
        assert not outcome.violations

    committed = [event for event in events if isinstance(event, Committed)]
    assert len(committed) >= outcome.succeeded
    for event in committed:
        assert_pages_hold_their_request(event)
