"""The caches and reductions of the state machines save the work that they are meant to save."""

from unittest import mock

import pytest
from tools.mutation.mutants import scenario

from kvpoll.sim.simulator.run import Run
from kvpoll.spec import trace
from kvpoll.spec.protocol import load
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import awaits_prefill
from kvpoll.statemachine.machine import Machine, Room, RoomMachine
from kvpoll.statemachine.states import Attempt, Local, Peer

REFERENCE = load().profile("reference")
OWN = Incarnation(7, 0, 0)


FIELDS = ["expected", "arrived", "outstanding", "last", "asked"]


@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize(
    ("poll", "contacted", "forgotten"),
    [
        ("Retired", 1, FIELDS),
        ("Failed", 1, ["arrived"]),
        ("Failed", 0, []),
        ("WaitingForInput", 1, []),
    ],
)
def test_the_explorer_forgets_only_what_an_ended_room_never_reads(
    field, poll, contacted, forgotten
):
    bare = Room(OWN, Local(poll, contacted=contacted))
    room = Room(OWN, bare.local._replace(**{field: 1}))
    expected = bare if field in forgotten else room
    assert RoomMachine("receiver", REFERENCE).remembered(room) == expected

    # Without attempt numbers the next request inherits the room's fields.
    by_room = load().changed(REFERENCE, (), {"identity": "room"})
    assert RoomMachine("receiver", by_room).remembered(room) == room


def test_a_step_that_was_taken_before_reads_no_row():
    peer = Machine("peer", REFERENCE)
    attempt = Machine("attempt", REFERENCE)
    sender = RoomMachine("sender", REFERENCE)

    def steps():
        for number in (1, 2):
            yield peer.step(Peer(), "ProbeAnswered", number)
            yield attempt.decide(Attempt(rivals=number), "RequestOpened", object())
            yield sender.take(Room(OWN, Local()), "RequestOpened", OWN, number)

    first = list(steps())
    with mock.patch.object(Machine, "_apply", side_effect=AssertionError):
        assert list(steps()) == first


def test_prefills_answer_is_sent_only_to_a_router_that_uses_it():
    assert awaits_prefill(load().profile("reference+router-waits-for-both-legs"))
    assert not awaits_prefill(REFERENCE)


def test_no_event_of_a_request_is_built_without_a_subscriber():
    with mock.patch.object(trace.Stream, "emit") as emit:
        assert Run(load(), scenario("one request"), REFERENCE, check=False)().succeeded
    built = {type(each.args[0]) for each in emit.call_args_list}
    assert built
    assert not built & {trace.Stepped, trace.Addressed, trace.Reserved, trace.Released}
