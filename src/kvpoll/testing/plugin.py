"""The pytest plugin that collects scenario files as tests. Enable it with
``-p kvpoll.testing.plugin``.

A file gives one test for each ``[[expect]]`` entry and seed. Without an entry, every invariant must
hold.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from kvpoll import sim
from kvpoll.sim.hooks import Hooks
from kvpoll.sim.hooks.loading import load_hooks
from kvpoll.sim.inputs.own_invariants import load_invariants
from kvpoll.sim.outcomes.doubts import UncheckedWarning
from kvpoll.spec.invariants import Invariant
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.testing.assertions import explain

_INVARIANTS = pytest.StashKey[list[Invariant]]()
_HOOKS = pytest.StashKey[list[type[Hooks]]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the ``--kvpoll-*`` flags and the ``kvpoll_*`` ini options."""
    says = "glob patterns of kvpoll scenario files"
    parser.addini(
        "kvpoll_scenarios", says, type="args", default=["scenarios/*.toml", "*.kvpoll.toml"]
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
    says = "run each kvpoll scenario with N seeds (default: 1)"
    parser.addoption("--kvpoll-seeds", metavar="N", type=int, default=1, help=says)
    says = (
        "fail a test if a fault never fires, no request arrives or your invariant is never called"
    )
    parser.addoption("--kvpoll-require-checked", action="store_true", help=says)


def pytest_configure(config: pytest.Config) -> None:
    """Load the user's invariants and hooks once. Raises pytest.UsageError for a bad option
    or file.
    """
    config.addinivalue_line(
        "markers", "kvpoll: a test that was collected from a kvpoll scenario file"
    )
    if config.getoption("kvpoll_require_checked"):
        config.addinivalue_line("filterwarnings", "error::kvpoll.testing.UncheckedWarning")
    if config.getoption("kvpoll_seeds") < 1:
        raise pytest.UsageError("--kvpoll-seeds must be 1 or more")
    try:
        references = [str(config.rootpath / each) for each in config.getini("kvpoll_invariants")]
        config.stash[_INVARIANTS] = [
            each for reference in references for each in load_invariants(reference)
        ]
    except BadInput as error:
        raise pytest.UsageError(
            f"kvpoll_invariants: {str(error).removeprefix('--check ')}"
        ) from None
    try:
        references = [str(config.rootpath / each) for each in config.getini("kvpoll_hooks")]
        config.stash[_HOOKS] = [each for reference in references for each in load_hooks(reference)]
    except BadInput as error:
        raise pytest.UsageError(f"kvpoll_hooks: {str(error).removeprefix('--hooks ')}") from None


def pytest_collect_file(file_path: Path, parent: pytest.Collector) -> ScenarioFile | None:
    """Collect the files that match ``kvpoll_scenarios``, except those that the plugin
    wrote itself.
    """
    is_wanted = any(map(file_path.match, parent.config.getini("kvpoll_scenarios")))
    return (
        ScenarioFile.from_parent(parent, path=file_path)
        if is_wanted and ".kvpoll" not in file_path.parts
        else None
    )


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
        own = load().with_defects(scenario.defects)
        for profile in [each.profile for each in scenario.expectations] or [
            own.profile(scenario.profile)
        ]:
            hooks = [each for each in self.config.stash[_HOOKS] if each.__name__ in profile.hooks]
            for seed in seeds:
                name = profile.name if len(seeds) == 1 else f"{profile.name}-seed{seed}"
                yield ScenarioTest.from_parent(
                    self, name=name, profile=profile.name, seed=seed, hooks=hooks
                )


class ScenarioTest(pytest.Item):
    """One run of a scenario file under the named ``profile``, with ``seed`` and the user's
    ``hooks``.
    """

    def __init__(
        self, *, profile: str, seed: int, hooks: Sequence[type[Hooks]] = (), **node: Any
    ) -> None:
        super().__init__(**node)
        self.profile, self.seed, self.hooks = profile, seed, hooks
        self.add_marker("kvpoll")

    def runtest(self) -> None:
        """Simulate the scenario, and fail if the result differs from its ``[[expect]]`` entry."""
        path, own = Path(os.path.relpath(self.path)), self.config.stash[_INVARIANTS]
        try:
            result = sim.run(
                path, profile=self.profile, seed=self.seed, invariants=own, hooks=self.hooks
            )
        except (BadInput, UncheckedWarning) as error:
            raise pytest.fail.Exception(str(error), pytrace=False) from None
        if result.interrupted:
            raise KeyboardInterrupt
        said = result.prepared.expectation
        surprises = [
            each.invariant
            for each in result.violations
            if said is None or not said.allows(each.invariant)
        ]
        if surprises:
            pytest.fail(explain(result, surprises[0]), pytrace=False)
        if result.deviations:
            pytest.fail(
                "\n".join([*result.deviations, "to repeat it:", f"  {result.repeat}"]),
                pytrace=False,
            )

    def reportinfo(self) -> tuple[Path, int, str]:
        """The file, line and title that pytest shows."""
        return self.path, 0, f"{self.path.name} under {self.name}"
