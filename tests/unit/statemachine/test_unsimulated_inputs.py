"""Inputs that only real hosts produce: addresses, a former process's messages, odd transports."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support.peer_stage import Observer

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import FAILED, SUCCESS, Report, given_up
from kvpoll.statemachine.decode.reads import Reads
from kvpoll.statemachine.hosting.probes import QuickRetries
from kvpoll.statemachine.hosting.serials import FORMER_S, Serials
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.ranks.fence import protection
from kvpoll.statemachine.ranks.host import Listing, Path, PeerInstance
from kvpoll.statemachine.ranks.messages import Abort
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.scheduling.room_choice import RoomChoice


def peer_table():
    return Observer(
        0.0, lambda peer, serial: None, lambda peer: True, heartbeat_max_failure=2
    ).peers


def test_an_abort_goes_to_a_successor_only_once_its_predecessor_is_lost():
    peers = peer_table()
    old = peers.meet("P0", Listing(1, "here"))
    peers.meet("P0", Listing(2, "there"))
    peers.rank.concerns = lambda name, epoch: True
    assert peers.recipients("P0", 1, with_successor=True) == [1]
    for _ in range(2):
        peers.missed(old, is_refused=True)
    assert peers.recipients("P0", 1, with_successor=True) == [1, 2]
    assert peers.recipients("P0", 1, with_successor=False) == [1]


@pytest.mark.parametrize(("address", "is_replaced"), [("here", True), ("there", False)])
def test_silence_counts_as_a_refusal_if_another_process_answers_at_that_address(
    address, is_replaced
):
    peers = peer_table()
    old = peers.meet("P0", Listing(2, "here"))
    peers.meet("P0", Listing(1, address))
    assert not old.is_replaced
    for _ in range(2):
        peers.missed(old, is_refused=False)
    assert old.is_replaced == is_replaced


def test_the_end_of_an_engine_covers_only_its_ranks_of_that_epoch():
    peers = peer_table()
    instances = [("P0/tp0", 1), ("P0/tp1", 1), ("P0/tp2", 2), ("P1/tp0", 1)]
    for name, epoch in instances:
        peers.meet(name, Listing(epoch))
    peers.engine_ended("P0", 1)
    peers.closing("P9", 1)
    quiet = [each for each in (*instances, ("P9", 1)) if peers.confirm_quiet(*each)]
    assert quiet == [("P0/tp0", 1), ("P0/tp1", 1)]


@pytest.mark.parametrize(("refusals", "misses"), [([False, True, False], 1), ([False, False], 0)])
def test_only_the_first_quick_retry_is_repeated_without_a_refusal(refusals, misses):
    due = []
    missed = []
    answers = iter(refusals)
    host = SimpleNamespace(
        profile=SimpleNamespace(number=lambda name: 0.2), after=lambda *call: due.append(call)
    )
    retries = QuickRetries(
        SimpleNamespace(host=host, stopped=False, peers=Mock()),
        lambda peer: next(answers),
        missed.append,
    )
    peer = PeerInstance("P0", Listing(1))
    assert retries.closed(peer) is True
    assert retries.closed(peer) is False
    for _, function, *arguments in due:
        function(*arguments)
    assert len(due) == len(refusals)
    assert len(missed) == misses


def test_a_former_process_is_ignored_for_a_while_and_a_repeat_always():
    serials = Serials(1)

    def receive(epoch, serial, now_s):
        """Return how many messages are missing before this one, or why it is dropped."""
        return serials.accept("channel", epoch, serial, 1, now_s)

    assert receive(epoch=1, serial=1, now_s=0) == 0
    assert receive(epoch=1, serial=1, now_s=0) == "duplicate"
    assert receive(epoch=1, serial=4, now_s=0) == 2
    assert receive(epoch=2, serial=1, now_s=0) == 0
    assert receive(epoch=1, serial=5, now_s=1) == "stale_sender"
    assert receive(epoch=3, serial=1, now_s=1) == 0
    assert receive(epoch=2, serial=9, now_s=1 + FORMER_S) == 1


@pytest.mark.parametrize(("guard", "expected"), [("grants", "grants"), ("", "")])
def test_grants_need_a_transport_without_another_guard(guard, expected):
    assert protection(guard, Path()) == expected


@pytest.mark.parametrize(
    ("earlier", "cause"),
    [(None, "aborted"), (Report(SUCCESS), "aborted"), (Report(FAILED, "first"), "first")],
)
def test_an_abort_keeps_only_the_cause_of_an_earlier_failure(earlier, cause):
    assert given_up("aborted", earlier) == (FAILED, cause)


def test_an_offer_for_an_unknown_room_is_answered_with_a_refusal():
    answers = {}
    assert not Reads(answers.__setitem__, None).take(Incarnation(7, 0, 0), "offer")
    assert answers["offer"]


def test_an_abort_withdraws_only_its_own_ranks_deferred_messages():
    backlog = Backlog()
    own = Incarnation(7, 1, 0)
    first = Abort(own, 0, "D0/tp0", own, "aborted")
    second = Abort(own, 1, "D0/tp1", own, "aborted")
    assert backlog.defer(7, first)
    assert backlog.defer(7, second)
    backlog.withdraw(first.node, first.sender)
    assert backlog.resume(7) == [second]


def test_a_renewal_starts_no_timer():
    timers = Timers(SimpleNamespace(now=0.0, after=lambda *call: None), {"waiting": 5.0}, None)
    timers.arm(Incarnation(7, 0, 0), "waiting")
    assert not timers.renew(Incarnation(8, 0, 0), "waiting")
    assert timers.due_s((7, 0), "waiting") == 5.0
    assert timers.due_s((8, 0), "waiting") is None


def test_a_request_abandons_only_its_own_room():
    choice = RoomChoice()
    assert choice.claim(7, "a")
    assert choice.claim(8, "b")
    assert choice.abandon("b") == 8
    assert choice.abandon("c") == 0
    assert choice.claims == {7: "a"}
