"""The proof accepts the reference, explains what it rejects, and cannot pass by accident."""

import json
import shlex
import sys
from dataclasses import replace

import pytest
from support.markers import in_ci
from support.snippets import ROOT, snippets
from unit.proof.verdicts import REFERENCE, defect_file, results_of

import kvpoll
from kvpoll.cli import main
from kvpoll.commands import demo
from kvpoll.commands.screen import Screen
from kvpoll.proof import induction, prove, scope
from kvpoll.proof.claims import CLAIMS
from kvpoll.proof.claims.receiver import ReceiverClaim
from kvpoll.proof.claims.receiver_progress import ReceiverProgressClaim
from kvpoll.proof.claims.registry import RegistryClaim
from kvpoll.proof.claims.rooms import PROMISES, Promise
from kvpoll.proof.claims.sender import SenderClaim
from kvpoll.proof.symbolic import solver
from kvpoll.proof.symbolic.templates import Variable
from kvpoll.proof.symbolic.values import Count
from kvpoll.sim.outcomes.doubts import UncheckedWarning
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.words import GUARDS, UPDATES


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
    assert verdicts == ["proved"] * 45
    assert result["warnings"] == []
    unreached = [row["text"] for table in result["tables"] for row in table["unreached"]]
    assert {text.split()[-1] for text in unreached} == {"ignored", "illegal"}


def test_the_verdict_comes_first_and_details_need_verbose(capsys):
    assert main(["prove", "--require-checked"]) == 0
    short = capsys.readouterr().out
    assert short.startswith("proved, given the assumptions: reference")
    assert len(short.splitlines()) <= 25
    assert "never reached" not in short
    assert "without a fence" in short

    assert main(["prove", "--verbose"]) == 0
    verbose = " ".join(capsys.readouterr().out.split())
    assert "never reached" in verbose
    for kind in CLAIMS:
        for assumption in kind.assumptions:
            assert f"{assumption.sentence} checked by {assumption.checked_by[0]}" in verbose


def test_the_manual_names_each_property_and_assumption():
    manual = (ROOT / "docs/verification.md").read_text(encoding="utf-8")
    names = {each.name for kind in CLAIMS for each in (*kind.properties, *kind.assumptions)}
    assert {name for name in names if f"`{name}`" not in manual} == set()


def test_the_example_of_the_manual(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    [defect] = snippets("docs/verification.md", "toml")
    [output] = snippets("docs/verification.md", "text")
    [code] = snippets("docs/verification.md")
    (tmp_path / "quick-ack.toml").write_text(defect, encoding="utf-8")
    assert main(["prove", "--defect", "quick-ack.toml"]) == 1
    out = capsys.readouterr().out
    assert " ".join(output.split()) in " ".join(out.split())
    assert "not proved: page-lifetime, complete-success" in out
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
    result = results_of(ReceiverClaim)["freed-once"]
    assert [step.fact for step in result.counterexample[-2:]] == ["Cleared", "AbortRequested"]


def test_a_bug_that_needs_two_destinations_is_found(monkeypatch):
    monkeypatch.setitem(GUARDS, "arrival_completes", lambda *_: True)
    result = results_of(SenderClaim)["complete-success"]
    assert result.verdict == "violated"
    assert "[0, 1]" in result.reason


def wraps_around(state, index):
    bit = index - 64 if index >= 64 else index
    return state._replace(drained=state.drained | 1 << bit)


def test_a_bug_that_needs_65_ranks_is_not_proved_and_not_claimed(monkeypatch):
    monkeypatch.setitem(UPDATES, "note_drain", wraps_around)
    result = results_of(ReceiverClaim)["page-lifetime"]
    assert (result.verdict, result.counterexample) == ("not proved", ())
    assert "all_have_drained" in result.rows[-1].text


def test_a_server_that_is_ready_with_eight_of_more_ranks_is_refuted(monkeypatch):
    completes = GUARDS["registration_completes"]

    def stops_at_eight(state, put, profile):
        rank, epoch, expected = put
        return completes(state, (rank, epoch, min(expected, 8)), profile)

    monkeypatch.setitem(GUARDS, "registration_completes", stops_at_eight)
    monkeypatch.setattr(RegistryClaim, "sizes", RegistryClaim.sizes[:2])  # Only to save time.
    result = results_of(RegistryClaim)["all-registered"]
    assert [step.state for step in result.counterexample] == ["Partial"] * 7 + ["Ready"]


@pytest.mark.parametrize(
    ("message", "is_quiet", "kind", "name"),
    [
        ("Failed", True, SenderClaim, "kept-promises"),
        ("AbortAck", False, ReceiverClaim, "page-lifetime"),
    ],
)
def test_both_sides_are_bound_by_the_same_promises(message, is_quiet, kind, name, monkeypatch):
    monkeypatch.setitem(PROMISES, message, Promise(is_quiet=is_quiet, has_delivered=False))
    assert results_of(kind)[name].verdict == "violated"


def swallows_errors(state):
    try:
        return state.outstanding * 2
    except Exception:
        return False


UNSUPPORTED = [
    (swallows_errors, "__mul__"),
    (lambda state: state.outstanding % -2, "a divisor"),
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
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "reason"), in_ci(UNSUPPORTED, UNSUPPORTED[0], UNSUPPORTED[-1])
)
def test_an_unsupported_operation_is_never_proved(operation, reason, monkeypatch):
    def was_cleared(state, *_):
        operation(state)
        return state.cleared

    monkeypatch.setitem(GUARDS, "was_cleared", was_cleared)
    assert_nothing_is_proved(results_of(SenderClaim).values(), reason)


