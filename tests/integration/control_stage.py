"""What the control plane's tests share: fixtures, a raw sender, and a loop with heartbeats."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import zmq
from support.peer_stage import Observer
from support.waiting import until

from kvpoll.runtime.control.messages import Command, Envelope, Ping, encode
from kvpoll.runtime.control.plane import RECEIVED_DROPS, ControlPlane
from kvpoll.statemachine.ranks.host import Listing

PATIENCE_S = 30.0

CALL_BOUND_S = 1.0
"""The limit for any call of a plane except ``wait``. In practice a send takes microseconds."""


def numbered(number: int, payload: bytes = b"") -> Command:
    """Return a message that carries this number. The payload sets its size."""
    return Command(str(number), payload)


def port_of(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


class Clock:
    """A clock that only the test advances."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


class RawSender:
    """A PUSH socket that sends whatever frames it is given, as fast as the plane takes them."""

    def __init__(self, endpoint: str) -> None:
        self.context = zmq.Context()
        self.socket = self.context.socket(zmq.PUSH)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.SNDTIMEO, int(PATIENCE_S * 1000))
        self.socket.connect(endpoint)

    def send(self, *frames: bytes) -> None:
        self.socket.send_multipart(frames)

    def send_message(
        self,
        message: Any,
        serial: int,
        node: str = "D0",
        epoch: int = 0,
        target_epoch: int | None = 0,
        target: str = "P0",
        endpoint: str = "tcp://127.0.0.1:9",
    ) -> None:
        self.send(encode(Envelope(node, epoch, endpoint, serial, target, target_epoch), [message]))

    def close(self) -> None:
        self.socket.close(linger=0)
        self.context.term()


def making_planes() -> Iterator[Callable[..., ControlPlane]]:
    """For a fixture: makes planes, and closes them all."""
    made: list[ControlPlane] = []

    def make(node: str = "P0", epoch: int = 0, **rest: Any) -> ControlPlane:
        made.append(ControlPlane(node, epoch, **rest))
        return made[-1]

    yield make
    for plane in made:
        plane.close()


def making_raw_senders() -> Iterator[Callable[[ControlPlane], RawSender]]:
    """For a fixture: makes raw senders that connect to a plane, and closes them all."""
    made: list[RawSender] = []

    def make(plane: ControlPlane) -> RawSender:
        made.append(RawSender(plane.endpoint))
        return made[-1]

    yield make
    for sender in made:
        sender.close()


def read(plane: ControlPlane, messages: int, limit: int = 1024) -> list[Any]:
    """Wait until this many messages have arrived, and return those that were not dropped."""
    inbox: list[Any] = []
    end = time.monotonic() + PATIENCE_S
    seen_before = seen(plane)
    while seen(plane) - seen_before < messages:
        assert time.monotonic() < end, (
            f"{seen(plane) - seen_before} of {messages} messages came: {plane.dropped}"
        )
        plane.wait(0.1)
        inbox += plane.receive(limit)
    return inbox


def seen(plane: ControlPlane) -> int:
    """Count what has arrived. Answers that the plane could not send do not count."""
    return plane.received + sum(plane.dropped[reason] for reason in RECEIVED_DROPS)


def drops(plane: ControlPlane) -> dict[str, int]:
    return {reason: count for reason, count in plane.dropped.items() if count}


def bodies(inbox: list[Any]) -> list[Any]:
    return [message for _, message in inbox]


def numbers(inbox: list[Any]) -> list[int]:
    """Return the numbers of messages that ``numbered`` has made."""
    return [int(message.kind) for message in bodies(inbox)]


INTERVAL_S = 0.25
"""Generous for a process that answers at once, even on a loaded machine with the misses below."""
MISSES = 8
SHORTEST_TURN_S = 0.002
"""The wall time of a turn in which no answer is expected."""


class Watch(Observer):
    """A rank's loop with heartbeats: receive, update the peer table, tick.

    Its clock skips ahead while no probe is unanswered, except those to the peers that are ``down``.
    """

    def __init__(self, plane: ControlPlane, *peers: Any, silent: int = MISSES) -> None:
        super().__init__(
            time.monotonic(),
            self._ping,
            lambda peer: plane.is_refused(peer.address),
            heartbeat_interval_s=INTERVAL_S,
            heartbeat_max_failure=MISSES,
            heartbeat_max_silent=silent,
        )
        self.plane = plane
        self.messages = 0
        self.down: set[str] = set()
        self._unanswered: set[str] = set()
        self._skipped_s = 0.0
        for peer in peers:
            self.peers.meet(peer.node, Listing(peer.epoch, peer.endpoint))

    def _ping(self, peer: Any, serial: int) -> None:
        self._unanswered.add(peer.name)
        self.plane.send(peer.address, peer.name, None, Ping(serial))

    def turn(self) -> None:
        for envelope, _ in self.plane.receive():
            self.messages += 1
            self.heard(envelope.node, envelope.epoch, envelope.endpoint)
            self._unanswered.discard(envelope.node)
        now_s = time.monotonic() + self._skipped_s
        wait_s = self.beats.tick(now_s) - now_s
        if self._unanswered <= self.down:
            self._skipped_s += max(0.0, wait_s - SHORTEST_TURN_S)
            wait_s = min(wait_s, SHORTEST_TURN_S)
        self.plane.wait(wait_s)

    def turn_until(self, condition: Callable[[], bool]) -> None:
        until(
            condition,
            lambda: f"conclusions {self.said}, gaps {self.beats.gaps}",
            pause=lambda _: self.turn(),
        )
