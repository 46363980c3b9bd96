"""Concludes several results as samples of one check: seeds, or the examples of a Hypothesis test.

Many generated scenarios have a fault that meets no request, which is no mistake. So no single
example lacks a verdict for that. The test fails at its end if something took effect in none.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.hooks.doubts import doubts as idle_hooks
from kvpoll.sim.hooks.loading import overridden
from kvpoll.sim.outcomes.doubts import idle_invariant
from kvpoll.spec.conclusion import Conclusion, of_samples
from kvpoll.spec.own_rows import idle_rows, unfired_rows

NO_FAULT: Final = (
    "no fault fired in any of these scenarios; choose kinds and times that a request meets"
)


@dataclass
class Samples:
    """What several results have shown so far, whose faults, rows and invariants may differ."""

    _pooled: Conclusion | None = None
    _faults_fired: set[bool] = field(default_factory=set)
    _own: dict[str, None] = field(default_factory=dict)
    _effective: set[str] = field(default_factory=set)

    def add(self, prepared: Prepared, conclusion: Conclusion, faults_fired: Sequence[bool]) -> None:
        """Count a result. ``faults_fired`` says of each of its faults whether it had an effect."""
        earlier = [] if self._pooled is None else [self._pooled]
        self._pooled = of_samples([*earlier, conclusion])
        self._faults_fired.update(faults_fired)
        # A sample that lacks a row, hook or invariant does not show that it takes effect.
        own = _if_nothing_took_effect(prepared)
        self._own |= dict.fromkeys(own)
        self._effective |= set(own) - set(conclusion.idle)

    @property
    def conclusion(self) -> Conclusion:
        """The conclusion of all of them."""
        if self._pooled is None:
            return of_samples([])
        idle = [text for text in self._pooled.idle if text not in self._own]
        if self._faults_fired == {False} and not idle:
            idle.append(NO_FAULT)
        idle += [text for text in self._own if text not in self._effective]
        return replace(self._pooled, idle=idle)

    def require_effects(self) -> None:
        """Raise AssertionError if something took effect in no sample."""
        __tracebackhide__ = True
        if self._pooled is not None and not self._pooled.is_broken and self.conclusion.idle:
            raise AssertionError("\n".join(f"no verdict: {text}" for text in self.conclusion.idle))


def _if_nothing_took_effect(prepared: Prepared) -> list[str]:
    """Return what a conclusion says of each row, hook and invariant of the user's that is idle."""
    protocol = prepared.protocol
    hooks = prepared.profile.hooks
    steps = [f"{name}.{step}" for name in hooks for step in overridden(protocol.hooks[name])]
    return [
        *map(idle_invariant, protocol.invariants),
        *idle_hooks(protocol, hooks, uncalled=steps),
        *idle_rows(unfired_rows(prepared.profile, fired=())),
    ]


# -- Hypothesis


@dataclass
class _Test:
    """The Hypothesis test that is running. It is called with the statistics of its search.

    That call is the only way to learn of the end, which a small strategy reaches before
    ``max_examples``. ``collector`` is who would have got it, such as Hypothesis's pytest plugin.
    """

    name: str | None = None
    samples: Samples = field(default_factory=Samples)
    collector: Callable[[Mapping[str, Any]], None] | None = None
    is_repeating_failure: bool = False

    def __call__(self, statistics: Mapping[str, Any]) -> None:
        __tracebackhide__ = True
        global _test
        sys.modules["hypothesis.statistics"].collector.value = self.collector
        if self.collector is not None:
            self.collector(statistics)
        phases = [phase for name, phase in statistics.items() if name.endswith("-phase")]
        has_failed = any(phase["distinct-failures"] for phase in phases)
        _test = _Test(self.name, is_repeating_failure=has_failed)
        if not has_failed:
            self.samples.require_effects()

    def await_end(self) -> None:
        """Have Hypothesis call this at the end of the search."""
        collector = sys.modules["hypothesis.statistics"].collector
        if not isinstance(collector.value, _Test):
            self.collector = collector.value
        collector.value = self


_test = _Test()


def _current_example() -> Any:
    # Hypothesis is optional. Unless a test has imported it, it cannot be running.
    hypothesis = sys.modules.get("hypothesis")
    if hypothesis is None or not hypothesis.currently_in_test_context():
        return None
    return hypothesis.control.current_build_context()


def is_example() -> bool:
    """Return whether this is an example of a Hypothesis test that goes on to generate some."""
    if _current_example() is None:
        return False
    hypothesis = sys.modules["hypothesis"]
    return hypothesis.Phase.generate in hypothesis.settings().phases


def is_hypothesis_searching() -> bool:
    """Return whether Hypothesis is trying examples, of which it will report at most one."""
    example = _current_example()
    return example is not None and not example.is_final


def among_examples(
    prepared: Prepared, conclusion: Conclusion, faults_fired: Sequence[bool]
) -> Conclusion:
    """Count a result as an example, and leave what it lacks in effects to the end of the test.

    Outside a Hypothesis test, this returns ``conclusion`` itself.
    """
    global _test
    if not is_example():
        return conclusion
    name = os.environ.get("PYTEST_CURRENT_TEST")
    if name != _test.name:
        _test = _Test(name)
    if is_hypothesis_searching():
        _test.is_repeating_failure = False
        _test.await_end()
    if not _test.is_repeating_failure:
        _test.samples.add(prepared, conclusion, faults_fired)
    return conclusion.as_one_of_several()
