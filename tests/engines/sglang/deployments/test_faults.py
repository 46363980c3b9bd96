"""The cells of ``conformance/test_every_fault.py`` that need an engine: --engine and the fuzzer."""

import pytest
from support.fault_cases import fault_entry, kinds_of, topology_for

from kvpoll.fuzzing.api import replay_all
from kvpoll.fuzzing.case import Case, Fault, Request, Wait
from kvpoll.harness.engine_run import serving, stage
from kvpoll.harness.incident_result import SERVED, Result
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.inputs.faults import table
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.spec.trace import FaultBegan, FaultEnded

HIDDEN = ("bootstrap_", "message_duplicate", "message_reorder", "room_reuse")
"""Clients need not notice these: routes are cached, and the protocol absorbs the rest."""

STRENGTHS = {"slow_link": {"factor": 6000}, "slow_rank": {"factor": 50}}


def scenario_with(name):
    fault = fault_entry(name) | {"at_s": 0.2, "for_s": 5} | STRENGTHS.get(name, {})
    faults = [fault | {"at_s": 0}] if name == "bootstrap_late" else [fault]
    if "after_s" in fault:
        # This keeps the requests open until they are aborted.
        faults.append(fault_entry("write_late") | {"at_s": 0, "for_s": 5, "late_s": 3})
    requests = [{"at_s": at_s, "input_tokens": 500, "output_tokens": 2} for at_s in (0.5, 4)]
    return {
        "format": 3,
        "title": name,
        "topology": topology_for(name),
        "workload": {"kind": "requests", "requests": requests},
        "timing": {"probes": 1},
        "fault": faults,
    }


@pytest.mark.parametrize("name", kinds_of("engine"))
def test_on_real_servers(name, model, tmp_path):
    (tmp_path / "model").symlink_to(model)
    prepared = prepare(Plan("./case.toml"), text=write(scenario_with(name)))
    result = Result(name, "sglang", "kvpoll")
    with serving("sglang", "kvpoll", tmp_path, print, prepared.scenario.topology) as (pair, inside):
        stage(pair, prepared, 0, result, inside)
    assert result.problems == []
    assert f"{name}-0" in result.fired
    has_failure = any(answer.told not in SERVED for answer in result.answers)
    is_late = any(answer.took_s > 1.5 for answer in result.answers)
    if "after_s" in table()[name].parameters:
        assert has_failure, result.answers
    elif not name.startswith(HIDDEN):
        assert has_failure or is_late, result.answers


def test_in_the_fuzzer():
    """Each fault begins, and changes what the engine does, in at least one of a few cases."""

    def case_with(*faults):
        return Case(steps=(Request(1, answer=8), *faults, Wait(for_s=1), Request(2)))

    def behaviour(finding):
        return [event for event in finding.events if not isinstance(event, FaultBegan | FaultEnded)]

    faults = []
    for name in kinds_of("fuzz"):
        targets = ["bootstrap"] if name.startswith("bootstrap_") else ["prefill", "decode"]
        faults += [Fault(name, target, 3) for target in targets]
    healthy, *findings = replay_all("nixl", [case_with(), *map(case_with, faults)])
    effective = {
        fault.name
        for fault, finding in zip(faults, findings, strict=True)
        if not finding.unfired and behaviour(finding) != behaviour(healthy)
    }
    # Here SGLang's notifications ride on its transfers. ``vllm/fuzzing/test_search.py`` has that fault.
    assert effective == set(kinds_of("fuzz")) - {"notify_fail"}
