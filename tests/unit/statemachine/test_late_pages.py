"""Pages that decode may use again are never written, however late a message or a write is."""

import pytest
from support.lone_rank import DIGEST, PAGES, Decode, Prefill

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.groups import PageGroup, unmatched
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Goodbye

NUMBERED = {"publication": 41, "digest_bytes": 4}


def written_by_next_request(prefill):
    entry = prefill.admit()
    prefill.rank.send(entry.incarnation.pair, PAGES, True)
    return [write.destination.node for write in prefill.writes]


def test_decode_does_not_repeat_its_pages_to_a_writer_that_has_succeeded():
    """That writer's tombstone may have expired while decode waits for a slow sibling."""
    decode = Decode(prefill=Sizes(tp=2))
    decode.expose()
    decode.gets_status(bit=0)
    decode.rank.peers.restored("P0")
    assert decode.take_sent() == ["P0/tp1 Metadata"]


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize(("publication", "written"), [(41, []), (42, ["D0"])])
def test_a_late_copy_of_served_pages_is_not_given_to_the_next_request(
    retries, publication, written
):
    """New pages with the same attempt number are served: decode may have forgotten its count."""
    prefill = Prefill()
    for attempt in range(1 + retries):
        entry = prefill.start(attempt=attempt, publication=41 + 100 * attempt)
        prefill.end_write("completed")
        prefill.rank.release(entry.incarnation.pair)
    prefill.miss("D0", times=1)
    prefill.wait(151)
    assert prefill.state() == "Absent"

    prefill.gets_metadata(publication=publication)
    assert written_by_next_request(prefill) == written


def test_deferred_pages_go_with_the_acknowledgement_of_their_abort():
    prefill = Prefill()
    prefill.gets_abort("D0")
    prefill.wait(20)
    prefill.gets_metadata("D1", **NUMBERED)
    assert prefill.rank.inbox.backlog.early_count == 1
    prefill.wait(120)
    prefill.gets_abort("D1")
    assert prefill.take_sent()[-1] == "D1 AbortAck"

    prefill.wait(141)
    assert written_by_next_request(prefill) == []


@pytest.mark.parametrize("has_retry", [False, True])
@pytest.mark.parametrize("is_acknowledged", [False, True])
def test_a_failed_attempt_is_not_repeated(has_retry, is_acknowledged):
    """Its bytes, or a second acknowledgement of its abort, would pass for the new request's."""
    decode = Decode()
    decode.refuse = lambda node, own: not is_acknowledged
    decode.expose(attempt=0)
    decode.give_up()
    if is_acknowledged:
        decode.gets_ack()
    decode.wait(1)
    if has_retry:
        decode.expose(attempt=1)
        decode.gets_status(own=Incarnation(7, 1, 0))
        decode.rank.release((7, 1))
    decode.wait(200)
    assert decode.state() == "Absent"
    assert decode.set_up(attempt=0).rejected == "room_in_use"
    assert decode.set_up(attempt=2).rejected is None


@pytest.mark.parametrize(
    ("assumed", "state"),
    [
        (Sizes(tp=2), "WaitingForInput"),
        (Sizes(tp=2, dp=4), "WaitingForInput"),
        (Sizes(), "Bootstrapping"),
        (Sizes(tp=2, pp=2), "Bootstrapping"),
    ],
)
def test_pages_are_refused_if_decode_would_wait_for_other_writers(assumed, state):
    prefill = Prefill(sizes=Sizes(tp=2))
    prefill.admit()
    prefill.gets_metadata(writer_sizes=assumed, **NUMBERED)
    assert prefill.state() == state
    refusals = [line for line in prefill.take_sent() if "Failed prefill_lost" in line]
    assert len(refusals) == (state == "Bootstrapping")


