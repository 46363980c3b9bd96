"""The pytest plugin that collects scenario files as tests.

Enable it with ``-p kvpoll.testing.plugin``.

A file gives one test for each ``[[expect]]`` entry and seed. Without an entry, every invariant must
hold. A test fails without a verdict too. With several seeds, an effect in one of them suffices.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar

import pytest

from kvpoll import sim
from kvpoll.sim.hooks import Hooks
from kvpoll.sim.hooks.doubts import HookWarning
from kvpoll.sim.hooks.loading import load_hooks
from kvpoll.sim.inputs.own_invariants import load_invariants
from kvpoll.sim.outcomes.doubts import UncheckedWarning
from kvpoll.sim.outcomes.run_checks import compare_run
from kvpoll.spec.conclusion import Conclusion, Status, of_samples
from kvpoll.spec.invariants import Invariant
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.testing.assertions import explain

LoadedT = TypeVar("LoadedT")

_INVARIANTS = pytest.StashKey[list[Invariant]]()
_HOOKS = pytest.StashKey[list[type[Hooks]]]()
_UNLISTED: Final = "kvpoll_unlisted"
"""The name of a test's user property that reports a violation which its scenario does not list."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the ``--kvpoll-*`` flags and the ``kvpoll_*`` ini options."""
    parser.addini(
        "kvpoll_scenarios",
        "glob patterns of kvpoll scenario files",
        type="args",
        default=["scenarios/*.toml", "*.kvpoll.toml"],
    )
    parser.addini(
        "kvpoll_invariants",
        "your own invariants to check, FILE.py or FILE.py:NAME each",
        type="args",
    )
    parser.addini(
        "kvpoll_hooks",
        "the hooks that defects of scenarios list, FILE.py or FILE.py:NAME each",
        type="args",
    )
    parser.addoption(
        "--kvpoll-seeds",
        metavar="N",
        type=int,
        default=1,
        help="run each kvpoll scenario with N seeds (default: 1)",
    )
    parser.addoption(
        "--kvpoll-require-checked",
        action="store_true",
        help=(
            "also fail a test for a warning: a drawn fault misses, a setting is not applied, "
            "or an invariant breaks that [[expect]] allows only by its wildcard"
        ),
    )


def pytest_configure(config: pytest.Config) -> None:
    """Load the user's invariants and hooks. Raises pytest.UsageError for a bad option or file."""
    config.addinivalue_line(
        "markers", "kvpoll: a test that was collected from a kvpoll scenario file"
    )
    if config.getoption("kvpoll_require_checked"):
        config.addinivalue_line("filterwarnings", "error::kvpoll.testing.UncheckedWarning")
    if config.getoption("kvpoll_seeds") < 1:
        raise pytest.UsageError("--kvpoll-seeds must be 1 or more")
    config.stash[_INVARIANTS] = _load_all(config, "kvpoll_invariants", load_invariants, "--check")
    config.stash[_HOOKS] = _load_all(config, "kvpoll_hooks", load_hooks, "--hooks")


def _load_all(
    config: pytest.Config, setting: str, load_one: Callable[[str], Sequence[LoadedT]], flag: str
) -> list[LoadedT]:
    """Load every reference of an ini setting. An error names it, and not the loader's ``flag``."""
    loaded: list[LoadedT] = []
    for reference in config.getini(setting):
        try:
            loaded += load_one(str(config.rootpath / reference))
        except BadInput as error:
            raise pytest.UsageError(f"{setting}: {str(error).removeprefix(f'{flag} ')}") from None
    return loaded


