"""What the test read of a path asks of the library, and reports to it.

Its safety is explored in ``support/proof_model.py``.
"""

from unittest import mock

import pytest

from kvpoll.statemachine.decode.mapping_claims import Claim, Claims
from kvpoll.statemachine.decode.path_proofs import RETRY_S, SEND, UNPROVED, Facts, Proof, Silent

CLAIM = Claim("key", "first", ((0, 10),), "P0")
RIVAL = CLAIM._replace(process="second")


def proof_of(claims=None, **facts):
    path = mock.Mock(errors=(OSError,))
    path.now_s.return_value = 0.0
    path.differs.return_value = False
    return Proof(path, claims or Claims(), Facts(**facts)), path


def offer(proof, samples="samples", region=0, name="offer"):
    return proof.answer({region}, 64, samples, name)


def test_a_region_is_sampled_once_for_each_connection():
    proof, path = proof_of(leak="applies only to a path that maps memory")
    assert offer(proof, None) == UNPROVED
    assert offer(proof) is None
    assert offer(proof, None) is None
    assert path.on_proved.call_count == 1
    assert offer(proof, None, region=1) == UNPROVED
    proof.closed()
    assert offer(proof, None) == UNPROVED


def test_a_silent_library_loses_what_was_proved():
    proof, path = proof_of()
    offer(proof)
    path.open.side_effect = Silent
    assert offer(proof) == UNPROVED
    assert proof.may_continue() is False
    assert offer(proof) == SEND, "the second timeout in a row ends the wait"


@pytest.mark.parametrize(
    ("samples", "repeats", "reason"),
    [("samples", True, "were read back"), (None, False, "too old to send samples")],
)
def test_the_report_of_a_usable_path_states_whether_it_was_sampled(samples, repeats, reason):
    proof, path = proof_of(repeats=repeats)
    assert offer(proof, samples) is None
    assert reason in path.on_proved.call_args.args[0]


def test_a_cancelled_offer_proves_nothing():
    proof, path = proof_of()
    path.open.return_value = False
    assert offer(proof) is None
    assert proof.may_continue() is False


def test_ranges_that_are_too_short_are_sent_with_that_reason():
    proof, path = proof_of(read_bytes_min=65)
    assert offer(proof) == SEND
    assert path.mock_calls == [mock.call.on_unread("ranges of 64 bytes are too short for the NIC")]


@pytest.mark.parametrize(("has_detour", "answer"), [(False, SEND), (True, UNPROVED)])
def test_a_path_is_avoided_for_a_while_when_one_offer_differs_twice(has_detour, answer):
    proof, path = proof_of(has_detour=has_detour)
    path.differs.return_value = True
    assert offer(proof, name="a") == UNPROVED
    assert offer(proof, name="b") == UNPROVED
    assert proof.takes_detour() is False
    offer(proof, name="a")
    assert path.on_failed.call_count == 1
    assert proof.takes_detour() == has_detour
    path.differs.return_value = False
    assert offer(proof) == answer
    path.now_s.return_value = RETRY_S
    assert offer(proof) is None


def test_a_proof_holds_one_claim_and_releases_only_its_own():
    claims = Claims()
    used, _ = proof_of(claims, claim=CLAIM)
    unused, _ = proof_of(claims, claim=CLAIM)
    assert offer(used) is None
    assert offer(used) is None
    unused.closed()
    assert claims.take(RIVAL) == CLAIM
    used.closed()
    assert claims.take(CLAIM._replace(process="third")) is None


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (CLAIM, CLAIM),
        (CLAIM, RIVAL._replace(key="other")),
        (CLAIM, RIVAL._replace(regions=((10, 10),))),
        (CLAIM._replace(key=""), RIVAL._replace(key="")),
    ],
)
def test_only_two_processes_under_one_key_at_one_address_collide(one, other):
    assert CLAIM.collides(RIVAL)
    assert not one.collides(other)
