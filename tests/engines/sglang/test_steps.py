"""A request loses no step of SGLang's scheduler to the endpoint's thread, and that thread cannot
stop the scheduler.
"""

import sys
import threading
from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

from support.waiting import until

from kvpoll.engines.sglang import openings
from kvpoll.engines.sglang.causes import Causes
from kvpoll.engines.sglang.transfers import Receiver, Sender
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.spec.protocol import load

pytestmark = pytest.mark.ci

LIMIT_S = 30


def manager_of(endpoint):
    return SimpleNamespace(
        endpoint=endpoint,
        openings=openings.Openings(endpoint),
        causes=Causes(),
        prefill_dp=None,
        index_waiter=None,
    )


@pytest.fixture
def sides():
    """The managers of a prefill and a decode that knows it, and the address. This thread is never
    preempted.
    """
    layout, switch_s = Layout((0,), 8, 16, 1, 8, rows=8, weights="test"), sys.getswitchinterval()
    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        PrefillEndpoint(Settings(layout, bootstrap=server.address)) as prefill,
        DecodeEndpoint(Settings(layout, skip_checks=["prompt"])) as decode,
    ):
        prefill.wait_registered(LIMIT_S)
        with decode.admit(99, server.address) as first:
            first.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        sys.setswitchinterval(LIMIT_S)
        yield manager_of(prefill), manager_of(decode), server.address
        sys.setswitchinterval(switch_s)


def test_both_sides_can_go_on_in_the_step_in_which_their_requests_arrive(sides, monkeypatch):
    monkeypatch.setattr(openings, "LIMIT_S", LIMIT_S)
    prefill, decode, address = sides
    receivers = [Receiver(decode, address, room) for room in (1, 2)]
    assert [each.poll() for each in receivers] == [KVPoll.WaitingForInput] * 2
    for each in receivers:
        each.transfer.publish([each.room])
    until(lambda: {1, 2} <= prefill.endpoint.rank.rooms.keys())
    senders = [Sender(prefill, address, room) for room in (1, 2, 3, 4)]
    client = prefill.endpoint.client
    with mock.patch.object(client, "do_later", wraps=client.do_later) as waits:
        for _ in range(2):
            assert [each.poll() for each in senders] == [KVPoll.WaitingForInput] * 2 + [
                KVPoll.Bootstrapping
            ] * 2
    assert waits.call_count == 1, (
        "once for the batch, and not for a request that waits for its peer"
    )
    for each in (*receivers, *senders):
        each.abort()


def test_a_blocked_thread_is_awaited_once_and_again_when_it_has_answered(sides, monkeypatch):
    (_, decode, address), may_go_on, receivers = sides, threading.Event(), []

    def first_poll(room):
        receivers.append(Receiver(decode, address, room))
        return receivers[-1].poll()

    decode.endpoint.do(may_go_on.wait, LIMIT_S)
    assert first_poll(1) == KVPoll.Bootstrapping
    monkeypatch.setattr(openings, "LIMIT_S", 2 * LIMIT_S)
    assert first_poll(2) == KVPoll.Bootstrapping
    may_go_on.set()
    decode.endpoint.client.do_later(0, (has_answered := threading.Event()).set)
    assert has_answered.wait(LIMIT_S) and first_poll(3) == KVPoll.WaitingForInput
    for each in receivers:
        each.abort()
