"""The cause of a violation is found by repeating the run with fewer defects."""

import json
import shlex

import pytest
from support.markers import quick

from kvpoll.cli import main
from kvpoll.sim.campaigns import causes
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.outcomes.cause_text import paragraph_of
from kvpoll.sim.simulator.ordered import Missing

FOUNDING = [
    ("bootstrap-crash", "sglang-1.0.1", "L4", "server-restart-is-unnoticed"),
    ("late-start", "sglang-1.0.1", "L4", "serves-unregistered"),
    ("pp-abort", "sglang-0.5.23", "L2", "prefill-failures-stay-on-prefill"),
    ("sglang-24772", "before-sglang-24772", "S3", "set-up-overwrites-status"),
]


def causes_of(plan, *invariants):
    prepared = prepare(plan)
    return causes.find_causes(prepared, prepared.run(0)(), invariants)


def names_of(defects):
    return [defect.name for defect in defects]


def broken_with(scenario, defects):
    return prepare(Plan(scenario, "reference", defects=defects)).run(0)().violations


@pytest.mark.parametrize(
    ("scenario", "profile", "invariant", "culprit"), quick(FOUNDING, *FOUNDING[:2])
)
def test_a_cause_is_enough_and_has_no_needless_defect(scenario, profile, invariant, culprit):
    (cause,) = causes_of(Plan(scenario, profile), invariant)
    names = names_of(cause.defects)
    assert names[0] == culprit
    assert invariant in broken_with(scenario, names)
    for left_out in names:
        assert invariant not in broken_with(scenario, [name for name in names if name != left_out])


def test_a_second_cause_is_named_and_no_single_fix_is_promised():
    (cause,) = causes_of(Plan("bootstrap-crash", "sglang-1.0.1"), "L4")
    assert [names_of(each) for each in cause.alternatives] == [["only-the-server-is-probed"]]
    assert cause.needed == ()


def test_a_setting_is_part_of_a_cause_that_needs_it():
    (cause,) = causes_of(Plan("vllm-21570-paused", "vllm-0.32"), "S1")
    assert names_of(cause.defects) == ["lease-is-not-checked"]
    assert cause.settings == ("transfer=pull",)


def test_no_defect_is_blamed_for_a_setting():
    changes = ["server_restart=unnoticed"]
    (cause,) = causes_of(Plan("bootstrap-crash", None, changes, ["abort-undoes-success"]), "L4")
    assert cause.defects == ()
    assert cause.settings == ("server_restart=unnoticed",)


def test_a_run_that_holds_has_no_cause():
    assert causes_of(Plan("happy", "sglang-1.0.1"), "L4") == []


def test_a_search_that_runs_out_of_budget_says_so(monkeypatch):
    monkeypatch.setattr(causes, "EVENTS_MAX", 1)
    (cause,) = causes_of(Plan("late-start", "sglang-1.0.1"), "L4")
    assert not cause.is_minimal
    assert "serves-unregistered" in names_of(cause.defects)
    assert "narrowed down" in paragraph_of(cause).heading


def test_the_trials_of_a_long_run_end_soon_after_its_violation(monkeypatch):
    monkeypatch.setattr(causes, "LONG_RUN_EVENTS", 1)
    (cause,) = causes_of(Plan("late-start", "sglang-1.0.1"), "L4", "L1")
    assert names_of(cause.defects) == ["serves-unregistered"]
    assert cause.until_s == pytest.approx(135 + causes.AFTER_VIOLATION_S)
    assert "hold in the first 195 s" in paragraph_of(cause).remarks[0]


def test_no_fix_is_promised_by_a_trial_that_could_not_run(monkeypatch):
    run_with = causes._Trials._run_with

    def refuse_without_the_culprit(trials, parts):
        if "serves-unregistered" not in parts:
            raise Missing("the order names a step that cannot happen")
        return run_with(trials, parts)

    monkeypatch.setattr(causes._Trials, "_run_with", refuse_without_the_culprit)
    (cause,) = causes_of(Plan("late-start", "sglang-1.0.1"), "L4")
    assert cause.needed == ()


def test_the_command_of_a_cause_breaks_the_invariant_with_a_defect_from_a_file(tmp_path, capsys):
    file = tmp_path / "mine.toml"
    file.write_text('title = "mine"\ndecisions = { server_restart = "unnoticed" }\n')
    plan = Plan("bootstrap-crash", defects=["abort-undoes-success", str(file)])
    (cause,) = causes_of(plan, "L4")
    assert paragraph_of(cause).items == ["mine: mine (mine.toml:1)"]
    assert main([*shlex.split(cause.command)[1:], "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["profile"] == "reference+mine"


def test_reproduce_shows_the_cause_with_its_source(capsys):
    main(["reproduce", "late-start"])
    printed = " ".join(capsys.readouterr().out.split())
    assert "* serves-unregistered: a rank that runs out" in printed
    assert "(sgl-project/sglang#23430)" in printed
    main(["reproduce", "late-start", "--profile", "sglang-1.0.1", "--json"])
    (row,) = json.loads(capsys.readouterr().out)["rows"]
    assert row["causes"][0]["needed"] == ["serves-unregistered"]


@pytest.mark.slow
def test_a_fix_is_tried_to_the_end_of_a_long_run_with_an_outage(monkeypatch):
    monkeypatch.setattr(causes, "LONG_RUN_EVENTS", 0)
    monkeypatch.setattr(causes, "AFTER_VIOLATION_S", 1.0)
    plan = Plan(
        "late-start", "reference", defects=["serves-unregistered", "router-waits-for-both-legs"]
    )
    (cause,) = causes_of(plan, "L2")
    assert cause.until_s is not None
    assert cause.leave_outage == ("router-waits-for-both-legs",)
