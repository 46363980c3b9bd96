"""What a proof of a read path asks of the library and reports to it. Its safety is explored in
``proof_model``.
"""

from unittest import mock

import pytest

from kvpoll.statemachine.decode.mapping_claims import Claim, Claims
from kvpoll.statemachine.decode.path_proofs import RETRY_S, SEND, UNPROVED, Facts, Proof, Silent

CLAIM = Claim("key", "first", ((0, 10),), "P0")
RIVAL = CLAIM._replace(process="second")


def proof_of(claims=None, **facts):
    path = mock.Mock(
        errors=(OSError,), **{"now_s.return_value": 0.0, "differs.return_value": False}
    )
    return Proof(path, claims or Claims(), Facts(**facts)), path


def offer(proof, samples="samples", region=0, name="offer"):
    return proof.answer({region}, 64, samples, name)


def test_a_region_is_sampled_once_for_each_connection():
    proof, path = proof_of(leak="applies only to a path that maps memory")
    assert [offer(proof, None), offer(proof), offer(proof, None)] == [UNPROVED, None, None]
    assert (path.on_proved.call_count, offer(proof, None, region=1)) == (1, UNPROVED)
    proof.closed()
    assert offer(proof, None) == UNPROVED


def test_a_silent_library_loses_what_was_proved():
    proof, path = proof_of()
    offer(proof)
    path.open.side_effect = Silent
    assert (offer(proof), proof.may_continue()) == (UNPROVED, False)
    assert offer(proof) == SEND, "the second timeout in a row ends the wait"


@pytest.mark.parametrize(
    ("samples", "reason"), [("samples", "were read back"), (None, "too old to send samples")]
)
def test_the_report_of_a_proof_says_whether_it_had_samples(samples, reason):
    proof, path = proof_of(repeats=samples is not None)
    assert offer(proof, samples) is None
    assert reason in path.on_proved.call_args.args[0]


def test_a_cancelled_offer_proves_nothing():
    proof, path = proof_of()
    path.open.return_value = False
    assert (offer(proof), proof.may_continue()) == (None, False)


def test_ranges_that_are_too_short_are_sent_with_that_reason():
    proof, path = proof_of(read_bytes_min=65)
    assert offer(proof) == SEND
    assert path.mock_calls == [mock.call.on_unread("ranges of 64 bytes are too short for the NIC")]


@pytest.mark.parametrize("has_detour", [False, True])
def test_a_path_is_avoided_for_a_while_when_one_offer_differs_twice(has_detour):
    proof, path = proof_of(has_detour=has_detour)
    path.differs.return_value = True
    assert [offer(proof, name="a"), offer(proof, name="b"), proof.takes_detour()] == [
        UNPROVED,
        UNPROVED,
        False,
    ]
    offer(proof, name="a")
    assert (path.on_failed.call_count, proof.takes_detour()) == (1, has_detour)
    path.differs.return_value = False
    assert offer(proof) == (UNPROVED if has_detour else SEND)
    path.now_s.return_value = RETRY_S
    assert offer(proof) is None


def test_a_proof_holds_one_claim_and_releases_only_its_own():
    claims = Claims()
    (used, _), (unused, _) = (proof_of(claims, claim=CLAIM) for _ in range(2))
    assert [offer(used), offer(used)] == [None, None]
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
    assert CLAIM.collides(RIVAL) and not one.collides(other)
