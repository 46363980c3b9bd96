"""``assert_holds``, and its failure message: the invariant, the shortest steps, and a command."""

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
    """A run or an exploration violated an invariant.

    The message names it, the shortest steps, and a command to repeat them.
    """


def assert_holds(
    result: sim.RunResult | sim.ExploreResult,
    *,
    shrink_s: float = SHRINK_S,
    require_checked: bool = False,
) -> None:
    """Raise InvariantViolated unless every invariant held in a result of ``run`` or ``explore``.

    A failing run is first shrunk for up to ``shrink_s`` seconds. An exploration that stopped at a
    limit proves nothing, and raises AssertionError. An interrupted run raises KeyboardInterrupt.

    A fault that never fired, a run without requests, and an invariant of yours that was never
    called each give an ``UncheckedWarning``, or an AssertionError with ``require_checked``.
    """
    __tracebackhide__ = True
    if isinstance(result, sim.RunResult) and result.interrupted:
        raise KeyboardInterrupt
    if not result.holds:
        # Hypothesis tries many failing examples, and shrinking each would take far too long.
        if is_hypothesis_searching():
            raise InvariantViolated(str(result.violations[0]))
        raise InvariantViolated(explain(result, shrink_s=shrink_s))
    if isinstance(result, sim.ExploreResult) and not result.complete:
        problem = f"the search stopped after {result.states:,} states without a verdict"
        raise AssertionError(
            f"{problem}; raise `states` or `memory_gib`, "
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
    """Describe how a result has violated ``invariant``, or by default its first violation.

    A run is shrunk for up to ``shrink_s`` seconds. The shortest scenario is written to
    ``.kvpoll/``.
    """
    name = invariant or result.violations[0].invariant
    if isinstance(result, sim.ExploreResult):
        [found] = (
            example for example in result.counterexamples if example.violation.invariant == name
        )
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
    lines = [violation, f"{title}:", *(f"  {step}" for step in _last_steps(steps))]
    others = [other.invariant for other in result.violations if other.invariant != name]
    if others:
        lines.append(f"also violated: {with_names(', '.join(others))}")
    if command:
        lines += ["to repeat these steps:", f"  {command}"]
    return "\n".join([*lines, "to repeat all of it:", f"  {result.repeat}"])


def _last_steps(steps: Sequence[str]) -> list[str]:
    hidden = len(steps) - STEPS_SHOWN
    return [f"({hidden:,} earlier steps)", *steps[hidden:]] if hidden > 0 else list(steps)
