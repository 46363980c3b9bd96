"""A cluster as cells and moves: what the explorer explores.

A *cell* holds one hashable value, such as the state of one process or the messages on one channel.
A *move* is one thing that may happen next. It reads and writes the few cells of its *scope*. It may
also have *effects* on other cells, which it does not read, such as a message appended to a channel.

That locality makes the search fast. What a move does is computed once for each combination of
values in its scope, by the shipped code, and remembered as integers (``tables.py``). A global step
is then array arithmetic (``search.py``). So a move must be a pure function of the values it gets.

Moves come in six kinds. A *step*, a *retry*, a *deadline* and a *memory* (the expiry of a record,
such as a tombstone) belong to the protocol; behaviours are weakly fair to each of them (one that
stays possible happens in the end). A *late* move is fair too: it happens at any time, but no
deadline waits for it. A *fault* belongs to the environment and need never happen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, Literal, NamedTuple

from kvpoll.sim.inputs.order import OrderStep

Kind = Literal["step", "late", "retry", "deadline", "memory", "fault"]

OWED: Final = ("step", "late", "retry", "deadline", "memory")
"""The kinds of moves that are not faults, and so are subject to weak fairness."""

AT_ONCE: Final = "at once"
"""The mark of an outcome that may as well happen before everything else.

Once the fault budget is spent, it is taken without trying the state's other moves.
"""

Need = tuple[str, Callable[[Any], Any]]
"""(cell, test of its value)."""


class Outcome(NamedTuple):
    """One possible result of a move.

    * after: the new values of the scope's cells, in the scope's order.
    * label: what happens, as the step of an order that replays it.
    * effects: (cell, operation) for cells outside the scope, in order.
    * events: the trace events of the step. Their ``t`` is the explorer's time or 0, not a simulated
      time.
    * marks: names of notable things that happened, which the search collects.
    """

    after: tuple[Any, ...]
    label: OrderStep
    effects: tuple[tuple[str, Any], ...] = ()
    events: tuple[Any, ...] = ()
    marks: tuple[str, ...] = ()


@dataclass(frozen=True)
class Move:
    """One thing that may happen.

    * act: takes the values of the scope, and yields the outcomes; none if the move is disabled.
    * optional: exempt the move from weak fairness, as faults always are.
    * delivers: the move delivers a message.
    * crosses_sides: that message goes from prefill to decode, or the other way.
    * retries_again: it runs a retry that has failed before. Such a move has the kind "deadline".
    * ends_outage: it starts a process that has been down for long. Such a move has the kind "late".
    * may_be_endless: expiries do not wait for it.
    * needs: a cell of the scope and a test of its value. The move is not tried where the test
      fails.
    """

    kind: Kind
    scope: tuple[str, ...]
    act: Callable[..., Iterable[Outcome]]
    optional: bool = False
    delivers: bool = False
    crosses_sides: bool = False
    retries_again: bool = False
    ends_outage: bool = False
    may_be_endless: bool = False
    needs: Need | None = None

    @property
    def fair(self) -> bool:
        """Whether weak fairness applies: if the move stays enabled, it must eventually be taken."""
        return self.kind != "fault" and not self.optional

    @property
    def is_waited_for(self) -> bool:
        """Whether moves of higher levels (``search.PATIENCE``) wait while this one is enabled."""
        return self.fair and self.kind != "late" and not self.may_be_endless


def refuse(value: Any, operations: Any) -> Any:
    """The default ``Cell.apply``, for a cell that takes no effects. Raises AssertionError."""
    raise AssertionError(f"no effect was expected here: {operations!r}")


@dataclass(frozen=True)
class Cell:
    """One component of the global state. ``apply(value, operations)`` carries out effects."""

    name: str
    initial: Any
    apply: Callable[[Any, Any], Any] = refuse


@dataclass(frozen=True)
class System:
    """A cluster, ready to be explored.

    * start: the events before the first move, such as the starts of processes.
    * survey: returns the events in which an idle node reports its state (R1, O1), given its cell's
      name and value.
    * has_clock: the monitors' deadlines lapse on time.
    * has_heal: a move ends the fault phase, after which probes are sent.
    """

    name: str
    cells: Sequence[Cell]
    moves: Sequence[Move]
    start: tuple[Any, ...] = ()
    survey: Callable[[str, Any], Iterable[Any]] = lambda cell, value: ()
    has_clock: bool = False
    has_heal: bool = False


# -- channels

Channel = tuple[Any, ...]
"""The messages in flight from one sender to one receiver, oldest first.

Between ranks, each is (name, content). From the router it is (request, command), and to the router
(request, side, cause).
"""

ARROW: Final = " > "

CLEAR: Final = ("lost",)
"""The operation that empties a channel whose receiver has died."""

CLOSED: Final = ("closed",)
"""The value of a channel whose receiver ignores all further messages, and the operation that closes
it.
"""


@cache
def channel_name(sender: str, receiver: str) -> str:
    """Return the name of a channel's cell."""
    return sender + ARROW + receiver


def ends_of(name: str) -> tuple[str, str]:
    """Return the sender and the receiver of a channel's cell."""
    sender, _, receiver = name.partition(ARROW)
    return sender, receiver


def has_messages(channel: Channel) -> bool:
    """Whether a channel holds a message that will be delivered."""
    return channel not in ((), CLOSED)


def send(channel: Channel, message: object) -> Channel:
    """The channel after appending a message, or applying ``CLEAR`` or ``CLOSED``."""
    if message == CLEAR:
        return ()
    return CLOSED if CLOSED in (message, channel) else (*channel, message)
