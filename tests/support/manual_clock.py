"""Protocol time that a test advances, so that it never waits for a timeout.

    with ManualClock() as clock, Stage() as stage:
        source, target = stage.ready()
        clock.advance(3)
        clock.advance_until(lambda: target.failure)

The clock replaces ``now_s`` of ``kvpoll.runtime.system.clock``. It jumps from one timer of the
endpoints to the next. Before each jump it waits until they have handled every timer, control
message and HTTP call. So a healthy peer always answers its heartbeat in time, however busy the
machine is.

Its limits:

- It drives only the endpoints that start while it is installed, in this process.
- It does not wait for the threads of a transport, or for ZeroMQ to notice a closed connection. Wait
  for those with ``until`` before you advance.
- It waits for every control message between two running endpoints. To lose one, drop it before
  ``ControlPlane.send`` or after ``ControlPlane.receive``.
"""

import math
import threading
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from kvpoll.runtime import Endpoint
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.system import clock as runtime_clock
from support.waiting import LIMIT_S, until

PAST_TIMER_S = 1e-6
"""How far the clock jumps past a timer, so that no rounding error leaves the timer pending."""


class LoopState(NamedTuple):
    """What an endpoint's thread reports about itself.

    next_timer_s: the protocol time of its next timer.
    sent, received: the last serial of each channel, by the addresses of its sender and its
        receiver.
    """

    is_idle: bool
    next_timer_s: float
    sent: dict
    received: dict


class _Reading(NamedTuple):
    """A protocol time, and the wall time since which it runs. That is None while it is stopped."""

    time_s: float
    running_since_s: float | None


class ManualClock:
    """A clock that is stopped inside its ``with`` block, except while an endpoint closes."""

    def __init__(self):
        # One attribute, so that other threads read both of its fields atomically.
        self._reading = _Reading(runtime_clock.now_s(), None)
        self._closing_count = 0
        self._closing_lock = threading.Lock()
        self._hosts = []
        self._blocked = set()
        self._patch = pytest.MonkeyPatch()

    def __enter__(self):
        start_host = Host.start
        close_endpoint = Endpoint._close

        def start(host):
            self._hosts.append(host)
            start_host(host)

        def close(endpoint):
            # An endpoint that closes polls its writes and its registration with a timer, while the
            # test is blocked.
            with self._running():
                close_endpoint(endpoint)

        self._patch.setattr(runtime_clock, "now_s", self.now_s)
        self._patch.setattr(Host, "start", start)
        self._patch.setattr(Endpoint, "_close", close)
        return self

    def __exit__(self, *_):
        self._patch.undo()

    def now_s(self):
        """Return the protocol time."""
        time_s, running_since_s = self._reading
        if running_since_s is None:
            return time_s
        return time_s + runtime_clock.wall_s() - running_since_s

    def advance(self, duration_s):
        """Let protocol time pass, and wait until the endpoints have handled all that is due."""
        end_s = self.now_s() + duration_s
        next_timer_s = self.settle()
        while self.now_s() < end_s:
            self._jump_to(min(end_s, next_timer_s + PAST_TIMER_S))
            next_timer_s = self.settle()

    def advance_until(self, condition, what="", limit_s=LIMIT_S):
        """Advance until ``condition()`` is true, and return the seconds that have passed.

        Raises TimeoutError after ``limit_s`` of protocol time. ``what`` describes the condition in
        that error.
        """
        began_s = self.now_s()
        end_s = began_s + limit_s
        next_timer_s = self.settle()
        while not condition():
            if self.now_s() >= end_s:
                raise TimeoutError(
                    f"not within {limit_s:g} s of protocol time: {what or 'the condition'}"
                )
            self._jump_to(min(end_s, next_timer_s + PAST_TIMER_S))
            next_timer_s = self.settle()
        return self.now_s() - began_s

    def settle(self):
        """Wait until the endpoints are idle, and return the time of the next timer."""
        states = {}

        def is_settled():
            states.clear()
            states.update(self._ask_loops())
            are_idle = all(state.is_idle for state in states.values())
            return are_idle and not _has_messages_in_flight(states)

        until(is_settled, lambda: f"endpoints that have nothing to do: {states}")
        return min((state.next_timer_s for state in states.values()), default=math.inf)

    @contextmanager
    def blocking(self, endpoint):
        """Block an endpoint's thread, as if its process were paused. Time passes without it."""
        is_blocked = threading.Event()
        may_continue = threading.Event()

        def block():
            is_blocked.set()
            may_continue.wait()

        endpoint.do(block)
        try:
            assert is_blocked.wait(LIMIT_S)
            self._blocked.add(endpoint.host)
            yield
        finally:
            self._blocked.discard(endpoint.host)
            may_continue.set()

    def _jump_to(self, time_s):
        with self._closing_lock:
            running_since_s = runtime_clock.wall_s() if self._closing_count else None
            self._reading = _Reading(max(time_s, self.now_s()), running_since_s)

    @contextmanager
    def _running(self):
        """Let the clock follow wall time inside the block."""
        self._count_closing(1)
        try:
            yield
        finally:
            self._count_closing(-1)

    def _count_closing(self, change):
        with self._closing_lock:
            self._closing_count += change
        self._jump_to(-math.inf)  # The time stays; this only starts or stops the clock.

    def _ask_loops(self):
        """Wake every running loop, and return their states by address."""
        hosts = [
            host for host in self._hosts if not host.loop.stopped and host not in self._blocked
        ]
        states = {}
        have_all_answered = threading.Event()

        def answer(host):
            states[host.plane.endpoint] = _state_of(host)
            if len(states) == len(hosts):
                have_all_answered.set()

        for host in hosts:
            # As a timer, the question comes after the messages and the timers that the loop already
            # has.
            host.loop.post(host.loop.after, 0.0, answer, host)
        until(
            lambda: all(host.plane.endpoint in states or host.loop.stopped for host in hosts),
            "an answer from the thread of every endpoint; use blocking() to pause one",
            pause=have_all_answered.wait,
        )
        return states


def _state_of(host):
    """Describe a host. This runs in its own thread."""
    loop = host.loop
    plane = host.plane
    # The HTTP thread posts a reply before it forgets the call, so the calls must be read before the
    # posted queue.
    has_http_calls = bool(host.lookups.caller._lines)
    next_timer_s = loop._due[0][0] if loop._due else math.inf
    return LoopState(
        is_idle=not (has_http_calls or loop._posted or loop._soon or next_timer_s <= loop.now),
        next_timer_s=loop.origin + next_timer_s / loop.speed,
        sent={
            (plane.endpoint, receiver): channel.serial
            for receiver, channel in plane._channels.items()
        },
        received={
            (sender, plane.endpoint): last.serial for (_, sender), last in plane._senders.items()
        },
    )


def _has_messages_in_flight(states):
    """Return whether a running endpoint has yet to receive a message that was sent to it.

    The states are from different moments. But if both ends of every channel agree, no idle loop can
    be woken again.
    """
    for state in states.values():
        for (sender, receiver), sent_serial in state.sent.items():
            if receiver not in states:
                continue
            received_serial = states[receiver].received.get((sender, receiver), 0)
            if received_serial != sent_serial:
                return True
    return False
