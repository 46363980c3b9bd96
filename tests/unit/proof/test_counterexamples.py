"""The proof refutes harmful changes, each with facts that replay."""

from pathlib import Path

import pytest
from support.markers import quick
from tools.mutation import mutant_code
from unit.proof.verdicts import REFERENCE, assert_replays, defect_file, results_of

from kvpoll.proof.api import prove_profile
from kvpoll.proof.claims.group import GroupClaim
from kvpoll.proof.claims.lookup import LookupClaim
from kvpoll.proof.claims.pipeline import PipelineClaim
from kvpoll.proof.claims.receiver import ReceiverClaim
from kvpoll.proof.claims.receiver_progress import ReceiverProgressClaim
from kvpoll.proof.claims.registration import RegistrationClaim
from kvpoll.proof.claims.registry import RegistryClaim
from kvpoll.proof.claims.sender import SenderClaim
from kvpoll.proof.claims.sender_progress import SenderProgressClaim
from kvpoll.sim.campaigns.plan import chosen_profile
from kvpoll.spec.protocol import load
from kvpoll.statemachine.scheduling.verdicts import Verdicts

FOLDER = Path(__file__).with_name("harmful")
HARMFUL = sorted(path.stem for path in FOLDER.glob("*.toml"))


def with_defect(defect):
    return chosen_profile(load(), "reference", [str(defect)])


@pytest.mark.parametrize(
    ("defect", "kind", "name", "length"),
    [
        ("source-pages-reused-at-once", SenderClaim, "page-lifetime", 5),
        ("early-abort-is-forgotten", SenderClaim, "kept-promises", 5),
        ("two-requests-share-a-room", SenderClaim, "one-request", 2),
        ("prefill-reports-only-aborts", SenderProgressClaim, "notifies-peer", 2),
        ("cleared-rooms-are-forgotten", ReceiverClaim, "one-request", 3),
        ("pages-reused-after-timeout", ReceiverClaim, "page-lifetime", 7),
        ("set-up-overwrites-failed", ReceiverClaim, "poll-order", 3),
        ("no-deadline-before-metadata", ReceiverProgressClaim, "request-ends", 1),
        ("ready-after-enough-puts", RegistryClaim, "all-registered", 2),
        ("serves-unregistered", RegistrationClaim, "registers", 10),
    ],
)
def test_a_shipped_defect_gets_its_row_and_facts_that_replay(defect, kind, name, length):
    profile = with_defect(defect)
    result = results_of(kind, profile)[name]
    assert result.verdict == "violated"
    assert defect in {row.defect for row in result.rows}
    assert len(result.counterexample) == length
    assert_replays(result, profile)


FREES_ON_SUCCESS = "+ Success with Exposed -> Released: ReleasePages"
REJECTS_OWNER = "+ WaitingForInput if outcome_is_failed: RejectRequest"


@pytest.mark.parametrize(
    ("kind", "fact", "row", "name"),
    [
        (ReceiverClaim, "pairs", FREES_ON_SUCCESS, "page-lifetime"),
        (ReceiverClaim, "StatusReceived", REJECTS_OWNER, "one-request"),
        (
            SenderClaim,
            "pairs",
            "+ WaitingForInput with Reserved -> Released: ReleasePages",
            "page-lifetime",
        ),
        (SenderProgressClaim, "PeerAborted", "+ Retired ignored", "acknowledges"),
        (SenderProgressClaim, "KeepAliveReceived", "+ Bootstrapping ignored", "succeeds"),
        (ReceiverProgressClaim, "StatusReceived", "+ Success illegal", "no-illegal-fact"),
        (
            ReceiverProgressClaim,
            "RoutesResolved",
            "+ Failed: NotifyPrefill(Abort)",
            "notifies-peer",
        ),
        (ReceiverClaim, "LinkRestored", "+ Failed if has_routes: SendMetadata", "page-lifetime"),
        (ReceiverClaim, "StatusReceived", "+ Retired: RejectRequest", "one-request"),
        (ReceiverProgressClaim, "RequestOpened", "+ Retired ignored", "request-ends"),
        (ReceiverProgressClaim, "LinkRestored", "+ Success: NotifyPrefill(Abort)", "succeeds"),
        (
            SenderProgressClaim,
            "KeepAliveReceived",
            "+ Failed: NotifyDecode(Failed)",
            "notifies-peer",
        ),
        (RegistryClaim, "RouteRequested", "+ Partial: AnswerNotReady", "serves-routes"),
        (RegistryClaim, "RankUnregistered", "+ Ready: AnswerRoute", "lists-ranks"),
        (RegistrationClaim, "RegistrationFailed", "+ Registering: SendRegistration", "paced"),
        (RegistrationClaim, "RegistrationAccepted", "+ Leaving ignored", "unregisters"),
    ],
)
def test_a_harmful_row_breaks_its_property(kind, fact, row, name, tmp_path):
    profile = with_defect(defect_file(tmp_path, kind.role, **{fact: [row]}))
    result = results_of(kind, profile)[name]
    assert result.verdict == "violated"
    assert_replays(result, profile)


UNREGISTERS_FIRST = {
    "Started": ["+ Unregistered -> Registering: SendUnregistration, SendRegistration"],
    "UnregistrationAnswered": ["+ Registering, Registered, Exhausted ignored"],
}
NEVER_FENCES = {
    "pairs": ["+ Failed with Exposed if not all_have_drained -> Draining: ArmDeadline(admission)"],
    "DeadlineReached": [
        "+ Draining, Quarantined if timer_is_admission -> Quarantined:",
        "    NotifyPrefill(Abort), ArmDeadline(admission)",
    ],
}
FAILS_BY_DRAIN_TIMER = {
    "MetadataSent": ["+ WaitingForInput: CancelDeadline(admission), ArmDeadline(drain)"],
    "KeepAliveReceived": ["+ WaitingForInput if memory_is_exposed: ArmDeadline(drain)"],
    "DeadlineReached": [
        "+ WaitingForInput if timer_is_drain -> Failed because waiting_timeout:",
        "    NotifyPrefill(Abort)",
    ],
}


@pytest.mark.parametrize(
    ("kind", "rows", "name"),
    [
        (RegistrationClaim, UNREGISTERS_FIRST, "registers"),
        (ReceiverProgressClaim, NEVER_FENCES, "pages-return"),
        (ReceiverProgressClaim, FAILS_BY_DRAIN_TIMER, "succeeds"),
    ],
)
def test_rows_that_are_harmful_together_break_their_property(kind, rows, name, tmp_path):
    profile = with_defect(defect_file(tmp_path, kind.role, **rows))
    assert results_of(kind, profile)[name].verdict == "violated"


def test_a_receiver_that_leaves_the_poll_in_which_it_publishes_does_not_succeed(tmp_path):
    rows = {fact: ["+ Transferring ignored"] for fact in REFERENCE.roles["receiver"].facts}
    rows["KeepAliveReceived"].append("+ WaitingForInput if not memory_is_exposed -> Transferring")
    profile = with_defect(defect_file(tmp_path, "receiver", states=["Transferring"], **rows))
    result = results_of(ReceiverProgressClaim, profile)["succeeds"]
    assert result.counterexample[-1].fact == "KeepAliveReceived"


@pytest.mark.parametrize(
    ("defect", "kind", "name"),
    [
        ("server-restart-is-unnoticed", RegistrationClaim, "registers"),
        ("dp-rank-is-told-once", LookupClaim, "finds-rank"),
        ("ranks-vote-by-position", GroupClaim, "least-poll"),
        ("one-rank-frees-the-group", GroupClaim, "all-free"),
        ("one-rank-frees-the-group", PipelineClaim, "one-decision"),
    ],
)
def test_a_decision_outside_the_tables_breaks_its_property(defect, kind, name):
    assert results_of(kind, with_defect(defect))[name].verdict == "violated"


def test_a_stage_that_does_not_give_up_keeps_the_request_for_ever(monkeypatch):
    def only_stores(verdicts, key, verdict):
        verdicts.open[key].verdict = verdict

    monkeypatch.setattr(Verdicts, "apply", only_stores)
    assert results_of(PipelineClaim)["no-orphan"].cycle_from is not None


def test_a_verdict_that_is_final_at_the_first_failure_is_refuted(monkeypatch):
    monkeypatch.setattr(Verdicts, "merge", mutant_code.final_when_failed)
    assert results_of(PipelineClaim)["one-decision"].verdict == "violated"


def test_a_leak_without_a_timer_ends_in_a_stuck_state(tmp_path):
    row = "- Quarantined if timer_is_drain: NotifyPrefill(Abort), ArmDeadline(drain)"
    profile = with_defect(defect_file(tmp_path, "receiver", DeadlineReached=[row]))
    result = results_of(ReceiverProgressClaim, profile)["pages-return"]
    assert result.cycle_from == len(result.counterexample)
    stuck = "then it is stuck: the room stays Failed with Quarantined; running timers: none"
    assert stuck in result.explanation()
    assert_replays(result, profile)


def test_a_leak_that_ignores_every_answer_ends_in_a_cycle(tmp_path):
    profile = with_defect(defect_file(tmp_path, "receiver", AbortAcknowledged=["+ Failed ignored"]))
    result = results_of(ReceiverProgressClaim, profile)["pages-return"]
    cycle = result.counterexample[result.cycle_from :]
    assert {step.fact for step in cycle} == {"DeadlineReached", "AbortAcknowledged"}
    assert_replays(result, profile)


def test_a_timeout_that_only_restarts_itself_is_a_hang(tmp_path):
    row = "+ Bootstrapping if timer_is_bootstrap: ArmDeadline(bootstrap)"
    profile = with_defect(defect_file(tmp_path, "sender", DeadlineReached=[row]))
    result = results_of(SenderProgressClaim, profile)["request-ends"]
    assert [step.fact for step in result.counterexample] == ["RequestOpened", "DeadlineReached"]
    assert result.cycle_from == 1


@pytest.mark.parametrize("name", quick(HARMFUL, "dummy-rank-arms-the-wrong-timer"))
def test_a_harmful_change_that_was_written_without_the_claims_is_refuted(name):
    failures = prove_profile(with_defect(FOLDER / f"{name}.toml")).failures
    assert any(failure.counterexample for failure in failures)


@pytest.mark.slow
@pytest.mark.long
def test_no_shipped_defect_is_proved_and_thirty_are_refuted():
    results = [prove_profile(with_defect(name)) for name in load().defects]
    refuted = [result for result in results if any(each.counterexample for each in result.failures)]
    assert not any(result.is_proved for result in results)
    assert len(refuted) == 30
