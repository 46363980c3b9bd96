"""Concludes the examples of a Hypothesis test as samples of one check.

Many generated scenarios have a fault that meets no request, which is no mistake. So an example has
no verdict only once the test has had its ``max_examples``, and something took effect in none.

Hypothesis does not report the end of a test, and a small strategy ends it early. To catch that too,
``assert_holds`` rejects the first examples while something has yet to take effect. A test whose
examples are all rejected fails.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from kvpoll.spec.conclusion import Conclusion, of_samples

REJECTIONS_MAX: Final = 30
"""Hypothesis fails a test that rejects 50 of its first examples, and the user may reject some."""

NO_FAULT: Final = (
    "no fault fired in any of these scenarios; choose kinds and times that a request meets"
)


@dataclass
class Samples:
    """What several results of one check have shown so far, whose faults may all differ."""

    _pooled: Conclusion | None = None
    _faults_fired: set[bool] = field(default_factory=set)

    def add(self, conclusion: Conclusion, faults_fired: Sequence[bool]) -> None:
        """Count a result. ``faults_fired`` says of each of its faults whether it had an effect."""
        earlier = [] if self._pooled is None else [self._pooled]
        self._pooled = of_samples([*earlier, conclusion])
        self._faults_fired.update(faults_fired)

    @property
    def conclusion(self) -> Conclusion:
        """The conclusion of all of them."""
        if self._pooled is None:
            return of_samples([])
        if self._faults_fired == {False} and not self._pooled.idle:
            return replace(self._pooled, idle=[NO_FAULT])
        return self._pooled


@dataclass
class _Test:
    """The Hypothesis test that is running. ``example`` is the context of its latest example."""

    identity: object = None
    example: object = None
    examples: int = 0
    rejections: int = 0
    samples: Samples = field(default_factory=Samples)
    has_failed: bool = False


_test = _Test()


def _current_example() -> Any:
    # Hypothesis is optional. Unless a test has imported it, it cannot be running.
    hypothesis = sys.modules.get("hypothesis")
    if hypothesis is None or not hypothesis.currently_in_test_context():
        return None
    return hypothesis.control.current_build_context()


def is_hypothesis_searching() -> bool:
    """Return whether Hypothesis is trying examples, of which it will report at most one."""
    example = _current_example()
    return example is not None and not example.is_final


def among_examples(conclusion: Conclusion, faults_fired: Sequence[bool]) -> Conclusion:
    """Count a result as an example, and return what holds for it then.

    Outside a Hypothesis test, that is ``conclusion`` itself.
    """
    global _test
    example = _current_example()
    if example is None:
        return conclusion
    # The cases of a parametrized test share their function.
    identity = (example.wrapped_test, os.environ.get("PYTEST_CURRENT_TEST"))
    if identity != _test.identity:
        _test = _Test(identity)
    if example is not _test.example and not example.is_final:
        _test.example = example
        _test.examples += 1

    # Hypothesis repeats a failure, so that must not depend on what has run since.
    if not _test.has_failed:
        _test.samples.add(conclusion, faults_fired)
        is_last = (
            _test.examples - _test.rejections >= sys.modules["hypothesis"].settings().max_examples
        )
        _test.has_failed = is_last and bool(_never_effective())
    if _test.has_failed:
        return replace(conclusion, idle=_never_effective())
    return replace(conclusion, idle=(), doubts=[*conclusion.idle, *conclusion.doubts])


def _never_effective() -> Sequence[str]:
    so_far = _test.samples.conclusion
    # After a violation, the examples are attempts to shrink it.
    return () if so_far.is_broken else so_far.idle


def reason_to_reject() -> Sequence[str]:
    """Return what has yet to take effect, if the current example is to be rejected for that."""
    is_counted = is_hypothesis_searching() and _current_example() is _test.example
    if not is_counted or _test.rejections >= REJECTIONS_MAX or not _never_effective():
        return ()
    _test.rejections += 1
    return _never_effective()
