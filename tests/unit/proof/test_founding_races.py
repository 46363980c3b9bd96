"""What the proof says of SGLang before and after the fixes of the founding races."""

from unit.proof.verdicts import results_of, violated_by

from kvpoll.proof.api import prove_profile
from kvpoll.proof.claims.lookup import LookupClaim
from kvpoll.proof.claims.receiver import ReceiverClaim
from kvpoll.proof.claims.registration import RegistrationClaim
from kvpoll.proof.claims.ring import RingClaim
from kvpoll.spec.protocol import load


def before_and_after(number):
    return load().profile(f"before-sglang-{number}"), load().profile(f"after-sglang-{number}")


def test_24772_a_failed_set_up_no_longer_moves_the_poll_back_but_an_abort_still_does():
    before, after = before_and_after(24772)
    broken = results_of(ReceiverClaim, before)["poll-order"]
    remaining = results_of(ReceiverClaim, after)["poll-order"]
    assert [step.state for step in broken.counterexample[-2:]] == ["Failed", "WaitingForInput"]
    assert "set-up-overwrites-status" in {row.defect for row in broken.rows}
    assert [step.state for step in remaining.counterexample[-2:]] == ["Success", "Failed"]
    assert "abort-undoes-success" in {row.defect for row in remaining.rows}


def test_25125_a_rank_retries_but_still_gives_up_after_five_attempts():
    before, after = before_and_after(25125)
    assert violated_by(RegistrationClaim, before) == {"retries", "registers"}
    assert violated_by(RegistrationClaim, after) == {"registers"}

    notices_restarts = load().changed(after, values={"server_restart": "noticed"})
    remaining = results_of(RegistrationClaim, notices_restarts)["registers"]
    assert [step.fact for step in remaining.counterexample].count("RegistrationFailed") == 5


def test_22901_a_conflict_is_rejected_but_plain_replicas_still_count_as_rank_0():
    before, after = before_and_after(22901)
    [broken] = results_of(LookupClaim, before)["right-rank"].counterexample
    [remaining] = results_of(LookupClaim, after)["right-rank"].counterexample
    assert broken.detail.dp_attention
    assert not remaining.detail.dp_attention

    knows_its_rank = load().changed(after, values={"dp_rank": "replica"})
    assert results_of(LookupClaim, knows_its_rank)["right-rank"].verdict == "proved"


def test_27028_no_stage_keeps_an_aborted_request_but_stages_can_now_disagree():
    before, after = before_and_after(27028)
    assert violated_by(RingClaim, before) == {"no-orphan"}
    assert violated_by(RingClaim, after) == {"one-decision"}


def test_21299_is_outside_the_proof_which_neither_proves_nor_refutes_it():
    result = prove_profile(load().profile("reference+queued-after-lookup"))
    assert result.obstacles == ("decode_enqueue=after_resolution acts outside the tables",)
    assert {failure.verdict for failure in result.failures} == {"not proved"}
