"""Programs written against a release still run. Most of them check their own results
with `assert`.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest
from snapshot import run_json
from support import processes
from support.markers import on_virtual_clock
from support.release_source import COMMITS

from kvpoll.runtime import BootstrapServer
from kvpoll.spec.protocol import load

HERE = Path(__file__).parent
ALL = sorted(HERE.glob("*/programs/*.py"))
CONFORMANCE = [path for path in ALL if "TransportConformance" in path.read_text(encoding="utf-8")]
README_ADDRESS = "127.0.0.1:8998"

RACES = {
    f"{release}/programs/toy_engine.py": ("GIVEN_UP = 104", "GIVEN_UP = None")
    for release in ("324105f", "fe572e7")
}
"""Edits that avoid a race which a program already had in its release.

The toy engine fails if decode's abort reaches prefill before prefill has admitted the request.
`failures.py` covers aborts.
"""

PRINTS = {
    "fe572e7/programs/readme_3.py": ["WaitingForInput"],
    "fe572e7/programs/toy_engine.py": [
        "decode 101: 2 pages right, tokens [31, 32, 33, 34]",
        "decode 102: 1 pages right, tokens [18, 19, 20, 21]",
        "decode 103: 3 pages right, tokens [12, 13, 14, 15]",
        "decode 104: 1 pages right, tokens [36, 37, 38, 39]",
        "prefill 101: Success",
    ],
}
PRINTS |= {name.replace("fe572e7", "324105f"): lines for name, lines in PRINTS.items()}
PRINTS |= {
    f"{release}/programs/toy_engine.py": [
        line for line in PRINTS["fe572e7/programs/toy_engine.py"] if "104" not in line
    ]
    for release in COMMITS
}


SLOW = {"fe572e7/programs/embedding.py", "64d13b9/programs/library_4.py", *RACES}
SLOW |= {f"5966bdc/programs/{name}.py" for name in ("library_4", "own_fuzzing", "toy_engine")}
SLOW |= {
    f"{each}/programs/{name}.py"
    for each in ("8503b66d", "69f41d4e", "2c7cb269", "8c2897ef", "de251cf4", "04520b63")
    for name in ("library_4", "toy_engine")
}
SLOW.add("04520b63/programs/proving.py")
"""They import torch, prove, search or draw many scenarios, or are versions of the toy engine."""


def name_of(path: Path) -> str:
    return path.relative_to(HERE).as_posix()


def how_it_runs(path: Path) -> str:
    return repr((path.read_bytes(), RACES.get(name_of(path)), PRINTS.get(name_of(path))))


PROGRAMS = {how_it_runs(path): path for path in ALL}.values()
"""A program that several releases share runs once."""


def hooks_of(scenario: Path) -> Path:
    return scenario.with_name(f"{scenario.stem.replace('-', '_')}.py")


HOOKS = {
    (path.read_bytes(), hooks_of(path).read_bytes()): path
    for path in sorted(HERE.glob("*/programs/hooks/*.toml"))
}.values()


def python(*words: str | Path, cwd: Path, **environment: str) -> str:
    return processes.run(
        processes.python(*words), cwd=cwd, variables=environment, limit_s=600, forked=True
    ).stdout


def marks_of(program: Path) -> list[pytest.MarkDecorator]:
    marks = []
    if name_of(program) in SLOW:
        marks.append(pytest.mark.slow)
    if program.name == "own_fuzzing.py":
        marks.append(on_virtual_clock)
    return marks


@pytest.mark.parametrize(
    "program",
    [pytest.param(path, marks=marks_of(path)) for path in PROGRAMS if path not in CONFORMANCE],
    ids=name_of,
)
def test_a_released_program_runs(program: Path, tmp_path: Path) -> None:
    text, copy = program.read_text(encoding="utf-8"), tmp_path / program.name
    if name_of(program) in RACES:
        text = text.replace(*RACES[name_of(program)])
    if "import torch" in text:
        pytest.importorskip("torch")
    with BootstrapServer(load(), load().profile("reference"), port=0) as server:
        # The README assumes `kvpoll serve` on its default port, which a test must not take.
        copy.write_text(text.replace(README_ADDRESS, server.address), encoding="utf-8")
        printed = python(*["-m", "pytest"] * ("\ndef test_" in text), copy, cwd=tmp_path)
    assert [line for line in PRINTS.get(name_of(program), []) if line not in printed] == []


@pytest.mark.parametrize("scenario", HOOKS, ids=name_of)
def test_released_hooks_reproduce_their_race(scenario: Path) -> None:
    assert run_json("reproduce", str(scenario), "--hooks", str(hooks_of(scenario)))[0] == 0


@pytest.mark.parametrize("project", sorted(HERE.glob("*/programs/pytest_project")), ids=name_of)
def test_a_project_that_uses_the_pytest_plugin_passes(project: Path, tmp_path: Path) -> None:
    assert "2 passed" in python("-m", "pytest", cwd=shutil.copytree(project, tmp_path / "project"))


@pytest.mark.slow
@pytest.mark.parametrize("program", CONFORMANCE, ids=name_of)
def test_a_transport_written_against_a_release_passes_the_conformance_suite(
    program: Path, tmp_path: Path
) -> None:
    text = "from own_transport import MyTransport\n" + program.read_text(encoding="utf-8")
    (tmp_path / "test_mine.py").write_text(text, encoding="utf-8")
    path = os.pathsep.join(filter(None, [str(program.parent), os.environ.get("PYTHONPATH")]))
    assert " passed" in python("-m", "pytest", "-q", "test_mine.py", cwd=tmp_path, PYTHONPATH=path)
