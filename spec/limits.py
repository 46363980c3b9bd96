"""Checks the inequalities between timeouts that ``[limits]`` of ``protocol.toml`` declares.

An inequality reads "a + b < c * d", where each name is a timeout or limit.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable

from kvpoll.spec.invariants import INVARIANTS

Lookup = Callable[[str], float]


def describe_breach(invariant: str, limit: str, number: Lookup) -> str | None:
    """Describe how the values break an inequality, with the remedy. Returns None if it holds."""
    smaller, larger = limit.split(" < ")
    if _evaluate(smaller, number) < _evaluate(larger, number):
        return None
    protected = INVARIANTS[invariant]
    return (
        f"{_with_value(smaller, number)} must be less than {_with_value(larger, number)}; "
        "lower the first or raise the second. "
        f"Otherwise {invariant} ({protected.name}) can break: {protected.sentence}"
    )


def _evaluate(side: str, number: Lookup) -> float:
    return sum(math.prod(map(number, part.split(" * "))) for part in side.split(" + "))


def _with_value(side: str, number: Lookup) -> str:
    """Format one side as "a (1)" or "a + b (1 + 2 = 3)"."""
    terms = re.sub(r"\w+", lambda name: f"{number(name[0]):g}", side)
    if " " not in side:
        return f"{side} ({terms})"
    return f"{side} ({terms} = {_evaluate(side, number):g})"
