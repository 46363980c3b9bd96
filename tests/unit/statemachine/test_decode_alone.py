"""When a decode rank publishes pages, accepts a message, and frees pages, driven by hand."""

from unittest import mock

import pytest
from support.lone_rank import OWN, PAGES, Decode, profile_with

from kvpoll.spec.trace import Fenced
from kvpoll.statemachine.decode.backoff import Backoff
from kvpoll.statemachine.decode.receipts import OTHER_PROMPT
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.groups import PageGroup
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks import timers
from kvpoll.statemachine.ranks.host import Listing, Path
from kvpoll.statemachine.ranks.messages import WriteRequest

TWO = {"prefill": Sizes(tp=2)}
MLA = TWO | {"mla": True}
READS = {"guard": "generations", "path": Path(may_be_mapped=True)}


def exposed(profile=None, **setup):
    decode = Decode(profile, **setup)
    decode.expose()
    return decode


def quarantined(**setup):
    decode = exposed(**setup)
    decode.give_up()
    decode.wait(5.5)
    decode.take_sent()
    return decode


def finish_generation_change(decode, succeeds=True):
    """Report the end of the rank's last call to open or close a generation."""
    on_done = decode.changes.pop()
    on_done(succeeds)


# -- publishing


def test_pages_that_the_device_is_done_with_are_published_at_once():
    decode = Decode()
    decode.set_up()
    decode.rank.publish(OWN.pair, PAGES, lambda: True)
    assert decode.take_sent() == ["P0 Metadata"]


def test_pages_wait_for_an_aux_row():
    decode = exposed(rows=1)
    decode.set_up(room=8)
    decode.rank.publish((8, 0), (3,))
    assert decode.take_sent() == []
    decode.gets_status()
    decode.rank.release(OWN.pair)
    assert decode.take_sent() == ["P0 Metadata"]
    assert decode.freed == [1, 2]


def test_held_pages_are_kept_in_the_hosts_own_set():
    decode = Decode()
    taken = set()
    decode.rank = Receiver(decode, decode, decode.rank.config, taken)
    decode.expose()
    assert taken == {1, 2}


@pytest.mark.parametrize("decision", ["fails_request", "stops_scheduler"])
def test_an_illegal_admission_starts_no_lookup(decision):
    decode = exposed(profile_with(illegal_fact=decision))
    decode.admit(attempt=0, engine="P1")
    assert decode.http == []


def test_the_release_of_a_success_commits_it():
    decode = Decode()
    entry = decode.expose()
    decode.gets_status()
    decode.rank.release(OWN.pair)
    assert entry.is_committed is True
    assert decode.freed == [1, 2]


def test_a_commit_after_an_abort_has_no_effect():
    decode = exposed()
    decode.committed = mock.Mock()
    decode.gets_status()
    decode.rank.abort(OWN.pair, "aborted")
    decode.rank.commit(OWN.pair)
    assert decode.freed == [1, 2]
    assert decode.committed.called is False


def test_a_rank_that_writes_nothing_is_reminded_of_a_success_until_the_tombstone_ends():
    decode = exposed(**MLA)
    decode.gets_status()
    decode.rank.restored("P0")
    assert decode.take_sent() == ["P0/tp1 Metadata"]
    decode.rank.release(OWN.pair)
    decode.wait(21)
    assert decode.state() == "Absent"


def test_a_failed_retry_sends_no_keep_alive():
    decode = exposed()
    decode.gets_status()
    decode.rank.release(OWN.pair)
    decode.admit()
    decode.rank.abort((7, 1), "aborted")
    decode.wait(2)
    assert decode.take_sent() == ["P0 Abort aborted"]


def test_a_schedule_that_starts_again_forgets_its_former_time():
    decode = Decode()
    due = []
    backoff = Backoff(decode.rank, lambda own: due.append((own.room, decode.now)))
    backoff.schedule(OWN._replace(room=8))
    backoff.schedule(OWN)
    decode.wait(0.4)
    backoff.cancel(OWN)
    backoff.schedule(OWN)
    decode.wait(1)
    assert due == [(8, 0.5), (7, 1.0)]


# -- messages


def test_a_stopped_rank_takes_no_status():
    decode = exposed()
    decode.rank.stop_loop("a bug")
    decode.gets_status()
    assert decode.state() == "WaitingForInput"


