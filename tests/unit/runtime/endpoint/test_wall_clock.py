"""Timeouts also fire without a test clock. Each test starts its short timeout only once the peer is
blocked.
"""

import threading
from contextlib import contextmanager

from support.endpoint_stage import LIMIT_S, Stage

from kvpoll.runtime import KVPoll


@contextmanager
def blocked(endpoint):
    is_blocked = threading.Event()
    may_continue = threading.Event()
    endpoint.do(lambda: (is_blocked.set(), may_continue.wait(LIMIT_S)))
    try:
        assert is_blocked.wait(LIMIT_S)
        yield
    finally:
        may_continue.set()


def published(stage):
    target = stage.decode.admit(1, stage.address)
    assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    target.publish([0])
    return target


def test_the_deadline_of_a_request_passes():
    with Stage(decode={"numbers": {"waiting_timeout_s": 0.05}}) as stage, blocked(stage.prefill):
        target = published(stage)
        assert (target.wait(timeout_s=LIMIT_S), target.failure) == (
            KVPoll.Failed,
            "waiting_timeout",
        )


def test_a_silent_peer_is_lost():
    with Stage(decode={"numbers": {"heartbeat_interval_s": 0.01}}) as stage, blocked(stage.prefill):
        target = stage.decode.admit(1, stage.address)
        assert (target.wait(timeout_s=LIMIT_S), target.failure) == (KVPoll.Failed, "prefill_lost")
