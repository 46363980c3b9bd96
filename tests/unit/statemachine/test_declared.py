"""One rank carries out the words that a defect declares."""

import pytest
from support.changes import LEASE, QUIET, RECEIPT, profile_of
from support.lone_rank import OWN, Decode, Prefill

from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.messages import AbortAck, KeepAlive, KeepAliveAck


def renewal(addressed=OWN, node="D0", sender=OWN, name="Renew"):
    return KeepAlive(addressed, node, sender, has_published=True, name=name)


def state_after_40_s(message):
    prefill = Prefill(profile_of(LEASE))
    prefill.admit()
    prefill.gets_metadata()
    prefill.wait(20)
    prefill.rank.receive(message)
    prefill.wait(20)
    return prefill.state()


def test_a_declared_message_renews_a_declared_timer():
    assert state_after_40_s(renewal()) == "WaitingForInput"


@pytest.mark.parametrize(
    "stray",
    [
        renewal(addressed=OWN._replace(epoch=1)),
        renewal(addressed=OWN._replace(attempt=1), sender=OWN._replace(attempt=1)),
        renewal(node="D1"),
        renewal(name="Unknown"),
    ],
    ids=["for another instance", "of another attempt", "from another replica", "not declared"],
)
def test_a_stray_one_does_not(stray):
    assert state_after_40_s(stray) == "Failed lease_expired"


def test_a_timer_stops_when_its_states_are_left():
    decode = Decode(profile_of(LEASE))
    decode.expose()
    decode.wait(11)
    assert decode.take_sent().count("P0 Renew") == 2
    decode.gets_status()
    decode.wait(11)
    assert "P0 Renew" not in decode.take_sent()


def test_a_counter_bounds_the_repeats_and_a_substate_polls_as_its_parent():
    decode = Decode(profile_of(RECEIPT))
    decode.expose()
    decode.wait(2.5)
    assert decode.state() == "WaitingForInput"
    decode.wait(1)
    assert decode.state() == "Failed no_receipt"
    assert decode.take_sent().count("P0 Metadata") == 2


def test_leaving_a_substate_stops_its_timer():
    decode = Decode(profile_of(RECEIPT))
    decode.expose()
    decode.rank.receive(KeepAliveAck(OWN, decode.writer(), name="Receipt"))
    decode.wait(5)
    assert decode.state() == "WaitingForInput"
    assert "P0 Metadata" not in decode.take_sent()


def test_a_set_counts_each_rank_once():
    decode = Decode(profile_of(QUIET), prefill=Sizes(tp=2))
    decode.expose()
    decode.give_up()
    for bit in (0, 0, 1):
        assert not decode.freed
        decode.rank.receive(AbortAck(OWN, bit, decode.writer(bit), 0, name="Quiet"))
    assert decode.freed
