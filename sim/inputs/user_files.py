"""Runs the Python files that a user names in an option, as ``FILE.py`` or ``FILE.py:NAME``."""

from __future__ import annotations

import inspect
import os
import runpy
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kvpoll.spec import file_limits
from kvpoll.spec.file_access import note_input
from kvpoll.spec.source import BadInput


def run_file(option: str, reference: str) -> tuple[dict[str, Any], str]:
    """Run the file that ``reference`` names. Returns its globals, and the NAME or "".

    Raises BadInput, which names ``option``, if there is no such file or if it raises.
    """
    if reference.endswith(".py"):
        file = reference
        name = ""
    else:
        file, _, name = reference.rpartition(":")
    path = Path(file)
    if not file.endswith(".py") or not path.is_file():
        raise BadInput(
            f"{option} {reference}: no such Python file; expected FILE.py or FILE.py:NAME"
        )
    note_input(path)
    file_limits.PYTHON.check(path.stat().st_size, file)
    try:
        # The file may import from the same folders as under `python -m pytest`.
        with importing_from(path.resolve().parent, Path.cwd()):
            return runpy.run_path(file, run_name="kvpoll_user_file"), name
    except (Exception, SystemExit) as error:
        raised = f"{type(error).__name__}: {error}{_last_line_in(file, error)}"
        raise BadInput(f"{option} {reference}: the file raised {raised}") from error


def _last_line_in(file: str, error: BaseException) -> str:
    """Return " (FILE:LINE)" for the innermost frame of a traceback that is in this file."""
    frames = traceback.extract_tb(error.__traceback__)
    lines = [frame.lineno for frame in frames if frame.filename == file]
    # A SyntaxError has no such frame, and names its line itself.
    return f" ({file}:{lines[-1]})" if lines else ""


@contextmanager
def importing_from(*folders: Path) -> Iterator[None]:
    """Search these folders for modules first, while the context lasts.

    Afterwards they stay at the end of ``sys.path``, because a user's function may import something
    only when it is called.
    """
    original = list(sys.path)
    added = list(dict.fromkeys(map(str, folders)))
    sys.path[:0] = added
    try:
        yield
    finally:
        sys.path[:] = original + [folder for folder in added if folder not in original]


def reference_of(file: str, name: str) -> str:
    """Return ``FILE.py:NAME``, with a relative path if the file is below the working directory."""
    relative = os.path.relpath(file)
    shown = file if relative.startswith("..") else relative
    return f"{shown}:{name}"


def place_of(function: Callable[..., Any]) -> str:
    """Return the ``FILE:LINE`` at which a function is defined."""
    code = inspect.unwrap(function).__code__
    return f"{code.co_filename}:{code.co_firstlineno}"
