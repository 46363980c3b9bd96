"""A wheel, installed outside the checkout, is a working kvpoll."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).resolve().parents[2]
SOURCES = (
    "pyproject.toml",
    "setup.py",
    "README.md",
    "LICENSE",
    "src",
    "spec",
    "statemachine",
    "sim",
    "runtime",
    "reports",
)


def run(*words: str | Path, cwd: Path) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(words, cwd=cwd, env=environment, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_an_installed_wheel_reproduces_the_races(tmp_path: Path) -> None:
    source, venv = tmp_path / "source", tmp_path / "venv"
    generated = shutil.ignore_patterns("__pycache__", "*.egg-info", "*.so")
    source.mkdir()
    for path in (CHECKOUT / name for name in SOURCES):
        if path.is_dir():
            shutil.copytree(path, source / path.name, symlinks=True, ignore=generated)
        else:
            shutil.copy(path, source)
    pip, offline = (sys.executable, "-m", "pip", "--disable-pip-version-check"), ("--no-deps", "--no-index")
    run(*pip, "wheel", *offline, "--no-build-isolation", source, cwd=tmp_path)
    shutil.rmtree(source)

    run(sys.executable, "-m", "venv", "--without-pip", venv, cwd=tmp_path)
    python = venv / "bin" / "python"
    run(*pip, "--python", python, "install", *offline, "--no-compile", *tmp_path.glob("kvpoll-*.whl"), cwd=tmp_path)
    # Dependencies come from this environment. Its own .pth files are not processed, so the checkout stays invisible.
    [packages] = venv.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"), encoding="utf-8")

    assert run(python, "-c", "import kvpoll.sim; print(kvpoll.sim.__file__)", cwd=tmp_path).startswith(str(packages))
    rows = json.loads(run(venv / "bin" / "kvpoll", "reproduce", "--json", cwd=tmp_path))["rows"]
    assert {row["verdict"] for row in rows if row["scenario"] == "sglang-24772"} == {"breaks", "holds"}
