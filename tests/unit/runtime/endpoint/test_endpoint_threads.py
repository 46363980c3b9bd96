"""Two real endpoints and their engines' threads, with thread switches forced at lines that a seed
chooses.

Only what a seed cannot control is replaced: messages go through a list instead of a socket, and the
clock is stopped. `make threads` runs more seeds; THREAD_SEEDS=17:18 repeats one.
"""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from types import FrameType, SimpleNamespace
from typing import Any

import pytest
from support.endpoint_stage import LAYOUT as SMALL
from support.endpoint_stage import LIMIT_S, PROTOCOL, REFERENCE, fill, same_bytes
from support.memory_transport import Fabric, MemoryTransport
from support.thread_switches import Event, RLock, Switcher
from support.waiting import until

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    PrefillEndpoint,
    PrefillTransfer,
    Settings,
    TransferError,
)
from kvpoll.runtime.api import endpoint, rank_client, rank_endpoint, transfer
from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.api.rank_client import RankClient
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.control.messages import Envelope, Ping, Pong
from kvpoll.runtime.hosting import loop
from kvpoll.runtime.observability import health

if "THREAD_SEEDS" in os.environ:
    SEEDS = [*range(*map(int, os.environ["THREAD_SEEDS"].split(":")))]
else:
    SEEDS = [*range(8), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(8, 20))]
SWITCHED = {
    *map(str, Path(transfer.__file__).parent.glob("*.py")),
    health.__file__,
    loop.__file__,
    __file__,
}
RANKS = tuple(
    str(Path(rank_client.Sender.admit.__code__.co_filename).parents[1] / each)
    for each in ("ranks", "prefill", "decode")
)
ENDED = (KVPoll.Failed, KVPoll.Success)
REQUESTS = 4


class Wire:
    """Carries the control messages of one endpoint in place of its sockets."""

    def __init__(self, own: Endpoint, wires: dict[str, Wire], switcher: Switcher) -> None:
        self.plane, self.wires, self.switcher = own.host.plane, wires, switcher
        self.inbox: list[tuple[Envelope, Any]] = []
        self.serials = itertools.count(1)
        self.woken = Event(switcher)
        wires[self.plane.endpoint] = self
        wake = self.plane.wake
        self.plane.send, self.plane.receive, self.plane.wait = self.send, self.receive, self.wait
        self.plane.wake = self.woken.set
        self.woken.set()
        wake()

    def send(
        self, address: str, node: str, epoch: int | None, message: Any, may_wait: bool = False
    ) -> bool:
        plane, other = self.plane, self.wires[address]
        other.inbox.append(
            (
                Envelope(plane.node, plane.epoch, plane.endpoint, next(self.serials), node, epoch),
                message,
            )
        )
        other.woken.set()
        return True

    def receive(self) -> list[tuple[Envelope, Any]]:
        received = [self.inbox.pop(0) for _ in range(len(self.inbox))]
        for envelope, message in received:
            if isinstance(message, Ping):
                self.send(envelope.endpoint, envelope.node, envelope.epoch, Pong(message.serial))
        return received

    def wait(self, timeout_s: float) -> None:
        self.woken.wait(timeout_s)
        self.woken.clear()


