"""Python files that a user names in an option, as ``FILE.py`` or ``FILE.py:NAME``."""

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
from kvpoll.spec.source import BadInput


def run_file(option: str, reference: str) -> tuple[dict[str, Any], str]:
    """Run the file. Returns what it defines, and the NAME that was asked for, or "". Raises
    BadInput.
    """
    file, _, name = (reference, "", "") if reference.endswith(".py") else reference.rpartition(":")
    if not file.endswith(".py") or not Path(file).is_file():
        raise BadInput(
            f"{option} {reference}: no such Python file; expected FILE.py or FILE.py:NAME"
        )
    file_limits.PYTHON.check(Path(file).stat().st_size, file)
    try:
        with importing_from(Path(file).resolve().parent, Path.cwd()):  # as under `python -m pytest`
            return runpy.run_path(file, run_name="kvpoll_user_file"), name
    except (Exception, SystemExit) as error:
        lines = [
            each.lineno
            for each in traceback.extract_tb(error.__traceback__)
            if each.filename == file
        ]
        where = f" ({file}:{lines[-1]})" if lines else ""  # a SyntaxError names its line itself
        raise BadInput(
            f"{option} {reference}: the file raised {type(error).__name__}: {error}{where}"
        ) from error


@contextmanager
def importing_from(*folders: Path) -> Iterator[None]:
    """Search these folders for modules first, and afterwards last: the user's functions may import
    when called.
    """
    search_path, own = list(sys.path), list(dict.fromkeys(map(str, folders)))
    sys.path[:0] = own
    try:
        yield
    finally:
        sys.path[:] = [*search_path, *(each for each in own if each not in search_path)]


def reference_of(file: str, name: str) -> str:
    """``FILE.py:NAME``, with a relative path if the file is below the working directory."""
    path = os.path.relpath(file)
    return f"{file if path.startswith('..') else path}:{name}"


def place_of(function: Callable[..., Any]) -> str:
    """``FILE:LINE`` of a function."""
    code = inspect.unwrap(function).__code__
    return f"{code.co_filename}:{code.co_firstlineno}"