def pytest_collect_file(file_path: Path, parent: pytest.Collector) -> ScenarioFile | None:
    """Collect the files that match ``kvpoll_scenarios``, except those that the plugin wrote."""
    is_wanted = any(map(file_path.match, parent.config.getini("kvpoll_scenarios")))
    if not is_wanted or ".kvpoll" in file_path.parts:
        return None
    return ScenarioFile.from_parent(parent, path=file_path)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the violations that passing scenarios allow only by "*".

    They are no Python warnings, which would fail a stored scenario under ``-W error``.
    """
    messages = [
        str(value)
        for report in terminalreporter.stats.get("passed", ())
        for name, value in report.user_properties
        if name == _UNLISTED
    ]
    if messages:
        terminalreporter.section("kvpoll: unlisted violations", yellow=True)
    for message in dict.fromkeys(messages):
        terminalreporter.line(message)


class ScenarioFile(pytest.File):
    """Collects one scenario file. An invalid file is a collection error."""

    def collect(self) -> Iterator[ScenarioTest]:
        """Yield one test for each expected profile and seed."""
        try:
            scenario = sim.load_scenario(
                self.path, load().with_invariants(self.config.stash[_INVARIANTS])
            )
        except BadInput as error:
            raise self.CollectError(str(error)) from None
        seeds = range(self.config.getoption("kvpoll_seeds"))
        profiles = [expectation.profile for expectation in scenario.expectations]
        if not profiles:
            profiles = [load().with_defects(scenario.defects).profile(scenario.profile)]
        for profile in profiles:
            hooks = [hook for hook in self.config.stash[_HOOKS] if hook.__name__ in profile.hooks]
            conclusions: dict[int, Conclusion] = {}
            for seed in seeds:
                name = profile.name if len(seeds) == 1 else f"{profile.name}-seed{seed}"
                yield ScenarioTest.from_parent(
                    self,
                    name=name,
                    profile=profile.name,
                    seed=seed,
                    hooks=hooks,
                    conclusions=conclusions,
                )


class ScenarioTest(pytest.Item):
    """One run of a scenario file, with a profile, a seed and the user's hooks.

    conclusions: by seed, those that are known. The tests of one profile share them.
    """

    def __init__(
        self,
        *,
        profile: str,
        seed: int,
        hooks: Sequence[type[Hooks]],
        conclusions: dict[int, Conclusion],
        **node: Any,
    ) -> None:
        super().__init__(**node)
        self.profile = profile
        self.seed = seed
        self.hooks = hooks
        self.conclusions = conclusions
        self.add_marker("kvpoll")

    def runtest(self) -> None:
        """Simulate the scenario, and fail unless it has a verdict that matches ``[[expect]]``."""
        result = self._run(self.seed)
        expectation = result.prepared.expectation
        for violation in result.violations:
            if expectation is None or not expectation.allows(violation.invariant):
                pytest.fail(explain(result, violation.invariant), pytrace=False)

        conclusion = self._with_other_seeds(self.conclusions[self.seed])
        is_strict = self.config.getoption("kvpoll_require_checked")
        if conclusion.status(require_checked=is_strict) is not Status.HOLDS:
            reasons = result.deviations if conclusion.is_broken else []
            reasons += [f"no verdict: {text}" for text in conclusion.missing]
            reasons += conclusion.warnings if is_strict else []
            pytest.fail("\n".join([*reasons, "to repeat it:", f"  {result.repeat}"]), pytrace=False)
        for text in conclusion.doubts:
            warnings.warn(text, UncheckedWarning, stacklevel=1)
        self.user_properties += [(_UNLISTED, text) for text in conclusion.tolerated]

    def _run(self, seed: int) -> sim.RunResult:
        """Simulate one seed, and keep its conclusion."""
        path = Path(os.path.relpath(self.path))
        own = self.config.stash[_INVARIANTS]
        try:
            # What is worth a warning depends on the other seeds.
            with warnings.catch_warnings(action="ignore", category=UncheckedWarning):
                warnings.simplefilter("ignore", HookWarning)
                result = sim.run(
                    path, profile=self.profile, seed=seed, invariants=own, hooks=self.hooks
                )
        except BadInput as error:
            raise pytest.fail.Exception(str(error), pytrace=False) from None
        if result.interrupted:
            raise KeyboardInterrupt
        self.conclusions[seed] = compare_run(result.prepared, result.outcome)
        return result

    def _with_other_seeds(self, own: Conclusion) -> Conclusion:
        """Leave out of a conclusion what has taken effect in another seed.

        Those seeds run here if need be, since their tests may come later or in another process.
        """
        for seed in range(self.config.getoption("kvpoll_seeds")):
            if not own.idle:
                break
            if seed not in self.conclusions:
                self._run(seed)
            own = replace(own, idle=of_samples([own, self.conclusions[seed]]).idle)
        return own

    def reportinfo(self) -> tuple[Path, int, str]:
        """The file, line and title that pytest shows."""
        return self.path, 0, f"{self.path.name} under {self.name}"
