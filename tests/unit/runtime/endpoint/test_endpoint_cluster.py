"""What a cluster does to endpoints: other layers, large rooms, reused names and epochs, drains, and
lost memory.
"""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest
from support.endpoint_stage import (
    LAYOUT,
    LIMIT_S,
    PROTOCOL,
    REFERENCE,
    SOON,
    Stage,
    fill,
    over,
    same_bytes,
)
from support.manual_clock import ManualClock
from support.waiting import until

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.mapping import Sizes


@pytest.fixture
def stack():
    with ExitStack() as made:
        yield made


def serve(stack, host="127.0.0.1", port=0):
    server = stack.enter_context(closing(BootstrapServer(PROTOCOL, REFERENCE, host, port, "token")))
    server.start()
    return server


def prefill_of(stack, address, layout=LAYOUT, **more):
    made = stack.enter_context(
        PrefillEndpoint(Settings(layout, transport="tcp", bootstrap=address, token="token", **more))
    )
    made.wait_registered(LIMIT_S)
    return made


def decode_of(stack, layout=LAYOUT, **more):
    return stack.enter_context(
        DecodeEndpoint(Settings(layout, transport="tcp", skip_checks=["prompt"], **more))
    )


def hand_over(prefills, decode, address, room):
    """One request. Returns its failure on decode, or None."""
    ready = KVPoll.WaitingForInput
    sources = [
        each.admit(room, on_poll=lambda t, poll: poll == ready and t.send([1], last=True))
        for each in prefills
    ]
    target = decode.admit(room, address, on_poll=lambda t, poll: poll == ready and t.publish([1]))
    assert target.wait(timeout_s=LIMIT_S) in (KVPoll.Success, KVPoll.Failed), target
    for source in sources:
        source.wait(timeout_s=LIMIT_S)
    over(target, *sources)
    return target.failure


@pytest.mark.parametrize(
    "stages, missing",
    [
        ([(0, 1)], "layer 2"),
        ([(0,), (2,)], "layer 1"),
        ([(0,), (1,)], "layer 2"),
        ([(0, 1), (2,)], None),
    ],
)
def test_success_needs_a_writer_for_every_layer(stack, stages, missing):
    """Decode reported Success, and the layer that no prefill rank had kept an earlier request's
    bytes.
    """
    address = serve(stack).address
    prefills = [
        prefill_of(
            stack,
            address,
            replace(LAYOUT, layers=layers),
            sizes=Sizes(pp=len(stages)),
            pp=pp,
            epoch=1,
        )
        for pp, layers in enumerate(stages)
    ]
    failure = hand_over(prefills, decode_of(stack, replace(LAYOUT, layers=(0, 1, 2))), address, 1)
    assert (
        failure is None
        if missing is None
        else failure.startswith("layout_mismatch") and missing in failure
    )


@pytest.mark.parametrize("room", [2**63, 2**64 - 1])
def test_rooms_use_all_64_bits(stack, room):
    """Decode has to ask the server for the DP rank, so the number crosses HTTP, the control plane
    and tcp.
    """
    address = serve(stack).address
    ranks = [
        prefill_of(stack, address, sizes=Sizes(dp=2), dp=dp, follows_room=False, epoch=1)
        for dp in range(2)
    ]
    decode = decode_of(stack, monitored=True)
    assert hand_over([ranks[1 - room % 2]], decode, address, room) is None
    assert decode.violations == []
    assert decode.admit(2**64, address).failure.startswith("bad_room")


def test_two_pods_that_both_register_at_localhost_are_two_engines(stack, monkeypatch):
    """Once decode had met the younger pod, requests for the older one stayed in Bootstrapping."""
    resolve, pods, port = socket.getaddrinfo, {}, 0
    for ip in ("127.0.0.2", "127.0.0.3"):
        port = serve(stack, ip, port).port
        monkeypatch.setattr(
            socket,
            "getaddrinfo",
            lambda host, *a, ip=ip, **k: resolve(ip if host == "localhost" else host, *a, **k),
        )
        pods[ip] = prefill_of(stack, f"localhost:{port}", host=ip)
    decode = decode_of(stack)
    for room, ip in enumerate([*pods] * 2, 1):
        assert hand_over([pods[ip]], decode, f"{ip}:{port}", room) is None


@pytest.mark.parametrize(
    "epoch, failure", [(5, None), (10, "epoch_conflict")], ids=["earlier clock", "same epoch"]
)
def test_a_successor_is_served_or_refused_at_once_whatever_its_epoch(stack, epoch, failure):
    address, decode = serve(stack).address, decode_of(stack, numbers=SOON)
    first = prefill_of(stack, address, epoch=10)
    assert hand_over([first], decode, address, 1) is None
    first.close()
    until(lambda: not decode.rank.peers.instances(), "decode hearing the Goodbye")
    second = prefill_of(stack, address, epoch=epoch)
    told = hand_over([] if failure else [second], decode, address, 2)
    assert (told and told.partition(":")[0]) == failure


