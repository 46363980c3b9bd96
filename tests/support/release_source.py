"""The source tree of a release, from this repository's history."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[2]

COMMITS = (
    "64d13b9",
    "5966bdc",
    "8503b66d",
    "69f41d4e",
    "2c7cb269",
    "8c2897ef",
    "de251cf4",
    "04520b63",
    "508f5cee",
    "906f07fc",
)
"""The releases whose endpoints and bundled scenarios run against today's code."""

LAST_COMMIT = COMMITS[-1]
LAST_VERSION = "0.10.0"
"""The last release, which the tests on real servers upgrade from and compare with."""


def unpacked(commit: str, folder: Path, *more: str) -> Path:
    """Unpack a commit into a folder. Skips the test in a checkout that lacks the commit."""
    paths = ["spec", "statemachine", "runtime", "sim", "src", *more]
    archive = subprocess.run(
        ["git", "-C", CHECKOUT, "archive", commit, *paths], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"this checkout has no commit {commit}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder
