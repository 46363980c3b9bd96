"""Decode's messages for the next attempt at a room, while prefill has not cleared the last one."""

from __future__ import annotations

from support.sim_stage import A, Stage

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill.backlog import EARLY_MAX
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.messages import Destination

NEXT = Incarnation(A.room, 1, 0)


def publish(rank: object, who: Incarnation) -> None:
    rank.receive(messages.Metadata(who, Destination("D0", who, 0, (1, 2), 0)))


def test_metadata_of_the_next_attempt_waits_until_the_room_is_cleared() -> None:
    """If it were dropped, both sides would wait for their timeouts."""
    stage = Stage()
    rank = stage.cluster().rank("P0")
    rank.deliver("RequestOpened", A, 1)
    publish(rank, NEXT)
    assert rank.rooms[A.room].incarnation == A
    assert rank.rooms[A.room].local.poll == "Bootstrapping"
    assert rank.decodes.destinations == {}
    rank.deliver("AbortRequested", A, "client_left")
    rank.deliver("Cleared", A)
    stage.until(1.1)
    assert rank.rooms[A.room].incarnation == NEXT
    assert rank.rooms[A.room].local.poll == "Announced"
    rank.deliver("RequestOpened", NEXT, 1)
    assert rank.rooms[A.room].local.poll == "WaitingForInput"
    assert stage.world.marks["attempt_ahead"] == 1


def test_the_backlog_of_later_attempts_is_bounded() -> None:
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


def test_metadata_for_another_epoch_leaves_nothing_behind() -> None:
    """It creates no room, so nothing would ever delete a record of it."""
    rank = Stage().cluster().rank("P0")
    publish(rank, A._replace(epoch=9))
    assert not rank.rooms
    assert rank.kept()["room_numbers"] == 0


def test_a_room_takes_the_ranks_of_one_group_each_place_once() -> None:
    """Ranks that were given no name call their engine differently, as those of vLLM do."""
    stage = Stage()
    rank = stage.cluster().rank("P0")
    refused = []
    stage.world.send = lambda node, to, message: refused.append((to, message.cause))
    # these engines are not in the simulated cluster
    stage.world.watch_peer = lambda node, peer: None
    rank.deliver("RequestOpened", A, 2)
    for node in ("a/dp0/tp0", "a/dp1/tp1", "c/dp0/tp0", "b/dp0/tp1", "a/dp0/tp0"):
        rank.receive(messages.Metadata(A, Destination(node, A, int(node[-1]), (1, 2), 0, 2)))
    accepted = [each.node for each in rank.decodes.destinations[A.pair].values()]
    assert accepted == ["a/dp0/tp0", "b/dp0/tp1"]
    assert refused == [("a/dp1/tp1", "room_in_use"), ("c/dp0/tp0", "room_in_use")]


def test_the_abort_of_a_later_attempt_is_acknowledged_at_once_and_withdraws_its_pages() -> None:
    """Otherwise decode's pages would stay quarantined for as long as the earlier attempt runs."""
    stage = Stage()
    rank = stage.cluster().rank("P0")
    sent = []
    stage.world.send = lambda node, to, message: sent.append(message)
    rank.deliver("RequestOpened", A, 1)
    publish(rank, NEXT)
    rank.receive(messages.Abort(NEXT, 0, "D0", NEXT, "client_left"))
    assert sent == [messages.AbortAck(NEXT, 0, "P0", 0)]
    assert rank.rooms[A.room].local.poll == "Bootstrapping"
    rank.deliver("AbortRequested", A, "prefill_abort")
    rank.deliver("Cleared", A)
    stage.until(1.1)
    rank.deliver("RequestOpened", NEXT, 1)
    assert rank.rooms[A.room].local.cause == "client_left"
    assert not rank.decodes.of(NEXT)