def test_a_solver_that_gives_up_proves_nothing():
    solver.is_possible.cache_clear()
    solver._SOLVER.set(rlimit=1)
    try:
        results = results_of(SenderClaim)
    finally:
        solver._SOLVER.set(rlimit=solver.RESOURCE_LIMIT)
    assert_nothing_is_proved(results.values(), "'unknown'")


def test_a_claim_that_gives_two_fields_one_variable_proves_nothing(monkeypatch):
    variables = {**SenderClaim.HISTORY_VARIABLES, "running": Variable("outstanding", Count)}
    monkeypatch.setattr(SenderClaim, "HISTORY_VARIABLES", variables)
    assert_nothing_is_proved(results_of(SenderClaim).values(), "outstanding twice")


def test_a_row_that_needs_another_detail_is_bad_input_and_no_warning(tmp_path):
    path = defect_file(tmp_path, "registry", RankUnregistered=["+ Ready: list_rank, AnswerRoute"])
    with pytest.raises(BadInput, match="asks for what RankUnregistered does not tell"):
        prove(defects=[path])


def test_a_contradictory_assumption_proves_nothing(monkeypatch):
    allows = SenderClaim.can_happen

    def forbids_writes(claim, situation, fact, detail):
        return fact != "WritePosted" and allows(claim, situation, fact, detail)

    monkeypatch.setattr(SenderClaim, "can_happen", forbids_writes)
    results = results_of(SenderClaim).values()
    assert_nothing_is_proved(results, "Success is never reached")


def test_a_decode_that_cannot_succeed_is_refuted_and_nothing_of_it_is_proved(tmp_path):
    path = defect_file(tmp_path, "receiver", RoutesResolved=["+ Bootstrapping ignored"])
    _, receiver, *_ = prove(defects=[path]).tables
    verdicts = {result.name: result.verdict for result in receiver.properties}
    assert verdicts["succeeds"] == "violated"
    assert "proved" not in verdicts.values()


@pytest.mark.parametrize(
    "rows",
    [
        {"pairs": ["+ Failed with Exposed if memory_is_back -> Released: ReleasePages"]},
        {"DeadlineReached": ["+ Bootstrapping if timer_is_waiting: NotifyPrefill(Abort)"]},
    ],
    ids=["guard-never-holds", "timer-never-runs"],
)
def test_a_row_that_never_fires_leaves_no_verdict(rows, tmp_path, capsys):
    path = defect_file(tmp_path, "receiver", **rows)
    with pytest.warns(UncheckedWarning, match=r"change\.toml:\d.* never fires"):
        result = prove(defects=[path])
    assert (bool(result), result.is_proved, result.failures) == (False, False, [])
    assert main(["prove", "--defect", str(path)]) == 4
    assert "never fires" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    ("role", "rows"),
    [
        ("receiver", {"KeepAliveReceived": ["+ Failed if has_routes: NotifyPrefill(Abort)"]}),
        ("receiver", {"LinkRestored": ["+ Failed if has_routes, all_have_drained ignored"]}),
        ("sender", {"LinkRestored": ["+ Failed if abort_was_asked ignored"]}),
        ("sender", {"PeerDied": ["+ Success: CancelDeadline(transfer)"]}),
        (
            "registration",
            {"RetryDue": ["+ Exhausted -> Registering: first_attempt, SendRegistration"]},
        ),
    ],
)
def test_a_harmless_change_is_proved_without_a_warning(role, rows, tmp_path):
    path = defect_file(tmp_path, role, **rows)
    assert main(["prove", "--defect", str(path), "--require-checked"]) == 0


def test_a_liveness_property_that_is_undecided_leaves_no_verdict(monkeypatch, capsys):
    monkeypatch.setattr(ReceiverProgressClaim, "details", lambda claim, fact: {}[fact])
    assert main(["prove"]) == 4
    printed = capsys.readouterr()
    assert printed.out.startswith("not proved")
    assert "receiver pages-return" in printed.err


@pytest.mark.slow
@pytest.mark.long
def test_a_safety_property_that_is_undecided_fails(monkeypatch):
    monkeypatch.setattr(induction, "TEMPLATES_MAX", 3)
    assert not prove().is_proved


def with_sender(**changes):
    sender = replace(REFERENCE.roles["sender"], **changes)
    return replace(REFERENCE, roles={**REFERENCE.roles, "sender": sender})


def test_a_new_fact_state_or_stale_answer_is_not_overlooked():
    sender = REFERENCE.roles["sender"]
    profile = with_sender(facts={**sender.facts, "WriteRetried": ""})
    assert_nothing_is_proved(results_of(SenderClaim, profile).values(), "WriteRetried")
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
        ("reference+router-waits-for-both-legs", "router is changed"),
    ],
)
def test_what_acts_outside_the_tables_is_never_proved(profile, obstacle, capsys):
    assert main(["prove", "--profile", profile]) == 4
    out = capsys.readouterr().out
    assert obstacle in out
    assert not any(line.strip().startswith("proved") for line in out.splitlines())


def test_a_hook_is_an_obstacle_and_a_timeout_is_not():
    hooked = replace(load().defect("prefill-reports-only-aborts"), entry={"hooks": ["Mine"]})
    [obstacle] = scope.obstacles(REFERENCE.with_defects([hooked]))
    assert "the hook Mine" in obstacle
    assert prove("reference+waiting_timeout_s=30")
    assert prove("reference+dp_lookup=query")
    assert not prove("vllm-0.35")


def test_the_demo_skips_the_proof_without_z3(monkeypatch, capsys):
    monkeypatch.delattr(kvpoll, "proof")
    for name in [name for name in sys.modules if name.startswith("kvpoll.proof")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "z3", None)
    assert demo._prove(Screen()) is None
    assert "kvpoll[proof]" in capsys.readouterr().err
    assert main(["prove"]) == 2
    assert "kvpoll[proof]" in capsys.readouterr().err
