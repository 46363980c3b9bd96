"""How many faults of which kind are still to come: one cell of every model."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from typing import Final

from kvpoll.sim.explorer.system import Move, Outcome
from kvpoll.spec.trace import FaultBegan

CELL = "faults"
Budget = tuple[tuple[str, int], ...]
"""(kind, left), sorted; "total" bounds them all together."""

HEALED: Final[Budget] = (("total", -1),)
"""No fault will come any more. Where none could come from the beginning, this is still to be said."""

SPENT: Final[Budget] = (("total", 0),)
"""The last fault has come. Which kinds were not used decides nothing."""


def budget(faults: Mapping[str, int]) -> Budget:
    """The budget that a model states."""
    total = faults.get("total", sum(faults.values()))
    return tuple(sorted({**faults, "total": total}.items()))


@cache
def spend(left: Budget, kind: str) -> Budget | None:
    """The budget after one fault of this kind; None when there is none left."""
    counts = dict(left)
    if counts.get(kind, 0) < 1 or counts["total"] < 1:
        return None
    if counts["total"] == 1:
        return SPENT
    return tuple(sorted({**counts, kind: counts[kind] - 1, "total": counts["total"] - 1}.items()))


def is_spent(left: Budget) -> bool:
    """Can no fault come any more?"""
    return dict(left)["total"] < 1


def fault(name: str, kind: str, scope: tuple[str, ...], act: Callable[..., Iterable[Outcome]]) -> Move:
    """A move that costs one fault of its kind. ``act`` sees the scope without the budget, which is written last."""

    def spending(*values: object) -> Iterable[Outcome]:
        rest = spend(values[-1], kind)
        if rest is None:
            return
        for outcome in act(*values[:-1]):
            events = outcome.events
            if not events or type(events[0]) is not FaultBegan:  # else the act has named its victim itself
                events = (FaultBegan(0.0, scope[0], kind, kind, ()), *events)
            yield outcome._replace(after=(*outcome.after, rest), events=events, marks=(*outcome.marks, f"fault {kind}"))

    return Move(name, "fault", (*scope, CELL), spending, needs=(CELL, partial(spend, kind=kind)))
