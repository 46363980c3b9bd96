"""The pytest plugin that collects scenario files as tests.

Enable it with ``-p kvpoll.testing.plugin``.

A file gives one test for each ``[[expect]]`` entry and seed. Without an entry, every invariant must
hold.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

import pytest

from kvpoll import sim
from kvpoll.sim.hooks import Hooks
from kvpoll.sim.hooks.loading import load_hooks
from kvpoll.sim.inputs.own_invariants import load_invariants
from kvpoll.sim.outcomes.doubts import UncheckedWarning
from kvpoll.sim.outcomes.results import unlisted_messages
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
            "fail a test if a fault never fires, no request arrives, your invariant is never "
            "called, or an invariant breaks that [[expect]] does not list"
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
    """Print the violations that passing scenarios do not list.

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
            for seed in seeds:
                name = profile.name if len(seeds) == 1 else f"{profile.name}-seed{seed}"
                yield ScenarioTest.from_parent(
                    self, name=name, profile=profile.name, seed=seed, hooks=hooks
                )


class ScenarioTest(pytest.Item):
    """One run of a scenario file, with a profile, a seed and the user's hooks."""

    def __init__(
        self, *, profile: str, seed: int, hooks: Sequence[type[Hooks]] = (), **node: Any
    ) -> None:
        super().__init__(**node)
        self.profile = profile
        self.seed = seed
        self.hooks = hooks
        self.add_marker("kvpoll")

    def runtest(self) -> None:
        """Simulate the scenario, and fail if the result differs from its ``[[expect]]`` entry."""
        path = Path(os.path.relpath(self.path))
        own = self.config.stash[_INVARIANTS]
        try:
            result = sim.run(
                path, profile=self.profile, seed=self.seed, invariants=own, hooks=self.hooks
            )
        except (BadInput, UncheckedWarning) as error:
            raise pytest.fail.Exception(str(error), pytrace=False) from None
        if result.interrupted:
            raise KeyboardInterrupt
        expectation = result.prepared.expectation
        for violation in result.violations:
            if expectation is None or not expectation.allows(violation.invariant):
                pytest.fail(explain(result, violation.invariant), pytrace=False)
        if result.deviations:
            pytest.fail(
                "\n".join([*result.deviations, "to repeat it:", f"  {result.repeat}"]),
                pytrace=False,
            )
        for message in unlisted_messages(result.outcome, expectation):
            if self.config.getoption("kvpoll_require_checked"):
                pytest.fail(f"{message}\nto repeat it:\n  {result.repeat}", pytrace=False)
            self.user_properties.append((_UNLISTED, message))

    def reportinfo(self) -> tuple[Path, int, str]:
        """The file, line and title that pytest shows."""
        return self.path, 0, f"{self.path.name} under {self.name}"
