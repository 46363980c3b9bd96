"""With each adapter, each decision either changes some run, or gets no verdict there."""

from dataclasses import replace
from functools import cache

import pytest
from support.markers import quick

from kvpoll import sim
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.inputs.scenario import find, load_scenario, names_available
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.outcomes.idle_decisions import NEEDS
from kvpoll.sim.outcomes.run_checks import conclude_run
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.spec.trace import Marked
from kvpoll.testing import UncheckedWarning

PROTOCOL = load()
USUAL = PROTOCOL.profile(REFERENCE)
CHANGES = [
    f"{name}={answer}"
    for name, decision in PROTOCOL.decisions.items()
    for answer in decision.answers
    if answer != USUAL[name]
]
ADAPTERS = ("plain", "vllm", "sglang")
NEVER_ACTS = {
    ("dp_conflict=unchecked", "vllm"),
    ("optimistic_holder=holds", "vllm"),
    ("step_publish=at_once", "plain"),
    ("step_publish=at_once", "vllm"),
    ("step_release=at_once", "sglang"),
}


def listed(times_s, *faults, tokens=4000, answer=2, room=None, **more):
    request = {"input_tokens": tokens, "output_tokens": answer} | ({"room": room} if room else {})
    workload = {"kind": "requests", "requests": [{"at_s": at_s, **request} for at_s in times_s]}
    scenario = {"format": 6, "title": "listed", "workload": workload, "fault": list(faults)}
    return scenario | {"timing": {"probes": 0}} | more


def fault(kind, target, at_s=0, for_s=20, **parameters):
    return {"kind": kind, "target": target, "at_s": at_s, "for_s": for_s, **parameters}


STEADY = [1 + number / 100 for number in range(20)]
TWO_DP = {"prefill": {"dp": 2}}
FAILED_WRITES = fault("write_fail", "P0", share=1.0)
LATE_WRITES = fault("write_late", "P0", share=1.0, late_s=3)
ABORTS = fault("decode_abort", "R", share=1.0, after_s=0.5, random=False)

CASES = {
    "identity": listed(
        [1, 1.5, 4, 9],
        fault("stale_resume", "P0", at_s=4.06, for_s=9),
        LATE_WRITES | {"late_s": 53},
        room=7,
    ),
    "page_count": listed(
        [1], fault("message_field", "D0", message="Metadata", field="pages", value=[1])
    ),
    "failed_writes": listed([1], LATE_WRITES, ABORTS, topology={"transport": "nvlink"}),
    "refusal": listed([1], LATE_WRITES, ABORTS, topology={"transport": "tcp"}),
    "pp_decision": listed([1, 1.01], topology={"prefill": {"pp": 2}}),
    "dp_conflict": listed([1], fault("dp_override", "R"), topology=TWO_DP),
    "dp_rank": listed([1], room=7, topology=TWO_DP | {"dp_attention": False}),
    "dp_lookup": listed([1], topology=TWO_DP),
    "dp_registration": listed(
        [1],
        fault("bootstrap_error", "B0", at_s=0.9, for_s=1, share=1.0),
        topology=TWO_DP,
        profile="reference+dp_lookup=query",
    ),
    "route_cache": listed(
        [1, 1.5, 4, 9],
        fault("false_suspicion", "P0", at_s=9.08, for_s=2),
        fault("pause", "D0", at_s=1.06, for_s=12.5),
    ),
    "error_release": listed([1], FAILED_WRITES),
    "topology_count": listed(
        [1, 4],
        fault("bootstrap_error", "B0", at_s=0.9, share=1.0),
        profile="reference+topology_attempts=8,register_slow_retry_s=2",
    ),
    "resend": listed([1], fault("partition", "R", for_s=3, peer="D0")),
    "group_release": listed(
        [1], LATE_WRITES | {"target": "P0/tp1"}, ABORTS, topology={"prefill": {"tp": 2}}
    ),
    "deadline_clock": listed([1], LATE_WRITES, fault("clock_offset", "D0", at_s=2, offset_s=400)),
    "peer_socket": listed([1] * 4, LATE_WRITES, fault("pause", "P0", at_s=2, for_s=4), tokens=16),
    "staging_release": listed([1, 2], FAILED_WRITES, model={"staging_slots": 1}),
    "step_publish": listed(STEADY, tokens=512, model={"async_steps": True}),
    "lease_reaper": listed(
        [1, 2, 3],
        fault("rejection", "D0", at_s=2.5),
        answer=5000,
        topology={"decode": {"kv_pages": 8}},
        profile="reference+transfer=pull,rejection_notice=none",
    ),
}
"""By decision, a scenario that shows it. The others have a bundled race."""


