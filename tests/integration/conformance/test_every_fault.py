"""Each fault of ``spec/faults.toml`` has its effect in each tool that lists it.

The tools that need an engine have their cells in ``engines/sglang/deployments/test_faults.py``.
"""

import warnings

import pytest
from support.fault_cases import PROFILES, SIGNS, kinds_of, scenario_with, topology_for
from support.markers import in_ci, quick
from support.real_runs import run_real

from kvpoll import sim
from kvpoll.sim.explorer.explore import Limits
from kvpoll.sim.explorer.explore import explore as search
from kvpoll.sim.inputs.faults import kinds, table
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.testing import UncheckedWarning


def simulate(scenario):
    events = []
    return sim.run(scenario, events=events).outcome, events


def explore(name):
    request = {"at_s": 1, "input_tokens": 512, "output_tokens": 2}
    count = 2 if table()[name].needs == "two_requests" else 1
    scenario = {
        "format": 3,
        "title": name,
        "profile": PROFILES.get(name, "reference"),
        "topology": topology_for(name),
        "workload": {"kind": "requests", "requests": [request] * count},
        "timing": {"probes": 0},
        "faults": {name: 1},
    }
    # The start of a search is enough to see the fault fire, and needs no verdict.
    parsed = read(scenario, load())
    return search(parsed, load(), load().profile(parsed.profile), Limits(2000))


@pytest.mark.parametrize("name", kinds_of("run"))
def test_a_fault_leaves_its_sign_in_the_simulator(name):
    scenario = scenario_with(name)
    outcome, events = simulate(scenario)
    _, healthy_events = simulate(scenario | {"fault": []})
    assert outcome.unfired == []
    assert SIGNS[name](events)
    assert not SIGNS[name](healthy_events)
    if name in PROFILES:
        assert not outcome.holds
    else:
        assert outcome.holds


@pytest.mark.slow
@pytest.mark.parametrize("name", in_ci(kinds_of("real"), "bootstrap_crash", "pp_abort"))
def test_a_fault_has_the_same_sign_and_verdict_on_real_processes(name):
    simulated, _ = simulate(scenario_with(name))
    real, events = run_real(scenario_with(name))
    assert real.unfired == []
    assert SIGNS[name](events)
    assert real.verdict == simulated.verdict, real.violations


@pytest.mark.parametrize("name", quick(kinds_of("explore"), "bootstrap_crash", "pp_abort"))
def test_a_fault_fires_in_the_explorer(name):
    result = explore(name)
    assert not result.unfired
    if name not in PROFILES:
        assert not result.broken


@pytest.mark.parametrize("name", sorted(set(kinds_of("run")) - set(kinds_of("real"))))
def test_real_processes_refuse_the_others(name):
    with pytest.raises(BadInput, match=name):
        run_real(scenario_with(name))


@pytest.mark.parametrize("name", sorted(kinds().keys() - set(kinds_of("explore"))))
def test_the_explorer_refuses_the_others(name):
    with pytest.raises(BadInput, match=f"cannot inject {name}"):
        explore(name)


ON_A_PROCESS = ("process_down", "pause", "pause_activity", "replace_process", "drain", "jump_clock")
NEED_TRAFFIC = [name for name in kinds_of("run") if table()[name].effect not in ON_A_PROCESS]


@pytest.mark.parametrize("name", NEED_TRAFFIC)
def test_a_fault_that_meets_nothing_has_not_fired(name):
    scenario = scenario_with(name)
    scenario["fault"][0] |= {"at_s": 1, "for_s": 0.01}
    with pytest.warns(UncheckedWarning, match=f"never fired: {name}"):
        outcome, _ = simulate(scenario)
    assert outcome.unfired == [f"{name}-0"]
    assert f"fault:{name}" not in outcome.marks


@pytest.mark.parametrize("name", ["pp_abort", "prefill_abort", "decode_abort"])
@pytest.mark.parametrize("adapter", ["sglang", "vllm"])
def test_an_abort_has_fired_exactly_if_it_fails_a_request(name, adapter):
    for after_s in (0.5, 1.5, 2.5):
        scenario = scenario_with(name)
        scenario["topology"]["adapter"] = adapter
        scenario["fault"][0]["after_s"] = after_s
        with warnings.catch_warnings(record=True, action="always") as warned:
            outcome, _ = simulate(scenario)
        has_fired = outcome.unfired == []
        assert len(warned) == len(outcome.unfired)
        has_failed_a_request = bool(outcome.causes)
        assert has_fired == has_failed_a_request, after_s
