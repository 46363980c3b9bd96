"""What both kinds of rank keep and report about requests, room numbers, peers and timers."""

from unittest import mock

import pytest
from support.lone_rank import OWN, Decode, Prefill, profile_with
from support.part_models import Clock

from kvpoll.spec.trace import Stepped
from kvpoll.statemachine.agreement import BOOTSTRAPPING, FAILED
from kvpoll.statemachine.hosting.probes import QuickRetries
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks import attempt_numbers, device_waits, peers, timers
from kvpoll.statemachine.ranks.host import Listing, Problem
from kvpoll.statemachine.ranks.messages import Leaving, WriteGrant

# -- requests


def draining(profile=None):
    """A decode rank whose room waits for the acknowledgement of its abort."""
    decode = Decode(profile)
    decode.expose()
    decode.give_up()
    return decode


@pytest.mark.parametrize(("identity", "waits"), [("incarnation", True), ("room", False)])
def test_a_retry_waits_for_its_room_if_attempts_are_distinguished(identity, waits):
    decode = draining(profile_with(identity=identity))
    retry = decode.admit()
    assert retry.is_parked == waits


def test_an_abort_ends_the_wait_for_a_room():
    decode = draining()
    retry = decode.admit()
    assert decode.rank.report(retry).poll == BOOTSTRAPPING
    decode.rank.abort((7, 1), "aborted")
    assert decode.rank.report(retry).poll == FAILED


def test_a_retry_that_waited_during_a_renewal_check_still_sends_keep_alives():
    decode = draining()
    decode.wait(9.5)
    decode.admit()
    decode.wait(0.7)
    decode.gets_ack()
    decode.wait(0)
    decode.rank.publish((7, 1), (1,))
    decode.wait(10)
    assert decode.take_sent()[-1] == "P0 KeepAlive"


def test_a_request_whose_room_is_gone_reports_that():
    decode = Decode()
    entry = decode.expose()
    decode.gets_status()
    decode.rank.commit(OWN.pair)
    decode.wait(21)
    assert decode.rank.report(entry) == (FAILED, "room_lost")


def test_a_rejected_request_cannot_touch_the_holder_even_if_attempts_are_ignored():
    prefill = Prefill(profile_with(identity="room"))
    prefill.admit()
    prefill.wait(1)
    rival = prefill.admit(is_computing=True)
    assert rival.rejected == "room_in_use"
    assert prefill.rank.poll(rival) == "Bootstrapping"
    prefill.rank.computed((7, 1))
    prefill.give_up(attempt=1)
    assert prefill.state() == "Bootstrapping"
    assert prefill.rank.timers.due_s(OWN.pair, "bootstrap") == 120


def test_a_committed_request_cannot_touch_the_next_in_its_room_even_if_attempts_are_ignored():
    decode = Decode(profile_with(identity="room"))
    decode.expose()
    decode.gets_status()
    decode.rank.commit(OWN.pair)
    decode.wait(21)
    decode.admit()
    decode.give_up()
    assert decode.state() == "WaitingForInput"


def test_a_late_release_does_not_keep_a_room_number_longer():
    decode = Decode()
    decode.expose()
    decode.gets_status()
    decode.rank.commit(OWN.pair)
    decode.wait(200)
    decode.rank.release(OWN.pair)
    decode.wait(120)
    assert not any(decode.rank.kept().values())


@pytest.mark.parametrize(("identity", "rejected"), [("incarnation", "room_in_use"), ("room", None)])
def test_a_deleted_failure_cannot_be_opened_again_if_attempts_are_distinguished(identity, rejected):
    prefill = Prefill(profile_with(identity=identity))
    prefill.admit(attempt=0)
    prefill.give_up()
    prefill.wait(151)
    assert prefill.admit(attempt=0).rejected == rejected


def test_a_hung_scheduler_is_blamed_only_for_its_own_requests():
    prefill = Prefill()
    prefill.rank.progressed()
    prefill.wait(5)
    prefill.admit()
    prefill.gets_metadata(room=8)
    prefill.wait(131)
    assert prefill.reasons == {(7, 0): "the scheduler of P0 is paused or hung"}


def test_refusing_a_peer_leaves_its_successes_alone():
    decode = Decode()
    decode.expose()
    decode.gets_status()
    decode.rank.refuse_peer(decode.rank.peers.find("P0", 0), Problem("too old", "incompatible"))
    assert decode.freed == []
    assert decode.reasons == {}


