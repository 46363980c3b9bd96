"""A prefill rank's writes, answers, quota and calls to its bootstrap server, driven by hand."""

from unittest import mock

import pytest
from support.lone_rank import OWN, PAGES, Prefill, profile_with

from kvpoll.spec.trace import IllegalFactRaised
from kvpoll.statemachine.groups import PageGroup
from kvpoll.statemachine.hosting.probes import ServerWatch
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.prefill import backlog
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.messages import WriteGrant

GROUP = ("D0/tp0", "D0/tp1")
CACHE = (PageGroup("full", 0, 10), PageGroup("window", 10, 10))
LOOKUP = {"sizes": Sizes(dp=2), "follows_room": False}


def admitted(*nodes, profile=None, cache=(), **fields):
    """A rank with one request, and the metadata of these decode ranks."""
    prefill = Prefill(profile, groups=cache)
    prefill.admit()
    for node in nodes:
        prefill.gets_metadata(node, groups=cache, **fields)
    return prefill


# -- grants and writes


def test_a_write_waits_for_the_grant_of_every_rank_and_only_missing_ones_are_asked_for_again():
    prefill = admitted(*GROUP, asks_first=True)
    prefill.rank.send(OWN.pair, PAGES, True)
    assert prefill.take_sent() == ["D0/tp0 WriteRequest", "D0/tp1 WriteRequest"]
    prefill.rank.receive(WriteGrant(OWN, "D0/tp0", OWN))
    prefill.rank.restored("D0")
    assert prefill.take_sent() == ["D0/tp1 WriteRequest"]
    assert prefill.writes == []
    prefill.rank.receive(WriteGrant(OWN, "D0/tp1", OWN))
    assert len(prefill.writes) == 2


@pytest.mark.parametrize("field", ["addressed", "sender"])
def test_a_grant_to_or_from_another_instance_allows_nothing(field):
    prefill = Prefill()
    prefill.start(asks_first=True)
    other_instance = OWN._replace(epoch=1)
    grant = WriteGrant(OWN, "D0", OWN)._replace(**{field: other_instance})
    prefill.rank.receive(grant)
    assert prefill.writes == []


def test_a_grant_that_was_not_asked_for_allows_nothing():
    prefill = admitted(*GROUP, asks_first=True)
    prefill.rank.receive(WriteGrant(OWN, "D0/tp0", OWN))
    prefill.rank.send(OWN.pair, PAGES, True)
    assert prefill.writes == []


@pytest.mark.parametrize("fails_first", [False, True])
def test_a_failed_request_waits_for_no_grant(fails_first):
    prefill = admitted("D0", asks_first=True)
    if fails_first:
        prefill.gets_abort()
        prefill.rank.send(OWN.pair, PAGES, True)
    else:
        prefill.rank.send(OWN.pair, PAGES, True)
        prefill.gets_abort()
    assert prefill.freed == [1, 2]
    assert prefill.rank.is_quiet is True


def test_a_chunk_that_comes_before_the_metadata_does_not_waive_the_grant():
    prefill = Prefill(sizes=Sizes(cp=2), cp=1)
    prefill.admit()
    prefill.rank.send(OWN.pair, (1,), False)
    prefill.gets_metadata(asks_first=True)
    prefill.rank.send(OWN.pair, (2,), True)
    assert prefill.take_sent() == ["D0 WriteRequest"]
    assert prefill.writes == []


def test_writes_are_posted_in_the_order_of_the_ranks_and_not_of_their_metadata():
    prefill = admitted(*reversed(GROUP))
    prefill.rank.send(OWN.pair, PAGES, True)
    assert tuple(destination.node for *_, destination in prefill.writes) == GROUP


