"""A result says so if it has tested less than its author meant."""

from __future__ import annotations

import warnings
from pathlib import Path

import pytest
from support import processes

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.own_invariants import load_invariants
from kvpoll.testing import PartialDefectWarning, UncheckedWarning, assert_holds

CHECKS = """
from kvpoll.spec.trace import LoopStopped, Stepped
from kvpoll.testing import invariant

@invariant("No loop stops.")
def idle(event: LoopStopped):
    return False

@invariant("Any step is fine.")
def busy(event: Stepped):
    return True
"""
SCENARIO = """
format = 3
title = "one request"
timing = { probes = 0 }
workload = { kind = "requests", requests = [{ at_s = 1, input_tokens = 512, output_tokens = 2 }] }
"""
FILE = "./one.kvpoll.toml"
NEVER_CALLED = "your invariant idle was never called"


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("checks.py").write_text(CHECKS)
    Path(FILE).write_text(SCENARIO)


@pytest.mark.parametrize("check", [sim.run, sim.explore])
def test_the_library_names_an_invariant_that_was_never_called(check) -> None:
    idle, busy = load_invariants("checks.py")
    with pytest.warns(UncheckedWarning, match=NEVER_CALLED):
        result = check(FILE, invariants=[idle, busy])
    assert "idle" in result.unchecked and NEVER_CALLED in repr(result)
    assert result.coverage["busy"].checked > 0
    with pytest.raises(AssertionError, match=NEVER_CALLED):
        assert_holds(result)
    with warnings.catch_warnings(action="error", category=UncheckedWarning):
        assert_holds(check(FILE, invariants=[busy]), require_checked=True)


@pytest.mark.parametrize(
    "command", ["run", "run -v", "run --json", "run --seeds 2 --jobs 1", "explore"]
)
def test_a_command_names_an_invariant_that_was_never_called(command: str, capsys) -> None:
    words = [*command.split(), FILE, "--check"]
    assert main([*words, "checks.py"]) == 4
    assert NEVER_CALLED in capsys.readouterr().err
    assert main([*words, "checks.py", "--require-checked"]) == 4
    assert NEVER_CALLED in capsys.readouterr().err
    assert main([*words, "checks.py:busy", "--require-checked"]) == 0
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("flags", [[], ["--kvpoll-require-checked"]])
def test_the_plugin_names_an_invariant_that_was_never_called(flags: list[str]) -> None:
    Path("pytest.ini").write_text("[pytest]\nkvpoll_invariants = checks.py\n")
    done = processes.run(
        processes.python("-m", "pytest", "-p", "kvpoll.testing.plugin", *flags), status=1
    )
    assert NEVER_CALLED in done.stdout


def test_a_known_bugs_decision_without_its_rows_points_to_the_defect(capsys) -> None:
    decision = "liveness_probe=bootstrap_server"
    remedy = "--defect only-the-server-is-probed"
    main(["run", FILE, "--set", decision])
    assert remedy in capsys.readouterr().err
    main(["run", FILE, "--set", decision, *remedy.split()])
    assert capsys.readouterr().err == ""
    with pytest.warns(PartialDefectWarning, match=remedy):
        sim.run(FILE, profile=f"reference+{decision}")
