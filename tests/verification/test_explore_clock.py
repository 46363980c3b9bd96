"""With a clock the explorer runs keep-alives, renewals and expiries, and catches their defects."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.markers import quick

from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import find, load_scenario, parse_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import labelled, load
from kvpoll.spec.source import BadInput, Source
from kvpoll.statemachine.prefill.identity import Identity

PROTOCOL = load()
slow = pytest.mark.slow


def explored(name, budget, defect="", only=None):
    scenario = load_scenario(find(name), PROTOCOL)
    if budget is not None:
        scenario = replace(scenario, budget=budget)
    protocol = PROTOCOL.with_defects(
        [PROTOCOL.read_defect(Source("mine.toml", f'title = "mine"\n{defect}'))]
    )
    added = ["mine"] if defect else []
    profile = protocol.profile(labelled(scenario.profile, added))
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
        pytest.param("clock-decodes-restart", None, {"peer_died"}, "S5", marks=slow),
    ],
)
def test_the_reference_holds(name, budget, marks, checked):
    _, found = explored(name, budget)
    assert found.holds
    assert not found.stopped
    assert marks <= found.marks
    assert checked not in found.unjudged


@slow
def test_a_prefill_that_stores_pages_before_it_identifies_them_is_caught(monkeypatch):
    """Release 0.9.0 did that. The pages for its predecessor replaced those of a live request."""
    of_metadata = Identity.of_metadata

    def accepts_those_for_its_predecessor(identity, message):
        is_stale = message.addressed.epoch != identity.rank.epoch
        return message.addressed if is_stale else of_metadata(identity, message)

    monkeypatch.setattr(Identity, "of_metadata", accepts_those_for_its_predecessor)
    _, found = explored("clock-decodes-restart", None)
    assert found.broken.keys() & {"L2", "L9"}


AHEAD = """[attempt]
UseOverdue = ["+ Tentative -> Overdue: FailRequest"]
"""
DEFECTS = {
    "a keep-alive renews nothing": ("clock-renewals", {}, "L8", '[receiver]\nKeepAliveReceived = ["+ WaitingForInput ignored"]'),
    "an unanswered abort expires with its tombstone": ("clock-tombstones", None, "L2", '[ending]\nTombstoneExpired = ["+ Sent ignored"]'),
    "prefill stays an attempt ahead": ("clock-three-attempts", {"engine_call": 1}, "L11", AHEAD),
}  # fmt: skip


@pytest.mark.parametrize("title", quick(DEFECTS, "a keep-alive renews nothing"))
def test_a_defect_is_caught_and_its_counterexample_runs(title):
    name, budget, invariant, defect = DEFECTS[title]
    protocol, found = explored(name, budget, defect, (invariant,))
    text = write(protocol, found, found.broken[invariant])
    scenario = parse_scenario(Source("here.toml", text), PROTOCOL, "here")
    assert invariant in Run(protocol, scenario, found.profile)().violations


@slow
def test_a_partition_ends_although_no_message_waits_for_it():
    """If the search stopped there, it would take a running tombstone for a leak."""
    scenario = load_scenario(find("clock-tombstones"), PROTOCOL)
    found = explore(
        replace(scenario, timing=replace(scenario.timing, hostile_s=2)),
        PROTOCOL,
        PROTOCOL.profile("reference"),
    )
    assert found.holds
    assert not found.stopped
    assert not found.unfired


def test_a_fault_that_has_no_meaning_with_a_clock_is_refused():
    with pytest.raises(
        BadInput, match="with tick_s the explorer does not support slow_rank; remove tick_s"
    ):
        explored("clock-renewals", {"slow_rank": 1})
