"""What stands between two endpoints: a cut link, two names of one prefill, room numbers that each
side counts for itself.
"""

from __future__ import annotations

from contextlib import closing
from typing import Any

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, SOON, Stage, over
from support.manual_clock import ManualClock
from support.waiting import until

from kvpoll.harness.cluster.injection import Faults, HostFaults
from kvpoll.runtime import DecodeEndpoint, KVPoll, PrefillEndpoint
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.system.own_host import own_secret
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill import backlog

LOST = 12
"""Heartbeats that are lost before the link is back; long before, decode has given prefill up."""


def test_prefill_hears_of_a_failure_that_came_while_the_link_was_cut() -> None:
    """It has met no decode rank for the request, so nobody else would end it before its deadline,
    two minutes.
    """
    with ManualClock() as clock, Stage(transport="tcp", numbers=SOON) as stage:
        stage.served()
        ends, faults = (stage.prefill, stage.decode), Faults()
        staged = [HostFaults(end.host, lambda kind, **content: None) for end in ends]

        def change() -> None:
            for end, each in zip(ends, staged, strict=True):
                end.do(each.execute, "faults", faults.snapshot(0.0))

        faults.severed.append((stage.prefill.node, stage.decode.node))
        change()
        source, target = stage.admit()
        assert target.wait(KVPoll.WaitingForInput, timeout_s=30) == KVPoll.WaitingForInput
        target.publish([0, 1])
        clock.advance_until(lambda: target.poll() == KVPoll.Failed)
        target.release()
        lost = stage.prefill.host.marks
        clock.advance_until(
            lambda: (
                lost.get("message_lost", 0) >= LOST
                or stage.prefill.node not in stage.decode.rank.peers.watched
            ),
            "silence",
        )
        assert source.poll() == KVPoll.Bootstrapping
        faults.restore(stage.prefill.node, stage.decode.node)
        change()
        clock.advance_until(lambda: source.poll() == KVPoll.Failed, limit_s=10)
        over(source, target)
        stage.served()


def test_a_request_that_waited_in_vain_leads_to_the_successor_of_a_prefill_that_lives_on() -> None:
    """One that was paused and replaced answered again: decode published to it for as long as it
    lived.
    """
    with ManualClock() as clock, Stage(transport="tcp", numbers={"waiting_timeout_s": 2}) as stage:
        stage.served()
        former, stage.prefill = stage.prefill, PrefillEndpoint(stage.prefill.settings)
        stage.prefill.wait_registered(LIMIT_S)
        source, target = stage.admit()
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        target.publish([0])
        clock.advance_until(lambda: target.poll() == KVPoll.Failed)
        assert target.failure == "waiting_timeout"
        over(source, target)
        stage.served()
        former.close()


def test_a_prefill_that_is_known_by_two_names_is_alive_by_both() -> None:
    """One client says 127.0.0.1, another one localhost: what is heard of either is heard
    of both.
    """
    with ManualClock() as clock, Stage(numbers=SOON) as stage:
        host, answers = stage.decode.host, list[str]()
        take = host.take

        def heard(envelope: Any, message: Any) -> None:
            answers.append(type(message).__name__)
            take(envelope, message)

        host.take = heard  # type: ignore[method-assign]
        port, waiting = stage.address.rpartition(":")[2], []
        for number, name in enumerate(("127.0.0.1", "localhost"), 1):
            source, target = (
                stage.prefill.admit(number),
                stage.decode.admit(number, f"{name}:{port}"),
            )
            assert target.wait(KVPoll.WaitingForInput, timeout_s=30) == KVPoll.WaitingForInput, (
                target.failure
            )
            target.publish([2 * number, 2 * number + 1])
            assert source.wait(KVPoll.WaitingForInput, timeout_s=30) == KVPoll.WaitingForInput, (
                source.failure
            )
            waiting.append((source, target))
        silent_max = stage.decode.profile.number("heartbeat_max_silent")
        clock.advance((silent_max + 2) * SOON["heartbeat_interval_s"])
        assert answers.count("Pong") >= 2 * LOST
        for source, target in waiting:
            source.send([0, 1], last=True)
            assert target.wait(timeout_s=30) == KVPoll.Success, target.failure
            over(source, target)


