"""The founding races on real processes: SIGKILL, real sockets and real pages give the verdicts of
the simulator.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Final

import pytest
from integration.real_cluster import protocol
from support.real_runs import keeping_up

from kvpoll.harness.real_run import RealRun
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.spec.trace import Admitted, Assigned

RACES: Final = [("sglang-24772", 0), ("sglang-24772", 1), ("sglang-25125", 0)]
"""A scenario and the number of its expectation. The second one of sglang-24772 crashes decode's
scheduler.
"""

MENDED: Final = {
    "register_backoff_first_s": 3, "heartbeat_interval_s": 10, "http_timeout_s": 20, "http_calls": "asynchronous"
}  # fmt: skip
"""Without the defect nothing may go wrong, not even because a process had to wait for a core: a
server that starts and a peer that answers are given a second of the wall.
"""


@pytest.mark.parametrize(("race", "number"), RACES)
@pytest.mark.slow
def test_a_race_breaks_with_its_defect_and_holds_without_on_real_processes(
    race: str, number: int
) -> None:
    """With the defect more may break than the scenario says: between real processes messages come
    in any order.
    """
    scenario = load_scenario(find(race), protocol())
    defect = scenario.expectations[number]
    reference = protocol().profile("reference").with_values(MENDED)
    stagings = (
        RealRun(protocol(), scenario, defect.profile, speed=scenario.timing.real_speed),
        RealRun(protocol(), scenario, reference, speed=10.0),
    )
    with ThreadPoolExecutor(2) as pool:  # they spend their time waiting
        broken, fixed = pool.map(keeping_up, stagings)
    assert set(defect.shows) <= broken.violations.keys() and not broken.unfired
    assert set(defect.causes) <= broken.causes.keys()
    assert {name: found.text for name, found in fixed.violations.items()} == {}
    assert not fixed.unfired


@pytest.mark.slow
def test_requests_are_followed_across_real_ranks_without_attempt_numbers() -> None:
    """S6 compares the ranks that the router chose for a request with those that took its pages."""
    scenario = load_scenario(find("sglang-22901"), protocol())
    defect, events = scenario.expectations[0].profile, []
    speed = scenario.timing.real_speed
    outcome = RealRun(
        protocol(),
        scenario.as_adapter("sglang"),
        defect,
        collect=events,
        speed=speed,
        transport="tcp",
    )()
    assert "S6" in outcome.violations and not outcome.unfired
    assigned = {event.request for event in events if isinstance(event, Assigned)}
    assert assigned == {event.pair for event in events if isinstance(event, Admitted)}


@pytest.mark.slow
def test_a_real_run_without_attempt_numbers_waits_for_room_numbers_to_expire() -> None:
    """The survey came too early, and reported them as a leak."""
    scenario = load_scenario(find("happy"), protocol()).as_adapter("sglang")
    reference = protocol().profile("reference")
    outcome = keeping_up(RealRun(protocol(), scenario, reference, speed=10.0, transport="tcp"))
    assert {name: found.text for name, found in outcome.violations.items()} == {}
