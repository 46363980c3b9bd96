"""Holds back each delayed call until a line of an ``order`` names it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.sim.simulator.call_names import name_of
from kvpoll.sim.simulator.network import Parcel
from kvpoll.sim.simulator.world import World
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import FaultBegan, FaultEnded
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
    """Holds back every delayed call between ``hold`` and ``release``."""

    KEEPS_TIME = False  # An order is checked as the explorer, which finds it, checks it.
    is_held = False
    is_cut = False
    waiting: list[HeldCall]

    def after(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call. While the world is held, a delayed call waits for its line instead."""
        if not self.is_held or not delay_s:
            super().after(delay_s, function, *arguments)
        else:
            self.waiting.append(
                HeldCall(due_s=self.now + delay_s, function=function, arguments=arguments)
            )

    later = after
    forget_after = after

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
        for due_s, function, arguments in self.waiting:
            self.after(max(0.0, due_s - self.now), function, *arguments)

    def pass_time(self, until_s: float) -> None:
        """Advance the clock to ``until_s``, and run the calls that have no delay."""
        self.env.run(until=max(self.now + STEP_S / 10, until_s))


class ClockedWorld(OrderedWorld):
    """Hosts the order of a scenario with ``tick_s``."""

    KEEPS_TIME = True
