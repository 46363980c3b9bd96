"""``assert_holds``, and its failure message: the invariant, the shortest steps, and a command."""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Iterable, Sequence
from typing import Final

from kvpoll import sim
from kvpoll.sim.outcomes.doubts import UncheckedWarning
from kvpoll.sim.outcomes.findings import SAVED
from kvpoll.sim.outcomes.samples import Samples, among_examples, is_example, is_hypothesis_searching
from kvpoll.sim.outcomes.symptoms import with_names
from kvpoll.spec.conclusion import Status
from kvpoll.testing.seed_loops import among_seeds

SHRINK_S: Final = 30.0
STEPS_SHOWN: Final = 40


class InvariantViolated(AssertionError):
    """A run or an exploration violated an invariant.

    The message names it, the shortest steps, and a command to repeat them.
    """


def assert_holds(
    result: sim.RunResult | sim.ExploreResult | Iterable[sim.RunResult],
    *,
    shrink_s: float = SHRINK_S,
    require_checked: bool = False,
) -> None:
    """Fail unless a result of ``run`` or ``explore`` has checked what you asked for, and that held.

    Raises InvariantViolated if an invariant broke. A failing run is first shrunk for up to
    ``shrink_s`` seconds. An interrupted run raises KeyboardInterrupt.

    Raises AssertionError if the check has no verdict, which happens in these cases:

    * The search is incomplete.
    * There was no request.
    * Something that you added never took effect. That is a fault, a table row of a defect, a hook
      or an invariant.

    Among several runs, what you added needs to take effect in only one. Runs count together if you
    pass them in one call, such as a list with many seeds. The examples of a Hypothesis test count
    together too. So do the runs of one scenario in a pytest test that gives each a ``seed``; their
    error comes at the end of the test.

    Anything else in ``result.untested`` is an ``UncheckedWarning``, except for a randomly drawn
    fault that missed. With ``require_checked``, all of ``untested`` is an AssertionError.
    """
    __tracebackhide__ = True
    results = [result] if isinstance(result, sim.RunResult | sim.ExploreResult) else result
    samples = Samples()
    last = None
    for last in results:
        _require_no_violation(last, shrink_s)
        faults_fired = last.faults_fired if isinstance(last, sim.RunResult) else ()
        samples.add(last.prepared, last.conclusion, faults_fired)
        among_examples(last.prepared, last.conclusion, faults_fired)
    conclusion = samples.conclusion
    if is_example():
        conclusion = conclusion.as_one_of_several()
    elif isinstance(result, sim.RunResult) and result.has_chosen_seed:
        conclusion = among_seeds(result)
    if conclusion.status(require_checked=require_checked) is not Status.HOLDS:
        reasons = conclusion.untested if require_checked else conclusion.missing
        repeat = [] if last is None else ["to repeat it:", f"  {last.repeat}"]
        raise AssertionError("\n".join([*(f"no verdict: {text}" for text in reasons), *repeat]))
    if not is_example():
        for text in conclusion.doubts:
            warnings.warn(text, UncheckedWarning, stacklevel=2)


def _require_no_violation(result: sim.RunResult | sim.ExploreResult, shrink_s: float) -> None:
    __tracebackhide__ = True
    if isinstance(result, sim.RunResult) and result.interrupted:
        raise KeyboardInterrupt
    if not result.violations:
        return
    # Hypothesis tries many failing examples, and shrinking each would take far too long.
    if is_hypothesis_searching():
        raise InvariantViolated(str(result.violations[0]))
    raise InvariantViolated(explain(result, shrink_s=shrink_s))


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