def after_a_failed_status(cause):
    """Fail room 7 with this cause, let its tombstone expire, and admit room 8."""
    decode = Decode()
    decode.set_up()
    decode.gets_status(cause)
    decode.rank.release(OWN.pair)
    decode.wait(21)
    decode.admit(room=8)
    return decode


def test_an_ordinary_failed_status_keeps_the_route_and_ends_the_room():
    decode = after_a_failed_status("aborted")
    assert not decode.http
    assert decode.state() == "Absent"


def test_a_status_that_may_be_the_wrong_instances_drops_the_route_and_keeps_the_room():
    decode = after_a_failed_status("never_opened")
    assert decode.http
    assert decode.state() != "Absent"


def test_a_wait_for_memory_that_times_out_keeps_the_route():
    decode = Decode()
    decode.set_up()
    decode.wait(61)
    decode.admit(room=8)
    assert decode.state() == "Failed admission_timeout"
    assert decode.http == []


@pytest.mark.parametrize(
    ("status", "state", "is_refused"),
    [
        ({}, f"Failed {OTHER_PROMPT}", True),
        ({"cause": "aborted"}, "Failed aborted", False),
        ({"bit": 1}, "WaitingForInput", False),
        ({"own": OWN._replace(epoch=1)}, "WaitingForInput", False),
    ],
)
def test_the_prompt_is_checked_only_on_the_success_of_the_rank_that_fills_the_aux_row(
    status, state, is_refused
):
    decode = exposed(**TWO)
    decode.is_own_prompt = False
    decode.gets_status(**status)
    assert decode.state() == state
    assert ("other_prompt_refused" in decode.marks) == is_refused


def test_the_prompt_is_not_checked_before_the_pages_are_published_or_after_the_success():
    decode = exposed()
    decode.set_up(room=8)
    decode.gets_status()
    decode.is_own_prompt = False
    decode.gets_status()
    decode.gets_status(own=OWN._replace(room=8))
    assert decode.freed == []
    assert decode.state(8) == "WaitingForInput"


def test_each_prefill_rank_acknowledges_with_its_own_epoch():
    decode = Decode(**TWO)
    decode.admit()
    for body in (None, {"P0/tp0": 0}, {"P0/tp1": 1}):
        decode.answer(200, body)
    decode.rank.publish(OWN.pair, PAGES)
    decode.give_up()
    decode.gets_ack(bit=0, epoch=0)
    decode.gets_ack(bit=1, epoch=1)
    assert decode.freed == [1, 2]


@pytest.mark.parametrize("guard", ["grants", ""])
def test_granted_pages_wait_for_their_writer(guard):
    decode = exposed(guard=guard)
    decode.rank.receive(WriteRequest(OWN, "P0", OWN))
    decode.give_up()
    decode.wait(1)
    assert decode.take_sent() == ["P0 WriteGrant", "P0 Abort aborted"]
    assert decode.freed == []


def test_the_abort_after_a_timeout_also_reaches_a_successor():
    decode = exposed()
    decode.rank.peers.closing("P0", 0)
    decode.rank.peers.meet("P0", Listing(1, "there"))
    decode.rank.expire(OWN, "waiting")
    assert [message.addressed.epoch for _, message in decode.sent] == [0, 1]
    assert decode.rank.timers.due_s(OWN.pair, "waiting") is None


# -- when pages are freed


@pytest.mark.parametrize(("exits", "freed"), [("before", [1, 2]), ("after", [1, 2]), ("never", [])])
def test_a_rank_that_writes_nothing_must_acknowledge_or_exit(exits, freed):
    decode = exposed(**MLA)
    if exits == "before":
        decode.rank.peers.ended("P0/tp1", 0)
    decode.give_up()
    decode.gets_ack()
    decode.wait(1)
    if exits == "after":
        decode.rank.peers.ended("P0/tp1", 0)
    assert decode.freed == freed


@pytest.mark.parametrize("has_confirmed", [False, True])
def test_prefills_exit_does_not_end_a_read_of_a_failed_request(has_confirmed):
    decode = exposed(**READS, **TWO)
    if has_confirmed:
        decode.gets_status(bit=0)
    decode.give_up()
    decode.rank.peers.ended("P0", 0)
    decode.wait(1)
    assert decode.freed == []
    assert decode.rank.rooms[7].local.drained == 0


