"""Copies the package with the ranks of an earlier commit under today's simulator."""

from __future__ import annotations

import io
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]

RELEASE_COMMITS: Final = {"0.9.0": "508f5cee"}
"""The releases whose ranks have all the faults of ``runs.SIGNS``."""


def copy_package(release: str, folder: Path) -> None:
    """Write the package ``kvpoll`` into a folder. Raises LookupError if git lacks the release."""
    commit = RELEASE_COMMITS[release]
    command = ["git", "-C", str(ROOT), "archive", commit, "statemachine"]
    archived = subprocess.run(command, capture_output=True, check=False)
    if archived.returncode:
        reason = archived.stderr.decode().strip()
        raise LookupError(f"cannot read {release} ({commit}): {reason}; use a clone with history")
    package = folder / "kvpoll"
    # Modules that the release lacks stay, since today's simulator imports them.
    left_out = shutil.ignore_patterns("__pycache__", "results")
    shutil.copytree(ROOT / "src" / "kvpoll", package, ignore=left_out)
    with tarfile.open(fileobj=io.BytesIO(archived.stdout)) as archive:
        archive.extractall(package, filter="data")
    # Today's simulator asks which rows of defects have fired. The search adds no defects.
    with (package / "statemachine" / "roles.py").open("a", encoding="utf-8") as roles:
        roles.write("\n\nMachines.fired = frozenset()\n")
    # It also knows a message that these ranks never send, and the call that repeats it.
    ranks = package / "statemachine" / "ranks"
    with (ranks / "messages.py").open("a", encoding="utf-8") as messages:
        messages.write("\n\nclass Switch: ...\n")
    with (ranks / "fence.py").open("a", encoding="utf-8") as fence:
        fence.write("\n\nGenerations._ask_all = lambda self: False\n")
