"""One rule for commands, library and plugin: a check succeeds only if it has checked."""

import json
import shlex
import warnings
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from support import processes

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.commands.engine import conclude as conclude_on_engine
from kvpoll.fuzzing.api import Report
from kvpoll.harness.incident_result import Answer, Result
from kvpoll.harness.qualification.report import conclude as conclude_path
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.inputs.own_invariants import load_invariants
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.spec.conclusion import Conclusion, of_all, of_samples
from kvpoll.testing import UncheckedWarning, assert_holds, strategies

REQUEST = {"at_s": 1, "input_tokens": 512, "output_tokens": 2}
HEALTHY = {
    "format": 3,
    "title": "one request",
    "workload": {"kind": "requests", "requests": [REQUEST]},
    "timing": {"probes": 0},
}
LATE = HEALTHY | {"fault": [{"kind": "rank_crash", "target": "D0", "at_s": 60, "for_s": 5}]}
SOMETIMES = HEALTHY | {"fault": [{"kind": "write_fail", "target": "P0", "share": 0.5}]}
SEEDS = range(8)
FILES = {
    "healthy.toml": write(HEALTHY),
    "wide.toml": write(HEALTHY | {"topology": {"prefill": {"tp": 4}, "decode": {"tp": 4}}}),
    "late.toml": write(LATE | {"expect": [{"profile": "reference"}]}),
    "sometimes.toml": write(SOMETIMES | {"expect": [{"profile": "reference"}]}),
    "unbroken.toml": write(LATE | {"expect": [{"profile": "reference", "shows": ["S1"]}]}),
    "dead.toml": (
        'title = "a row that never fires"\n[receiver]\n'
        'DeadlineReached = ["+ Bootstrapping if timer_is_waiting: NotifyPrefill(Abort)"]\n'
    ),
    "live.toml": (
        'title = "a harmless row that every request takes"\n[sender]\n'
        'pairs = ["+ Success with Exposed -> Released: ReleasePages"]\n'
    ),
    "hooks.py": (
        "from kvpoll.sim.hooks import DecodeHooks\n"
        "class Idle(DecodeHooks):\n    def load_prefix(self, job, pages):\n        return True\n"
    ),
    "checks.py": """
from kvpoll.testing import invariant

@invariant("It is false whenever it is called.")
def idle(event: "Fenced"):
    return False

@invariant("No request needs a fence.", forbids_event=True)
def no_fence(event: "Fenced"):
    return False

@invariant("No request gets a result.", forbids_event=True)
def no_result(event: "Resulted"):
    return False
""",
}


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).write_text(text)


def test_a_violation_outweighs_a_missing_verdict_and_a_warning_counts_only_on_request():
    broken, idle, doubtful = Conclusion(True), Conclusion(idle=["a"]), Conclusion(doubts=["b"])
    assert [each.status() for each in (broken, idle, doubtful)] == [1, 4, 0]
    assert doubtful.status(require_checked=True) == 4
    assert of_all([idle, broken]).status() == 1
    assert of_all([idle, doubtful]).status() == 4
    assert of_samples([idle, doubtful]).status() == 0
    assert of_samples([idle, idle]).status() == of_samples([]).status() == 4


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("explore one-room-small --profile before-sglang-24772 --states 3", "raise --states"),
        ("explore ./healthy.toml --max-depth 1", "leave out --max-depth"),
        ("explore ./wide.toml --states 10", "too large to explore"),
        ("explore ./healthy.toml --defect dead.toml", "row at dead.toml:3 never fired"),
        ("explore ./healthy.toml --check checks.py:idle", "forbids_event=True"),
        ("run ./late.toml", "must begin before `hostile_s`"),
        ("run ./healthy.toml --defect dead.toml", "row at dead.toml:3 never fired"),
        ("run ./healthy.toml --defect dead.toml --seeds 2 --jobs 1", "never fired"),
        ("run ./healthy.toml --hooks hooks.py", "Idle.load_prefix was never called"),
        ("run ./healthy.toml --hooks hooks.py --seeds 2 --jobs 1", "was never called"),
        ("run ./healthy.toml --set kv_lease_s=5", "add --set transfer=pull"),
        ("run pull-faults --seed 4", "none of the drawn faults fired"),
        ("reproduce ./late.toml", "must begin before `hostile_s`"),
        ("reproduce sglang-24772 --hooks hooks.py", "list it under `hooks`"),
        ("prove --profile vllm-0.32", "kvpoll explore"),
    ],
)
def test_a_command_without_a_verdict_says_what_would_get_one(command, remedy, capsys):
    assert main([*shlex.split(command), "--json"]) == 4
    printed = capsys.readouterr()
    result = json.loads(printed.out)
    assert result["verdict"] == "inconclusive"
    assert remedy in " ".join(result["missing"])
    assert remedy in printed.err


