"""The protocol itself, on every driver that runs it: the simulator, and real processes over each
transport.

A story is a scenario under a profile, with what its file expects of it. No story asks which driver
plays it.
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
"""A rank that waits a second of the wall for a core is not late for anything."""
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
    """A scenario with one probe, and a quiet time that lasts a little longer than the tombstones of
    `reference`.
    """
    found = load_scenario(find(name), PROTOCOL)
    return dataclasses.replace(
        found, timing=dataclasses.replace(found.timing, probes=1, quiet_s=200.0)
    )


STORIES = [
    ("happy", "reference"),
    ("sglang-24772", "before-sglang-24772"),
    ("sglang-24772", "sglang-0.5.23+set-up-overwrites-failed"),
]


@pytest.mark.parametrize(("name", "profile"), STORIES)
def test_a_story_ends_as_its_file_says(play: Play, name: str, profile: str) -> None:
    story, events = scenario(name), []
    expected = story.expectation(profile)
    violates, shows, marks = (
        ((), (), ()) if expected is None else (expected.violates, expected.shows, expected.marks)
    )
    outcome = play(story, profile, events)
    assert set(shows) <= set(outcome.violations)
    assert violates or not outcome.violations, (
        "between real processes a defect may break more than its file says"
    )
    assert set(marks) <= set(outcome.marks)
    assert outcome.unfired == []
    committed = [event for event in events if isinstance(event, Committed)]
    assert len(committed) >= outcome.succeeded
    for event in committed:  # what really was in the pages, read back
        assert event.row_pair == event.incarnation.pair
        assert tuple(event.contents) == event.components
        for tags in event.contents.values():
            part = 0
            for tag in tags:
                assert tag is not None
                assert (tag.pair, tag.part) == (event.incarnation.pair, part)
                part += tag.length
