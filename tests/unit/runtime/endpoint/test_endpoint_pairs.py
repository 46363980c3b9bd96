"""``transfer.pair`` where the engine gives no attempt number: it is known when
``admit`` returns.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from support.endpoint_stage import LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.api.endpoint import Endpoint


@contextmanager
def blocked(endpoint: Endpoint) -> Iterator[None]:
    """The endpoint's thread waits for a lock of the engine, as a callback may. The engine's calls
    must not wait.
    """
    lock, has_begun = threading.Lock(), threading.Event()
    with lock:
        endpoint.do(lambda: (has_begun.set(), lock.acquire()))
        assert has_begun.wait(LIMIT_S)
        began_s = time.monotonic()
        yield
        assert time.monotonic() - began_s < 4


def test_a_reused_room_has_its_attempt_while_the_endpoints_thread_is_blocked() -> None:
    with Stage() as stage:
        stage.served(room=8)
        with blocked(stage.decode):
            second, third = (
                stage.decode.admit(8, stage.address),
                stage.decode.admit(8, stage.address),
            )
            assert (second.pair, second.rid, third.pair) == ((8, 1), "8/1", (8, 2))
            assert stage.decode.transfers == {(8, 1): second, (8, 2): third} and "8/1" in repr(
                second
            )
        assert third.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert [each.pending.pair for each in (second, third)] == [(8, 1), (8, 2)]


def test_prefill_takes_the_attempt_that_decode_has_announced() -> None:
    with Stage() as stage:
        target = stage.decode.admit(8, stage.address, 5)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([0])
        until(lambda: stage.prefill.rank.inbox.backlog.announced, "the announcement")
        with blocked(stage.prefill):
            source = stage.prefill.admit(8)
            assert source.pair == (8, 5)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput


def test_a_pair_stays_and_the_request_succeeds_when_the_rank_counts_otherwise() -> None:
    """As when the room's number expires during ``admit``."""
    with Stage() as stage:
        stage.decode.client._upcoming[8] = 3
        source, target = stage.ready(room=8)
        source.send([0, 1], last=True, first_token=9)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success and target.pending.pair == (8, 0)
        assert target.pair == target.aux().pair == (8, 3) and stage.decode.transfers == {
            (8, 3): target
        }
        over(source, target)
        assert not stage.decode.transfers


def test_the_published_attempts_are_forgotten_with_the_room() -> None:
    with Stage(numbers={"tombstone_timeout_s": 0.1, "decode_tombstone_timeout_s": 0.05}) as stage:
        stage.served(room=8)
        until(
            lambda: not stage.prefill.client._upcoming and not stage.decode.rank.rooms,
            "the end of the tombstones",
        )
        assert stage.decode.client._upcoming == {8: 1}
        stage.decode.do(stage.decode.rank.numbers.expire, float("inf"))
        until(lambda: not stage.decode.client._upcoming, "the expiry")