def test_a_write_that_fails_while_it_is_posted_is_the_last():
    prefill = admitted(*GROUP, profile=profile_with(illegal_fact="stops_scheduler"))
    prefill.post = mock.Mock(
        side_effect=lambda writer, own, *chunk: writer.write_ended(own, "failed")
    )
    prefill.rank.send(OWN.pair, PAGES, True)
    assert prefill.post.call_count == 1
    assert prefill.state() == "Failed transfer_error"
    assert prefill.rank.stopped is False


def test_a_prompt_that_ends_early_is_not_written():
    prefill = admitted("D0")
    prefill.rank.send(OWN.pair, (1,), True)
    assert prefill.state() == "Failed page_count_mismatch"
    assert prefill.writes == []


def test_a_new_write_does_not_overtake_one_that_waits_for_an_aux_row():
    prefill = Prefill(rows=1)
    prefill.start(room=7)
    prefill.start(room=8)
    prefill.end_write("completed")
    prefill.start(room=9)
    prefill.wait(0)
    assert [own.room for _, own, _ in prefill.writes] == [8]


def test_a_stopped_rank_writes_no_chunk_that_becomes_ready():
    prefill = admitted("D0")
    prefill.rank.send(OWN.pair, PAGES, True, None, lambda: prefill.now > 0)
    prefill.rank.stop_loop("a bug")
    prefill.wait(0.01)
    assert prefill.writes == []


def test_a_drain_waits_for_the_unsent_chunk_of_a_released_request():
    prefill = admitted("D0")
    prefill.rank.send(OWN.pair, PAGES, True, None, lambda: False)
    prefill.give_up()
    prefill.rank.drain()
    assert prefill.freed == []
    assert prefill.rank.is_drained is False
    prefill.wait(0.01)
    assert prefill.freed == [1, 2]
    assert prefill.rank.is_drained is True


def test_the_write_of_one_cache_group_counts_as_progress():
    prefill = admitted("D0", cache=CACHE, pages=(1, 2, 11))
    assert prefill.rank.wanted_by_group(OWN.pair) == (2, 1)
    prefill.rank.send(OWN.pair, (1, 2, 11), True)
    prefill.wait(100)
    prefill.end_write("completed")
    prefill.wait(100)
    assert prefill.state() == "Transferring"


def test_the_wanted_pages_are_the_most_that_a_rank_has_published():
    prefill = admitted("D0/tp0", cache=CACHE, pages=(1, 2, 11))
    prefill.gets_metadata("D0/tp1", groups=CACHE, pages=(1, 11))
    prefill.gets_metadata("D0/tp2", groups=CACHE, pages=())
    assert prefill.rank.wanted_by_group(OWN.pair) == (2, 1)


def test_a_dropped_write_is_never_reported_as_ended():
    prefill = Prefill()
    prefill.start()
    prefill.end_write("failed", "dropped")
    prefill.gets_abort()
    prefill.rank.drain()
    prefill.rank.release(OWN.pair)
    prefill.rank.say_goodbye()
    assert prefill.take_sent() == ["D0 Status Failed transfer_error", "D0 Leaving"]


def test_a_rank_that_writes_nothing_needs_neither_decodes_memory_nor_its_process():
    prefill = admitted()
    prefill.problem = lambda destination: "no such memory"
    prefill.gets_metadata(pages=())
    prefill.rank.peers.ended("D0", 0)
    assert prefill.state() == "WaitingForInput"


# -- admissions and answers


def test_a_request_waits_for_the_siblings_of_an_early_destination():
    prefill = Prefill()
    prefill.gets_metadata("D0/tp0")
    prefill.admit()
    assert prefill.state() == "Bootstrapping"


def test_an_aborted_announcement_is_not_blamed_on_its_memory():
    prefill = Prefill()
    prefill.problem = lambda destination: "no such memory"
    prefill.gets_metadata()
    prefill.gets_abort()
    prefill.admit(attempt=0)
    assert prefill.state() == "Failed aborted"
    assert prefill.reasons == {}


def test_decodes_reason_for_an_abort_is_kept():
    prefill = admitted()
    prefill.gets_abort(reason="out of memory")
    assert prefill.reasons == {OWN.pair: "out of memory"}