@pytest.mark.parametrize(
    ("is_recording", "is_wanted", "facts"),
    [
        (True, True, ["RequestOpened", "AbortRequested"]),
        (False, True, ["AbortRequested"]),
        (True, False, []),
    ],
)
def test_a_step_is_emitted_if_it_does_something_that_is_recorded_or_monitored(
    is_recording, is_wanted, facts
):
    prefill = Prefill(heeds=lambda role, fact, before, after: after == "Failed")
    prefill.stream.recording = is_recording
    prefill.wants = lambda kind: is_wanted
    prefill.admit()
    for _ in range(2):
        prefill.rank.abort(OWN.pair, "aborted")
    assert [each.fact for each in prefill.emitted(Stepped)] == facts


def test_the_next_attempt_is_reported_only_when_it_may_change():
    prefill = Prefill()
    changed = []
    prefill.rank.numbers.on_change = changed.append
    prefill.admit(attempt=0)
    prefill.give_up()
    prefill.gets_metadata(room=8)
    assert changed == [8]


def test_the_actions_of_a_custom_table_need_their_role_their_message_and_their_timer():
    prefill = Prefill()
    prefill.rank.act("AnswerKeepAlive", OWN, None, None)
    prefill.rank.act("RenewDeadline", OWN, "bootstrap", None)
    assert prefill.sent == []
    assert prefill.marks == []
    prefill.rank.act("RejectRequest", OWN, None, None)
    with pytest.raises(LookupError, match="a sender has no action SendMetadata"):
        prefill.rank.act("SendMetadata", OWN, None, None)


def test_a_message_for_the_other_role_is_ignored():
    prefill = Prefill()
    decode = Decode()
    prefill.start()
    decode.expose()
    prefill.rank.receive(Leaving(OWN, "D0", 0))
    decode.rank.receive(WriteGrant(OWN, "P0", OWN))
    assert prefill.state() == "Transferring"
    assert decode.state() == "WaitingForInput"


def test_rooms_are_found_by_engine_rank_and_epoch():
    decode = Decode(prefill=Sizes(dp=2))
    decode.set_up(6, engine="P0")
    decode.set_up(7, engine="P0")
    decode.set_up(8, engine="P1")

    def rooms_of(name, epoch):
        return [each.incarnation.room for each in decode.rank.rooms_of(name, epoch)]

    assert rooms_of("P0", None) == [6, 7]
    assert rooms_of("P0", 0) == [6, 7]
    assert rooms_of("P0", 1) == []
    assert rooms_of("P0/dp1", 0) == [7]

    decode.give_up(room=6)
    visited = []
    decode.rank.for_rooms("P0", None, lambda room: visited.append(room.incarnation.room))
    assert visited == [7]


def test_a_request_that_another_has_ended_is_not_advanced():
    waiting = ["a", "b"]
    advanced = []

    def advance_and_end_the_others(request):
        advanced.append(request)
        waiting.clear()

    device_waits.check(waiting, lambda each: None, advance_and_end_the_others)
    assert advanced == ["a"]


def test_all_requests_that_wait_for_no_event_advance_in_one_check():
    advanced = []
    device_waits.check(["a", "b"], lambda each: None, advanced.append)
    assert advanced == ["a", "b"]


# -- room numbers


def test_an_attempt_number_from_the_engine_ends_the_ranks_own_count():
    rank = Prefill().rank
    rank.pair_of(7, None)
    rank.pair_of(7, 5)
    assert (7 in rank.numbers) is False
    assert rank.numbers.engine_counts is True


def test_a_room_that_a_defect_has_opened_in_advance_goes_to_the_next_request():
    prefill = Prefill(profile_with("early-metadata-opens-the-room"))
    prefill.gets_metadata()
    assert prefill.rank.numbers.unused(7, prefill.rank.rooms[7]) == 0


@mock.patch.object(attempt_numbers, "FORGOTTEN_MAX", 2)
def test_a_room_that_ends_again_counts_as_the_newest():
    numbers = attempt_numbers.AttemptNumbers(keep_s=10)
    for room in (7, 8, 9):
        numbers.begin(room, 0)
    for now_s, room in enumerate((7, 8, 7, 9)):
        numbers.forget(room, now_s)
        numbers.remember(OWN._replace(room=room), None)
    numbers.expire(11.5)
    assert [room for room in (7, 8, 9) if room in numbers] == [7, 9]
    assert [room for room in (7, 8, 9) if numbers.remembers(room)] == [7, 9]


