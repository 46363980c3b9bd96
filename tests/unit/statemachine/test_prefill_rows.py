"""Prefill's aux rows and the end of failed writes, on a host where the test ends each write."""

from __future__ import annotations

from typing import Any

from support.sim_stage import Stage, shape

from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.trace import HealthReported
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Destination


class Scene(Stage):
    """A prefill rank whose writes stay in flight.

    posted: room -> the object that is notified of the end of its write.
    settled: the peers whose failed writes were ended.
    """

    def __init__(self, rows: int) -> None:
        super().__init__(
            Topology(prefill=shape(rows=rows), decode=shape(count=2), proves_exit=False)
        )
        self.posted: dict[int, Any] = {}
        self.settled: list[str] = []
        world: Any = self.world
        world.post = lambda writer, own, *rest: self.posted.update({own.room: writer})
        world.settle_writes = lambda node, peer: self.settled.append(peer.name)
        world.send = lambda *message: None
        self.rank: Any = self.cluster().rank("P0")

    def send(self, target: str, room: int, row: int | None = 0, epoch: int = 0) -> None:
        own = Incarnation(room, 0, 0)
        self.rank.admit(own.pair)
        self.rank.receive(
            messages.Metadata(own, Destination(target, own._replace(epoch=epoch), 0, (room,), row))
        )
        self.rank.send(own.pair, (room,), True)

    def end(self, room: int, outcome: str) -> None:
        self.posted[room].write_ended(Incarnation(room, 0, 0), outcome)
        self.until(self.world.now + 0.01)

    def rows_in_use(self) -> int:
        return self.rank.kept()["aux_rows"]

    def waiting_writes(self) -> int:
        return self.rank.kept()["waiting_writes"]


def test_a_paused_peer_leaves_the_last_quarter_of_the_rows_to_the_others() -> None:
    scene = Scene(rows=8)
    for room in range(1, 21):
        scene.send("D0", room)
    assert scene.rows_in_use() == 6
    assert scene.waiting_writes() == 14
    scene.send("D1", 100)
    assert [writer.row for writer in scene.posted.values()] == [0, 1, 2, 3, 4, 5, 6]
    for room in (100, *range(1, 21)):
        scene.end(room, "completed")
        rows = [writer.row for writer in scene.rank.rows.in_use.values()]
        assert len(set(rows)) == len(rows)
        assert all(row < 8 for row in rows)
    assert [room for room in scene.posted if room != 100] == list(range(1, 21))
    assert scene.rows_in_use() == 0
    assert scene.waiting_writes() == 0
    assert scene.rank.is_quiet


def test_the_ranks_of_an_unreachable_tp_group_take_no_more_rows_than_one() -> None:
    scene = Scene(rows=8)
    for room in range(1, 21):
        scene.send(f"D0/dp0/tp{room % 4}", room)
    for room in range(21, 25):
        scene.send(f"D0/dp0/tp{room - 17}", room)
    scene.send("D0/dp1/tp0", 100)
    assert list(scene.posted) == [1, 2, 3, 4, 5, 6, 100]


def test_a_restarted_peer_does_not_wait_for_the_rows_of_its_predecessor() -> None:
    scene = Scene(rows=8)
    for room in range(1, 7):
        scene.send("D0", room)
    scene.send("D0", 100, epoch=1)
    assert list(scene.posted) == [1, 2, 3, 4, 5, 6, 100]


def test_a_write_that_waits_for_a_row_is_given_up_with_its_request() -> None:
    scene = Scene(rows=1)
    for room in (1, 2, 3):
        scene.send("D0", room)
    scene.rank.abort((2, 0), "client_left")
    scene.end(1, "completed")
    assert list(scene.posted) == [1, 3]
    assert (2, 0) not in scene.rank.held


def test_a_write_whose_row_another_rank_fills_takes_none() -> None:
    scene = Scene(rows=1)
    scene.send("D0", 1)
    scene.send("D0", 2, row=None)
    assert list(scene.posted) == [1, 2]
    assert scene.rows_in_use() == 1
    assert scene.waiting_writes() == 0


def test_a_rank_is_unhealthy_while_failed_writes_hold_all_its_rows() -> None:
    scene = Scene(rows=1)
    scene.send("D0", 1)
    scene.send("D1", 2)
    scene.end(1, "failed")
    assert list(scene.posted) == [1]
    assert not scene.of(HealthReported, node="P0")[-1].healthy
    scene.end(1, "settled")
    assert list(scene.posted) == [1, 2]
    assert scene.of(HealthReported, node="P0")[-1].healthy


def test_a_failed_write_is_over_when_its_target_has_ended_and_not_when_it_has_a_successor() -> None:
    scene = Scene(rows=1)
    scene.send("D0", 1)
    scene.end(1, "failed")
    scene.rank.peers.meet("D0", Listing(1))
    assert scene.rank.peers.find("D0", 0).is_replaced
    assert scene.settled == []
    scene.rank.peers.ended("D0", 0)
    assert scene.settled == ["D0"]


def test_a_write_that_fails_after_its_target_has_ended_is_over_too() -> None:
    scene = Scene(rows=1)
    scene.send("D0", 1)
    scene.rank.peers.ended("D0", 0)
    scene.settled.clear()
    scene.end(1, "failed")
    assert scene.settled == ["D0"]
