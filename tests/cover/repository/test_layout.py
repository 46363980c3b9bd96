"""Dependency rules for ``staging`` and ``commands``, on top of those between the packages in ``test_house``."""

from __future__ import annotations

from graphlib import TopologicalSorter
from pathlib import Path, PurePosixPath

import pytest

from cover.repository.test_house import SOURCES, assert_none, complaints_of, imports, module_of
from kvpoll.moved import MODULES, PACKAGES

OLD_PATHS = (*PACKAGES, *MODULES, "kvpoll.commands.staging")

SIMULATOR = {".".join(module_of(path).split(".")[:3]) for path in SOURCES if path.parts[0] == "sim"}
SIMULATOR -= {"kvpoll.sim", "kvpoll.sim.schedulers"}  # real processes run the simulated engines, without virtual time

RULES = (
    # (importers, what they must not import, why)
    (("kvpoll.engines",), ("kvpoll.staging", "kvpoll.sim", "kvpoll.testing"), "production loads no test code"),
    (("kvpoll.engines", "kvpoll.staging", "kvpoll.testing"), ("kvpoll.commands", "kvpoll.cli"), "only the command line uses commands"),
    (("kvpoll.sim", "kvpoll.staging", "kvpoll.judge"), ("argparse", "rich"), "only commands parse and print"),
    (("kvpoll.staging.cluster", "kvpoll.staging.servers"), (*SIMULATOR, "kvpoll.judge"), "rank and server processes load no simulator"),
    (("kvpoll.commands",), ("asyncio", "concurrent", "fcntl", "hashlib", "multiprocessing", "subprocess", "threading"), "commands only parse and print"),
    (("kvpoll",), OLD_PATHS, "this path is an alias for released programs"),
)  # fmt: skip

ALLOWED = {("kvpoll.engines.options", f"kvpoll.{package}.cluster.staged.join") for package in ("runtime", "staging")}
"""The fault hook inside an engine. It is imported only when ``kvpoll run --engine`` sets the option ``stage``."""


def within(name: str, packages: tuple[str, ...]) -> bool:
    return any(name == package or name.startswith(f"{package}.") for package in packages)


def broken_rules(path: PurePosixPath, text: str) -> list[str]:
    module = module_of(path)
    return [
        f"{path}:{line}: {name}: {why}"
        for line, name in imports(path, text)
        for importers, forbidden, why in RULES
        if within(module, importers) and within(name, forbidden) and (module, name) not in ALLOWED
    ]


def test_the_source_follows_the_rules() -> None:
    assert any(within(module_of(path), ("kvpoll.staging.cluster",)) for path in SOURCES)
    assert_none(complaints_of(broken_rules, SOURCES))


def test_there_is_no_import_cycle() -> None:
    """Imports inside functions and for type checking count too."""
    root, paths = Path(__file__).parents[3], {module_of(path): path for path in SOURCES}

    def module_with(name: str) -> str:
        return name if name in paths or not name else module_with(name.rpartition(".")[0])

    graph = {
        module: {module_with(name) for _, name in imports(path, (root / path).read_text("utf-8"))} - {module, ""}
        for module, path in paths.items()
    }
    assert "kvpoll.runtime.host" in graph["kvpoll.runtime.endpoint"]
    TopologicalSorter(graph).prepare()  # raises CycleError


def test_no_source_is_left_at_an_old_path() -> None:
    assert [path for path in SOURCES if within(module_of(path), OLD_PATHS)] == []


@pytest.mark.parametrize(
    ("path", "text", "why"),
    [
        (
            "src/kvpoll/engines/vllm/connector.py",
            "from kvpoll.staging.cluster.staged import join",
            "production loads no",
        ),
        ("src/kvpoll/staging/a.py", "from kvpoll.commands.screen import Screen", "only the command line"),
        ("sim/a.py", "import argparse", "only commands parse"),
        ("src/kvpoll/staging/cluster/a.py", "from kvpoll.sim import simulator", "load no simulator"),
        ("src/kvpoll/commands/a.py", "from concurrent.futures import ProcessPoolExecutor", "commands only parse"),
        ("runtime/a.py", "from kvpoll.runtime.cluster import child", "an alias"),
    ],
)
def test_a_broken_rule_is_named(path: str, text: str, why: str) -> None:
    [complaint] = broken_rules(PurePosixPath(path), text)
    assert complaint.startswith(f"{path}:1: ") and why in complaint
