"""The rules under "Page ownership" in docs/embedding.md, for generated orders of calls,
cancellations and thread switches.

The model is an engine that reuses pages as soon as ``on_pages_reusable`` allows it. A switch runs the
endpoints at a line inside an engine's call, or an engine's call at a line inside an endpoint's
turn.
"""

from __future__ import annotations

import asyncio
import itertools
import types
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)
from support.stepped_endpoints import SteppedStage, switching

from kvpoll.runtime import KVPoll, Layout, Transfer, TransferError

LAYOUT = Layout((0, 1), pages=16, page_tokens=1, heads=1, head_dim=4, rows=2, weights="test")
ENDED, FREE = (KVPoll.Failed, KVPoll.Success), 255
SIDES, REQUESTS = st.sampled_from(["prefill", "decode"]), st.integers(0, 2)
CALLS = st.sampled_from(["give", "give", "give", "abort", "commit", "release", "cancel", "leave"])


@types.coroutine
def suspended():
    yield


class Leg:
    """One request on one engine, in an ``async with`` block. held: the pages that the transfer has
    taken.
    """

    def __init__(self, stage: SteppedStage, side: str, room: int, pages: list[int]) -> None:
        self.side, self.pages, self.pool, self.mark = (
            side,
            pages,
            stage.ends[side].pool,
            room % 200 + 1,
        )
        self.held: list[int] = []
        self.calls: list[tuple[KVPoll, bool]] = []
        self.is_released = self.is_aborted = self.is_committed = self.has_given_all = False
        where = (room, stage.address) if side == "decode" else (room,)
        self.task = self.serve(
            stage.ends[side].admit(*where, attempt=0, on_pages_reusable=self.freed)
        )
        self.task.send(None)
        self.write(self.mark if side == "prefill" else 0)

    async def serve(self, admitted: Transfer) -> None:
        async with admitted as self.transfer:
            await suspended()

    def write(self, value: int) -> None:
        for plane, page in itertools.product(LAYOUT.planes, self.pages):
            self.pool.put(*plane, page, np.full(LAYOUT.page_bytes, value, np.uint8))

    def contents(self) -> set[int]:
        return {
            int(each)
            for plane in LAYOUT.planes
            for page in self.pages
            for each in self.pool.get(*plane, page)
        }

    def freed(self, transfer: Transfer) -> None:
        assert transfer is self.transfer
        self.calls.append((transfer.poll(), transfer.has_returned_pages))
        self.write(FREE)

    def give(self) -> None:
        """Decode publishes all its pages, and prefill sends the next one."""
        chunk = self.pages if self.side == "decode" else self.pages[len(self.held) :][:1]
        is_last, was_freed = len(self.held) + len(chunk) == len(self.pages), bool(self.calls)
        if self.side == "decode":
            is_taken = self.transfer.publish(chunk, expect=bytes([self.mark]))
        else:
            is_taken = self.transfer.send(chunk, is_last, payload=bytes([self.mark]) * is_last)
        assert not (is_taken and was_freed), "it took pages after on_pages_reusable"
        if is_taken:
            self.held, self.has_given_all = self.held + chunk, is_last

    def abort(self) -> None:
        self.is_aborted = self.is_aborted or not (self.is_committed or self.is_released)
        self.transfer.abort()

    def commit(self) -> None:
        if self.side == "decode":
            self.transfer.commit()
            assert not self.is_aborted
            self.is_committed = True

    def release(self) -> None:
        self.is_released = True
        self.transfer.release()

    def cancel(self) -> None:
        self.is_released = True
        # the second: the task has ended before
        with pytest.raises((asyncio.CancelledError, RuntimeError)):
            self.task.throw(asyncio.CancelledError())

    def leave(self) -> None:
        self.is_released = True
        with pytest.raises((StopIteration, RuntimeError)):
            self.task.send(None)

    def call(self, name: str) -> None:
        with suppress(TransferError):
            getattr(self, name)()

    def check(self) -> None:
        transfer, poll = self.transfer, self.transfer.poll()
        assert transfer.is_released == self.is_released
        assert transfer.pages_held() <= len(self.held), (
            "a call that returned False or raised has taken pages"
        )
        assert poll in ENDED or transfer.pages_held() == len(self.held), (
            "pages came back before the end"
        )
        assert self.is_released or not transfer.pages_reusable, (
            "the pages are reusable while the engine may allocate"
        )
        assert len(self.calls) <= 1, "on_pages_reusable was called twice"
        if self.calls:
            assert self.calls == [(poll, True)] and poll in ENDED and transfer.has_returned_pages, (
                "it was called too early"
            )
            assert self.is_released, "it was called while the engine may allocate"
            assert self.contents() <= {FREE}, "a page was written after it came back"
        if (
            self.side == "decode"
            and poll == KVPoll.Success
            and not (self.is_released or self.is_aborted)
        ):
            assert not transfer.has_returned_pages and self.contents() <= {self.mark}, (
                "the pages of a Success are not its KV"
            )
            assert transfer.aux().payload == bytes([self.mark])
        assert poll == KVPoll.Success or not self.is_committed