def test_a_rank_that_conflicts_with_a_registered_one_is_told_at_once(stack):
    address = serve(stack).address
    prefill_of(stack, address, epoch=10)
    with pytest.raises(BadInput, match="conflicts with a registered one"):
        prefill_of(stack, address, epoch=5)


STEPS = (
    "prefill admits",
    "decode admits",
    "decode publishes",
    "prefill sends",
    "prefill sends the last page",
)


@pytest.mark.parametrize(
    "order", [STEPS, (*STEPS[1:3], STEPS[0], *STEPS[3:])], ids=["prefill first", "decode first"]
)
@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_a_drain_at_any_step_fails_no_admitted_request(order, side):
    """A draining prefill unregistered before decode had looked it up."""
    for drains_after in order[order.index(f"{side} admits") :]:
        with ManualClock() as clock, Stage() as stage:
            endpoint, ends = getattr(stage, side), {}
            fill(stage.prefill, (0, 1), 1)
            for step in order:
                take(stage, ends, step)
                if step == drains_after:
                    assert not endpoint.drain(0.0)
                    clock.advance(0.05)
                    assert not endpoint.drain(0.0)
            assert ends["decode"].wait(timeout_s=LIMIT_S) == KVPoll.Success, (
                drains_after,
                ends["decode"].failure,
            )
            assert ends["prefill"].wait(timeout_s=LIMIT_S) == KVPoll.Success
            assert same_bytes(stage, (0, 1), (0, 1))
            over(*ends.values())
            assert endpoint.drain(LIMIT_S)


@pytest.mark.parametrize("transport", ["tcp", "shm"])
@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_a_drain_finishes_while_a_successor_of_the_same_name_serves(side, transport):
    """The transports took a newer epoch as the end of the older one, and cut its connection."""
    with Stage(transport=transport) as stage:
        source, target = stage.ready((4, 5))
        source.send([4])
        with getattr(stage, side) as old:
            assert not old.drain(0.05)
            setattr(stage, side, type(old)(old.settings))
            stage.prefill.wait_registered(LIMIT_S)
            until(
                lambda: side == "decode" or not stage.decode.rank.finder._endpoints,
                "decode dropping its route",
            )
            stage.served()
            source.send([5], last=True)
            assert (
                target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success
            ), target.failure
            over(source, target)
            assert old.drain(LIMIT_S)
        stage.served()


def take(stage, ends, step):
    side, _, what = step.partition(" ")
    if what == "admits":
        ends[side] = (
            stage.prefill.admit(1) if side == "prefill" else stage.decode.admit(1, stage.address)
        )
    elif what == "sends the last page":
        ends[side].send([1], last=True)
    else:
        assert (
            ends[side].wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        ), ends[side].failure
        ends[side].send([0]) if what == "sends" else ends[side].publish([0, 1])


@pytest.mark.parametrize("is_retry", [False, True])
def test_a_request_that_decode_has_already_aborted_fails_promptly_unless_it_is_a_retry(is_retry):
    """Without attempt numbers prefill took it for a retry, and held it for the whole bootstrap
    timeout.
    """
    with ManualClock() as clock, Stage() as stage:
        first = stage.decode.admit(7, stage.address)
        first.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        first.abort("client_left")
        over(first)
        until(lambda: 7 in stage.prefill.rank.rooms, "prefill hearing of it")
        source = stage.prefill.admit(7)
        if not is_retry:
            clock.advance_until(lambda: source.poll() == KVPoll.Failed)
            assert source.failure.startswith("client_left")
            return
        target = stage.decode.admit(7, stage.address)
        clock.advance(2)
        assert source.poll() == KVPoll.Bootstrapping, "decode waits for memory, and has said so"
        target.publish([1])
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        source.send([1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success


def test_health_is_not_ok_while_every_aux_row_is_quarantined():
    """New requests waited for a row until their timeout, and health() said ok."""
    with Stage(layout=replace(LAYOUT, rows=1), numbers=SOON) as stage:
        source, target = stage.ready()
        go = threading.Event()
        stage.prefill.do(go.wait, LIMIT_S)  # it cannot acknowledge the abort
        later = stage.decode.admit(99, stage.address)
        target.abort()
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed and not target.has_returned_pages
        until(lambda: not stage.decode.health()["ok"], "health reporting it")
        assert stage.decode.health()["used_up"] == ["quarantine"]
        later.publish([5])
        assert later.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        go.set()
        assert later.failure.startswith("memory_quarantined")
        over(source, target, later)
        until(lambda: stage.decode.health()["ok"], "health recovering")
        stage.served()