def test_an_address_at_which_there_is_no_bootstrap_server_is_named() -> None:
    """The client's error says where decode has looked, and what it got there."""
    soon = SOON | {"topology_attempts": 10, "register_slow_retry_s": 0.2, "http_timeout_s": 0.5}
    with ManualClock() as clock, Stage(numbers=soon) as stage:
        target = stage.decode.admit(1, "127.0.0.1:1")
        clock.advance_until(lambda: target.poll() == KVPoll.Failed)
        told = "topology_refused: GET 127.0.0.1:1/route: refused; is this the address of prefill's bootstrap server?"
        assert target.failure == told
        over(target)


def test_pages_of_a_request_that_was_given_up_are_free_though_their_event_never_comes() -> None:
    """They were asked for ever whether they are computed, and stayed held."""
    with Stage() as stage:
        source, target = stage.ready()
        source.send([1], after=lambda: False)
        source.abort()
        assert source.wait_pages_returned(30)
        over(source, target)


def test_a_room_number_comes_back_though_no_engine_counts_its_uses() -> None:
    """SGLang has no attempt number, and uses rooms again: after a retraction, and when a router
    tries once more.
    """
    with Stage(numbers=SOON) as stage:
        for _ in range(3):
            stage.served(room=7)
        hasty = stage.decode.admit(7, stage.address)
        assert hasty.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        hasty.abort("the client has left, and its request has not reached prefill")
        over(hasty)
        until(
            lambda: stage.prefill.rank.rooms[7].local.poll == "Announced",
            "prefill having heard of it",
        )
        stage.served(room=7)
        alone = stage.prefill.admit(7)  # its decode engine is not there any more
        alone.abort("the router gives up")
        over(alone)
        stage.served(room=7)
        assert stage.prefill.rank.rooms[7].incarnation.attempt == 6
        stage.restart_prefill()
        stage.served(room=7)
        stage.served(room=7)


def test_decode_begins_to_count_anew_and_is_quicker_than_prefill() -> None:
    """Its next life publishes for a room that prefill remembers, before prefill is asked again."""
    with Stage() as stage:
        stage.served(room=8)
        stage.decode.close()
        stage.decode = DecodeEndpoint(stage.decode.settings)
        early = stage.decode.admit(8, stage.address)
        assert early.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        early.publish([3])
        until(
            lambda: stage.prefill.rank.rooms[8].local.poll == "Announced",
            "prefill having heard of it",
        )
        late = stage.prefill.admit(8)
        assert late.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        late.send([1], last=True)
        assert early.wait(timeout_s=LIMIT_S) == KVPoll.Success
        over(early, late)


def test_what_decode_publishes_twice_is_not_for_the_next_use_of_the_room() -> None:
    """A restored link repeats what it may have lost. The next prompt was written over pages that
    decode had in use.
    """
    with Stage() as stage:
        source, target = stage.ready(room=9)
        source.send([0, 1], last=True)
        assert (source.wait(timeout_s=LIMIT_S), target.wait(timeout_s=LIMIT_S)) == (
            KVPoll.Success,
            KVPoll.Success,
        )
        target.commit()
        over(source)
        again = stage.prefill.admit(9)
        stage.decode.do(stage.decode.rank.send_metadata, Incarnation(9, 0, stage.decode.epoch))
        stage.served((4, 5))  # said after it, on the same channel
        assert again.poll() == KVPoll.Bootstrapping
        over(target)
        target = stage.decode.admit(9, stage.address)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        target.publish([2])
        assert again.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        again.send([3], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        over(again, target)


def test_an_abort_that_comes_late_is_not_for_the_next_use_of_the_room() -> None:
    """Prefill had never had the request that decode gave up, and took the router's next try
    for it.
    """
    with Stage() as stage:
        plane: Any = stage.decode.host.plane
        send, held = plane.send, []
        plane.send = lambda *given: (
            held.append(given) or True if isinstance(given[3], wire.Abort) else send(*given)
        )
        stage.decode.decline(7, stage.address)
        until(lambda: held, "the abort")
        source, target = stage.admit(room=7)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        target.publish([2])
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            source.failure
        )
        stage.decode.do(send, *held[0])
        stage.served((4, 5))  # said after it, on the same channel
        source.send([3], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        over(source, target)


def test_a_room_number_comes_back_while_its_last_use_is_being_given_up() -> None:
    """The router's next try was refused (room_in_use) while the abort was on its way. It waits for
    the answer.
    """
    with Stage(numbers={"reuse_wait_s": LIMIT_S}) as stage:
        plane: Any = stage.decode.host.plane
        send, held = plane.send, []
        source, target = stage.ready(room=7)
        plane.send = lambda *given: (
            held.append(given) or True if isinstance(given[3], wire.Abort) else send(*given)
        )
        target.abort("the router tries again")
        target.release()
        until(lambda: held, "the abort")
        late, gone = (stage.decode.admit(7, stage.address) for _ in range(2))
        gone.abort("and again")
        gone.release()
        until(lambda: gone.is_over, "the end of what was given up before it began")
        assert (gone.failure, late.poll()) == ("room_in_use", KVPoll.Bootstrapping)
        plane.send = send
        stage.decode.do(send, *held[0])
        assert late.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            late.failure
        )
        over(source, target, late)


