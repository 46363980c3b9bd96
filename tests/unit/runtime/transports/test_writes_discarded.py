"""Every write that decode does not place is counted and logged."""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import DecodeEndpoint, KVPoll, Settings
from kvpoll.runtime.transports.tcp import wire
from kvpoll.runtime.transports.writing.descriptors import Hello
from kvpoll.spec.vocabulary import Incarnation

ROOM = Incarnation(4711, 0, 1)


@pytest.fixture
def decode() -> Iterator[DecodeEndpoint]:
    """An endpoint that has published its first 64 bytes to P0, for ``ROOM``."""
    with DecodeEndpoint(Settings(LAYOUT, name="D", transport="tcp")) as endpoint:
        endpoint.transport.accept(ROOM, lambda target, nbytes: bool((target + nbytes <= 64).all()))
        endpoint.transport.invite("P0", ROOM)
        yield endpoint


def frame(target: int, room: Incarnation = ROOM) -> bytes:
    return wire.pack(wire.Frame(1, room, np.int64(target).tobytes(), np.int64(16).tobytes()))


def send(decode: Any, node: str, data: bytes, secret: bytes | None = None) -> None:
    """Greet, send, and wait until decode has closed the connection."""
    receiver = decode.transport._receiver
    with socket.create_connection(("127.0.0.1", receiver.port), LIMIT_S) as raw:
        raw.sendall(wire.pack(Hello(node, 1, secret or receiver.secret_of(node))) + data)
        raw.shutdown(socket.SHUT_WR)
        while raw.recv(4096):
            pass


def counted(endpoint: Any) -> dict[str, float]:
    [family] = [
        each for each in endpoint.metrics.collect() if each.name == "kvpoll_writes_discarded"
    ]
    return {sample.labels["reason"]: sample.value for sample in family.samples if sample.value}


def logged(caplog: pytest.LogCaptureFixture, event: str, *fields: str) -> list[tuple[Any, ...]]:
    records = [each for each in caplog.records if getattr(each, "kvpoll", {}).get("event") == event]
    return [(each.levelname, *map(each.kvpoll.get, fields)) for each in records]


@pytest.mark.parametrize(
    ("reason", "level", "node", "room", "data"),
    [
        ("unpublished_pages", "WARNING", "P0", 4711, frame(64)),
        ("wrong_writer", "WARNING", "P1", 4711, frame(0)),
        ("bad_range", "WARNING", "P0", 4711, frame(1 << 40)),
        ("malformed", "WARNING", "P0", None, b"\1\0\0\0x"),
        ("interrupted", "WARNING", "P0", 4711, frame(0) + bytes(8)),
        ("revoked", "INFO", "P0", 5, frame(0, Incarnation(5, 0, 1)) + bytes(16)),
        ("not_admitted", "WARNING", "P0", None, b""),
    ],
)
def test_each_is_counted_and_the_first_is_logged(
    decode: Any,
    caplog: pytest.LogCaptureFixture,
    reason: str,
    level: str,
    node: str,
    room: int | None,
    data: bytes,
) -> None:
    caplog.set_level(logging.INFO, "kvpoll.runtime")
    for _ in range(3):
        send(decode, node, data, bytes(32) if reason == "not_admitted" else None)
    assert counted(decode) == {reason: 3}
    assert logged(caplog, "write_discarded", "reason", "peer", "room") == [
        (level, reason, node, room)
    ]
    assert decode.health()["defects"] == []


def test_a_write_that_is_placed_is_not_counted(decode: Any) -> None:
    send(decode, "P0", frame(0) + b"\7" * 16)
    assert decode.pool.get(*LAYOUT.planes[0], 0)[:17].tolist() == [7] * 16 + [0]
    assert counted(decode) == {}


def test_a_writer_that_shm_refuses_is_counted(caplog: pytest.LogCaptureFixture) -> None:
    with Stage(transport="shm") as stage:
        stage.decode.transport.fence(stage.prefill.node, stage.prefill.epoch)
        source, target = stage.ready()
        source.send([0, 1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        over(source, target)
        until(lambda: counted(stage.decode), "the refusal is counted")
        assert counted(stage.decode) == {"not_admitted": 1}
        assert logged(caplog, "write_discarded", "peer") == [("WARNING", stage.prefill.node)]
