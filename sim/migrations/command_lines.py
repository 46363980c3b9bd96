"""Translates ``--spec FILE`` in a command line that the first release stored in a trace."""

from __future__ import annotations

import hashlib
from pathlib import Path

from kvpoll.spec.file_access import create_text
from kvpoll.spec.migrations.spec_files import IN_PYTHON, SpecFile
from kvpoll.spec.protocol import REFERENCE, base_of, changes_of, labelled
from kvpoll.spec.source import BadInput


def without_spec(words: list[str]) -> list[str]:
    """Replace ``--spec`` by the profile and the defect that make its edits. Raises BadInput."""
    path, words = _take(words, "--spec")
    spec = SpecFile(path)
    if spec.changes_bounds:
        problem = "the command line cannot change the bounds of invariants"
        raise spec.source.error(("bounds",), f"{problem}; use {IN_PYTHON}")
    stored, words = _take(words, "--profile") if "--profile" in words else (REFERENCE, words)
    label, defect = spec.profile(base_of(stored))
    words += ["--profile", labelled(label, changes_of(stored))]
    if defect:
        words += ["--defect", _save(defect)]
    return words


def _take(words: list[str], option: str) -> tuple[str, list[str]]:
    """Return the value of an option, and the other words."""
    place = words.index(option)
    if place + 1 == len(words):
        raise BadInput(f"{option} needs a value")
    return words[place + 1], words[:place] + words[place + 2 :]


def _save(defect: str) -> str:
    """Write a defect file, and return its path. It stays, since printed commands name it."""
    digest = hashlib.sha256(defect.encode()).hexdigest()[:8]
    path = Path(".kvpoll") / f"spec-{digest}.toml"
    with create_text(path) as file:
        file.write(defect)
    return str(path)
