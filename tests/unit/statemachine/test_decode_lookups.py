"""A decode rank's lookups: for live, failed and rejected requests, and for a successor."""

from unittest import mock

import pytest
from support.lone_rank import OWN, Decode, profile_with

from kvpoll.spec.trace import Stalled
from kvpoll.statemachine.decisions import MISMATCH
from kvpoll.statemachine.decode.finder import QUICK_PER_S
from kvpoll.statemachine.hosting.probes import ServerWatch
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.host import Listing, Problem
from kvpoll.statemachine.ranks.timers import SLICE

LOOKUP = {"prefill": Sizes(dp=2), "by_room": False}


def asked(decode):
    """List the subjects of the open calls: "topology", a rank's name, or (room, attempt) pairs."""
    subjects = []
    for call in decode.http:
        if "POST" in call.route:
            subjects.append(list(call.detail[0]))
        else:
            subjects.append(call.detail or "topology")
    return subjects


def looking_up(subject, profile=None):
    """A rank whose request waits for the "topology" or an "endpoint"."""
    decode = Decode(profile)
    decode.admit()
    if subject == "endpoint":
        decode.answer()
    return decode


def answer_in_vain(decode, seconds):
    for _ in range(seconds):
        while decode.http:
            decode.answer(503)
        decode.wait(1)


def test_a_second_request_needs_no_lookup():
    decode = Decode()
    decode.set_up()
    decode.path_to = mock.Mock()
    decode.admit(room=8)
    assert decode.state(8) == "WaitingForInput"
    assert decode.http == []
    assert decode.path_to.called is False


def test_a_named_dp_rank_is_ignored_if_prefill_has_only_one():
    decode = Decode()
    decode.set_up(dp=3)
    assert decode.state() == "WaitingForInput"


@pytest.mark.parametrize(
    ("layers", "state"), [((), "WaitingForInput"), ((0,), "Failed layout_mismatch")]
)
def test_layers_are_compared_if_prefill_lists_them(layers, state):
    decode = Decode(layers=(0, 1))
    decode.admit()
    decode.answer_routes(layers=layers)
    assert decode.state() == state


@pytest.mark.parametrize(("retry", "calls"), [("yes", 1), ("no", 2)])
def test_requests_share_the_lookup_of_an_endpoint(retry, calls):
    decode = looking_up("endpoint", profile_with(endpoint_retry=retry))
    decode.admit(room=8)
    assert asked(decode) == ["P0"] * calls


def test_a_later_answer_replaces_a_cached_route():
    decode = looking_up("endpoint", profile_with(endpoint_retry="no"))
    decode.admit(room=8)
    decode.rank.peers.meet("P0", Listing(0, ""))
    decode.rank.peers.meet("P0", Listing(1, "there"))
    decode.answer(200, {"P0": Listing(0)})
    decode.answer(200, {"P0": Listing(1, "there")})
    decode.rank.publish((8, 0), (1,))
    _, metadata = decode.sent[-1]
    assert metadata.addressed.epoch == 1


def test_a_server_that_has_lost_a_rank_is_asked_for_its_topology_again():
    decode = looking_up("endpoint")
    decode.answer(404)
    decode.admit(room=8)
    assert asked(decode) == ["topology"]


@pytest.mark.parametrize(
    ("cache", "state"), [("by_epoch", "Bootstrapping"), ("by_address", "WaitingForInput")]
)
def test_a_listed_instance_that_has_ended_is_waited_out_whatever_its_problem_was(cache, state):
    decode = looking_up("endpoint", profile_with(route_cache=cache))
    decode.rank.peers.meet("P0", Listing(0, problem=Problem("too old", "incompatible")))
    decode.rank.peers.ended("P0", 0)
    decode.answer_routes()
    assert decode.state() == state


@pytest.mark.parametrize("subject", ["topology", "endpoint"])
@pytest.mark.parametrize("is_aborted", [False, True])
def test_a_lookup_that_no_request_needs_ends_with_its_next_answer(subject, is_aborted):
    decode = looking_up(subject, profile_with(late_search="no"))
    answer_in_vain(decode, 39)
    if is_aborted:
        decode.give_up()
    decode.answer(503)
    assert decode.rank.kept()["searches"] == 0


@pytest.mark.parametrize("subject", ["topology", "endpoint"])
def test_a_failed_lookup_is_reported_once_and_goes_on_without_counting(subject):
    decode = looking_up(subject)
    decode.setup_finished = mock.Mock()
    answer_in_vain(decode, 40)
    assert decode.state().startswith("Failed")
    assert decode.setup_finished.call_count == 1
    answer_in_vain(decode, 3)
    assert [each.repeat for each in decode.http] == [1]
    assert decode.setup_finished.call_count == 1