@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("run --seed 7 --minutes 1", 0),
        ("run ./sometimes.toml --seeds 8 --jobs 1", 0),
        ("run ./healthy.toml --defect live.toml", 0),
        ("run ./healthy.toml --check checks.py:no_fence --require-checked", 0),
        ("run ./healthy.toml --check checks.py:no_result", 1),
        ("explore ./healthy.toml --defect live.toml", 0),
        ("explore ./healthy.toml --check checks.py:no_fence --invariant no_fence", 0),
        ("explore one-room-small", 0),
        ("explore ./healthy.toml one-room-small --profile before-sglang-24772 --max-depth 4", 1),
        ("reproduce ./unbroken.toml", 1),
    ],
)
def test_a_command_with_a_verdict_keeps_it(command, status):
    assert main(shlex.split(command)) == status


def test_a_result_without_a_verdict_is_false():
    [idle] = load_invariants("checks.py:idle")
    with pytest.warns(UncheckedWarning):
        results = [
            sim.run(LATE),
            sim.run(HEALTHY, invariants=[idle]),
            sim.explore("one-room-small", profile="before-sglang-24772", states=3),
        ]
    for result in results:
        assert (bool(result), result.holds, result.violations) == (False, False, ())
        with pytest.raises(AssertionError, match="no verdict"):
            assert_holds(result)
    assert sim.run(HEALTHY)
    assert sim.explore(HEALTHY)


def test_several_results_need_an_effect_in_only_one():
    with pytest.warns(UncheckedWarning):
        results = [sim.run(SOMETIMES, seed=seed) for seed in SEEDS]
    assert any(results) and not all(results)
    assert_holds(results)
    for without_effect in ([result for result in results if not result], []):
        with pytest.raises(AssertionError, match="no verdict"):
            assert_holds(without_effect)


SEED_LOOPS = """
from kvpoll import sim
from kvpoll.testing import assert_holds

def check(*names):
    for seed in range(8):
        for name in names:
            assert_holds(sim.run(f"{name}.toml", seed=seed))

def test_sometimes():
    check("sometimes", "healthy")

def test_never():
    check("sometimes", "late")
"""


def test_a_loop_over_seeds_needs_an_effect_in_only_one():
    Path("test_loops.py").write_text(SEED_LOOPS)
    done = processes.run(processes.python("-m", "pytest", "-rE"), status=1, forked=True)
    [error] = [line for line in done.stdout.splitlines() if line.startswith(("ERROR", "FAILED"))]
    assert "test_never" in error
    assert "no verdict: your fault never fired: rank_crash" in done.stdout


def test_a_drawn_fault_that_misses_is_a_warning_only_on_request():
    with warnings.catch_warnings(action="error"):
        result = sim.run(seed=7, minutes=0.5)
        assert_holds(result)
    with pytest.raises(AssertionError, match="drawn faults that never fired"):
        assert_holds(result, require_checked=True)
    strict = warnings.catch_warnings(action="error", category=UncheckedWarning)
    with strict, pytest.raises(UncheckedWarning, match="drawn faults that never fired"):
        sim.run(seed=7, minutes=0.5)


def for_each_example(strategy, check):
    settings(max_examples=10, database=None)(given(strategy)(check))()


def require_truth(result):
    assert result


@pytest.mark.parametrize("require", [assert_holds, require_truth])
@pytest.mark.parametrize("seeds", [st.integers(0, 7), st.integers(0, 2**30)], ids=["few", "many"])
def test_hypothesis_needs_an_effect_in_only_one_example(seeds, require):
    for_each_example(seeds, lambda seed: require(sim.run(SOMETIMES, seed=seed)))
    with pytest.raises(AssertionError, match="no verdict: your fault never fired"):
        for_each_example(seeds, lambda seed: require(sim.run(LATE, seed=seed)))