class Request:
    """One request, which a thread of each engine serves: by polling, by waiting, or from its
    callbacks.

    Decode's count of the room's uses may be ahead of prefill's, as after it has used the room with
    another prefill.
    """

    def __init__(self, run: Run, number: int, rng: Random) -> None:
        self.run, self.room, self.pages = run, 100 + number, (2 * number, 2 * number + 1)
        self.styles = {
            side: rng.choice(("polls", "polls", "waits", "callbacks"))
            for side in ("prefill", "decode")
        }
        self.decodes_attempt = rng.choice((None, 1, 2))
        self.aborted_on = rng.choice((None, None, None, None, "prefill", "decode"))
        self.ends: dict[str, Any] = {}
        self.polls: dict[str, list[KVPoll]] = {"prefill": [], "decode": []}

    def serve(self, side: str) -> None:
        run, style, on_poll = self.run, self.styles[side], partial(self.called_back, side)
        if side == "prefill":
            end = self.ends[side] = run.prefill.admit(self.room, on_poll=on_poll)
        else:
            end = self.ends[side] = run.decode.admit(
                self.room, run.address, self.decodes_attempt, on_poll=on_poll
            )
        if style == "polls":
            run.switcher.until(lambda: self.is_ready(side, end) or end.poll() in ENDED)
            self.give(side, end)
            run.switcher.until(lambda: end.poll() in ENDED or end.has_returned_pages)
            assert end.poll() in ENDED, "its pages are free, and it has not ended"
        elif style == "waits":
            pair = end.pair
            end.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            self.give(side, end)
            end.wait(timeout_s=LIMIT_S)
            assert end.pair == pair, "the attempt number has changed"
        if style != "callbacks":
            self.finish(side, end)
        run.switcher.until(lambda: end.is_over)

    def is_ready(self, side: str, end: Any) -> bool:
        """As an engine may ask it: prefill takes a number of wanted pages as the sign that it can
        send.
        """
        return end.wanted is not None if side == "prefill" else end.poll() == KVPoll.WaitingForInput

    def called_back(self, side: str, end: Any, poll: KVPoll) -> None:
        self.polls[side].append(poll)
        if self.styles[side] == "callbacks" and poll == KVPoll.WaitingForInput:
            self.give(side, end)
        elif self.styles[side] == "callbacks" and poll in ENDED:
            self.finish(side, end)

    def give(self, side: str, end: Any) -> None:
        if side == "decode":
            end.publish(self.pages)
        elif end.send(self.pages[:1]):
            end.send(self.pages[1:], last=True, first_token=self.room)

    def finish(self, side: str, end: Any) -> None:
        assert (end.poll() == KVPoll.Failed) == (end.failure is not None)
        if end.poll() == KVPoll.Success and side == "prefill":
            assert end.has_returned_pages, "it has succeeded, and its pages are not free"
        elif end.poll() == KVPoll.Success and not self.aborted_on:
            assert end.aux().first_token == self.room and same_bytes(
                self.run, self.pages, self.pages
            )
            end.commit()
        end.release()

    def abort(self) -> None:
        """From a third thread: one side, and later the other, as a router does."""
        switcher = self.run.switcher
        switcher.until(lambda: len(self.ends) == 2)
        for side in sorted(self.ends, key=lambda side: side != self.aborted_on):
            switcher.pause()
            self.ends[side].abort("client_left")

    def problems(self) -> list[str]:
        found = []
        for side, end in self.ends.items():
            polls = self.polls[side]
            causes = ("client_left", "never_opened: this prefill drains") if self.aborted_on else ()
            prefill_drains = self.run.drained_side == "prefill"
            if side == "decode" and self.aborted_on == "prefill" and prefill_drains:
                # Prefill can abort a request and leave before decode has asked for it.
                causes += ("prefill_lost",)
            if end.failure not in (None, *causes):
                found.append(f"room {self.room} has failed on {side}: {end.failure}")
            elif end.is_over and (
                polls[-1] != end.poll() or polls[:-1] != sorted(set(polls[:-1]) - set(ENDED))
            ):
                found.append(f"room {self.room} was called back on {side} with {polls}")
        return found


