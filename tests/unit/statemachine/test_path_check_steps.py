"""What the test read of a path asks of the library, and reports to it.

Its safety is explored in ``support/path_check_model.py``.
"""

from unittest import mock

import pytest

from kvpoll.statemachine.decode.mapping_claims import Claim, Claims
from kvpoll.statemachine.decode.path_checks import (
    RETRY_S,
    SEND,
    UNCHECKED,
    Facts,
    PathCheck,
    Silent,
)

CLAIM = Claim("key", "first", ((0, 10),), "P0")
RIVAL = CLAIM._replace(process="second")


def check_of(claims=None, **facts):
    path = mock.Mock(errors=(OSError,))
    path.now_s.return_value = 0.0
    path.differs.return_value = False
    return PathCheck(path, claims or Claims(), Facts(**facts)), path


def offer(check, samples="samples", region=0, name="offer"):
    return check.answer({region}, 64, samples, name)


def test_a_region_is_sampled_once_for_each_connection():
    check, path = check_of(leak="applies only to a path that maps memory")
    assert offer(check, None) == UNCHECKED
    assert offer(check) is None
    assert offer(check, None) is None
    assert path.on_passed.call_count == 1
    assert offer(check, None, region=1) == UNCHECKED
    check.closed()
    assert offer(check, None) == UNCHECKED


def test_a_silent_library_loses_what_was_checked():
    check, path = check_of()
    offer(check)
    path.open.side_effect = Silent
    assert offer(check) == UNCHECKED
    assert check.may_continue() is False
    assert offer(check) == SEND, "the second timeout in a row ends the wait"


def test_the_report_of_a_usable_path_states_that_it_was_sampled():
    check, path = check_of()
    assert offer(check, "samples") is None
    assert "were read back" in path.on_passed.call_args.args[0]


def test_a_cancelled_offer_checks_nothing():
    check, path = check_of()
    path.open.return_value = False
    assert offer(check) is None
    assert check.may_continue() is False


def test_ranges_that_are_too_short_are_sent_with_that_reason():
    check, path = check_of(read_bytes_min=65)
    assert offer(check) == SEND
    assert path.mock_calls == [mock.call.on_unread("ranges of 64 bytes are too short for the NIC")]


@pytest.mark.parametrize(("has_detour", "answer"), [(False, SEND), (True, UNCHECKED)])
def test_a_path_is_avoided_for_a_while_when_one_offer_differs_twice(has_detour, answer):
    check, path = check_of(has_detour=has_detour)
    path.differs.return_value = True
    assert offer(check, name="a") == UNCHECKED
    assert offer(check, name="b") == UNCHECKED
    assert check.takes_detour() is False
    offer(check, name="a")
    assert path.on_failed.call_count == 1
    assert check.takes_detour() == has_detour
    path.differs.return_value = False
    assert offer(check) == answer
    path.now_s.return_value = RETRY_S
    assert offer(check) is None


def test_a_check_holds_one_claim_and_releases_only_its_own():
    claims = Claims()
    used, _ = check_of(claims, claim=CLAIM)
    unused, _ = check_of(claims, claim=CLAIM)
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
