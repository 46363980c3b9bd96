"""The proof accepts the reference, explains what it rejects, and cannot pass by accident."""

import json
import shlex
import sys
from dataclasses import replace

import pytest
from support.snippets import ROOT, snippets

import kvpoll
from kvpoll.cli import main
from kvpoll.commands import demo
from kvpoll.commands.screen import Screen
from kvpoll.proof import prove, scope
from kvpoll.proof.api import prove_table
from kvpoll.proof.claims import CLAIMS
from kvpoll.proof.claims.rooms import PROMISES, Promise
from kvpoll.proof.symbolic import solver
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import load
from kvpoll.statemachine.machine import ABSENT, Machine
from kvpoll.statemachine.roles import STARTS
from kvpoll.statemachine.words import GUARDS, UPDATES

REFERENCE = load().profile("reference")


def results_of(role, profile=REFERENCE):
    return {result.name: result for result in prove_table(CLAIMS[role], profile).properties}


def assert_nothing_is_proved(results, reason):
    assert {result.verdict for result in results} == {"not proved"}
    for result in results:
        assert reason in result.reason


@pytest.mark.parametrize("adapter", [[], ["--adapter", "vllm"], ["--adapter", "sglang"]])
def test_the_reference_is_proved(adapter, capsys):
    assert main(["prove", "--json", *adapter]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["proved"] is True
    verdicts = [found["verdict"] for table in result["tables"] for found in table["properties"]]
    assert verdicts == ["proved"] * 12
    assert [row["text"] for table in result["tables"] for row in table["unreached"]] == [
        "[PagesReserved] Draining, Released illegal",
        "[WriteCompleted] Absent, Announced, Bootstrapping, WaitingForInput, Success, Retired ignored",
        "[WriteSettled] Absent, Announced, Bootstrapping, WaitingForInput, Success, Retired ignored",
        "[WriteSettled] Transferring illegal",
        "[PagesReserved] Draining, Quarantined, Settled, Released illegal",
        "[RankRegistered] Ready illegal",
    ]


def test_each_assumption_is_printed_with_checks_that_exist(capsys):
    assert main(["prove"]) == 0
    out = " ".join(capsys.readouterr().out.split())
    for claim in CLAIMS.values():
        for assumption in claim.assumptions:
            assert f"{assumption.sentence} checked by {assumption.checked_by[0]}" in out
            for check in assumption.checked_by:
                assert check in INVARIANTS or (ROOT / check).is_file()


@pytest.mark.parametrize(
    ("defect", "role", "name", "length"),
    [
        ("source-pages-reused-at-once", "sender", "page-lifetime", 5),
        ("early-abort-is-forgotten", "sender", "kept-promises", 5),
        ("two-requests-share-a-room", "sender", "one-request", 2),
        ("cleared-rooms-are-forgotten", "receiver", "one-request", 3),
        ("pages-reused-after-timeout", "receiver", "page-lifetime", 7),
        ("set-up-overwrites-failed", "receiver", "poll-order", 3),
        ("ready-after-enough-puts", "registry", "all-registered", 2),
    ],
)
def test_a_shipped_defect_gets_its_row_and_facts_that_replay(defect, role, name, length):
    profile = load().profile(f"reference+{defect}")
    result = results_of(role, profile)[name]
    assert result.verdict == "violated"
    assert defect in {row.defect for row in result.rows}
    assert len(result.counterexample) == length
    machine = Machine(role, profile)
    state = STARTS.get(role, ABSENT)
    for step in result.counterexample:
        state, actions = machine.step(state, step.fact, step.detail)
        assert state[0] == step.state
        assert tuple(action for action, _ in actions) == step.actions


def test_the_example_of_the_manual(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    [defect] = snippets("docs/verification.md", "toml")
    [output] = snippets("docs/verification.md", "text")
    [code] = snippets("docs/verification.md")
    (tmp_path / "quick-ack.toml").write_text(defect, encoding="utf-8")
    assert main(["prove", "--defect", "quick-ack.toml"]) == 1
    out = capsys.readouterr().out
    assert " ".join(output.split()) in " ".join(out.split())
    assert out.count("it relies on kept-promises") == 2
    assert main(shlex.split(out.splitlines()[-1])[1:]) == 1
    exec(code, names := {})
    with pytest.raises(AssertionError, match=r"quick-ack\.toml:\d"):
        names["test_my_change"]()


def test_a_rival_may_not_get_the_success_of_the_owner(tmp_path):
    path = tmp_path / "rival.toml"
    row = "+ Success: RejectRequest, NotifyDecode(Success)"
    path.write_text(f'title = "a rival"\n[sender]\nRivalOpened = ["{row}"]\n', encoding="utf-8")
    [failure] = prove(defects=[path]).failures
    assert (failure.name, failure.verdict) == ("one-request", "violated")


def test_freeing_committed_pages_counts_as_a_second_release(monkeypatch):
    monkeypatch.setitem(GUARDS, "is_not_committed", lambda *_: True)
    result = results_of("receiver")["freed-once"]
    assert [step.fact for step in result.counterexample[-2:]] == ["Cleared", "AbortRequested"]


def test_a_bug_that_needs_two_destinations_is_found(monkeypatch):
    monkeypatch.setitem(GUARDS, "arrival_completes", lambda *_: True)
    result = results_of("sender")["complete-success"]
    assert result.verdict == "violated"
    assert "[0, 1]" in result.reason


def test_a_bug_that_needs_65_ranks_is_not_proved_and_not_claimed(monkeypatch):
    def wraps_around(state, index):
        bit = index - 64 if index >= 64 else index
        return state._replace(drained=state.drained | 1 << bit)

    monkeypatch.setitem(UPDATES, "note_drain", wraps_around)
    result = results_of("receiver")["page-lifetime"]
    assert (result.verdict, result.counterexample) == ("not proved", ())
    assert "all_have_drained" in result.rows[-1].text


@pytest.mark.parametrize(
    ("message", "is_quiet", "role", "name"),
    [("Failed", True, "sender", "kept-promises"), ("AbortAck", False, "receiver", "page-lifetime")],
)
def test_both_sides_are_bound_by_the_same_promises(message, is_quiet, role, name, monkeypatch):
    monkeypatch.setitem(PROMISES, message, Promise(is_quiet=is_quiet, has_delivered=False))
    assert results_of(role)[name].verdict == "violated"


def swallows_errors(state):
    try:
        return state.outstanding % 2
    except Exception:
        return False


@pytest.mark.parametrize(
    ("operation", "reason"),
    [
        (swallows_errors, "__mod__"),
        (lambda state: state.outstanding in {1, 2}, "__hash__"),
        (lambda state: range(state.outstanding), "__index__"),
        (lambda state: f"{state.outstanding}", "__format__"),
        (lambda state: 2 << state.outstanding, "a shift"),
        (lambda state: state.outstanding == 0.0, "a float is used as a Count"),
        (lambda state: state.arrived == state.expected, "a Count is used as a Mask"),
        (lambda state: state.arrived > 3, "__gt__"),
        (lambda state: state.arrived & -2, "negative"),
        (lambda state: (~state.arrived).bit_count(), "bit_count"),
        (lambda state: state.cause == "timeout", "cause is examined"),
        (lambda state: any(state.expected != n for n in [state.expected] * 99), "64 conditions"),
        (lambda state: state.misspelled, "AttributeError"),
    ],
)
def test_an_unsupported_operation_is_never_proved(operation, reason, monkeypatch):
    def was_cleared(state, *_):
        operation(state)
        return state.cleared

    monkeypatch.setitem(GUARDS, "was_cleared", was_cleared)
    assert_nothing_is_proved(results_of("sender").values(), reason)


def test_a_solver_that_gives_up_proves_nothing():
    solver.is_possible.cache_clear()
    solver._SOLVER.set(rlimit=1)
    try:
        results = results_of("sender")
    finally:
        solver._SOLVER.set(rlimit=solver.RESOURCE_LIMIT)
    assert_nothing_is_proved(results.values(), "'unknown'")


def test_a_contradictory_assumption_proves_nothing_and_shows_in_the_rows(monkeypatch):
    claim = CLAIMS["sender"]
    allows = claim.can_happen

    def forbids_writes(history, fact, detail):
        return fact != "WritePosted" and allows(history, fact, detail)

    monkeypatch.setattr(claim, "can_happen", forbids_writes)
    table = prove_table(claim, REFERENCE)
    assert_nothing_is_proved(table.properties, "Success is never reached")
    assert "Success with Exposed -> Released: ReleasePages" in [row.text for row in table.unreached]


def with_sender(**changes):
    sender = replace(REFERENCE.roles["sender"], **changes)
    return replace(REFERENCE, roles={**REFERENCE.roles, "sender": sender})


def test_a_new_fact_state_or_stale_answer_is_not_overlooked():
    sender = REFERENCE.roles["sender"]
    profile = with_sender(facts={**sender.facts, "WriteRetried": ""})
    assert_nothing_is_proved(results_of("sender", profile).values(), "WriteRetried")
    [obstacle] = scope.obstacles(with_sender(states=(*sender.states, "Paused")))
    assert "Paused" in obstacle
    stale = {"DestinationRegistered": (("AnswerDecode", ("Success", "peer")),)}
    [obstacle] = scope.obstacles(with_sender(stale=stale))
    assert "stale DestinationRegistered" in obstacle


@pytest.mark.parametrize(
    ("profile", "obstacle"),
    [
        ("vllm-0.32", "has no tables"),
        ("reference+page_count=unchecked", "page_count=unchecked acts outside"),
        ("reference+serves-unregistered", "registration is changed"),
    ],
)
def test_what_acts_outside_the_tables_is_never_proved(profile, obstacle, capsys):
    assert main(["prove", "--profile", profile]) == 1
    out = capsys.readouterr().out
    assert obstacle in out
    assert not any(line.strip().startswith("proved") for line in out.splitlines())


def test_a_hook_is_an_obstacle_and_a_timeout_is_not():
    hooked = replace(load().defect("prefill-reports-only-aborts"), entry={"hooks": ["Mine"]})
    [obstacle] = scope.obstacles(REFERENCE.with_defects([hooked]))
    assert "the hook Mine" in obstacle
    assert prove("reference+waiting_timeout_s=30")
    assert not prove("vllm-0.35")


@pytest.mark.slow
@pytest.mark.long
def test_only_defects_that_hang_or_leak_are_proved():
    proved = [defect for defect in load().defects.values() if prove(defects=[defect.name])]
    classes = {INVARIANTS[name].klass for defect in proved for name in defect.breaks}
    assert proved
    assert classes <= {"liveness", "leak"}


def test_the_demo_skips_the_proof_without_z3(monkeypatch, capsys):
    monkeypatch.delattr(kvpoll, "proof")
    for name in [name for name in sys.modules if name.startswith("kvpoll.proof")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "z3", None)
    assert demo._prove(Screen()) is None
    assert "kvpoll[proof]" in capsys.readouterr().err
    assert main(["prove"]) == 2
    assert "kvpoll[proof]" in capsys.readouterr().err