class Run:
    """One seed. problems: what went wrong. trespasses: uses of a rank by a thread that is not its
    endpoint's.
    """

    def __init__(self, seed: int) -> None:
        self.switcher = switcher = Switcher(seed, SWITCHED, self.note_call)
        self.trespasses: set[str] = set()
        self.drained_side = None
        self.fabric = Fabric()
        server = BootstrapServer(PROTOCOL, REFERENCE, port=0)
        server.start()
        self.address = server.address
        both = {"layout": SMALL, "transport": MemoryTransport, "options": {"fabric": self.fabric}}
        with (
            pytest.MonkeyPatch.context() as patch,
            PrefillEndpoint(Settings(bootstrap=self.address, **both)) as self.prefill,
            DecodeEndpoint(Settings(name="D", skip_checks=["prompt"], **both)) as self.decode,
        ):
            self.take_control(patch)
            server.close()
            rng = Random(seed)
            self.requests = [Request(self, number, rng) for number in range(REQUESTS)]
            for request in self.requests:
                fill(self.prefill, request.pages, request.room)
                for side in ("prefill", "decode"):
                    switcher.spawn(f"{side} {request.room}", partial(request.serve, side))
                if request.aborted_on:
                    switcher.spawn(f"abort {request.room}", request.abort)
            switcher.spawn("operator", self.operate)
            switcher.spawn("network", self.move_bytes)
            switcher.run()
            self.problems = [
                each for request in self.requests for each in request.problems()
            ] + switcher.problems
            for own in (self.prefill, self.decode):
                self.problems += (
                    own.health()["defects"] + ["a callback has raised"] * own.callback_errors
                )
                # ``close`` needs a clock
                own.do(own.host.loop.change_speed, time.monotonic(), 1000.0)

    def take_control(self, patch: pytest.MonkeyPatch) -> None:
        """Let decode find prefill. Then end HTTP, stop the clocks, and make all waiting pass the
        turn on.
        """
        switcher, wires, both = self.switcher, {}, {"prefill": self.prefill, "decode": self.decode}
        for own in both.values():
            own.do(Wire, own, wires, switcher)
            self.catch_up(own)
        self.prefill.wait_registered(LIMIT_S)
        source, target = self.prefill.admit(1), self.decode.admit(1, self.address)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) and target.publish([0])
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) and source.send(
            [0], last=True
        )
        self.prefill.do(self.fabric.run)
        for end in (source, target):
            assert end.wait(timeout_s=LIMIT_S) == KVPoll.Success
            end.release()
            until(lambda end=end: end.is_over, "the first request being over")
        locks = {"Event": partial(Event, switcher), "RLock": partial(RLock, switcher)}
        for module in (rank_client, transfer):
            patch.setattr(module, "threading", SimpleNamespace(**vars(threading) | locks))
        for module in (endpoint, rank_endpoint):
            patch.setattr(
                module, "time", SimpleNamespace(monotonic=time.monotonic, sleep=self.sleep)
            )
        for own in both.values():
            own.do(own.host.close)
            own.do(self.stop_clock, own)
            self.catch_up(own)
            patch.setattr(own.rank, "__class__", self.watched(type(own.rank)))
        for side, own in both.items():
            switcher.adopt(f"{side} endpoint", partial(self.enter_between_turns, own))

    def sleep(self, seconds: float) -> None:
        """Some sleeps last until all is served, so that a request that hangs ends the run."""
        if self.switcher.rng.random() < 0.1:
            self.switcher.until(self.is_served)
        self.switcher.pause()

    def catch_up(self, own: Endpoint) -> None:
        """Wait for the calls posted so far. ``status`` would do, but one mutant takes its wait
        away.
        """
        done = threading.Event()
        own.do(done.set)
        assert done.wait(LIMIT_S)
        own.status()

    def stop_clock(self, own: Endpoint) -> None:
        own.host.loop.change_speed(time.monotonic(), 1e-9)
        own.host.loop._due.clear()  # heartbeats, and the timers of the first request

    def enter_between_turns(self, own: Endpoint, enter: Callable[[], None]) -> None:
        """The thread joins at the end of a turn, so it begins at the same line in every run."""
        plane, wait = own.host.plane, own.host.plane.wait

        def last_wait(timeout_s: float) -> None:
            plane.wait = wait
            enter()
            plane.wake()

        own.do(setattr, plane, "wait", last_wait)

    def watched(self, rank: type) -> type:
        """A class whose data may be read only by an endpoint's thread."""

        def read(own: Any, name: str) -> Any:
            found = rank.__getattribute__(own, name)
            if not callable(found):
                self.trespass(self.switcher.name, f"reads {name}")
            return found

        return type(rank.__name__, (rank,), {"__getattribute__": read})

    def note_call(self, thread: str, frame: FrameType) -> None:
        if frame.f_code.co_filename.startswith(RANKS):
            self.trespass(thread, f"calls {frame.f_code.co_name}")

    def trespass(self, thread: str | None, what: str) -> None:
        if thread is not None and not thread.endswith("endpoint"):
            self.trespasses.add(what)

    def is_served(self) -> bool:
        return all(
            len(each.ends) == 2 and all(end.is_over for end in each.ends.values())
            for each in self.requests
        )

    def move_bytes(self) -> None:
        while not self.is_served():
            self.switcher.until(lambda: self.fabric.under_way or self.is_served())
            self.switcher.pause()
            self.prefill.do(self.fabric.run)
            self.prefill.status()

    def operate(self) -> None:
        """Watch the endpoints while they serve, and drain them as soon as all requests are
        admitted.
        """
        self.switcher.pause()
        self.prefill.wait_registered(LIMIT_S)
        for own in (self.prefill, self.decode):
            own.progressed()
            assert (
                own.health()["ok"]
                and list(own.metrics.collect())
                and len(own.transfers) <= REQUESTS
            )
        self.switcher.until(lambda: all(len(each.ends) == 2 for each in self.requests))
        side = self.switcher.rng.choice(("prefill", "decode"))
        self.drained_side = side
        assert getattr(self, side).drain(LIMIT_S)
        assert all(each.ends[side].is_over for each in self.requests), (
            "drained, and a request is not over"
        )


