"""Wheels of the engines from pip's index. ``wheels.py newest PACKAGE`` prints the newest version,
and ``wheels.py complete PACKAGE FOLDER MODULE...`` installs what an unpacked release lacks to
import these modules.

pip's own settings apply, so ``PIP_PRE=1`` with an index of nightly builds selects one of those.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check"]


def newest(package: str) -> str:
    done = subprocess.run([*PIP, "index", "versions", package], capture_output=True, text=True)
    found = re.match(rf"{package} \((\S+)\)", done.stdout)
    if found is None:
        sys.exit(f"pip found no release of {package}; check its index settings:\n{done.stderr}")
    return found[1]


def complete(package: str, folder: Path, modules: list[str]) -> None:
    """Only requirements that the release declares are installed, and of those only the ones that an
    import misses: the others are gigabytes of GPU packages.
    """
    (release,) = distributions(name=package, path=[str(folder)])
    declared = {_module(each): each.partition(";")[0] for each in release.requires or ()}
    command = [sys.executable, "-P", "-c", f"import {', '.join(modules)}"]
    environment = os.environ | {"PYTHONPATH": str(folder.resolve()), "TRITON_INTERPRET": "1"}
    while (
        done := subprocess.run(command, env=environment, capture_output=True, text=True)
    ).returncode:
        missing = re.findall(
            r"^ModuleNotFoundError: No module named '(\w+)'", done.stderr, re.MULTILINE
        )
        if not missing or missing[-1].lower() not in declared:
            sys.exit(f"{done.stderr}\n{package} {release.version} cannot be imported from {folder}")
        requirement = declared.pop(missing[-1].lower())
        subprocess.run(
            [*PIP, "install", "-qq", "--no-deps", "--target", str(folder), requirement], check=True
        )


def _module(requirement: str) -> str:
    return re.split(r"[^\w.-]", requirement)[0].lower().replace("-", "_")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["newest", package]:
            print(newest(package))
        case ["complete", package, folder, *modules] if modules:
            complete(package, Path(folder), modules)
        case _:
            sys.exit(__doc__)
