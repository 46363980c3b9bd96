"""Holds back each delayed call until a line of an ``order`` names it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.sim.schedulers.prefill import REPLACED_BY_LATER
from kvpoll.sim.simulator.call_names import name_of
from kvpoll.sim.simulator.network import Parcel, crosses_sides
from kvpoll.sim.simulator.world import World
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import FaultBegan, FaultEnded, covers, engine_of
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers

STEP_S: Final = 0.001
"""A line takes this much simulated time, unless it waits for a deadline."""


def partition_began(t: float) -> FaultBegan:
    """Return the event that begins a partition of all control messages between ranks."""
    return FaultBegan(t=t, node="R", fault="partition", kind="partition", severs=("*",))


def partition_ended(t: float) -> FaultEnded:
    """Return the event that ends that partition."""
    return FaultEnded(t=t, node="R", fault="partition", kind="partition")


def is_of_dead_process(function: Callable[..., Any]) -> bool:
    """Return whether a scheduled call belongs to a process that has died."""
    owner = getattr(getattr(function, "func", function), "__self__", None)
    rank = getattr(owner, "rank", owner)
    timers = rank.timers if isinstance(rank, Rank) else owner
    return isinstance(timers, Timers) and timers.stopped


class HeldCall(NamedTuple):
    """Keeps a scheduled call until a line names it."""

    due_s: float
    function: Callable[..., object]
    arguments: tuple[Any, ...]
    delay_s: float = 0.0

    @property
    def name(self) -> str:
        """Return its name in an order."""
        return name_of(partial(self.function, *self.arguments))

    @property
    def is_message(self) -> bool:
        """Return whether this call is the arrival of a control message."""
        return len(self.arguments) == 1 and isinstance(self.arguments[0], Parcel)

    @property
    def parcel(self) -> Parcel:
        """Return the message that arrives, if ``is_message``."""
        parcel: Parcel = self.arguments[0]
        return parcel


class OrderedWorld(World):
    """Holds back every delayed call between ``hold`` and ``release``.

    as_explored: channels and the clock behave as the explorer's do (``Timing.as_explored``).
    """

    KEEPS_TIME = False  # An order is checked as the explorer, which finds it, checks it.
    RUNS_FREELY = False
    is_held = False
    is_cut = False
    as_explored = False
    waiting: list[HeldCall]

    def after(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call. While the world is held, a delayed call waits for its line instead."""
        if not self.is_held or not delay_s:
            super().after(delay_s, function, *arguments)
            return
        call = HeldCall(self.now + delay_s, function, arguments, delay_s)
        if not (self.as_explored and call.is_message and self._is_left_out(call.parcel)):
            self.waiting.append(call)

    later = after
    forget_after = after

    def is_prompt(self, call: HeldCall) -> bool:
        """Return whether a call can happen without a line that lets time pass."""
        return True

    def _is_left_out(self, parcel: Parcel) -> bool:
        """Return whether the explorer keeps a message between the sides off its channel.

        It does so if the receiver is down, or if an equal message is in flight.
        """
        if not crosses_sides(parcel.sender, parcel.receiver):
            return False
        if not self.alive[engine_of(parcel.receiver)]:
            return True
        in_flight = self.messages(parcel.sender, parcel.receiver)
        return any(pending.parcel.arguments == parcel.arguments for pending in in_flight)

    def messages(self, node: str, to: str) -> list[HeldCall]:
        """Return the messages on a channel."""
        return [
            pending
            for pending in self.waiting
            if pending.is_message
            and covers(node, pending.parcel.sender)
            and covers(to, pending.parcel.receiver)
        ]

    def drop_superseded(self, node: str, to: str) -> None:
        """Drop each status that a later one on the channel replaces, as the explorer does."""
        latest: dict[Any, HeldCall] = {}
        for pending in self.messages(node, to):
            parcel = pending.parcel
            if parcel.message in REPLACED_BY_LATER:
                status = parcel.arguments[-1]
                subject = (parcel.incarnation, status.stage, status.rid)
                if subject in latest:
                    self.waiting.remove(latest[subject])
                latest[subject] = pending

    def duplicate(self, message: HeldCall) -> None:
        """Put a delivered message back on its channel. The explorer's stays at the head."""
        place = 0 if self.as_explored else len(self.waiting)
        self.waiting.insert(place, message._replace(due_s=self.now + STEP_S))

    def is_silent(self, node: str, other: str) -> bool:
        """Return whether heartbeats go unanswered.

        An order's partition is between the ranks only.
        """
        return (self.is_cut and not NodeName.parse(other).is_bootstrap) or super().is_silent(
            node, other
        )

    def set_cut(self, is_cut: bool) -> None:
        """Begin or end a partition."""
        if is_cut != self.is_cut:
            self.is_cut = is_cut
            event = partition_began(self.now) if is_cut else partition_ended(self.now)
            self.emit(event)

    def hold(self) -> None:
        """Start holding back delayed calls."""
        self.is_held = True
        self.waiting = []

    def release(self) -> None:
        """Schedule the calls that are still held, and stop holding back new ones."""
        self.is_held = False
        self.set_cut(False)
        for due_s, function, arguments, _ in self.waiting:
            self.after(max(0.0, due_s - self.now), function, *arguments)

    def pass_time(self, until_s: float) -> None:
        """Advance the clock to ``until_s``, and run the calls that have no delay."""
        self.env.run(until=max(self.now + STEP_S / 10, until_s))

    def tick(self, seconds: float) -> None:
        """Let time pass because a line says so."""
        self.pass_time(self.now + seconds)


class ClockedWorld(OrderedWorld):
    """Hosts the order of a scenario with ``tick_s``."""

    KEEPS_TIME = True
    tick_s: float

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        """The explorer has none, and it could move a call across the length of a tick."""
        is_exact = self.as_explored and self.is_held
        return delay_s if is_exact else super().jitter(node, delay_s, low, high)

    def is_prompt(self, call: HeldCall) -> bool:
        return not self.as_explored or call.delay_s < self.tick_s

    def pass_time(self, until_s: float) -> None:
        """In the explorer's order, steps take no time: they would add up, and miss a tick."""
        if self.as_explored:
            self.env.run_due_calls()
        else:
            super().pass_time(until_s)

    def tick(self, seconds: float) -> None:
        super().pass_time(self.now + seconds)
