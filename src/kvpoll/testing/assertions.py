"""``assert_holds``, and the message with which a test fails: the invariant, the shortest steps, and
a command.
"""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Sequence
from typing import Final

from kvpoll import sim
from kvpoll.sim.outcomes.doubts import UncheckedWarning, is_hypothesis_searching, warnings_for
from kvpoll.sim.outcomes.findings import SAVED
from kvpoll.sim.outcomes.symptoms import with_names

SHRINK_S: Final = 30.0
STEPS_SHOWN: Final = 40


class InvariantViolated(AssertionError):
    """A run or an exploration violated an invariant. The message names it, the shortest steps, and
    a command to repeat them.
    """


def assert_holds(
    result: sim.RunResult | sim.ExploreResult,
    *,
    shrink_s: float = SHRINK_S,
    require_checked: bool = False,
) -> None:
    """Raise InvariantViolated unless every invariant held in ``result``, from ``kvpoll.sim.run`` or
    ``explore``.

    A failing run is first shrunk for up to ``shrink_s`` seconds. An exploration that stopped at a
    limit proves nothing, and raises AssertionError. An interrupted run raises KeyboardInterrupt.

    A fault that never fired, a run without requests, and an invariant of yours that was never
    called each give an ``UncheckedWarning``, or an AssertionError with ``require_checked``.
    """
    __tracebackhide__ = True
    if isinstance(result, sim.RunResult) and result.interrupted:
        raise KeyboardInterrupt
    if not result.holds:
        raise InvariantViolated(
            str(result.violations[0])
            if is_hypothesis_searching()
            else explain(result, shrink_s=shrink_s)
        )
    if isinstance(result, sim.ExploreResult) and not result.complete:
        told = f"the search stopped after {result.states:,} states without a verdict"
        raise AssertionError(
            f"{told}; raise `states` or `memory_gib`, "
            f"or explore a smaller scenario\n  {result.repeat}"
        )
    if result.untested and require_checked:
        raise AssertionError("\n".join([*result.untested, "to repeat it:", f"  {result.repeat}"]))
    for text in warnings_for(result.untested, result.coverage):
        warnings.warn(text, UncheckedWarning, stacklevel=2)


def explain(
    result: sim.RunResult | sim.ExploreResult,
    invariant: str | None = None,
    shrink_s: float = SHRINK_S,
) -> str:
    """Describe the violation of ``invariant`` in a failed ``result``; by default, its first
    violation.

    A run is shrunk for up to ``shrink_s`` seconds. The shortest scenario is written to
    ``.kvpoll/``.
    """
    name = invariant or result.violations[0].invariant
    if isinstance(result, sim.ExploreResult):
        [found] = (each for each in result.counterexamples if each.violation.invariant == name)
        violation = found.violation.describe(pulls=result.prepared.pulls)
        steps = found.steps
        title = "shortest steps"
        path = result.save(name)
        command = None if path is None else result.command(path)
    else:
        shrunk = sim.shrink(result, invariant=name, budget_s=shrink_s)
        violation = shrunk.violation.describe(shrunk.names, pulls=result.prepared.pulls)
        steps = shrunk.steps
        title = "shortest steps" if shrunk.complete else f"shortest steps found in {shrink_s:g} s"
        digest = hashlib.sha256(result.repeat.encode()).hexdigest()[:8]
        path = SAVED / f"{result.prepared.scenario.name}-{name}-{digest}.toml"
        shrunk.save(path)
        command = shrunk.command(path)
    lines = [violation, f"{title}:", *(f"  {step}" for step in _last(steps))]
    others = [each.invariant for each in result.violations if each.invariant != name]
    lines += [f"also violated: {with_names(', '.join(others))}"] if others else []
    lines += ["to repeat these steps:", f"  {command}"] if command else []
    return "\n".join([*lines, "to repeat all of it:", f"  {result.repeat}"])


def _last(steps: Sequence[str]) -> list[str]:
    hidden = len(steps) - STEPS_SHOWN
    return [f"({hidden:,} earlier steps)", *steps[hidden:]] if hidden > 0 else list(steps)