@pytest.mark.parametrize(
    ("outcome", "expected"), [("completed", []), ("failed", ["D1 Status Failed transfer_error"])]
)
def test_a_rank_without_pages_learns_of_a_failure_and_never_of_a_success(outcome, expected):
    prefill = admitted()
    prefill.gets_keep_alive("D1")
    prefill.gets_keep_alive("D2", has_published=True)
    prefill.gets_metadata()
    prefill.rank.send(OWN.pair, PAGES, True)
    prefill.take_sent()
    prefill.end_write(outcome)
    assert [each for each in prefill.take_sent() if not each.startswith("D0")] == expected


@pytest.mark.parametrize("conclude", [Sender.suspect, Sender.declare_dead])
def test_a_request_fails_with_the_decode_that_waits_for_memory(conclude):
    prefill = admitted()
    prefill.gets_keep_alive()
    conclude(prefill.rank, "D0", 0)
    assert prefill.state() == "Failed decode_lost"


@pytest.mark.parametrize(("name", "epoch"), [("D1", 0), ("D0", 1)])
def test_a_waiting_decode_is_not_confused_with_another(name, epoch):
    prefill = admitted()
    prefill.gets_keep_alive()
    prefill.rank.suspect(name, epoch)
    assert prefill.state() == "Bootstrapping"


def test_a_request_outlives_one_of_two_replicas_that_wait_for_it():
    prefill = admitted()
    prefill.gets_keep_alive("D0")
    prefill.gets_keep_alive("D1")
    prefill.rank.declare_dead("D0", 0)
    assert prefill.state() == "Bootstrapping"


def test_kv_that_was_computed_first_stays_for_another_replica():
    prefill = Prefill()
    prefill.admit(is_computing=True)
    prefill.rank.computed(OWN.pair)
    prefill.gets_keep_alive()
    prefill.rank.declare_dead("D0", 0)
    assert prefill.state() == "Bootstrapping"


def test_a_failure_is_reported_to_a_rank_whose_metadata_was_lost():
    prefill = admitted()
    prefill.rank.abort(OWN.pair, "aborted")
    prefill.gets_keep_alive(has_published=True)
    assert prefill.take_sent() == ["D0 Status Failed aborted"]


def test_fixed_deadlines_are_not_renewed_by_a_peer_that_sends_keep_alives():
    prefill = admitted(profile=profile_with(deadlines="fixed"))
    prefill.gets_keep_alive()
    assert prefill.take_sent() == []


def test_only_the_first_report_of_a_computed_prompt_restarts_the_timeout():
    prefill = Prefill()
    prefill.admit(is_computing=True)
    for _ in range(2):
        prefill.rank.computed(OWN.pair)
        prefill.wait(61)
    assert prefill.state() == "Failed bootstrap_timeout"


def test_aborts_during_a_write_are_acknowledged_when_it_ends():
    prefill = Prefill()
    prefill.start()
    prefill.gets_abort()
    assert prefill.take_sent() == []
    prefill.end_write("completed")
    assert prefill.take_sent() == ["D0 AbortAck"]


def test_each_abort_is_acknowledged_once_and_to_its_sender():
    prefill = admitted(*GROUP)
    for node in GROUP:
        prefill.gets_abort(node)
        assert prefill.take_sent() == [f"{node} AbortAck"]


def test_an_outcome_is_repeated_when_the_link_is_back():
    prefill = Prefill()
    prefill.start()
    prefill.end_write("completed")
    prefill.rank.restored("D0")
    assert prefill.take_sent() == ["D0 Status Success"] * 2


def test_a_retry_that_waited_for_its_room_counts_as_work_while_it_is_computed():
    prefill = Prefill()
    prefill.start()
    prefill.give_up()
    prefill.admit(is_computing=True)
    prefill.end_write("completed")
    prefill.wait(0.1)
    prefill.gets_metadata(room=8)
    prefill.gets_keep_alive(room=8, has_published=True)
    assert prefill.take_sent()[-1] == "D0 KeepAliveAck"