def test_a_rank_whose_pages_were_read_may_exit():
    decode = exposed(**READS, **TWO)
    decode.gets_status(bit=0)
    decode.rank.peers.ended("P0/tp0", 0)
    decode.gets_status(bit=1)
    assert decode.state() == "Success"


def test_reads_that_end_after_their_fence_do_not_fence_the_next_attempt():
    decode = exposed(**READS)
    decode.stop_reads = mock.Mock()
    decode.give_up()
    decode.wait(5.5)
    finish_generation_change(decode)  # opens the new generation
    finish_generation_change(decode)  # closes the old one
    decode.expose(pages=(3,))
    decode.give_up(attempt=1)
    on_reads_ended = decode.stop_reads.call_args.args[-1]
    on_reads_ended()
    assert decode.freed == [1, 2]
    assert len(decode.emitted(Fenced)) == 1


@pytest.mark.parametrize(
    ("is_stopped", "freed", "is_marked"), [(False, [1, 2], True), (True, [], False)]
)
def test_a_closed_generation_frees_only_its_own_rooms_on_a_running_rank(
    is_stopped, freed, is_marked
):
    decode = quarantined(guard="generations")
    finish_generation_change(decode)
    decode.expose(room=8, pages=(3,))
    decode.give_up(room=8)
    decode.rank.stopped = is_stopped
    finish_generation_change(decode)
    assert decode.freed == freed
    assert ("generation_closed" in decode.marks) == is_marked


def test_a_live_request_keeps_its_generation_open():
    decode = quarantined(guard="generations")
    decode.expose(room=8, pages=(3,))
    finish_generation_change(decode)
    assert decode.changes == []
    decode.gets_status(own=OWN._replace(room=8))
    assert len(decode.changes) == 1


def test_a_fence_that_cannot_stop_a_writer_is_not_repeated_and_the_rank_is_starved():
    decode = exposed(guard="generations", path=Path(may_be_mapped=True, can_offer=False), rows=1)
    decode.rank.receive(WriteRequest(addressed=OWN, node="P0", sender=OWN))
    decode.give_up()
    decode.wait(5.5)
    assert decode.rank.can_serve()
    finish_generation_change(decode)  # opens the new generation
    finish_generation_change(decode)  # closes the old one
    decode.wait(5)
    assert decode.changes == []
    assert decode.freed == []
    assert decode.rank.can_serve() is False


def test_a_generation_that_could_not_be_opened_is_tried_again_only_at_a_drain_timeout():
    decode = quarantined(guard="generations")
    finish_generation_change(decode, succeeds=False)
    decode.expose(room=8, pages=(3,))
    decode.gets_status(own=OWN._replace(room=8))
    decode.rank.expire(decode.set_up(room=9).incarnation, "admission")
    assert decode.changes == []
    decode.wait(5)
    assert len(decode.changes) == 1


def test_a_rank_with_one_cache_group_in_quarantine_keeps_only_published_requests_alive():
    decode = Decode(groups=(PageGroup("full", 0, 10), PageGroup("state", 10, 1)))
    decode.expose(pages=(1, 10))
    decode.expose(room=8, pages=(2,))
    decode.give_up()
    decode.wait(6)
    assert not decode.rank.can_serve()
    decode.set_up(room=9)
    decode.wait(15)
    assert {message.addressed.room for _, message in decode.sent} == {7, 8}


def test_the_quarantine_lists_only_peers_that_still_hold_pages():
    decode = quarantined()
    decode.expose(room=8, pages=(3,), engine="P1")
    decode.give_up(room=8)
    decode.gets_ack()
    assert decode.rank.quarantine.by_peer == {("P1", 0): 1}


@pytest.mark.parametrize(("is_reused", "state"), [(False, "Absent"), (True, "WaitingForInput")])
def test_a_later_slice_spares_a_room_that_has_left_the_lost_peer(is_reused, state):
    decode = Decode()
    decode.set_up(room=9, engine="P1")
    decode.set_up()
    decode.rank.timers.spread(id, range(timers.SLICE))  # uses up this slice of work
    decode.rank.suspect("P0")
    decode.give_up()
    decode.gets_ack()
    if is_reused:
        decode.admit(engine="P1")
    else:
        decode.rank.expire(OWN, "tombstone")
    decode.wait(0)
    assert decode.state() == state
