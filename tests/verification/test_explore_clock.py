"""The explorer with a clock runs keep-alives, renewals and expiries, and catches defects of the
rules that need time.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import find, load_scenario, parse_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import labelled, load
from kvpoll.spec.source import BadInput, Source

PROTOCOL = load()
slow = pytest.mark.slow


def explored(name, budget, defect="", only=None):
    scenario = load_scenario(find(name), PROTOCOL)
    scenario = scenario if budget is None else replace(scenario, budget=budget)
    protocol = PROTOCOL.with_defects(
        [PROTOCOL.read_defect(Source("mine.toml", f'title = "mine"\n{defect}'))]
    )
    profile = protocol.profile(labelled(scenario.profile, ["mine"] * bool(defect)))
    return protocol, explore(scenario, protocol, profile, Limits(first=True, only=only))


@pytest.mark.parametrize(
    ("name", "budget", "marks", "checked"),
    [
        ("clock-renewals", {}, {"deadline_renewed", "decode_memory_full"}, "L8"),
        pytest.param(
            "clock-tombstones",
            None,
            {"tombstone_extended", "late_message_refused"},
            "S4",
            marks=slow,
        ),
        pytest.param(
            "clock-three-attempts", {"engine_call": 1}, {"late_request_failed"}, "L11", marks=slow
        ),
        pytest.param(
            "clock-competing-decodes",
            None,
            {"use_refused", "other_prompt_refused"},
            "L11",
            marks=slow,
        ),
    ],
)
def test_the_reference_holds(name, budget, marks, checked):
    _, found = explored(name, budget)
    assert (
        found.holds and not found.stopped and marks <= found.marks and checked not in found.unjudged
    )


AHEAD = """[attempt]
UseOverdue = ["+ Tentative -> Overdue: FailRequest"]
"""
DEFECTS = {
    "a keep-alive renews nothing": ("clock-renewals", {}, "L8", '[receiver]\nKeepAliveReceived = ["+ WaitingForInput ignored"]'),
    "an unanswered abort expires with its tombstone": ("clock-tombstones", None, "L2", '[ending]\nTombstoneExpired = ["+ Sent ignored"]'),
    "prefill stays an attempt ahead": ("clock-three-attempts", {"engine_call": 1}, "L11", AHEAD),
}  # fmt: skip


@pytest.mark.parametrize(
    "says", [pytest.param(each, marks=[slow] * bool(n)) for n, each in enumerate(DEFECTS)]
)
def test_a_defect_is_caught_and_its_counterexample_runs(says):
    name, budget, invariant, defect = DEFECTS[says]
    protocol, found = explored(name, budget, defect, (invariant,))
    text = write(protocol, found, found.broken[invariant])
    scenario = parse_scenario(Source("here.toml", text), PROTOCOL, "here")
    assert invariant in Run(protocol, scenario, found.profile)().violations


@slow
def test_a_partition_ends_although_no_message_waits_for_it():
    """The search stopped there, and took a running tombstone for a leak."""
    scenario = load_scenario(find("clock-tombstones"), PROTOCOL)
    found = explore(
        replace(scenario, timing=replace(scenario.timing, hostile_s=2)),
        PROTOCOL,
        PROTOCOL.profile("reference"),
    )
    assert found.holds and not found.stopped and not found.unfired


def test_a_fault_that_has_no_meaning_with_a_clock_is_refused():
    with pytest.raises(
        BadInput, match="with tick_s the explorer does not support slow_rank; remove tick_s"
    ):
        explored("clock-renewals", {"slow_rank": 1})
