"""Runs pytest in a process with emulated GPUs.

By hand: ``python tests/support/emulated_cuda/launch.py tests/system/gpu``.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent
TESTS = HERE.parents[1]
PYTEST = (sys.executable, "-P", "-m", "pytest", "-p", "no:cacheprovider")
LIMIT_S = 900.0

IS_EMULATED = "KVPOLL_EMULATED_CUDA" in os.environ
"""Whether this process was started from here."""


def environment(at_startup: bool = True) -> dict[str, str]:
    """Return the variables of a process with emulated GPUs.

    at_startup: if False, the tests call ``install`` themselves, after importing their engine.
    """
    paths = [HERE / "startup" if at_startup else "", TESTS, os.environ.get("PYTHONPATH")]
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")
    }
    own = {"KVPOLL_EMULATED_CUDA": "1", "CUDA_VISIBLE_DEVICES": ""}
    return inherited | own | {"PYTHONPATH": os.pathsep.join(map(str, filter(None, paths)))}


def require_cpu_torch() -> None:
    """Skip the calling test unless the emulator can run."""
    version = pytest.importorskip("torch").version
    if version.cuda or version.hip:
        pytest.skip("the GPU emulator needs a CPU build of torch: install one")


def run(*arguments: str | Path, at_startup: bool = True) -> str:
    """Run pytest with these arguments, and return its output. Fails unless it passes."""
    require_cpu_torch()
    ended = subprocess.run(
        [*PYTEST, *arguments],
        env=environment(at_startup),
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    assert ended.returncode == 0, (
        f"status {ended.returncode}\n{ended.stdout[-12000:]}\n{ended.stderr[:6000]}"
    )
    return ended.stdout


if __name__ == "__main__":
    os.execve(sys.executable, [*PYTEST, *sys.argv[1:]], environment())
