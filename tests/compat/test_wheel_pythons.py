"""A wheel's C extensions load in every Python that its tag admits, whichever has built it."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from importlib import metadata
from pathlib import Path

import pytest
from support import processes
from support.wheel import BUILD_LIMIT_S, copy_sources

EXTENSIONS = ("runtime/transports/plans/_memcpy", "sim/explorer/_freezer", "sim/explorer/_search")
MINORS = range(11, 16)
STALE = ".abi3-x86_64-linux-gnu.so"
"""What 0.10.0 built under Python 3.15, which prefers this ending."""


def installed_pythons() -> list[str]:
    """Return those that are on the path or in pyenv, oldest first."""
    found = []
    for minor in MINORS:
        command = ["env", f"PYENV_VERSION=3.{minor}", f"python3.{minor}"]
        asked = subprocess.run(
            [*command, "-c", "import sys; print(sys.executable)"], capture_output=True, text=True
        )
        if asked.returncode == 0:
            found.append(asked.stdout.strip())
    return found or [sys.executable]


def lend_setuptools(folder: Path) -> str:
    """Return a path on which any Python finds this one's setuptools, and nothing else."""
    folder.mkdir()
    setuptools = metadata.distribution("setuptools")
    for name in {file.parts[0] for file in setuptools.files or ()} - {".."}:
        (folder / name).symlink_to(str(setuptools.locate_file(name)))
    return str(folder)


@pytest.mark.slow
def test_every_python_loads_what_the_newest_has_built_and_no_older_build(tmp_path: Path) -> None:
    pythons = installed_pythons()
    sources = copy_sources(tmp_path / "sources")
    for name in EXTENSIONS:
        for folder in (sources, sources / "build/lib/kvpoll"):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / f"{name}{STALE}").write_text("stale")
    build = ["build", "--build-lib", "build/lib", "bdist_wheel", "--keep-temp"]
    variables = {"PYTHONPATH": lend_setuptools(tmp_path / "tools")}
    for words in (build, [*build[:3], "build_ext", "--inplace"]):
        command = [pythons[-1], "setup.py", *words]
        processes.run(command, cwd=sources, variables=variables, limit_s=BUILD_LIMIT_S)
    [wheel] = sources.glob("dist/*-cp311-abi3-*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "site")

    for root in (tmp_path / "site/kvpoll", sources):
        for path in (root / name for name in EXTENSIONS):
            assert len(list(path.parent.glob(f"{path.name}.*so"))) == 1
            program = f"import sys; sys.path.append({str(path.parent)!r}); import {path.name}"
            for python in pythons:
                processes.run([python, "-I", "-c", program])