@pytest.mark.parametrize(("late_search", "status"), [("yes", 503), ("no", MISMATCH)])
def test_an_aborted_request_is_not_counted_as_a_failed_lookup(late_search, status):
    decode = looking_up("topology", profile_with(late_search=late_search))
    answer_in_vain(decode, 39)
    decode.give_up()
    decode.answer(status)
    assert "setup_failed" not in decode.marks


def test_a_stopped_rank_ignores_an_answer():
    decode = looking_up("topology", profile_with(http_calls="blocking"))
    decode.rank.stop_loop("a bug")
    decode.answer(MISMATCH)
    assert decode.state() == "Bootstrapping"
    assert decode.emitted(Stalled) == []


def test_a_blocking_scheduler_waits_for_its_last_call_and_never_for_a_query():
    decode = Decode(profile_with(http_calls="blocking"), **LOOKUP)
    resume = mock.Mock()
    assert not decode.rank.finder.defer_if_blocked(resume)
    decode.admit()
    decode.admit(room=8, engine="P1")
    decode.answer()
    decode.wait(0)
    assert not resume.called
    assert decode.rank.finder.defer_if_blocked(resume)
    decode.answer()
    decode.wait(0)
    assert resume.call_count == 1
    assert not decode.rank.finder.defer_if_blocked(resume)


def test_the_lookup_of_an_attempt_ends_when_a_retry_takes_its_room():
    decode = Decode(**LOOKUP)
    decode.admit()
    decode.give_up()
    decode.set_up()
    assert asked(decode) == [[(7, 1)]]


@pytest.mark.parametrize(("quick_s", "quick_count"), [(0, 0), (0.01, QUICK_PER_S)])
def test_first_queries_are_repeated_quickly_up_to_a_limit_in_each_second(quick_s, quick_count):
    decode = Decode(profile_with(dp_query_quick_s=quick_s), **LOOKUP)
    for first_room in (10, 30):
        rooms = list(range(first_room, first_room + QUICK_PER_S + 1))
        repeated = []
        for room in rooms:
            decode.set_up(room)
            decode.answer(200, {})
            decode.wait(0.02)
            if decode.http:
                repeated.append(room)
            decode.http.clear()
        assert repeated == rooms[:quick_count]
        decode.wait(1.1)
        decode.http.clear()


# -- failed requests


@pytest.mark.parametrize(
    ("subject", "status", "state"),
    [("endpoint", 503, "Retired aborted"), ("topology", MISMATCH, "Absent")],
)
def test_a_tombstone_is_extended_only_while_its_lookup_runs(subject, status, state):
    decode = looking_up(subject)
    decode.give_up()
    decode.answer(status)
    decode.wait(21)
    assert decode.state() == state


def test_an_abort_that_waited_for_a_dp_rank_is_kept_for_prefills_later_timeout():
    decode = Decode(**LOOKUP)
    decode.set_up()
    decode.give_up()
    answer_in_vain(decode, 130)
    assert decode.rank.finder.is_asking("P0")
    decode.answer(200, {(7, 0): 0})
    decode.answer_routes()
    decode.wait(140)
    assert decode.take_sent() == ["P0/dp0 Abort aborted"]
    assert decode.state() == "Retired aborted"
    decode.wait(20)
    assert decode.state() == "Absent"


def test_other_requests_do_not_hide_a_repeated_query():
    decode = Decode(**LOOKUP)
    decode.set_up()
    assert not decode.rank.finder.is_querying("P0")
    answer_in_vain(decode, 1)
    decode.http.clear()
    decode.admit(room=8)
    decode.answer(200, {(8, 0): 0})
    assert decode.rank.finder.is_querying("P0")


def test_a_drain_waits_only_for_the_first_call_of_a_lookup():
    decode = looking_up("topology")
    decode.give_up()
    decode.rank.drain()
    assert not decode.rank.is_drained
    answer_in_vain(decode, 1)
    assert decode.http
    assert decode.rank.is_drained


# -- requests that find their room in use


def test_a_duplicate_asks_for_its_dp_rank_only_after_the_holder():
    decode = Decode(**LOOKUP)
    decode.set_up()
    decode.admit()
    assert asked(decode) == [[(7, 0)]]
    decode.answer(200, {(7, 0): 0})
    decode.answer_routes()
    decode.wait(0.3)
    assert asked(decode) == [[(7, 1)]]


