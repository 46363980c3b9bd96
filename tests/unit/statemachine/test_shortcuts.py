"""The caches and reductions of the state machines save the work that they are meant to save."""

from unittest import mock

import pytest

from kvpoll.sim.campaigns.mutants import scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec import trace
from kvpoll.spec.protocol import load
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import awaits_prefill
from kvpoll.statemachine.machine import Local, Machine, Room, RoomMachine
from kvpoll.statemachine.roles import Attempt, Peer

REFERENCE = load().profile("reference")
OWN = Incarnation(7, 0, 0)


@pytest.mark.parametrize("field", ["expected", "arrived", "outstanding", "last", "asked"])
def test_the_explorer_forgets_only_what_an_ended_room_never_reads(field):
    machine = RoomMachine("receiver", REFERENCE)
    inheriting = RoomMachine("receiver", load().changed(REFERENCE, (), {"identity": "room"}))
    for poll, contacted, is_forgotten in (
        ("Retired", 1, True),
        ("Failed", 1, field == "arrived"),
        ("Failed", 0, False),
        ("WaitingForInput", 1, False),
    ):
        bare = Room(OWN, Local(poll, contacted=contacted))
        room = Room(OWN, bare.local._replace(**{field: 1}))
        assert machine.remembered(room) == (bare if is_forgotten else room)
        assert inheriting.remembered(room) == room


def test_a_step_that_was_taken_before_reads_no_row():
    peer, attempt, sender = (
        Machine("peer", REFERENCE),
        Machine("attempt", REFERENCE),
        RoomMachine("sender", REFERENCE),
    )

    def steps():
        for number in (1, 2):
            yield peer.step(Peer(), "ProbeAnswered", number)
            yield attempt.decide(Attempt(rivals=number), "RequestOpened", object())
            yield sender.take(Room(OWN, Local()), "RequestOpened", OWN, number)

    first = list(steps())
    with mock.patch.object(Machine, "_apply", side_effect=AssertionError):
        assert list(steps()) == first


def test_prefills_answer_is_sent_only_to_a_router_that_uses_it():
    assert awaits_prefill(
        load().profile("reference+router-waits-for-both-legs")
    ) and not awaits_prefill(REFERENCE)


def test_no_event_of_a_request_is_built_without_a_subscriber():
    with mock.patch.object(trace.Stream, "emit") as emit:
        assert Run(load(), scenario("one request"), REFERENCE, check=False)().succeeded
    built = {type(each.args[0]) for each in emit.call_args_list}
    assert built and not built & {trace.Stepped, trace.Addressed, trace.Reserved, trace.Released}