@pytest.mark.parametrize("is_heard_first", [False, True])
def test_a_successor_has_the_layers_that_it_has_registered(is_heard_first):
    decode = Decode(prefill=Sizes(pp=2), layers=(0, 1, 2, 3))

    def list_stages(epoch, layers):
        while decode.http:
            node = decode.http[0].detail
            decode.answer(200, node and {node: Listing(epoch, layers=layers[int(node[-1])])})

    decode.admit(room=1)
    list_stages(0, [(0, 1), (2, 3)])
    for route in decode.rank.routes[1, 0]:
        if is_heard_first:
            decode.rank.peers.heard(route.node, 1)
        else:
            decode.rank.peers.ended(route.node, 0)
    decode.admit()
    list_stages(1, [(0, 1), (2,)])
    assert decode.state() == "Failed layout_mismatch"


def test_a_request_takes_no_more_destinations_than_its_decode_has():
    """The extra rank would be written to without a grant, or after a Goodbye."""
    prefill = Prefill()
    prefill.admit()
    prefill.gets_metadata("D0/tp0", siblings=1, publication=41)
    prefill.gets_metadata("D1/tp1", siblings=1, publication=42)
    prefill.rank.send((7, 0), PAGES, True)
    assert [write.destination.node for write in prefill.writes] == ["D0/tp0"]
    assert prefill.take_sent() == ["D1/tp1 Status Failed room_in_use"]


def test_pages_are_published_for_the_topology_in_which_their_prefill_was_found():
    decode = Decode(sizes=Sizes(tp=2))
    decode.set_up()
    decode.rank.rerouted("P0")
    decode.restart_prefill(Sizes(tp=2))
    decode.admit(room=8)
    decode.answer_routes(epoch=1)
    decode.sent.clear()

    decode.rank.publish((7, 0), PAGES)
    assert [(to, message.destination.siblings) for to, message in decode.sent] == [("P0", 2)]


@pytest.mark.parametrize(
    ("first_digest", "state"), [(DIGEST, "Success"), (b"", "Failed room_ambiguous")]
)
def test_each_stage_must_confirm_the_prompt(first_digest, state):
    """Even in a room's first use, a stage may be of another instance, or have forgotten a use."""
    decode = Decode(prefill=Sizes(pp=2))
    decode.expose()
    decode.gets_status(bit=1)
    decode.gets_status(bit=0, digest=first_digest)
    assert decode.state() == state


def test_served_pages_are_refused_after_a_pause_in_which_no_heartbeat_was_missed():
    prefill = Prefill()
    entry = prefill.start(publication=41)
    prefill.end_write("completed")
    prefill.rank.release(entry.incarnation.pair)
    prefill.wait(151)

    prefill.gets_metadata(publication=41)
    assert written_by_next_request(prefill) == []


def test_served_pages_do_not_join_a_sibling_that_has_published_again():
    prefill = Prefill()
    prefill.admit()
    prefill.gets_metadata("D0/tp0", publication=41)
    prefill.gets_metadata("D0/tp1", publication=51)
    prefill.rank.send((7, 0), PAGES, True)
    prefill.end_write("completed")
    prefill.end_write("completed")
    prefill.rank.release((7, 0))
    prefill.miss("D0/tp0", times=1)
    prefill.wait(320)

    prefill.admit()
    prefill.gets_metadata("D0/tp1", publication=52)
    prefill.gets_metadata("D0/tp0", publication=41)
    assert prefill.state() == "Bootstrapping"
    prefill.gets_metadata("D0/tp0", publication=42)
    assert prefill.state() == "WaitingForInput"


def test_deferred_pages_go_with_an_abort_that_is_held_for_a_failover():
    prefill = Prefill()
    served = prefill.start(publication=1)
    rival = prefill.admit()
    prefill.rank.release(rival.incarnation.pair)
    prefill.end_write("completed")
    prefill.rank.release(served.incarnation.pair)
    prefill.wait(149.5)
    prefill.gets_abort("D1/tp0", cause="endpoint_draining")
    prefill.gets_metadata("D1/tp1", publication=41)
    prefill.gets_abort("D1/tp1", cause="endpoint_draining")
    prefill.wait(5)
    assert "D1/tp1 AbortAck" in prefill.take_sent()

    prefill.gets_metadata("D2/tp0", publication=51)
    assert written_by_next_request(prefill) == []