class Engines(RuleBasedStateMachine):
    """Three requests for two aux rows."""

    def __init__(self, stage: SteppedStage, seen: set[object]) -> None:
        super().__init__()
        self.stage, self.seen = stage, seen
        self.legs: dict[tuple[int, str], Leg] = {}

    @initialize(lengths=st.tuples(*[st.sampled_from([2, 3, 1, 0])] * 3))
    def begin(self, lengths) -> None:
        self.requests = [
            (next(self.stage.rooms), [*range(4 * at, 4 * at + count)])
            for at, count in enumerate(lengths)
        ]

    def leg(self, request: int, side: str) -> Leg:
        """A request is admitted on a side when it is first used there."""
        if (request, side) not in self.legs:
            self.legs[request, side] = Leg(self.stage, side, *self.requests[request])
        return self.legs[request, side]

    @rule(request=REQUESTS, side=SIDES, name=CALLS)
    def call(self, request, side, name) -> None:
        self.leg(request, side).call(name)

    @rule(request=REQUESTS, side=SIDES, name=CALLS, line=st.integers(0, 30))
    def call_and_switch(self, request, side, name, line) -> None:
        leg = self.leg(request, side)
        with switching(line, partial(self.stage.settle, True)):
            leg.call(name)

    @rule(request=REQUESTS, side=SIDES, name=CALLS, line=st.integers(0, 60))
    def turn_and_switch(self, request, side, name, line) -> None:
        with switching(line, partial(self.leg(request, side).call, name)):
            self.stage.turn(side)

    @rule(side=SIDES)
    def turn(self, side) -> None:
        self.stage.turn(side)

    @rule()
    def place_one_range(self) -> None:
        self.stage.fabric.step()

    @rule(request=REQUESTS, calls=st.integers(1, 4), moves_bytes=st.booleans())
    def proceed(self, request, calls, moves_bytes) -> None:
        """What a healthy request does next, so that late states are reached often."""
        for side in ("decode", "prefill", "prefill", "prefill")[:calls]:
            leg = self.leg(request, side)
            self.stage.settle(moves_bytes)
            leg.call("give")
        self.stage.settle(moves_bytes)

    @rule(
        request=REQUESTS,
        side=SIDES,
        name=st.sampled_from(["abort", "cancel", "leave"]),
        calls=st.integers(1, 3),
    )
    def end_while_writing(self, request, side, name, calls) -> None:
        self.proceed(request, calls, moves_bytes=False)
        self.place_one_range()
        self.call(request, side, name)
        self.turn(side)

    @rule(request=REQUESTS)
    def publish_a_page_that_is_held(self, request) -> None:
        owner = self.leg(request, "decode")
        self.stage.settle()
        holders = [
            leg
            for leg in self.legs.values()
            if leg.side == "decode" and not leg.transfer.has_returned_pages
        ]
        if holders == [owner] and owner.held:  # a row is free, so the other request need not wait
            with self.stage.decode.admit(next(self.stage.rooms), self.stage.address) as other:
                self.stage.settle()
                other.publish(owner.held[:1])
                self.stage.settle()
                assert str(other.failure).startswith("page_in_use")
                self.seen.add("held page")

    @invariant()
    def the_rules_hold(self) -> None:
        for leg in self.legs.values():
            leg.check()
            self.seen.add((leg.side, leg.transfer.poll().name, leg.transfer.has_returned_pages))

    def teardown(self) -> None:
        for leg in self.legs.values():
            leg.cancel()
        self.stage.settle(moves_bytes=True)
        for leg in self.legs.values():
            leg.check()
            assert leg.calls, "on_pages_reusable was never called"
        for own in self.stage.ends.values():
            assert (
                own.transfers,
                own.callback_errors,
                dict(own.host.loop.failed),
                own.violations,
            ) == ({}, 0, {}, [])