@pytest.mark.parametrize(("identity", "pages"), [("incarnation", 1), ("room", 100)])
def test_a_tombstone_keeps_a_long_page_list_only_if_the_next_request_inherits_it(identity, pages):
    prefill = admitted("D0", profile=profile_with(identity=identity), pages=tuple(range(100)))
    assert prefill.rank.wanted(OWN.pair) == 100
    prefill.give_up()
    assert prefill.rank.wanted(OWN.pair) == pages
    prefill.gets_metadata(pages=tuple(range(100)))
    assert prefill.rank.wanted(OWN.pair) == pages


def test_a_destination_that_is_overwritten_no_longer_ties_its_rank_to_the_room():
    prefill = admitted("D0", "D1", profile=profile_with(identity="room"))
    assert prefill.rank.concerns("D0", 0) is False
    assert prefill.rank.concerns("D1", 0) is True


def test_a_profile_that_forgets_an_early_abort_keeps_nothing_of_it():
    prefill = Prefill(profile_with("early-abort-is-forgotten"))
    prefill.gets_abort(reason="out of memory")
    assert not prefill.reasons
    assert not any(prefill.rank.kept().values())


# -- the quota of announcements


@mock.patch.object(backlog, "UNOPENED_MAX", 1)
def test_a_full_quota_refuses_only_pages_for_rooms_that_are_not_admitted():
    prefill = admitted()
    prefill.gets_metadata("D0/tp0", room=8)
    prefill.gets_metadata("D0/tp1", room=9)
    prefill.gets_metadata("D0/tp1", room=7)
    assert prefill.take_sent() == []
    prefill.gets_metadata("D0/tp1", room=8)
    assert prefill.take_sent() == ["D0/tp1 Status Failed too_many_rooms"]
    prefill.gets_abort("D0/tp1", room=8)
    assert prefill.state(8) == "Announced aborted"


@mock.patch.object(backlog, "UNOPENED_MAX", 1)
def test_late_pages_do_not_evict_their_own_abort():
    prefill = Prefill()
    prefill.gets_abort()
    prefill.gets_metadata(nbytes=backlog.UNOPENED_BYTES)
    assert prefill.state() == "Announced aborted"


# -- the bootstrap server


def registered(**config):
    prefill = Prefill(**config)
    prefill.rank.registrar.register("Started")
    assert not prefill.rank.can_serve()
    prefill.answer()
    return prefill


def test_a_rank_cannot_serve_while_its_server_is_down():
    prefill = registered()
    watch = ServerWatch(prefill.rank, "P0")
    health = []
    for status in ("refused", "refused", 200):
        watch.answered(status, 0)
        health.append(prefill.rank.can_serve())
    assert health == [True, False, True]


def test_a_rank_that_is_not_listed_registers_once_and_then_repeats_its_dp_ranks():
    prefill = registered(**LOOKUP)
    prefill.admit()
    prefill.answer()
    watch = ServerWatch(prefill.rank, "P0")
    for _ in range(2):
        watch.answered(404, 0)
    for route in ("PUT /route", "POST /register_dp_rank"):
        assert [each.route for each in prefill.http] == [route]
        prefill.answer()


def test_a_stopped_rank_registers_nothing_again():
    prefill = registered(**LOOKUP)
    prefill.admit()
    prefill.answer()
    prefill.rank.stop_loop("a bug")
    prefill.rank.registrar.register("ServerRestarted")
    prefill.wait(1000)
    assert prefill.http == []
    assert prefill.rank.kept()["untold"] == 1


def test_a_rank_can_unregister_without_a_drain():
    prefill = registered()
    prefill.serve()
    prefill.rank.registrar.register("LeaveRequested")
    prefill.answer()
    assert prefill.rank.registrar.state == "Left"
    assert prefill.take_sent() == []