def test_a_duplicate_stops_asking_when_the_next_answer_would_be_a_retrys():
    decode = Decode(**LOOKUP)
    decode.expose(dp=0)
    decode.admit()
    decode.gets_status()
    decode.rank.release(OWN.pair)
    for _ in range(4):
        decode.answer(200, {})
        decode.wait(0.22)
    decode.answer(200, {})
    decode.wait(0.22)
    assert decode.http == []
    assert decode.rank.kept()["untold"] == 0


def test_a_duplicate_is_aborted_as_soon_as_the_holder_is_known_to_be_elsewhere():
    decode = Decode()
    decode.set_up(room=8, engine="P1")
    decode.admit()
    decode.admit(engine="P1")
    assert decode.take_sent() == []
    decode.answer_routes()
    assert decode.take_sent() == ["P1 Abort room_in_use"]


def test_a_duplicate_is_forgotten_with_the_room_even_if_its_lookup_fails_in_a_later_slice():
    decode = Decode()
    decode.set_up()
    decode.admit(engine="P1")
    decode.rank.timers.spread(id, range(SLICE))  # uses up this slice of work
    decode.answer(MISMATCH)
    decode.give_up()
    decode.admit()
    decode.wait(0)
    assert decode.state() == "WaitingForInput"
    assert decode.rank.kept()["untold"] == 0


def test_a_duplicate_whose_prefill_cannot_be_found_is_dropped():
    decode = Decode()
    decode.set_up()
    decode.admit(engine="P1")
    decode.answer(MISMATCH)
    assert decode.rank.kept()["untold"] == 0
    assert "rival_aborted" not in decode.marks


def test_no_duplicate_is_looked_up_if_late_searches_are_off():
    decode = Decode(profile_with(late_search="no"))
    decode.set_up()
    decode.admit(engine="P1")
    assert decode.http == []


# -- successors


@pytest.mark.parametrize(
    ("epoch", "is_stopped", "is_found", "instance_count"),
    [(1, False, True, 2), (0, False, False, 1), (1, True, False, 1)],
)
def test_a_missed_heartbeat_makes_a_running_rank_ask_for_a_successor(
    epoch, is_stopped, is_found, instance_count
):
    decode = Decode()
    decode.expose()
    decode.miss("P0", times=1)
    decode.rank.stopped = is_stopped
    decode.answer(200, {"P0": Listing(epoch, "there")})
    assert ("successor_listed" in decode.marks) == is_found
    assert len(decode.rank.peers.instances()) == instance_count


def without_prefill():
    """A rank whose prefill has exited during a request."""
    decode = Decode()
    decode.expose()
    decode.rank.peers.ended("P0", 0)
    return decode


def test_each_instance_that_has_ended_has_one_search():
    decode = without_prefill()
    decode.http.clear()
    decode.rank.declare_dead("P0", 0)
    assert [each.epoch for each in decode.rank.successors.searches["P0"]] == [0]
    decode.admit(room=8)
    decode.answer_routes(epoch=1)
    decode.rank.peers.ended("P0", 1)
    assert [each.epoch for each in decode.rank.successors.searches["P0"]] == [0, 1]


def test_the_search_ends_when_a_successor_would_have_timed_the_request_out():
    decode = without_prefill()
    answer_in_vain(decode, 119)
    assert asked(decode) == ["P0"]
    answer_in_vain(decode, 3)
    assert asked(decode) == []


def test_a_stopped_rank_does_not_watch_a_successor():
    decode = without_prefill()
    decode.rank.stop_loop("a bug")
    decode.answer(200, {"P0": Listing(1)})
    assert decode.rank.peers.instances() == ()
    assert "successor_told" not in decode.marks


def test_a_known_successor_is_notified_without_a_search():
    decode = Decode()
    decode.expose()
    decode.rank.peers.meet("P0", Listing(1, "there"))
    decode.rank.peers.ended("P0", 0)
    to_successor = [message for _, message in decode.sent if message.addressed.epoch == 1]
    assert [message.cause for message in to_successor] == ["prefill_lost"]
    assert decode.http == []


@pytest.mark.parametrize(("epoch", "sent"), [(0, []), (1, ["P0 Abort aborted"])])
def test_an_acknowledged_abort_is_repeated_only_to_a_successor(epoch, sent):
    decode = Decode()
    decode.expose()
    decode.give_up()
    decode.gets_ack()
    decode.rank.peers.heard("P0", epoch)
    decode.take_sent()
    decode.rank.restored("P0")
    assert decode.take_sent() == sent


def test_a_server_that_does_not_list_a_decode_rank_is_healthy():
    decode = Decode()
    decode.expose()
    ServerWatch(decode.rank, "P0").answered(404, 0)
    assert decode.state() == "WaitingForInput"
