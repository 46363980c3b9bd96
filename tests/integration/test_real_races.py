"""The founding races have the simulator's verdicts with SIGKILL, real sockets and real pages."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final

import pytest
from support.real_runs import keeping_up

from kvpoll.harness.real_run import RealRun
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import Admitted, Assigned

RACES: Final = [
    # A scenario, and the index of one of its expectations.
    ("sglang-24772", 0),
    ("sglang-24772", 1),  # This one crashes decode's scheduler.
    ("sglang-25125", 0),
]

PATIENT: Final = {
    "register_backoff_first_s": 3,
    "heartbeat_interval_s": 10,
    "http_timeout_s": 20,
    "http_calls": "asynchronous",
}
"""A server that starts, and a peer that answers, get a wall-clock second.

The run without the defect must not fail because a process had to wait for a core.
"""


def violations_of(outcome: Outcome) -> dict[str, str]:
    return {invariant: first.text for invariant, first in outcome.violations.items()}


@pytest.mark.parametrize(("race", "index"), RACES)
@pytest.mark.slow
def test_a_race_breaks_with_its_defect_and_holds_without_on_real_processes(
    race: str, index: int
) -> None:
    scenario = load_scenario(find(race), load())
    expected = scenario.expectations[index]
    reference = load().profile("reference").with_values(PATIENT)
    runs = (
        RealRun(load(), scenario, expected.profile, speed=scenario.timing.real_speed),
        RealRun(load(), scenario, reference, speed=10.0),
    )
    with ThreadPoolExecutor(2) as pool:  # Both runs mostly wait.
        with_defect, without_defect = pool.map(keeping_up, runs)

    # More may break than the scenario expects, because real messages arrive in any order.
    assert set(expected.shows) <= with_defect.violations.keys()
    assert set(expected.causes) <= with_defect.causes.keys()
    assert not with_defect.unfired

    assert violations_of(without_defect) == {}
    assert not without_defect.unfired


@pytest.mark.slow
def test_requests_are_followed_across_real_ranks_without_attempt_numbers() -> None:
    """S6 compares the ranks that the router chose for a request with those that took its pages."""
    scenario = load_scenario(find("sglang-22901"), load())
    events: list[Any] = []
    run = RealRun(
        load(),
        scenario.as_adapter("sglang"),
        scenario.expectations[0].profile,
        collect=events,
        speed=scenario.timing.real_speed,
        transport="tcp",
    )

    outcome = run()

    assert "S6" in outcome.violations
    assert not outcome.unfired
    assigned = {event.request for event in events if isinstance(event, Assigned)}
    admitted = {event.pair for event in events if isinstance(event, Admitted)}
    assert assigned == admitted


@pytest.mark.slow
def test_a_real_run_without_attempt_numbers_waits_for_room_numbers_to_expire() -> None:
    """The scenario's quiet time ends before they do, and a survey then would report a leak."""
    happy = load_scenario(find("happy"), load()).as_adapter("sglang")
    scenario = replace(happy, timing=replace(happy.timing, quiet_s=1.0))
    run = RealRun(load(), scenario, load().profile("reference"), speed=10.0, transport="tcp")
    assert violations_of(keeping_up(run)) == {}