def test_a_room_number_comes_back_to_a_busy_decode() -> None:
    """It counted the uses of 65,536 rooms. That of one before them began at 0, and prefill repeated
    its old Success.
    """
    with Stage(numbers={"decode_tombstone_timeout_s": 0.05}) as stage:
        stage.served(room=7)
        until(lambda: 7 not in stage.decode.rank.rooms, "decode having forgotten it")
        stage.decode.do(
            lambda: [stage.decode.rank.pair_of(room, None) for room in range(1000, 70_000)]
        )
        early = stage.decode.admit(7, stage.address)
        assert early.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        early.publish([3])
        stage.served((4, 5))  # said after it, on the same channel
        assert early.poll() == KVPoll.WaitingForInput
        late = stage.prefill.admit(7)
        assert late.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        late.send([1], last=True)
        assert early.wait(timeout_s=LIMIT_S) == KVPoll.Success
        over(early, late)


def test_what_a_peer_announces_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that knows the secret had left 118,000 rooms with prefill, and a list of a million pages
    for each.
    """
    monkeypatch.setattr(backlog, "UNOPENED_MAX", 20)
    with Stage() as stage, closing(ControlPlane("odd", 1, secret=own_secret())) as odd:
        prefill = stage.prefill

        def say(kind: type[wire.Abort | wire.Metadata], room: int, *more: Any) -> None:
            own = Incarnation(room, 0, 1)
            about = (0, own, *more) if kind is wire.Abort else (0, 1, own, *more)
            assert odd.send(
                prefill._plane.endpoint,
                prefill.node,
                None,
                kind(own._replace(epoch=prefill.epoch), *about),
            )

        assert odd.send(prefill._plane.endpoint, prefill.node, None, wire.HELLO)
        say(wire.Metadata, 1000, wire.pack_pages(range(1_000_000)), 0, b"", b"")
        for room in range(1001, 1050):
            say(wire.Metadata, room, wire.pack_pages([0]), 0, b"", b"")
        until(
            lambda: prefill.host.plane.dropped["too_many_rooms"] == 30, "the others being refused"
        )
        (announced,) = prefill.rank.decodes.destinations[1000, 0].values()
        assert len(announced.pages) == LAYOUT.page_count + 1
        assert len(prefill.rank.rooms) == 20 and prefill.health()["used_up"] == ["too_many_rooms"]
        # to refuse it would let prefill write to pages that decode has freed
        say(wire.Abort, 1001, "at_the_limit")
        until(
            lambda: prefill.rank.rooms[1001].local.cause == "at_the_limit",
            "the abort of a known room",
        )
        for room in range(2000, 2050):
            say(wire.Abort, room, "never asked for")
        until(lambda: 2049 in prefill.rank.rooms, "each aborted room making way for the next")
        assert len(prefill.rank.rooms) == 20 and prefill.host.plane.dropped["too_many_rooms"] == 30
        stage.served(room=1)
        assert prefill.health()["ok"]


def test_a_successor_at_another_port_hears_of_a_request_that_decode_took_to_the_dead() -> None:
    """Only a further request made decode look for it. Where the router sent none, it waited for its
    deadline.
    """
    with Stage(transport="tcp", numbers=SOON | {"heartbeat_max_failure": 2}) as stage:
        _, target = stage.ready(room=5, attempt=0)
        stage.prefill.host.loop.stop()  # it crashes
        with PrefillEndpoint(stage.prefill.settings) as successor:
            source = successor.admit(5, 0)
            assert source.wait(timeout_s=LIMIT_S) == target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            assert source.failure == target.failure == "prefill_lost"