@pytest.mark.parametrize("own", ["defects", "hooks", "invariants"])
def test_an_example_without_a_row_hook_or_invariant_does_not_show_its_effect(own):
    idle = {"defects": ["dead.toml"], "hooks": ["hooks.py"]}
    idle["invariants"] = load_invariants("checks.py:idle")
    choices = st.sampled_from([{}, {own: idle[own]}])
    with pytest.raises(AssertionError, match=r"no verdict: your (row|hook|invariant)"):
        for_each_example(choices, lambda options: require_truth(sim.run(HEALTHY, **options)))


def test_an_explicit_example_counts():
    @example(SOMETIMES | {"fault": [SOMETIMES["fault"][0] | {"share": 1}]})
    @given(st.just(LATE))
    def test(scenario):
        assert_holds(sim.run(scenario))

    test()


def test_hypothesis_reports_a_failure_of_the_users_and_the_next_test_starts_afresh():
    def check(seed):
        assert_holds(sim.run(LATE))
        assert_holds(sim.run(HEALTHY | {"fault": [SOMETIMES["fault"][0] | {"share": 1}]}))
        raise KeyError(seed)

    with pytest.raises(KeyError):
        for_each_example(st.just(0), check)
    with pytest.raises(AssertionError, match="never fired"):
        for_each_example(st.just(LATE), lambda scenario: assert_holds(sim.run(scenario)))


@pytest.mark.parametrize(("defect", "status"), [("live", 0), ("dead", 4)])
def test_a_trace_has_a_verdict_only_if_it_takes_the_users_rows(defect, status, capsys):
    main(shlex.split(f"run ./healthy.toml --defect {defect}.toml --record trace.jsonl"))
    capsys.readouterr()
    validate = ["validate", "trace.jsonl", "--defect", f"{defect}.toml"]
    assert main(validate) == status
    assert ("row at dead.toml:3 never fired" in capsys.readouterr().err) == bool(status)
    assert main([*validate, "--news-only"]) == 4


def test_the_truth_of_generated_scenarios_needs_a_call_of_the_invariant_in_one():
    invariants = load_invariants("checks.py:idle")

    @settings(max_examples=3, database=None, phases=["generate"])
    @given(strategies.scenarios(kinds=["client_abort"]))
    def test(scenario):
        assert sim.run(scenario, invariants=invariants)

    with pytest.raises(AssertionError, match="checked nothing"):
        test()


@pytest.mark.parametrize(
    ("name", "options", "status"),
    [("sometimes", [], 0), ("late", [], 1), ("sometimes", ["--kvpoll-require-checked"], 0)],
)
def test_the_plugin_needs_an_effect_in_only_one_seed(name, options, status):
    Path(f"{name}.toml").rename("mine.kvpoll.toml")
    plugin = ["-p", "kvpoll.testing.plugin", "--kvpoll-seeds", "8", *options]
    done = processes.run(processes.python("-m", "pytest", *plugin), status=status, forked=True)
    assert ("8 failed" if status else "8 passed") in done.stdout


def test_a_fuzz_that_has_used_its_budget_is_true_unless_it_has_a_finding():
    assert Report(cases=10)
    assert not Report(cases=10, findings=[object()])
    assert not Report(cases=10, interrupted=True)


@pytest.mark.parametrize(("result", "status"), [("ok", 0), ("failed", 1), ("unproven", 4)])
def test_an_unproven_step_leaves_the_path_without_a_verdict(result, status):
    steps = [{"step": "kill prefill", "result": result, "note": "raise --mib"}]
    report = {"complete": True, "problem": None, "pairs": [{"steps": steps}]}
    assert conclude_path(report).status() == status


def test_on_an_engine_an_unfired_fault_leaves_no_verdict_but_an_unapplied_setting_does():
    prepared = prepare(Plan("./late.toml"))
    result = Result("late", "vllm", "kvpoll", [Answer("r0", 1, 1, "")], untested=["ignored"])
    assert conclude_on_engine(prepared, result).status() == 0
    result.unfired = ["rank_crash-0"]
    assert conclude_on_engine(prepared, result).status() == 4
