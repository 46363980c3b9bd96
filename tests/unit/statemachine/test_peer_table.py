"""A process is (name, epoch), and the silence of one is never held against another."""

from __future__ import annotations

import pytest
from support.peer_stage import Observer

from kvpoll.statemachine.ranks.host import Listing


class Decode(Observer):
    """No peer answers it. Two refused probes, one per second, make a peer lost."""

    def __init__(self):
        self.now = 0.0
        super().__init__(
            0.0,
            lambda peer, serial: None,
            lambda peer: True,
            heartbeat_interval_s=1,
            heartbeat_max_failure=2,
        )

    def look_up(self, node, epoch, port=None):
        return self.peers.listed(node, Listing(epoch, f"tcp://10.0.0.1:{port or 1000 + epoch}"))

    def advance(self, seconds):
        for _ in range(round(4 * seconds)):
            self.now += 0.25
            self.beats.tick(self.now)


@pytest.mark.parametrize("old, new", [(1, 2), (2, 1)], ids=["later clock", "earlier clock"])
@pytest.mark.parametrize("silent_for", [0.5, 1, 2, 4])
def test_a_successor_has_the_full_time_to_answer_and_no_more(silent_for, old, new):
    """A dead prefill's last unanswered probe must not fail the first request at its successor."""
    decode = Decode()
    decode.look_up("P0", old)
    decode.advance(silent_for)
    assert decode.look_up("P0", new) == "usable"
    decode.advance(1.75)
    assert ("suspected", "P0", new) not in decode.said
    assert ("replaced", "P0", old) in decode.said
    assert not decode.peers.confirm_quiet("P0", old), "the old process may only be paused"
    decode.advance(1.5)
    assert ("suspected", "P0", new) in decode.said


def test_looking_up_the_same_instance_again_does_not_excuse_its_silence():
    decode = Decode()
    for _ in range(5):
        decode.look_up("P0", 1)
        decode.advance(0.5)
    assert decode.said == [("suspected", "P0", 1)]
    assert decode.look_up("P0", 1) == "stale"


def test_a_silent_rank_of_the_old_instance_does_not_fail_requests_at_another_rank_of_the_new_one():
    decode = Decode()
    decode.look_up("P0/dp0", 1)
    decode.advance(2)
    decode.look_up("P0/dp1", 2)
    decode.advance(1)
    assert decode.said == [("suspected", "P0/dp0", 1)]


def test_a_late_answer_about_the_old_instance_does_not_replace_the_new_one():
    decode = Decode()
    decode.look_up("P0", 2)
    decode.look_up("P0", 1)
    for _ in range(8):
        decode.advance(0.5)
        decode.heard("P0", 2)
    assert decode.said[:2] == [("suspected", "P0", 1), ("replaced", "P0", 1)]
    assert decode.look_up("P0", 2) == "usable"
    assert decode.look_up("P0", 1) == "stale"


def test_a_predecessor_that_drains_and_its_successor_are_both_usable():
    decode = Decode()
    assert decode.look_up("P0", 1) == "usable"
    assert decode.look_up("P0", 2) == "usable"
    for _ in range(20):
        decode.advance(0.5)
        decode.heard("P0", 1)
        decode.heard("P0", 2)
    assert decode.said == []
    decode.peers.ended("P0", 1)
    assert decode.said == [("replaced", "P0", 1)]
    assert decode.peers.confirm_quiet("P0", 1)
    assert not decode.peers.confirm_quiet("P0", 2)


def test_an_instance_whose_exit_was_seen_gets_no_new_request_while_its_last_messages_arrive():
    decode = Decode()
    decode.look_up("P0", 1)
    decode.peers.closing("P0", 1)
    assert decode.look_up("P0", 1) == "stale"
    assert decode.said == []
    decode.peers.ended("P0", 1)
    assert decode.said == [("replaced", "P0", 1)]


def test_a_new_process_with_a_used_epoch_is_a_conflict():
    decode = Decode()
    decode.look_up("P0", 1)
    assert decode.look_up("P0", 1, port=2000) == "conflict"
    decode.peers.ended("P0", 1)
    assert decode.look_up("P0", 1) == "stale", "the server may not have noticed its end"
    decode.peers.heard("P0", 1, is_fresh=True)
    assert decode.look_up("P0", 1) == "conflict"