@pytest.mark.parametrize("seed", SEEDS)
def test_no_thread_switch_harms_a_request(seed: int) -> None:
    run = Run(seed)
    assert (run.problems, run.trespasses) == ([], set()), (
        f"repeat with THREAD_SEEDS={seed}:{seed + 1}"
    )
    assert run.is_served() and run.switcher.history


@pytest.mark.slow
def test_a_seed_repeats_its_switches_and_they_reach_the_calls_and_callbacks() -> None:
    histories = [[Run(seed).switcher.history for seed in range(8)] for _ in range(2)]
    assert histories[0] == histories[1] and histories[0][0] != histories[0][1]
    functions = {function for history in histories[0] for _, function, _ in history}
    assert (
        not {"admit", "contained", "polled", "show", "call_back", "called_back", "send", "status"}
        - functions
    )


def first_run_with(symptom: str) -> Run:
    """The first seed that shows the symptom. It must show it again."""
    seed, run = next(
        (seed, run) for seed in range(100) if symptom in str((run := Run(seed)).problems)
    )
    assert Run(seed).problems == run.problems
    return run


@pytest.mark.slow
def test_it_finds_an_attempt_that_is_chosen_in_the_engines_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Metadata that arrives between the choice and the opening of the room fails a
    healthy request.
    """
    choose, post = RankClient._choose_pair, RankClient.open

    def choose_and_post(own: RankClient, end: Transfer, *rest: Any) -> Transfer:
        end.pending.pair = choose(own, end)
        return post(own, end, *rest)

    monkeypatch.setattr(RankClient, "open", choose_and_post)
    monkeypatch.setattr(RankClient, "_choose_pair", lambda own, end: end.pending.pair)
    assert "calls pair_of" in first_run_with("has failed on prefill: room_in_use").trespasses


def test_it_finds_wanted_pages_that_are_visible_before_the_poll(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An engine that sends as soon as it sees ``wanted`` gets an exception."""
    monkeypatch.setattr(PrefillTransfer, "wanted", property(lambda end: end.pending.wanted))
    assert first_run_with(f"{TransferError.__name__}: send: ").problems


def test_it_finds_pages_that_are_free_before_the_poll_has_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Transfer, "has_returned_pages", property(lambda end: not end.pages_out))
    assert first_run_with("its pages are free, and it has not ended").problems


def test_it_finds_a_status_that_is_measured_by_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RankClient, "catch_up", lambda own, limit_s, then=lambda: None: then())
    assert {"reads rooms", "calls is_drained"} <= Run(0).trespasses
