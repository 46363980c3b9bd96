"""Every test and every suite runs in CI or in `make check-release`.

Make prints what each step of CI and each part would run, and these tests read the pytest commands
in that text.
"""

import argparse
import functools
import json
import re
import shlex
from pathlib import Path
from typing import NamedTuple

import pytest
from support import processes
from tools.release import check_release

ROOT = Path(__file__).resolve().parents[3]
PARTS = check_release.read_parts(ROOT)

NOT_SUITES = {
    "for developers": "lint format clean check-release",
    "demonstrations": "demo serve-vllm serve-sglang watch-vllm",
    "generators, whose output the tests compare": "docs figures matrix-sample",
    "measurements, which neither pass nor fail": "bench recall recall-against upstream incidents day fuzz-gate check-recipes pair-gaps",
}
"""The targets of `make help-all` that need not run for a release."""

MEASUREMENTS = "backends mutants fuzz-lmcache fuzz-pegaflow confirm-findings"
"""Measurements that may call pytest. They are no parts, and their tests need not be in one."""

RUN_BY_A_TEST = {
    "tests/system/gpu": "tests/system/gpu/test_on_emulator.py",
    "tests/engines/sglang/on_gpu.py": "tests/engines/sglang/test_gpu.py",
    "tests/engines/vllm/on_gpu.py": "tests/engines/vllm/test_gpu.py",
    "tests/integration/engine_processes/conforming.py": "tests/integration/test_engine_conformance.py",
    "tests/integration/host_name_cases.py": "tests/integration/test_host_names.py",
}
"""Tests that need a process of their own, and the test that starts pytest on them."""

LIST_TESTS = """
import json, sys, pytest

class Listing:
    def pytest_collection_finish(self, session):
        tests = {item.nodeid: [mark.name for mark in item.iter_markers()] for item in session.items}
        with open(sys.argv[1], "w") as file:
            json.dump(tests, file)

sys.exit(pytest.main(["--collect-only", "-m", ""], [Listing()]))
"""


class Command(NamedTuple):
    """A call of pytest. is_plain: whether it runs in .venv as it is, where the tests of the engines
    are not collected.
    """

    paths: list[Path]
    markers: str
    is_plain: bool

    def runs(self, file, markers):
        names = {name: name in markers for name in re.findall(r"\w+", self.markers)}
        is_named = any(file.is_relative_to(path) for path in self.paths)
        # An expression of markers is also one of Python.
        return is_named and eval(self.markers or "True", names)


def all_steps():
    """The arguments of each call of make, in .ci/run, the parts and the measurements."""
    lines = (ROOT / ".ci" / "run").read_text(encoding="utf-8").splitlines()
    calls = [
        shlex.split(line.removesuffix("&"), comments=True)
        for line in lines
        if line.lstrip().startswith("run ")
    ]
    parts = [part.make for part in PARTS.values()]
    return [words[1:] for words in calls] + parts + [MEASUREMENTS.split()]


@functools.cache
def printed_by_make(*arguments):
    """What make would run."""
    inherited = dict.fromkeys(["MAKEFLAGS", "ARGS", "TESTS", "MARKERS", "PART", "RDMA_DEVICES"])
    return processes.run(["make", "-n", *arguments], cwd=ROOT, variables=inherited).stdout


def pytest_commands(steps):
    """The calls of pytest in some steps. One that selects tests by name is left out: it covers no
    file.
    """
    parser = argparse.ArgumentParser()
    parser.add_argument("-m", default="not engines")
    parser.add_argument("-k")
    lines = "".join(printed_by_make(*step) for step in steps).replace("\\\n", " ")
    # These two scripts call pytest: one on its arguments, and one on itself.
    lines = lines.replace("tests/system/rdma/guest.py", "-m pytest")
    lines = lines.replace(
        "tests/tools/sglang_backends.py", "-m pytest tests/tools/sglang_backends.py"
    )
    for before, arguments in re.findall(r"([^;\n]*)-m pytest([^;|&\n]*)", lines):
        options, others = parser.parse_known_args(shlex.split(arguments))
        patterns = [word for word in others if word.startswith("tests/")] or ["tests"]
        paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
        if not options.k:
            yield Command(paths, options.m, is_plain=before.split() == [".venv/bin/python", "-P"])


