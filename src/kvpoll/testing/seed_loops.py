"""Concludes a loop of ``assert_holds`` over seeds as one check, at the end of its pytest test.

No call can tell whether another seed follows, in which a fault may yet fire.
"""

from __future__ import annotations

import sys
import traceback
from typing import TYPE_CHECKING

from kvpoll import sim
from kvpoll.sim.outcomes.samples import Samples
from kvpoll.spec.conclusion import Conclusion

if TYPE_CHECKING:
    import pytest

_checks: dict[pytest.Item, dict[str, Samples]] = {}
"""By test, and then by the command of a run without its seed."""


def among_seeds(result: sim.RunResult) -> Conclusion:
    """Count a run as one seed, and leave what it lacks in effects to the end of the test.

    Outside a pytest test, this returns the run's own conclusion.
    """
    test = _running_test()
    if test is None:
        return result.conclusion
    if test not in _checks:
        _checks[test] = {}
        test.addfinalizer(lambda: _conclude(test))
    check = f"{result.prepared.plan.words} {result.prepared.scenario.digest}"
    samples = _checks[test].setdefault(check, Samples())
    samples.add(result.prepared, result.conclusion, result.faults_fired)
    return result.conclusion.as_one_of_several()


def _conclude(test: pytest.Item) -> None:
    __tracebackhide__ = True
    for samples in _checks.pop(test).values():
        samples.require_effects()


def _running_test() -> pytest.Item | None:
    """Find the test among the callers, since this must work without the plugin."""
    if "pytest" not in sys.modules:
        return None
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name == "pytest_runtest_call" and "item" in frame.f_locals:
            test: pytest.Item = frame.f_locals["item"]
            return test
    return None
