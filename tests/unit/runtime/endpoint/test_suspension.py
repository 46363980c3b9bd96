"""Decode waits for a prefill that has announced its return, and for no other that has left."""

import pytest
from support.endpoint_stage import LIMIT_S, Stage, fill, same_bytes
from support.manual_clock import ManualClock

from kvpoll.runtime import KVPoll
from kvpoll.spec import RELEASE
from kvpoll.spec.adapters import ADAPTERS

NUMBERS = {**ADAPTERS["sglang"].numbers, "bootstrap_timeout_s": 30, "admission_timeout_s": 20}
LOOKUPS_S = NUMBERS["topology_attempts"]
ROOM = 1000


@pytest.fixture
def clock():
    with ManualClock() as clock:
        yield clock


@pytest.fixture
def stage(clock):
    with Stage(numbers=NUMBERS) as stage:
        yield stage


def admit_after(stage, clock, leave):
    leave()
    clock.advance(1)
    return stage.decode.admit(ROOM, stage.address)


def admit_and_leave_between_lookups(stage, leave, monkeypatch):
    """Let decode learn the topology, and have prefill leave before it asks for the rank."""
    lookups = stage.decode.host.lookups
    request = lookups.request

    def leave_first(engine, route, rank, reply):
        if rank is not None:
            leave()
        request(engine, route, rank, reply)

    monkeypatch.setattr(lookups, "request", leave_first)
    return stage.decode.admit(ROOM, stage.address)


@pytest.mark.parametrize("known", ["nothing", "the topology", "the rank"])
def test_a_request_waits_for_a_suspended_prefill(stage, clock, known, monkeypatch):
    if known == "the rank":
        stage.served()
    if known == "the topology":
        target = admit_and_leave_between_lookups(stage, stage.prefill.suspend, monkeypatch)
    else:
        target = admit_after(stage, clock, stage.prefill.suspend)
    clock.advance(2 * LOOKUPS_S)
    assert target.poll() == KVPoll.Bootstrapping, target.failure

    stage.restart_prefill()
    source = stage.prefill.admit(ROOM)
    clock.advance_until(lambda: target.poll() == KVPoll.WaitingForInput)
    target.publish((1,))
    assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    fill(stage.prefill, (2,), ROOM)
    source.send((2,), last=True)
    assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
    assert same_bytes(stage, (2,), (1,))
    assert target.prefill_release() == RELEASE


def test_the_wait_has_a_limit(stage, clock):
    target = admit_after(stage, clock, stage.prefill.suspend)
    clock.advance(NUMBERS["bootstrap_timeout_s"] + 1)
    assert target.failure.startswith("bootstrap_timeout")


def test_the_wait_ends_if_the_suspended_engine_exits(stage, clock):
    target = admit_after(stage, clock, stage.prefill.suspend)
    clock.advance(2)
    stage.server.close()
    clock.advance(LOOKUPS_S + 1)
    assert target.failure.startswith("topology_refused")


def test_decode_does_not_wait_for_a_successor_that_has_closed(stage, clock):
    stage.prefill.suspend()
    stage.restart_prefill()
    target = admit_after(stage, clock, stage.prefill.close)
    clock.advance(LOOKUPS_S)
    assert target.failure.startswith("topology_503")
