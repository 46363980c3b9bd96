"""Checks the files that ``kvpoll fuzz`` writes to, and packs its log."""

from __future__ import annotations

import argparse
import contextlib
import gzip
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from kvpoll.commands.options import unwritable
from kvpoll.spec.file_access import has_gzip_name, note_input, require_no_input


def check_outputs(arguments: argparse.Namespace) -> None:
    """Raise BadInput if a file that a search updates is also another of its files.

    The backend must have been loaded, since its file is an input too.
    """
    if arguments.replay:
        note_input(arguments.replay)
    # Each of these is read or appended to, so it is an input for the others.
    for path in filter(None, (arguments.known, arguments.corpus, arguments.log)):
        require_no_input(path)
        note_input(path)
    if arguments.log:
        try:
            arguments.log.open("a").close()
        except OSError as error:
            raise unwritable(arguments.log, error) from None


def unused_path(folder: Path, name: str) -> Path:
    """Return a path for a finding, with a number after its name if that is taken."""
    path = folder / f"{name}.jsonl"
    count = 1
    while path.exists():
        count += 1
        path = folder / f"{name}-{count}.jsonl"
    return path


@contextlib.contextmanager
def plain_log(log: Path | None) -> Iterator[Path | None]:
    """Yield the file that the backend's processes write to. A log named .gz gets it at the end."""
    if log is None or not has_gzip_name(log):
        yield log
        return
    with tempfile.NamedTemporaryFile(prefix="kvpoll-fuzz-", suffix=".log") as plain:
        try:
            yield Path(plain.name)
        finally:
            with gzip.open(log, "ab") as packed:
                shutil.copyfileobj(plain, packed)
