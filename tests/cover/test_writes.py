"""The writes of a prefill rank, with a transport that does what it is told: who gets an aux row, and who gives up."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from endpoint_stage import LAYOUT

from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.transports.interface import DONE, PENDING, Progress
from kvpoll.runtime.writes import Reach, Writes
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Destination


class Still:
    """Places nothing until ``progress`` says so."""

    def __init__(self) -> None:
        self.progress: dict[int, Progress] = {}
        self.left: list[str] = []

    def connect(self, descriptor: bytes, node: str, epoch: int) -> str:
        return node

    def post(self, peer: str, copies: Any, tag: Any) -> int:
        self.progress[len(self.progress)] = PENDING
        return len(self.progress) - 1

    def poll(self, handle: int) -> Progress:
        return self.progress[handle]

    def let_go(self, node: str) -> None:
        self.left.append(node)

    def abort(self, handle: int) -> None: ...
    def forget(self, handle: int) -> None: ...


class Stage:
    """Writes of last pages, and what became of each room."""

    def __init__(self) -> None:
        self.calls: list[Any] = []
        self.told: dict[int, list[str]] = {}
        loop = SimpleNamespace(soon=lambda *call: self.calls.append(call), post=lambda call: call())
        host: Any = SimpleNamespace(
            now=0.0, node="P0", loop=loop, wants=lambda kind: False, explain=lambda own, reason: None
        )
        self.transport: Any = Still()
        self.writes = Writes(host, KVPool.on_host(LAYOUT), self.transport)
        self.writes.rank = SimpleNamespace(
            unique_index=0, write_ended=lambda own, outcome: self.told.setdefault(own.room, []).append(outcome)
        )

    def send(self, node: str, room: int, row: int | None = 0) -> None:
        memory = Reach(b"", LAYOUT.to_bytes(), 1)
        own = Incarnation(room, 0, 1)
        self.writes.post(own, Destination(node, own, 0, (1,), row, memory=memory), 0, 0, (1,), True)

    def settle(self, progress: Progress) -> None:
        """All that is under way ends so."""
        self.transport.progress = dict.fromkeys(self.transport.progress, progress)
        self.writes.wake()
        while self.calls:
            function, *arguments = self.calls.pop(0)
            function(*arguments)


@pytest.fixture
def stage() -> Stage:
    return Stage()


def test_a_peer_that_stands_still_leaves_rows_to_the_others(stage: Stage) -> None:
    """One stopped decode process with as many requests as there are aux rows stopped prefill for everybody."""
    for room in range(1, 21):
        stage.send("stopped", room)
    assert (len(stage.transport.progress), stage.writes.waiting) == (6, 14), "6 of the 8 rows"
    stage.send("healthy", 100)
    assert len(stage.transport.progress) == 7
    stage.settle(DONE)
    assert stage.told[100] == stage.told[1] == ["completed"]
    for _ in range(8):
        stage.settle(DONE)
    assert set(map(tuple, stage.told.values())) == {("completed",)} and not len(stage.writes)


def test_a_write_that_never_began_is_given_up_with_its_request(stage: Stage) -> None:
    """It was sent after all when a row came free, and decode kept its pages for so long."""
    for room in range(1, 9):
        stage.send("slow", room)
    stage.writes.abort((8, 0))
    assert stage.writes.waiting == 1
    for _ in range(4):
        stage.settle(DONE)
    assert stage.told[8] == ["failed", "settled"] and stage.told[7] == ["completed"]
    assert len(stage.transport.progress) == 7


def test_a_peer_is_let_go_when_nothing_is_written_to_it(stage: Stage) -> None:
    stage.send("slow", 1)
    stage.writes.forget("slow", 1)
    assert stage.transport.left == []
    stage.settle(Progress("failed", True, "its end"))
    stage.writes.forget("slow", 1)
    assert stage.transport.left == ["slow"] and stage.told[1] == ["failed", "settled"]


def test_nothing_is_kept_of_a_peer_whose_row_another_rank_fills() -> None:
    """Its name stayed for ever, and by default each decode process has a new one."""
    stage = Stage()
    stage.send("D", 1, row=None)
    stage.settle(DONE)
    assert stage.told == {1: ["completed"]} and not stage.writes._rows_used