def search(examples: int) -> set[object]:
    seen: set[object] = set()
    limits = settings(
        max_examples=examples,
        stateful_step_count=25,
        deadline=None,
        derandomize=True,
        database=None,
        phases=[Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    with SteppedStage(layout=LAYOUT, monitored=True) as stage:
        run_state_machine_as_test(lambda: Engines(stage, seen), settings=limits)
    return seen


def test_the_rules_hold_in_every_generated_order() -> None:
    reached = search(60)
    quarantined = {(side, "Failed", False) for side in ("prefill", "decode")}
    assert reached >= {
        *quarantined,
        ("decode", "Success", False),
        ("decode", "Success", True),
        "held page",
    }


@pytest.mark.slow
def test_the_rules_hold_in_a_longer_search() -> None:
    assert search(600)


@pytest.mark.parametrize(
    ("name", "mistake", "symptom"),
    [
        ("_engine_has_released", property(lambda _: False, lambda *_: None), "never called"),
        (
            "_engine_has_released",
            property(lambda _: True, lambda *_: None),
            "while the engine may allocate",
        ),
    ],
)
def test_the_search_finds_a_planted_mistake(
    name, mistake, symptom, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Transfer, name, mistake)
    with pytest.raises(AssertionError, match=symptom):
        search(100)


def calls_at_each_switch(stage: SteppedStage, releases: bool) -> list[object]:
    """A second chunk races with decode's abort, and perhaps with a signal handler's release.

    Returns for a switch at each line the number of callbacks, or "early".
    """
    found = []
    for line in range(1000):
        room = next(stage.rooms)
        source, target = (
            Leg(stage, "prefill", room, [0, 1, 2]),
            Leg(stage, "decode", room, [0, 1, 2]),
        )
        for leg in (target, source):
            stage.settle(True)
            leg.give()
        stage.settle(True)
        target.abort()

        def interrupt(source=source):
            if releases:
                source.release()
            stage.settle(True)

        with switching(line, interrupt) as switched:
            source.call("give")
        is_early = bool(source.calls) and not source.transfer.has_returned_pages
        source.release()
        stage.settle(True)
        found.append("early" if is_early else len(source.calls))
        source.leave(), target.leave(), stage.settle(True)
        if not switched:
            break
    return found


def test_a_send_that_races_with_an_abort_at_any_line_gets_one_callback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with SteppedStage(layout=LAYOUT) as stage:
        assert set(calls_at_each_switch(stage, releases=False)) == {1}
        assert "early" not in calls_at_each_switch(stage, releases=True)
        monkeypatch.setattr(Transfer, "_is_giving", property(lambda _: False, lambda *_: None))
        assert "early" in calls_at_each_switch(stage, releases=True), (
            "the switches do not reach the race"
        )
