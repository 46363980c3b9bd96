"""Builds the wheel for every test that needs one. It imports only the standard library.

A wheel is kept in ``build/test-wheel`` until one of its sources changes, so parallel workers and
later suites share it.
"""

import fcntl
import hashlib
import shutil
import tempfile
from pathlib import Path

from support import processes

ROOT = Path(__file__).resolve().parents[2]
KEPT = ROOT / "build" / "test-wheel"
PACKAGES = ("spec", "statemachine", "sim", "runtime", "reports")
FILES = ("pyproject.toml", "setup.py", "README.md", "LICENSE")
BUILD_LIMIT_S = 900


def copy_sources(folder):
    """Copy what a wheel is built from into a new folder.

    A build in the checkout would see old files in ``build/``, which hide missing ones.
    """
    folder.mkdir()
    for name in FILES:
        shutil.copy(ROOT / name, folder)
    generated = shutil.ignore_patterns("__pycache__", "*.egg-info", "*.so")
    for name in (*PACKAGES, "src"):
        shutil.copytree(ROOT / name, folder / name, symlinks=True, ignore=generated)
    return folder


def wheel():
    """Return the path of a wheel of the checkout as it is now. Building it needs setuptools."""
    KEPT.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch, (KEPT / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        sources = copy_sources(Path(scratch, "sources"))
        folder = KEPT / _digest(sources)
        if not folder.exists():
            for outdated in KEPT.glob("*/"):
                shutil.rmtree(outdated)
            build = processes.python(
                "-c", "from setuptools import build_meta; build_meta.build_wheel('dist')"
            )
            processes.run(build, cwd=sources, limit_s=BUILD_LIMIT_S)
            shutil.move(sources / "dist", folder)
    [path] = folder.glob("kvpoll-*.whl")
    return path


def _digest(folder):
    digest = hashlib.sha256()
    for path in sorted(folder.rglob("*")):
        if path.is_file():
            digest.update(f"{path.relative_to(folder)}\0".encode())
            digest.update(path.read_bytes())
    return digest.hexdigest()[:12]
