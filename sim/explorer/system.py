"""A cluster as cells and moves: what the explorer explores.

A *cell* holds one hashable value: the state of one process, the messages on one channel, the writes
on one wire. A *move* is one thing that may happen next. It reads and writes the few cells of its
*scope*, and may have *effects* on others (a message appended to a channel), which need not be read
to be carried out. That locality makes the search fast: what a move does is computed once for each
combination of values in its scope, by the step functions of ``statemachine/``, and remembered as
integers (``tables.py``); a global step is then array arithmetic (``search.py``). Whatever a move
does must therefore be a pure function of the values it is given.

Moves come in six kinds. A *step*, a *retry*, a *deadline* and a *memory* (the expiry of a record,
such as a tombstone) belong to the protocol; behaviours are weakly fair to each of them (one that
stays possible happens in the end). A *late* move is fair too: it happens at any time, but no
deadline waits for it. A *fault* belongs to the environment and need never happen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

Kind = Literal["step", "late", "retry", "deadline", "memory", "fault"]

OWED: Final = ("step", "late", "retry", "deadline", "memory")
"""The kinds of moves that are not faults, and so are subject to weak fairness."""

AT_ONCE: Final = "at once"
"""The mark of an outcome that may as well happen before everything else."""

Need = tuple[str, Callable[[Any], Any]]
"""(cell, test of its value)."""


class Outcome(NamedTuple):
    """One possible result of a move.

    * after: the new values of the scope's cells, in the scope's order.
    * label: a human-readable description.
    * effects: (cell, operation) for cells outside the scope, in order.
    * events: the trace events of the step. Their ``t`` is the explorer's time or 0, not a simulated
      time.
    * marks: names of notable things that happened, which the search collects.
    """

    after: tuple[Any, ...]
    label: str
    effects: tuple[tuple[str, Any], ...] = ()
    events: tuple[Any, ...] = ()
    marks: tuple[str, ...] = ()


@dataclass(frozen=True)
class Move:
    """One thing that may happen. ``act(*values of scope)`` yields its outcomes, or none if it is
    disabled.

    * optional: exempt the move from weak fairness, as faults always are.
    * hears: the move delivers a message.
    * needs: a cell of the scope and a test of its value. The move is not tried where the test
      fails.
    """

    name: str
    kind: Kind
    scope: tuple[str, ...]
    act: Callable[..., Iterable[Outcome]]
    optional: bool = False
    hears: bool = False
    needs: Need | None = None

    @property
    def fair(self) -> bool:
        """Whether weak fairness applies: if the move stays enabled, it must eventually be taken."""
        return self.kind != "fault" and not self.optional

    @property
    def is_waited_for(self) -> bool:
        """Whether moves of higher levels (``search.PATIENCE``) wait while this one is enabled."""
        return self.fair and self.kind != "late"


def refuse(value: Any, operations: Any) -> Any:
    """The default ``Cell.apply``, for a cell that takes no effects. Raises AssertionError."""
    raise AssertionError(f"no effect was expected here: {operations!r}")


@dataclass(frozen=True)
class Cell:
    """One component of the global state. ``apply(value, operations)`` carries out effects, in their
    order.
    """

    name: str
    initial: Any
    apply: Callable[[Any, Any], Any] = refuse


@dataclass(frozen=True)
class System:
    """A cluster, ready to be explored.

    start: events that happened before the first move (processes that started). survey: the events
    in which an idle node reports its state, from its cell's name and value (R1, O1). has_clock: the
    monitors' deadlines lapse on time.
    """

    name: str
    cells: Sequence[Cell]
    moves: Sequence[Move]
    start: tuple[Any, ...] = ()
    survey: Callable[[str, Any], Iterable[Any]] = lambda cell, value: ()
    has_clock: bool = False


CLEAR: Final = ("lost",)
"""The operation that empties a channel whose receiver has died."""

CLOSED: Final = ("closed",)
"""The value of a channel whose receiver ignores all further messages, and the operation that closes
it.
"""


def has_news(channel: tuple[Any, ...]) -> bool:
    """Whether a channel holds a message that will be delivered."""
    return channel not in ((), CLOSED)


def send(channel: tuple[Any, ...], message: Any) -> tuple[Any, ...]:
    """The channel after appending a message, or applying ``CLEAR`` or ``CLOSED``."""
    if message == CLEAR:
        return ()
    return CLOSED if CLOSED in (message, channel) else (*channel, message)
