"""The programs of the last release still run. Most check their own results with `assert`."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from snapshot import run_json
from support import processes
from support.release_source import LAST_COMMIT

PROGRAMS = Path(__file__).with_name(LAST_COMMIT) / "programs"
ALL = sorted(PROGRAMS.glob("*.py"))
CONFORMANCE = [path for path in ALL if "TransportConformance" in path.read_text(encoding="utf-8")]

PRINTS = {
    "toy_engine.py": [
        "decode 101: 2 pages right, tokens [31, 32, 33, 34]",
        "decode 102: 1 pages right, tokens [18, 19, 20, 21]",
        "decode 103: 3 pages right, tokens [12, 13, 14, 15]",
        "prefill 101: Success",
    ],
}

SLOW = {"library_5.py", "proving.py", "toy_engine.py"}
"""They draw many scenarios, prove, or start processes."""


def name_of(path: Path) -> str:
    return path.name


def python(*words: str | Path, cwd: Path, **environment: str) -> str:
    return processes.run(
        processes.python(*words), cwd=cwd, variables=environment, limit_s=600, forked=True
    ).stdout


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(path, marks=[pytest.mark.slow] if path.name in SLOW else [])
        for path in ALL
        if path not in CONFORMANCE
    ],
    ids=name_of,
)
def test_a_released_program_runs(program: Path, tmp_path: Path) -> None:
    is_test = "\ndef test_" in program.read_text(encoding="utf-8")
    printed = python(*["-m", "pytest"] * is_test, shutil.copy(program, tmp_path), cwd=tmp_path)
    assert [line for line in PRINTS.get(program.name, []) if line not in printed] == []


@pytest.mark.parametrize("scenario", sorted(PROGRAMS.glob("hooks/*.toml")), ids=name_of)
def test_released_hooks_reproduce_their_race(scenario: Path) -> None:
    hooks = scenario.with_name(f"{scenario.stem.replace('-', '_')}.py")
    assert run_json("reproduce", str(scenario), "--hooks", str(hooks))[0] == 0


def test_a_project_that_uses_the_pytest_plugin_passes(tmp_path: Path) -> None:
    project = shutil.copytree(PROGRAMS / "pytest_project", tmp_path / "project")
    assert "2 passed" in python("-m", "pytest", cwd=project)


@pytest.mark.slow
@pytest.mark.parametrize("program", CONFORMANCE, ids=name_of)
def test_a_transport_written_against_a_release_passes_the_conformance_suite(
    program: Path, tmp_path: Path
) -> None:
    text = "from own_transport import MyTransport\n" + program.read_text(encoding="utf-8")
    (tmp_path / "test_mine.py").write_text(text, encoding="utf-8")
    path = os.pathsep.join(filter(None, [str(program.parent), os.environ.get("PYTHONPATH")]))
    assert " passed" in python("-m", "pytest", "-q", "test_mine.py", cwd=tmp_path, PYTHONPATH=path)