def test_a_draining_prefill_sends_no_goodbye_to_a_rank_that_it_will_write_to():
    prefill = Prefill()
    prefill.admit()
    prefill.rank.drain()
    prefill.gets_metadata(publication=41)
    assert prefill.take_sent() == ["D0 Leaving"]


def test_the_end_of_a_rank_that_is_known_by_its_engines_name_is_not_that_of_its_siblings():
    """Decode keeps that name for rank 0 of an engine that had one rank before a restart."""
    decode = Decode(prefill=Sizes(tp=2))
    decode.expose()
    decode.rank.receive(Goodbye(Incarnation(0, 0, 0), "P0", sender_epoch=0))
    assert (decode.state(), decode.freed) == ("WaitingForInput", [])

    decode.rank.peers.engine_ended("P0", 0)
    assert (decode.state(), decode.freed) == ("Failed prefill_lost", list(PAGES))


def test_an_engine_at_anothers_former_address_is_not_taken_for_that_one():
    """Restart counts make good epochs, and two engines can have the same."""
    peers = Decode().rank.peers
    peers.listed("service", Listing(1, own_name="10.0.0.1:8998"))
    peers.listed("service", Listing(2, own_name="10.0.0.2:8998"))
    assert peers.names_of_instance("10.0.0.1:8998", 1) == ("service",)
    assert peers.names_of_instance("10.0.0.2:8998", 2) == ("service",)
    assert peers.names_of_instance("10.0.0.1:8998", 2) == ()

    peers.listed("10.0.0.3:8998", Listing(1, own_name="another"))
    assert peers.names_of_instance("10.0.0.3:8998", 1) == ()


@pytest.mark.parametrize(
    ("layers", "state"),
    [
        ([(0, 1), (0, 1)], "WaitingForInput"),
        ([(0,), (0,)], "WaitingForInput"),
        ([(0, 1), (0,)], "Failed layout_mismatch"),
    ],
)
def test_an_optional_layer_is_written_by_all_tp_ranks_or_none(layers, state):
    """A lookup during a restart can find ranks of two instances."""
    group = PageGroup("", 0, 64, layers=(0, 1), optional_layers=(1,))
    decode = Decode(prefill=Sizes(tp=2), groups=(group,))
    decode.admit()
    while decode.http:
        node = decode.http[0].detail
        decode.answer(200, node and {node: Listing(0, layers=layers[int(node[-1])])})
    assert decode.state() == state


def test_an_optional_layer_that_decode_has_in_another_group_is_refused():
    prefill = [PageGroup("main", 0, 8, layers=(0, 1), optional_layers=(1,))]
    main = PageGroup("main", 0, 8, layers=(0,))
    draft = PageGroup("draft", 8, 8, layers=(1,), optional=True)
    assert "in another group" in unmatched(prefill, [main, draft], is_only_stage=True)
    assert unmatched(prefill, [main, draft._replace(layers=(2,))], is_only_stage=True) is None


def test_the_number_of_a_rejected_request_whose_abort_was_sent_is_not_given_again():
    """The acknowledgement may lag for longer than the room's count lasts."""
    decode = Decode()
    decode.expose()
    rejected = decode.set_up()
    decode.rank.release(rejected.incarnation.pair)
    decode.give_up()
    assert "P0 Abort room_in_use" in decode.take_sent()
    decode.gets_ack()
    decode.wait(600)
    assert decode.admit().incarnation.attempt > rejected.incarnation.attempt


def test_a_rejected_request_is_also_remembered_if_its_abort_is_sent_at_once():
    decode = Decode()
    decode.expose()
    decode.gets_status()
    rejected = decode.admit()
    assert decode.take_sent() == ["P0 Abort room_in_use"]
    assert rejected.incarnation in decode.rank.failed