def files_with_tests():
    """Every file that defines a test, or the file that runs it. The programs of earlier releases
    are data.
    """
    files = [
        path
        for path in (ROOT / "tests").rglob("*.py")
        if "programs" not in path.relative_to(ROOT).parts
    ]
    files = [
        path
        for path in files
        if re.search(r"^(def test_|class Test)", path.read_text("utf-8"), re.MULTILINE)
    ]
    for inner, outer in RUN_BY_A_TEST.items():
        files = [ROOT / outer if path.is_relative_to(ROOT / inner) else path for path in files]
    return files


def left_out(collected, steps):
    """The tests that none of the steps runs. collected: the markers of each test that pytest finds
    in .venv.
    """
    commands = list(pytest_commands(steps))
    missing = []
    selections = {
        (test.partition("::")[0], frozenset(markers)): test for test, markers in collected.items()
    }
    for (file, markers), test in selections.items():
        if not any(command.runs(ROOT / file, markers) for command in commands):
            missing.append(test)
    # The other files cannot be imported here, so their markers are not known. Each must be run
    # whole.
    for file in set(files_with_tests()) - {ROOT / file for file, _ in selections}:
        markers = {"long", "engines"} if "mark.engines" in file.read_text("utf-8") else {"long"}
        able = [command for command in commands if not command.is_plain or file in command.paths]
        if not any(command.runs(file, markers) for command in able):
            missing.append(str(file.relative_to(ROOT)))
    return sorted(missing)


@pytest.mark.slow
def test_every_test_runs_in_ci_or_before_a_release(tmp_path):
    listing = tmp_path / "tests.json"
    processes.run(processes.python("-c", LIST_TESTS, listing), cwd=ROOT, limit_s=600)
    collected = json.loads(listing.read_text())
    steps = all_steps()
    missing = left_out(collected, steps)
    assert not missing, "\n".join(
        ["add these to a part in tests/tools/release/parts.toml:", *missing]
    )

    # The same check notices a test that no marker selects, and a file that no command names.
    unselected = {"tests/verification/test_races.py::test_new": ["slow", "engines"]}
    without_dynamo = [[word for word in step if "dynamo" not in word] for step in steps]
    assert left_out(collected | unselected, without_dynamo) == [
        "tests/engines/both/test_dynamo.py",
        "tests/engines/watch/test_under_dynamo.py",
        *unselected,
    ]


def test_every_suite_of_make_help_runs_in_ci_or_before_a_release():
    """Some suites are scripts, of which pytest knows nothing."""
    listed = set(
        re.findall(
            r"^  make ([\w-]+)", processes.run(["make", "help-all"], cwd=ROOT).stdout, re.MULTILINE
        )
    )
    exempt = " ".join(NOT_SUITES.values()).split()
    called = {word for step in all_steps() for word in step}
    assert set(exempt) <= listed
    assert sorted(listed - set(exempt) - called) == []


def test_the_parts_run_every_supported_release():
    def releases(*step):
        return set(re.findall(r"\.venv-\w+/releases/[\w.]+", printed_by_make(*step)))

    steps = [part.make for part in PARTS.values() if "test-release" in part.make]
    supported = releases("test-release", "RELEASE=others")
    assert len(supported) > 2
    assert {release for step in steps for release in releases(*step)} == supported


def test_an_unknown_engine_is_refused():
    done = processes.run(["make", "-n", "test-adapter", "ENGINE=vlm"], cwd=ROOT, status=2)
    assert "give vllm or sglang" in done.stderr


def test_the_parts_divide_all_of_the_rdma_tests():
    """Their conftest.py puts each of them into one kind for each library."""
    kinds = re.search(
        r"^KINDS = (.*)", (ROOT / "tests/system/rdma/conftest.py").read_text("utf-8"), re.MULTILINE
    )[1]
    expected = [
        f"{kind}-{library}"
        for kind in re.findall(r"\w+", kinds)
        for library in ("nixl", "mooncake")
    ]
    printed = "".join(
        printed_by_make(*part.make) for part in PARTS.values() if "test-rdma" in part.make
    )
    assert sorted(re.findall(r"--part=(\S+)", printed)) == sorted(expected)


def test_the_files_of_a_narrow_part_exist():
    files = {file.removeprefix(":!") for part in PARTS.values() for file in part.files}
    assert files
    assert not [file for file in files if not (ROOT / file).exists()]


def test_the_committed_table_has_a_row_for_each_part():
    committed = (ROOT / check_release.TABLE).read_text(encoding="utf-8")
    assert committed == check_release.table(PARTS, check_release.read_rows(ROOT)), "run make docs"
