"""What decode says of the next attempt at a room, while prefill has not cleared the last one."""

from __future__ import annotations

from support.sim_stage import A, Stage

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill.backlog import EARLY_MAX
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.host import Destination

NEXT = Incarnation(A.room, 1, 0)


def publish(rank: object, who: Incarnation) -> None:
    rank.receive(messages.Metadata(who, Destination("D0", who, 0, (1, 2), 0)))


def test_it_waits_until_the_room_is_over_and_is_not_lost() -> None:
    """It used to be dropped: both sides waited for their timers, 120 s under reference."""
    stage = Stage()
    rank = stage.cluster().rank("P0")
    rank.deliver("RequestOpened", A, 1)
    publish(rank, NEXT)
    assert (rank.rooms[A.room].incarnation, rank.rooms[A.room].local.poll) == (A, "Bootstrapping")
    assert rank.decodes.destinations == {}
    rank.deliver("AbortRequested", A, "client_left")
    rank.deliver("Cleared", A)
    stage.until(1.1)
    assert (rank.rooms[A.room].incarnation, rank.rooms[A.room].local.poll) == (NEXT, "Announced")
    rank.deliver("RequestOpened", NEXT, 1)
    assert rank.rooms[A.room].local.poll == "WaitingForInput"
    assert stage.world.marks["attempt_ahead"] == 1


def test_what_a_stranger_says_of_attempts_to_come_is_bounded() -> None:
    rank = Stage().cluster().rank("P0")
    rank.deliver("RequestOpened", A, 1)
    for attempt in range(1, EARLY_MAX + 10):
        publish(rank, Incarnation(A.room, attempt, 0))
    assert sum(map(len, rank.inbox.backlog.early.values())) == EARLY_MAX


def test_under_bare_room_numbers_there_is_no_next_attempt() -> None:
    rank = Stage(profile="sglang-0.5.23").cluster().rank("P0")
    rank.deliver("RequestOpened", A, 1)
    publish(rank, NEXT)
    assert rank.rooms[A.room].local.poll == "WaitingForInput"


def test_no_use_is_remembered_of_what_was_meant_for_another_life() -> None:
    """It made no room, with whose end it would have been forgotten."""
    rank = Stage().cluster().rank("P0")
    publish(rank, A._replace(epoch=9))
    assert not rank.rooms and rank.kept()["room_numbers"] == 0


def test_a_room_takes_the_ranks_of_one_group_each_place_once() -> None:
    """Ranks that were given no name call their engine differently, as those of vLLM do."""
    stage = Stage()
    rank, refused = stage.cluster().rank("P0"), []
    stage.world.send = lambda node, to, message: refused.append((to, message.cause))
    # these engines are not in the simulated cluster
    stage.world.watch_peer = lambda node, peer: None
    rank.deliver("RequestOpened", A, 2)
    for node in ("a/dp0/tp0", "a/dp1/tp1", "c/dp0/tp0", "b/dp0/tp1", "a/dp0/tp0"):
        rank.receive(messages.Metadata(A, Destination(node, A, int(node[-1]), (1, 2), 0, 2)))
    assert [each.node for each in rank.decodes.destinations[A.pair].values()] == [
        "a/dp0/tp0",
        "b/dp0/tp1",
    ]
    assert refused == [("a/dp1/tp1", "room_in_use"), ("c/dp0/tp0", "room_in_use")]


def test_the_abort_of_a_later_attempt_is_acknowledged_at_once_and_its_pages_are_never_used() -> (
    None
):
    """Decode's pages were quarantined for as long as the earlier attempt ran."""
    stage = Stage()
    rank, sent = stage.cluster().rank("P0"), []
    stage.world.send = lambda node, to, message: sent.append(message)
    rank.deliver("RequestOpened", A, 1)
    publish(rank, NEXT)
    rank.receive(messages.Abort(NEXT, 0, "D0", NEXT, "client_left"))
    assert (
        sent == [messages.AbortAck(NEXT, 0, 0)] and rank.rooms[A.room].local.poll == "Bootstrapping"
    )
    rank.deliver("AbortRequested", A, "prefill_abort")
    rank.deliver("Cleared", A)
    stage.until(1.1)
    rank.deliver("RequestOpened", NEXT, 1)
    assert rank.rooms[A.room].local.cause == "client_left" and not rank.decodes.of(NEXT)