@cache
def bundled():
    names = [name for kind in ("", "field") for name in names_available(kind)]
    scenarios = [load_scenario(find(name), PROTOCOL) for name in names]
    return [each for each in scenarios if each.requests and not each.order]


def cases(name, answer):
    """Return a few scenarios that may show a decision."""
    races = [
        (len(expected.profile.defects), scenario.source.data | {"profile": expected.profile.name})
        for scenario in bundled()
        for expected in scenario.expectations
        if expected.profile[name] == answer
    ]
    races.sort(key=lambda race: race[0])
    return [*([CASES[name]] if name in CASES else []), *(data for _, data in races[:4])]


def play(scenario, adapter, change):
    """Return the events of a run, what became of its requests, and what it lacks for a verdict."""
    topology = scenario.get("topology", {}) | {"adapter": "" if adapter == "plain" else adapter}
    text = write(scenario | {"topology": topology})
    prepared = prepare(Plan("case.toml", changes=[change]), text=text)
    events = []
    outcome = prepared.run(0, collect=events)()
    results = (sorted(outcome.violations), outcome.succeeded, outcome.causes)
    idle = conclude_run(prepared, replace(outcome, violations={})).idle
    return [event for event in events if not isinstance(event, Marked)], results, idle


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("change", quick(CHANGES, "step_publish=at_once", "dp_conflict=unchecked"))
def test_a_decision_changes_a_run_or_has_no_verdict(change, adapter):
    name, _, answer = change.partition("=")
    refusals = []
    for scenario in cases(name, answer):
        events, results, idle = play(scenario, adapter, change)
        usual_events, usual_results, _ = play(scenario, adapter, f"{name}={USUAL[name]}")
        refusals.append(any(text.startswith(change) for text in idle))
        if refusals[-1]:
            assert results == usual_results, "it has acted, and deserves a verdict"
        elif events != usual_events:
            assert (change, adapter) not in NEVER_ACTS
            return
    assert (change, adapter) in NEVER_ACTS, "it has changed no run"
    assert refusals[0]


@pytest.mark.filterwarnings("ignore::kvpoll.testing.PartialDefectWarning")
@pytest.mark.parametrize("name", [*NEEDS, "listener", "retraction", "router_retry"])
def test_a_decision_that_the_cluster_cannot_meet_has_no_verdict(name):
    [change, *_] = [change for change in CHANGES if change.startswith(f"{name}=")]
    special = {
        "decode_enqueue": {"topology": {"scheduler": "direct"}},
        "step_release": {"topology": {"adapter": "sglang"}, "model": {"async_steps": True}},
        "step_publish": {"topology": {"adapter": "vllm"}, "model": {"async_steps": True}},
    }
    scenario = listed([1], **special.get(name, {}))
    assert sim.run(scenario).holds
    with pytest.warns(UncheckedWarning, match=change):
        result = sim.run(scenario, values=dict([change.split("=")]))
    assert result.conclusion.verdict == "inconclusive"


@pytest.mark.filterwarnings("ignore::kvpoll.testing.PartialDefectWarning")
@pytest.mark.parametrize("change", ["page_count=unchecked", "resend=no", "agent_cache=by_address"])
def test_a_decision_that_is_read_but_changes_nothing_has_no_verdict(change):
    with pytest.warns(UncheckedWarning, match=f"{change} changed no event"):
        assert not sim.run(listed([1]), values=dict([change.split("=")]))
    assert sim.run(listed([1]), values={"liveness_probe": "bootstrap_server"})


def test_the_explorer_follows_the_same_rule():
    scenario = listed([1], tokens=512)
    assert sim.explore(scenario).holds
    with pytest.warns(UncheckedWarning, match="pp = 2 or more"):
        assert not sim.explore(scenario, values={"pp_decision": "rank0_by_position"}).holds