# -- peers


def with_peer():
    decode = Decode()
    decode.expose()
    return decode, decode.rank.peers, decode.rank.peers.find("P0", 0)


def test_an_observed_exit_counts_before_any_heartbeat_is_missed():
    decode, table, _ = with_peer()
    assert not table.confirm_quiet("P0", 0)
    decode.exited.add(("P0", 0))
    assert table.confirm_quiet("P0", 0)


@pytest.mark.parametrize(("misses", "sent"), [(0, []), (1, ["P0 Metadata"])])
def test_metadata_is_repeated_when_a_silent_peer_answers_again(misses, sent):
    decode, table, _ = with_peer()
    decode.miss("P0", times=misses)
    table.heard("P0", 0)
    assert decode.take_sent() == sent


def test_a_lost_instance_is_replaced_by_the_next_and_is_not_its_own_successor():
    decode, table, old = with_peer()
    decode.miss("P0")
    assert table.recipients("P0", 0, with_successor=False) == [0]
    table.meet("P0", Listing(1, "there"))
    assert old.is_replaced
    table.closing("P0", 1)
    assert not table.has_successor("P0", 0)


def test_the_abort_for_a_lost_instance_reaches_a_known_successor_at_once():
    decode, table, _ = with_peer()
    table.meet("P0", Listing(1, "there"))
    decode.rank.restored = mock.Mock()  # which would repeat it
    decode.miss("P0")
    assert [message.addressed.epoch for _, message in decode.sent] == [0, 1]


def test_an_older_instance_at_the_same_address_does_not_reset_the_misses():
    decode = Decode()
    newer = decode.rank.peers.meet("P0", Listing(2))
    decode.miss("P0", 2, times=1)
    decode.rank.peers.meet("P0", Listing(1))
    assert newer.state.misses == 1


def test_quick_retries_do_not_start_for_a_peer_that_is_lost():
    decode = Decode(profile_with(heartbeat_retry_s=0.2))
    peer = decode.rank.peers.meet("P0", Listing(0))
    decode.miss("P0")
    assert QuickRetries(decode.rank, None, None).closed(peer) is False
    assert decode.calls == []


def test_the_end_of_an_instance_is_handled_once():
    decode = Decode()
    decode.rank.peers.meet("P0", Listing(0))
    for _ in range(2):
        decode.rank.peers.ended("P0", 0)
    decode.miss("P0")
    assert decode.marks == ["peer_died"]
    assert decode.unwatched == ["P0"]


def test_the_end_of_an_engine_covers_its_ranks_that_are_no_longer_watched():
    decode = Decode()
    names = ("P0/tp0", "P1/tp0")
    for name in names:
        for epoch in (0, 1):
            decode.rank.peers.meet(name, Listing(epoch))
        decode.miss(name)
    decode.rank.peers.engine_ended("P0", 0)
    assert decode.unwatched[:2] == [*names]
    assert decode.rank.peers.confirm_quiet("P0/tp0", 0) is True
    assert decode.rank.peers.confirm_quiet("P1/tp0", 0) is False


@pytest.mark.parametrize(("limit", "name"), [(2, "P0"), (1, "own P0")])
def test_the_names_of_ended_peers_are_dropped_only_beyond_a_limit(limit, name):
    table = Decode().rank.peers
    for each in ("P0", "P1"):
        table.meet(each, Listing(0, own_name=f"own {each}"))
    with mock.patch.object(peers, "FORMER_MAX", limit):
        table.ended("P0", 0)
    assert table.names_of("own P0") == (name,)
    assert table.names_of("own P1") == ("P1",)


# -- timers


def test_jumps_of_the_clock_do_not_multiply_the_wake_ups():
    clock = Clock()
    deadlines = timers.Timers(clock, {"waiting": 5.0}, None)
    deadlines.arm(OWN, "waiting")
    for _ in range(3):
        deadlines.jump(-10)
    clock.advance(30)
    assert [at for at, _ in clock.calls] == [35]


@pytest.mark.parametrize(("pause_s", "count"), [(0, 1), (1, timers.SLICE)])
def test_a_new_slice_begins_only_after_a_pause(pause_s, count):
    clock = Clock()
    done = []
    work = timers.Timers(clock, {}, None)
    work.spread(id, range(timers.SLICE - 1))
    clock.advance(pause_s)
    work.spread(done.append, range(2 * timers.SLICE))
    assert len(done) == count
