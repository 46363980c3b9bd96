"""The faults that may still occur, as one cell of the explored state."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from typing import Final

from kvpoll.sim.explorer.aims import UNLIMITED, Aim
from kvpoll.sim.explorer.system import Move, Outcome
from kvpoll.spec.trace import FaultBegan

CELL = "faults"
Budget = tuple[tuple[str, int], ...]
"""Sorted pairs of (``Aim.key``, how often it may still strike). "total" bounds all together."""

HEALED: Final[Budget] = (("total", -1),)
"""The budget once the fault phase has ended. Even an empty budget must reach it, because the probes
wait for it.
"""

SPENT: Final[Budget] = (("total", 0),)
"""The budget after the last fault. It forgets which kinds were unused, so that equal
states merge.
"""


def budget(faults: Mapping[str, int]) -> Budget:
    """The initial budget for these counts by key."""
    total = faults.get("total", sum(faults.values()))
    return tuple(sorted({**faults, "total": total}.items()))


@cache
def spend(left: Budget, key: str) -> Budget | None:
    """The budget after one strike with this key; None when there is none left."""
    counts = dict(left)
    if counts.get(key, 0) < 1 or counts["total"] < 1:
        return None
    if counts["total"] == 1:
        return SPENT
    for name in (key, "total"):
        if counts[name] != UNLIMITED:
            counts[name] -= 1
    return tuple(sorted(counts.items()))


def is_spent(left: Budget) -> bool:
    """Whether the budget allows no further fault."""
    return dict(left)["total"] < 1


def fault_mark(key: str) -> str:
    """The mark of an outcome that spends a strike with this key."""
    return f"fault {key}"


def fault(aim: Aim, scope: tuple[str, ...], act: Callable[..., Iterable[Outcome]]) -> Move:
    """Return a move that costs one strike of its aim.

    The budget becomes the last cell of its scope, which ``act`` neither gets nor returns.
    """

    kind = aim.kind
    key = aim.key

    def spending(*values: object) -> Iterable[Outcome]:
        rest = spend(values[-1], key)
        if rest is None:
            return
        for outcome in act(*values[:-1]):
            events = outcome.events
            has_named_victim = events and type(events[0]) is FaultBegan
            if not has_named_victim:
                began = FaultBegan(t=0.0, node=scope[0], fault=kind, kind=kind, severs=())
                events = (began, *events)
            marks = (*outcome.marks, fault_mark(key))
            yield outcome._replace(after=(*outcome.after, rest), events=events, marks=marks)

    return Move(
        kind="fault",
        scope=(*scope, CELL),
        act=spending,
        needs=(CELL, partial(spend, key=key)),
    )
