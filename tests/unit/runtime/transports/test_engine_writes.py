"""What counts as done, failed and drained, whatever an engine says or does not say.

The engine here is a script: each test decides when a part lands, is refused or breaks off, which a
real engine would decide by itself (``tests/integration/test_engine_stories.py`` has those).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from support.waiting import LIMIT_S, until

from kvpoll.runtime.transports.agents.engine import LibraryPeer, LibraryTransport
from kvpoll.runtime.transports.interface import DONE, PENDING, Progress, Tag
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused
from kvpoll.spec.vocabulary import Incarnation

ROOM = Incarnation(7, 0, 0)
TAG = Tag(ROOM, 1)


class Engine:
    """An engine whose parts are words: "lands", "stays" (until told), "refused", "broken", "breaks"
    (later), "stuck".
    """

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.landed_now: set[str] = set()
        self.free = threading.Event()
        self.closed = threading.Event()

    def begin(self, part: Any, tag: Tag) -> str:
        self.begun.append(part)
        word: str = part.partition(" ")[0]
        if word == "refused":
            raise Refused("it will not")
        if word == "broken":
            raise Broken("it gave up")
        if word == "stuck":
            self.free.wait(LIMIT_S)
        return str(part)

    def landed(self, ticket: str) -> bool:
        if ticket in self.landed_now:
            if ticket.startswith("breaks"):
                raise RuntimeError("the peer is gone")
            if ticket.startswith("dies"):
                raise Refused("its process has ended")
            return True
        return ticket.startswith(("lands", "stuck"))

    def close(self) -> None:
        self.closed.set()


class Words(LibraryPeer):
    """What is written through that engine."""

    def begin(self, part: Any, tag: Tag) -> str:
        return self.transport.engine.begin(part, tag)

    def landed(self, ticket: str) -> bool:
        return self.transport.engine.landed(ticket)

    def close(self) -> None:
        self.transport.engine.close()


class Scripted(LibraryTransport):
    """A transport over that engine."""

    name = "scripted"
    peer = Words

    def __init__(self, engine: Engine, wake: Callable[[], None], depth: int) -> None:
        super().__init__("P0", 0, wake, lambda node, epoch: None)
        self.engine, self.depth = engine, depth

    def _export(self, regions: Any) -> Any:
        raise AssertionError("these tests register no memory")

    def _cut(self, ranges: Any) -> Iterator[Any]:
        return iter(ranges)


class Scene:
    """A transport, one peer and its engine."""

    def __init__(self, engine: Engine | None = None, depth: int = 1) -> None:
        self.engine = engine or Engine()
        self.woken = 0
        self.transport = Scripted(self.engine, self._wake, depth)
        self.peer = self.transport._make_peer(SimpleNamespace(node="D0", epoch=0, regions=[]))
        self.transport._ended.append(self.peer)

    def _wake(self) -> None:
        self.woken += 1
        raise RuntimeError("a user's mistake that must end no thread")

    def put(self, *parts: str) -> int:
        return self.transport._start(self.peer, TAG, parts)  # type: ignore[arg-type]


@pytest.fixture
def scenes() -> Iterator[Callable[..., Scene]]:
    made: list[Scene] = []

    def make(**options: Any) -> Scene:
        made.append(Scene(**options))
        return made[-1]

    yield make
    for scene in made:
        scene.engine.free.set()
        scene.transport.close()


def becomes(scene: Scene, handle: int, wanted: Progress) -> None:
    assert until(lambda: scene.transport.poll(handle) == wanted)


def test_a_write_is_done_when_its_last_part_has_landed(scenes: Callable[..., Scene]) -> None:
    scene = scenes()
    handle = scene.put("lands 1", "stays 2", "lands 3")
    until(lambda: scene.engine.begun == ["lands 1", "stays 2"])
    assert scene.transport.poll(handle) == PENDING
    scene.engine.landed_now.add("stays 2")
    becomes(scene, handle, DONE)
    assert scene.engine.begun == ["lands 1", "stays 2", "lands 3"]
    assert scene.woken == 1
    assert scene.peer.holds == 0


def test_an_aborted_write_is_drained_when_what_was_begun_has_landed(
    scenes: Callable[..., Scene],
) -> None:
    scene = scenes()
    handle = scene.put("stays 1", "lands 2")
    until(lambda: scene.engine.begun == ["stays 1"])
    scene.transport.abort(handle)
    assert scene.transport.poll(handle) == Progress("failed", False, "aborted by its user")
    scene.engine.landed_now.add("stays 1")
    becomes(scene, handle, Progress("failed", True, "aborted by its user"))
    assert scene.engine.begun == ["stays 1"]  # the second part was never begun
    assert scene.woken == 2


def test_what_the_engine_breaks_off_is_never_drained(scenes: Callable[..., Scene]) -> None:
    scene = scenes(depth=2)
    at_once = scene.put("broken 1")
    becomes(scene, at_once, Progress("failed", False, "it gave up"))
    later = scene.put("breaks 1", "stays 2")
    until(lambda: len(scene.engine.begun) == 3)
    scene.engine.landed_now |= {"breaks 1", "stays 2"}
    becomes(scene, later, Progress("failed", False, "RuntimeError: the peer is gone"))
    until(lambda: scene.peer.holds == 2)  # the broken one and the one that broke: for ever
    scene.peer.end("a newer life")
    assert not scene.engine.closed.wait(0.2)  # an engine must not lose what it may still work on


def test_what_the_engine_refused_is_drained(scenes: Callable[..., Scene]) -> None:
    scene = scenes()
    handle = scene.put("lands 1", "refused 2", "lands 3")
    becomes(scene, handle, Progress("failed", True, "it will not"))
    assert scene.engine.begun == ["lands 1", "refused 2"]


def test_a_part_at_rest_by_proof_is_drained_though_not_placed(scenes: Callable[..., Scene]) -> None:
    scene = scenes()
    handle = scene.put("dies 1")
    until(lambda: scene.engine.begun == ["dies 1"])
    scene.engine.landed_now.add("dies 1")
    becomes(scene, handle, Progress("failed", True, "its process has ended"))


def test_an_abort_counts_even_while_the_engine_holds_the_thread(
    scenes: Callable[..., Scene],
) -> None:
    scene = scenes()
    held, queued = scene.put("stuck 1"), scene.put("lands 2")
    until(lambda: scene.engine.begun == ["stuck 1"])
    for handle in (held, queued):
        scene.transport.abort(handle)
    assert scene.transport.poll(held) == Progress("failed", False, "aborted by its user")
    # nothing of it was begun
    assert scene.transport.poll(queued) == Progress("failed", True, "aborted by its user")
    scene.engine.free.set()
    becomes(scene, held, Progress("failed", True, "aborted by its user"))
    assert scene.engine.begun == ["stuck 1"]


def test_a_failed_part_in_flight_does_not_hold_up_the_next_write(
    scenes: Callable[..., Scene],
) -> None:
    scene = scenes()
    first, second = scene.put("stays 1"), scene.put("lands 2")
    until(lambda: scene.engine.begun == ["stays 1"])
    scene.transport.abort(first)
    becomes(scene, second, DONE)
    assert scene.transport.poll(first) == Progress("failed", False, "aborted by its user")


def test_a_retired_peer_fails_what_waits_and_watches_what_flies(
    scenes: Callable[..., Scene],
) -> None:
    scene = scenes()
    flying, waiting = scene.put("stays 1"), scene.put("lands 2")
    until(lambda: scene.engine.begun == ["stays 1"])
    scene.peer.end("epoch 1 has come")
    assert scene.transport.poll(flying) == Progress("failed", False, "epoch 1 has come")
    assert scene.transport.poll(waiting) == Progress("failed", True, "epoch 1 has come")
    late = scene.put("lands 3")
    assert scene.transport.poll(late) == Progress("failed", True, "epoch 1 has come")
    scene.engine.landed_now.add("stays 1")
    becomes(scene, flying, Progress("failed", True, "epoch 1 has come"))
    assert scene.engine.closed.wait(LIMIT_S)
    assert scene.engine.begun == ["stays 1"]


def test_close_fails_what_is_pending_within_two_seconds_though_a_thread_is_held(
    scenes: Callable[..., Scene], caplog: pytest.LogCaptureFixture
) -> None:
    scene = scenes()
    held, queued = scene.put("stuck 1"), scene.put("lands 2")
    until(lambda: scene.engine.begun == ["stuck 1"])
    began = time.monotonic()
    scene.transport.close()
    assert time.monotonic() - began < 2
    assert "could not be shut down (a transfer has not ended)" in caplog.text
    assert scene.transport.poll(held) == Progress("failed", False, "the transport is closed")
    assert scene.transport.poll(queued) == Progress("failed", True, "the transport is closed")
    assert scene.peer.holds == 1
    assert scene.transport.poll(scene.put("lands 3")) == Progress(
        "failed", True, "the transport is closed"
    )


def test_a_forgotten_write_is_unknown_and_still_settles(scenes: Callable[..., Scene]) -> None:
    scene = scenes()
    handle = scene.put("stays 1")
    until(lambda: scene.engine.begun == ["stays 1"])
    scene.transport.forget(handle)
    with pytest.raises(KeyError):
        scene.transport.poll(handle)
    assert scene.peer.holds == 1
    scene.engine.landed_now.add("stays 1")
    until(lambda: scene.peer.holds == 0)
    scene.transport.forget(handle)  # twice is once