def test_a_dp_rank_is_refreshed_until_one_rank_of_decode_has_published():
    prefill = Prefill(**LOOKUP)
    prefill.admit()
    prefill.answer()
    prefill.gets_metadata("D0/tp0")
    prefill.wait(3)
    prefill.admit(room=8)
    prefill.answer()
    prefill.wait(6)
    assert [each.detail for each in prefill.http] == [(8, 0)]


def test_a_refresh_adds_no_load_to_a_server_that_fails():
    prefill = Prefill(**LOOKUP)
    prefill.admit()
    prefill.answer()
    prefill.wait(3.5)
    prefill.admit(room=8)
    prefill.answer(503)
    prefill.wait(0.9)
    assert prefill.http == []
    prefill.wait(0.2)
    prefill.answer()
    assert prefill.http == []


def test_an_illegal_admission_registers_no_dp_rank():
    prefill = Prefill(**LOOKUP)
    for _ in range(2):
        prefill.admit(attempt=0)
    assert prefill.state() == "Failed illegal_fact"
    assert len(prefill.http) == 1


def test_a_failed_registration_is_not_repeated_once_decode_has_the_request():
    prefill = Prefill(**LOOKUP)
    prefill.start()
    prefill.answer(503)
    prefill.wait(2)
    assert prefill.http == []


def test_a_retry_ends_the_listing_of_the_attempt_before():
    prefill = Prefill(**LOOKUP)
    prefill.admit()
    prefill.answer()
    prefill.give_up()
    assert prefill.rank.kept()["untold"] == 1
    prefill.admit()
    assert prefill.rank.kept()["untold"] == 0


@pytest.mark.parametrize(("late_search", "calls"), [("yes", 1), ("no", 0)])
def test_a_request_that_a_drain_rejects_is_listed_for_a_late_search(late_search, calls):
    prefill = Prefill(profile_with(late_search=late_search), **LOOKUP)
    prefill.rank.drain()
    entry = prefill.admit()
    assert len(prefill.http) == calls
    assert prefill.rank.cause_of(entry.incarnation) == "endpoint_draining"


@pytest.mark.parametrize("arrives", [Prefill.gets_metadata, Prefill.gets_keep_alive])
@pytest.mark.parametrize(("is_admitted", "sent_count"), [(False, 1), (True, 0)])
def test_a_conflict_is_not_relayed_for_a_request_that_has_come_during_the_query(
    arrives, is_admitted, sent_count
):
    prefill = Prefill(sizes=Sizes(dp=2), dp=1)
    arrives(prefill)
    prefill.wait(1)
    if is_admitted:
        prefill.admit()
    queried_rooms = prefill.http[0].detail[0]
    prefill.answer(200, dict.fromkeys(queried_rooms, 0))
    sent = prefill.take_sent()
    assert len(sent) == sent_count
    assert all("dp_conflict" in message for message in sent)


def test_a_conflict_is_not_relayed_for_a_room_that_was_evicted_during_the_query():
    prefill = Prefill(sizes=Sizes(dp=2), dp=1)
    prefill.gets_metadata()
    prefill.gets_keep_alive(room=9, has_published=True)
    prefill.wait(1)
    (key,), _ = prefill.http[0].detail  # a published request is checked only through its metadata
    prefill.rank.deliver("RoomEvicted", OWN)
    prefill.answer(200, {key: 0})
    assert prefill.take_sent() == []


def test_a_misrouted_request_that_meets_its_own_tombstone_is_only_rejected():
    prefill = Prefill(sizes=Sizes(dp=2), dp=0, follows_room=True)
    prefill.admit(room=7, attempt=0)
    prefill.rank.release((7, 0))
    again = prefill.admit(room=7, attempt=0)
    assert again.rejected == "room_in_use"
    assert prefill.emitted(IllegalFactRaised) == []
