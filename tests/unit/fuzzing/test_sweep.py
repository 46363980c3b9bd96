"""The sweep: what it lists for a driver, how a search plays it, and what it then reports."""

import itertools
import json
import math
from collections import Counter, defaultdict
from pathlib import Path

import pytest
import toy_engines

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing.api import EngineCluster, Report, configured
from kvpoll.fuzzing.case import Abort, Fault, Request, Wait, ingredients, node_of
from kvpoll.fuzzing.generation.disturbances import REQUEST, Healthy
from kvpoll.fuzzing.generation.sweep import Sweep
from kvpoll.fuzzing.searching.budget import Budget
from kvpoll.fuzzing.searching.sweep_plan import SweepPlan

HEALTHY = Healthy(turns=3, calls=[("decode", "transfer")])


class Declared(EngineCluster):
    options = (("a", "b"), ("c",), ("d",), ("needs_ranks",))
    routes = ("decode_lost",)
    implied = {"--with-c": "c"}  # noqa: RUF012

    @classmethod
    def accepts_setup(cls, topology, setup):
        return topology.decode.tp > 1 or "needs_ranks" not in setup.options


def cases_of(driver):
    return [case for stage in Sweep(driver, HEALTHY).stages for case in stage.cases]


def faults_in(case):
    return [step for step in case.steps if isinstance(step, Fault)]


def test_it_lists_once_all_that_a_driver_declares():
    import kvpoll.fuzzing.libraries.nixl  # noqa: F401  (declares the call "transfer")

    cases = cases_of(Declared)
    assert len(set(cases)) == len(cases)
    assert {fault.kind for case in cases for fault in faults_in(case)} == set(Declared.faults)
    waits = {case.steps[1] for case in cases if case.steps[::2] == (REQUEST, Abort("decode"))}
    assert waits == {Wait(1), Wait(2), Wait(3), Wait(until="transfer")}
    paused = {
        node_of(fault, case.topology).name
        for case in cases
        for fault in faults_in(case)
        if fault.kind == "pause"
    }
    assert paused == {"B0", "P0", "D0", "P0/tp0", "P0/tp1", "P0/dp0", "P0/dp1", "D0/tp0", "D0/tp1"}

    options = ["a", "b", "c", "d", "needs_ranks"]
    for disturbance in ("decode abort", "decode_lost", "transfer_late", "prefill crash"):
        met = {case.setup.options for case in cases if disturbance in ingredients(case)}
        assert met == {(), *((option,) for option in options)}
    pairs = {pair for case in cases for pair in itertools.combinations(case.setup.options, 2)}
    assert pairs == set(itertools.combinations(options, 2)) - {("a", "b")}


def test_each_rank_is_disturbed_after_each_step():
    turns = defaultdict(set)
    for case in cases_of(Declared):
        match case.steps:
            case (Request(), Wait(until=None) as wait, Fault(kind="pause") as fault):
                turns[node_of(fault, case.topology).name].add(wait.turns)
    for rank in ("P0", "P0/tp0", "P0/tp1", "P0/dp1", "D0/tp0", "D0/tp1"):
        assert turns[rank] == {1, 2, 3}


def test_the_pairs_of_a_refused_deployment_do_not_wait_for_the_wide_stages():
    sweep = Sweep(Declared, HEALTHY)
    plan = SweepPlan(limit=math.inf)
    plan.begin(sweep)
    taken = []
    while plan.has_cases:
        batch = plan.take("job")
        taken += batch
        if len(batch[0].setup.options) > 2:
            plan.note_refused("job", batch)
    wide = [case for stage in sweep.wide_stages for case in stage.cases]
    assert len(taken) > len(cases_of(Declared))
    assert taken[-len(wide) :] == wide


def test_it_follows_the_users_flags():
    driver = configured(Declared, "--with-c --max-model-len 64", prefill_flags="-tp 4")
    for case in cases_of(driver):
        assert (case.given, case.topology.prefill.tp) == (driver.given, 4)
        assert "c" in case.setup.options
        assert all(
            step.tokens + step.answer < 64 for step in case.steps if isinstance(step, Request)
        )


def test_the_pairs_of_a_deployment_that_fails_are_tested_without_the_culprit():
    sweep = Sweep(Declared, HEALTHY)
    (cases,) = (stage.cases for stage in sweep.stages if "pairs" in stage.title)

    def has_passed_with_c_and_d():
        return any({"c", "d"} <= set(case.setup.options) for case in cases if not fails(case))

    def fails(case):
        return len(ingredients(case)) > 2

    assert not has_passed_with_c_and_d()
    for case in cases:
        if fails(case):
            cases += sweep.smaller_than(case)
    assert has_passed_with_c_and_d()


def test_a_short_budget_is_shared_however_many_violations_wait():
    budget = Budget(seconds=100)
    report = Report()
    seconds = Counter()
    for report.elapsed_s in range(30, 100):
        is_sweeping = budget.allows_sweep(report, import_s=30)
        if budget.allows_shrinking(report, is_sweeping):
            report.shrinking_cpu_s += 1
            seconds["shrinking"] += 1
        else:
            report.exploring_cpu_s += 1
            seconds["sweep" if is_sweeping else "random"] += 1
    assert list(seconds.items()) == [("sweep", 50), ("shrinking", 10), ("random", 10)]


def test_a_violation_is_printed_before_it_is_shrunk_and_the_summary_says_what_was_covered(
    fuzzer, tmp_path
):
    status, out = fuzzer.command(f"{toy_engines.__file__}:Leaks", "--cases", 7, "--out", tmp_path)
    seen, saved, *lines = (" ".join(line.split()) for line in out.splitlines())
    assert (status, seen) == (1, "seen: R1 on D0: left on an idle node: 1 in pages")
    assert fuzzer.replay(toy_engines.Leaks, Path(saved.removeprefix("saved as "))).broken == ["R1"]
    assert {
        "complete each small topology, without a fault (1 of 1)",
        "in part each brief disturbance (3 of 16; in 1 more, the fault never fired)",
        "not reached each disturbance at each scheduler step (0 of 30)",
    } < set(lines)
    assert "1 finding from 7 cases" in out


@pytest.mark.slow
def test_as_a_gate_it_is_quiet_with_any_jobs_and_reports_a_new_mistake(fuzzer, tmp_path):
    def gate(name, *more):
        words = "--sweep", "--known", tmp_path / "known.json", "--out", tmp_path, "--json"
        status, out = fuzzer.command(f"{toy_engines.__file__}:{name}", *words, *more)
        return status, json.loads(out)

    _, first = gate("Leaks", "--update-known")
    assert first["cases"] == sum(stage["cases"] for stage in first["sweep"])
    status, again = gate("Leaks", "--jobs", 3, "--no-coverage")
    assert (status, again["sightings"], again["outcomes"]) == (0, [], first["outcomes"])
    status, changed = gate("LeaksAndFreesEarly")
    assert (status, changed["findings"][0]["violations"][0]["invariant"]) == (1, "S1")


@pytest.mark.parametrize("flag", ["--budget", "--seed", "--corpus"])
def test_what_would_change_its_cases_is_refused(flag, capsys):
    assert perform(["fuzz", "mooncake", "--sweep", flag, "1"]) == 2
    assert f"leave out {flag}" in capsys.readouterr().err
