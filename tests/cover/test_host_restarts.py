"""The silence of a dead process is not held against the process that replaced it.

Decode kept probing a dead prefill that the bootstrap server still listed. It then found the successor and sent it a
request, but the last unanswered probe expired and failed that request with prefill_lost.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, call

import pytest
from endpoint_stage import LAYOUT
from memory_transport import Fabric, MemoryTransport

from kvpoll.runtime.bootstrap.client import Reply
from kvpoll.runtime.bootstrap.rows import Endpoint
from kvpoll.runtime.host import Host, Memory
from kvpoll.runtime.loop import Loop
from kvpoll.spec.protocol import load

INTERVAL_S = 10_000
"""So long that only `advance` makes a probe expire."""
OLD, NEW = 1, 2


class Decode:
    """A decode host without sockets. No peer ever answers it, and its clock moves only when the test says so."""

    def __init__(self) -> None:
        self.plane = Mock(node="D0", epoch=1, **{"receive.return_value": []})
        self.rank = Mock()
        profile = (
            load().profile("reference").with_values({"heartbeat_interval_s": INTERVAL_S, "heartbeat_max_failure": 2})
        )
        memory, lengths = (
            Memory(LAYOUT, MemoryTransport, {"fabric": Fabric()}),
            SimpleNamespace(page_tokens=4, chunk_tokens=0),
        )
        self.host: Any = Host(
            load(), profile, self.plane, Loop(self.plane), lengths, {}, memory, lambda host: self.rank
        )
        self.host.start()

    def look_up(self, node: str, epoch: int) -> None:
        """The bootstrap server answers a lookup with this instance of a rank, which listens at port 1000 + epoch."""
        listed = Reply(200, Endpoint("127.0.0.1", 1000 + epoch, epoch))
        self.host.call = lambda engine, act, then: then(listed) or True
        self.host.request("D0", "P0", "GET /route", node, 0, lambda status, body: None)

    def advance(self, intervals: float) -> None:
        for _ in range(round(4 * intervals)):
            self.host.loop.origin -= INTERVAL_S / 4 + 1
            self.host.loop.turn(self.host.receive, wait_s=0)
        assert not self.host.loop.failed


@pytest.fixture
def decode() -> Iterator[Decode]:
    made = Decode()
    yield made
    made.host.close()


@pytest.mark.parametrize("silent_for", [0.5, 1, 2, 4])
def test_a_successor_has_the_full_time_to_answer_and_no_more(decode: Decode, silent_for: float) -> None:
    """After four intervals the old instance is already lost, and a silent successor was never suspected at all."""
    decode.look_up("P0", OLD)
    decode.advance(silent_for)
    decode.rank.reset_mock()
    decode.look_up("P0", NEW)
    decode.advance(1.75)
    assert decode.rank.suspect.mock_calls == []
    assert decode.rank.declare_dead.mock_calls == [call("P0", NEW, None)], (
        "requests at the old instance fail, without proof"
    )
    decode.advance(1.5)
    assert decode.rank.suspect.mock_calls == [call("P0")]


def test_looking_up_the_same_instance_again_does_not_excuse_its_silence(decode: Decode) -> None:
    for _ in range(5):
        decode.look_up("P0", OLD)
        decode.advance(0.5)
    assert decode.rank.suspect.mock_calls == [call("P0")]


def test_a_silent_rank_of_the_old_instance_does_not_fail_requests_at_another_rank_of_the_new_one(
    decode: Decode,
) -> None:
    decode.look_up("P0/dp0", OLD)
    decode.advance(2)
    decode.look_up("P0/dp1", NEW)
    decode.advance(1)
    assert decode.rank.suspect.mock_calls == []
    assert decode.rank.declare_dead.mock_calls == [call("P0/dp0", NEW, None)]


def test_a_late_answer_about_the_old_instance_does_not_redirect_probes_to_it(decode: Decode) -> None:
    decode.look_up("P0", NEW)
    decode.look_up("P0", OLD)
    decode.advance(1)
    assert {sent.args[0] for sent in decode.plane.send.mock_calls} == {f"tcp://127.0.0.1:{1000 + NEW}"}
