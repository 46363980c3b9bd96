"""A cluster as cells and moves: what the explorer explores.

A *cell* holds one hashable value: the state of one process, the messages on one channel, the writes on one wire.
A *move* is one thing that may happen next. It reads and writes the few cells of its *scope*, and may order
*effects* on others (a message appended to a channel), which need not be read to be carried out. That locality is
the whole trick: what a move does is computed once for each combination of values in its scope, by the step
functions of ``statemachine/``, and remembered as integers (``tables.py``); a global step is then array arithmetic
(``search.py``). Whatever a move does must therefore be a pure function of the values it is given.

Moves come in six kinds. A *step*, a *retry*, a *deadline* and the end of a *memory* are the protocol's own; behaviours
are weakly fair to each of them (one that stays possible happens in the end). So they are to what is *late*: it happens
at any time, but no deadline waits for it. A *fault* belongs to the environment and need never happen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

Kind = Literal["step", "late", "retry", "deadline", "memory", "fault"]

OWED: Final = ("step", "late", "retry", "deadline", "memory")
"""The kinds that happen by themselves."""

AT_ONCE: Final = "at once"
"""The mark of an outcome that may as well happen before everything else."""

Need = tuple[str, Callable[[Any], Any]]
"""(cell, test of its value)."""


class Outcome(NamedTuple):
    """One thing that a move may lead to.

    after: new values of the scope's cells, in its order. label: what happened, for people. effects: (cell,
    operation) in order. events: what the trace says of it (``t`` is 0 in all; the path gives them their time).
    marks: what a model wants to have witnessed.
    """

    after: tuple[Any, ...]
    label: str
    effects: tuple[tuple[str, Any], ...] = ()
    events: tuple[Any, ...] = ()
    marks: tuple[str, ...] = ()


@dataclass(frozen=True)
class Move:
    """One thing that may happen: ``act(*values of scope)`` gives its outcomes, none when it is not possible.

    fair: does the environment owe it (weak fairness)? By default all are fair but faults. hears: does a message arrive?
    needs: a cell of the scope, and what has to be true of it for anything to happen: where it is not, nothing is tried.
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
        """Does a behaviour that leaves this possible for ever without taking it not count?"""
        return self.kind != "fault" and not self.optional

    @property
    def is_waited_for(self) -> bool:
        """Do more patient moves wait while this one is possible?"""
        return self.fair and self.kind != "late"


def refuse(value: Any, operations: Any) -> Any:
    """The ``apply`` of a cell on which no effect is ever ordered."""
    raise AssertionError(f"no effect was expected here: {operations!r}")


@dataclass(frozen=True)
class Cell:
    """One component of the global state. ``apply(value, operations)`` carries out effects, in their order."""

    name: str
    initial: Any
    apply: Callable[[Any, Any], Any] = refuse


@dataclass(frozen=True)
class System:
    """A cluster, ready to be explored.

    start: events that happened before the first move (processes that started). survey: what an idle node says of
    itself, from its cell's name and value (R1, O1).
    """

    name: str
    cells: Sequence[Cell]
    moves: Sequence[Move]
    start: tuple[Any, ...] = ()
    survey: Callable[[str, Any], Iterable[Any]] = lambda cell, value: ()


CLEAR: Final = ("lost",)
"""What is ordered of a channel whose end is gone."""

CLOSED: Final = ("closed",)
"""The value of a channel whose receiver ignores all further messages, and the operation that closes it."""


def has_news(channel: tuple[Any, ...]) -> bool:
    """Whether a channel holds a message that will be delivered."""
    return channel not in ((), CLOSED)


def send(channel: tuple[Any, ...], message: Any) -> tuple[Any, ...]:
    """The channel after this message, or order, has been put on it."""
    if message == CLEAR:
        return ()
    return CLOSED if CLOSED in (message, channel) else (*channel, message)
