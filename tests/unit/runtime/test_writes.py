"""The writes of a prefill rank, with a transport that does what it is told."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from support.endpoint_stage import LAYOUT

from kvpoll.runtime.hosting.writes import Reach, Writes
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.transports.interface import PENDING, Progress
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.messages import Destination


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
            now=0.0,
            node="P0",
            loop=loop,
            rank=None,
            wants=lambda kind: False,
            explain=lambda own, reason: None,
        )
        self.transport: Any = Still()
        self.writes = Writes(host, KVPool.on_host(LAYOUT), self.transport)
        self.writer: Any = SimpleNamespace(
            write_ended=lambda own, outcome: self.told.setdefault(own.room, []).append(outcome)
        )

    def send(self, node: str, room: int) -> None:
        memory = Reach(b"", LAYOUT.to_bytes(), node, 1)
        own = Incarnation(room, 0, 1)
        self.writes.post(
            self.writer, own, Destination(node, own, 0, (1,), None, memory=memory), 0, 0, (1,), True
        )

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


def test_a_peer_is_let_go_when_nothing_is_written_to_it(stage: Stage) -> None:
    stage.send("slow", 1)
    stage.writes.forget("slow", 1)
    assert stage.transport.left == []
    stage.settle(Progress("failed", True, "its end"))
    assert stage.transport.left == ["slow"] and stage.told[1] == ["failed", "settled"]


def test_only_failed_writes_to_that_instance_are_settled_on_request(stage: Stage) -> None:
    stage.send("gone", 1)
    stage.send("other", 2)
    stage.settle(Progress("failed", False, "broken off"))
    stage.send("gone", 3)
    stage.writes.settle("gone", 2)
    assert stage.told == {1: ["failed"], 2: ["failed"]}
    stage.writes.settle("gone", 1)
    assert stage.told == {1: ["failed", "settled"], 2: ["failed"]} and len(stage.writes) == 2
