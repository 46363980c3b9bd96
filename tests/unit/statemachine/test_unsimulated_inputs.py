"""Rules for inputs that only real hosts produce: addresses, late messages of a former process, and
odd transports.
"""

from types import SimpleNamespace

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
    assert [peers.recipients("P0", 1, with_successor=each) for each in (True, False)] == [
        [1, 2],
        [1],
    ]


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
    peers, instances = peer_table(), [("P0/tp0", 1), ("P0/tp1", 1), ("P0/tp2", 2), ("P1/tp0", 1)]
    for name, epoch in instances:
        peers.meet(name, Listing(epoch))
    peers.ended("P0", 1)
    peers.closing("P9", 1)
    assert [peers.confirm_quiet(*each) for each in (*instances, ("P9", 1))] == [
        True,
        True,
        False,
        False,
        False,
    ]


@pytest.mark.parametrize(("refusals", "misses"), [([False, True, False], 1), ([False, False], 0)])
def test_only_the_first_quick_retry_is_repeated_without_a_refusal(refusals, misses):
    due, missed, answers = [], [], iter(refusals)
    host = SimpleNamespace(
        profile=SimpleNamespace(number=lambda name: 0.2), after=lambda *call: due.append(call)
    )
    retries = QuickRetries(
        SimpleNamespace(host=host, stopped=False), lambda peer: next(answers), missed.append
    )
    peer = PeerInstance("P0", Listing(1))
    assert [retries.closed(peer), retries.closed(peer)] == [True, False]
    for _, function, *arguments in due:
        function(*arguments)
    assert (len(due), len(missed)) == (len(refusals), misses)


def test_a_former_process_is_ignored_for_a_while_and_a_repeat_always():
    serials = Serials(1)
    messages = [
        (1, 1, 0),
        (1, 1, 0),
        (1, 4, 0),
        (2, 1, 0),
        (1, 5, 1),
        (3, 1, 1),
        (2, 9, 1 + FORMER_S),
    ]
    results = [
        serials.accept("channel", epoch, serial, 1, now_s) for epoch, serial, now_s in messages
    ]
    assert results == [0, "duplicate", 2, 0, "stale_sender", 0, 1]


def test_grants_need_a_transport_without_other_proof_and_a_peer_that_can_ask():
    cases = [("grants", True), ("grants", False), ("", True)]
    assert [protection(guard, Path(False, can_ask=can_ask)) for guard, can_ask in cases] == [
        "grants",
        "",
        "",
    ]


def test_an_abort_keeps_only_the_cause_of_an_earlier_failure():
    reports = [
        given_up("aborted", each) for each in (None, Report(SUCCESS), Report(FAILED, "first"))
    ]
    assert reports == [(FAILED, "aborted"), (FAILED, "aborted"), (FAILED, "first")]


def test_an_offer_for_an_unknown_room_is_answered_with_a_refusal():
    answers = {}
    assert not Reads(answers.__setitem__, None).take(Incarnation(7, 0, 0), "offer")
    assert answers["offer"]


def test_an_abort_withdraws_only_its_own_ranks_deferred_messages():
    backlog, own = Backlog(), Incarnation(7, 1, 0)
    first, second = (Abort(own, tp, f"D0/tp{tp}", own, "aborted") for tp in (0, 1))
    assert backlog.defer(7, first) and backlog.defer(7, second)
    backlog.withdraw(7, first)
    assert backlog.resume(7) == [second]


def test_a_renewal_starts_no_timer():
    timers = Timers(SimpleNamespace(now=0.0, after=lambda *call: None), {"waiting": 5.0}, None)
    timers.arm(Incarnation(7, 0, 0), "waiting")
    assert not timers.renew(Incarnation(8, 0, 0), "waiting")
    assert [timers.due_s((room, 0), "waiting") for room in (7, 8)] == [5.0, None]


def test_a_request_abandons_only_its_own_room():
    choice = RoomChoice()
    assert choice.claim(7, "a") and choice.claim(8, "b")
    assert (choice.abandon("b"), choice.abandon("c"), choice.claims) == (8, 0, {7: "a"})
