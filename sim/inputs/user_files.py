"""Runs the Python files that a user names in an option, as ``FILE.py`` or ``FILE.py:NAME``."""

from __future__ import annotations

import ast
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from kvpoll.sim.inputs.user_code import imported_files, is_installed, syntax_of
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import note_input
from kvpoll.spec.source import BadInput

MODULE_NAME: Final = "kvpoll_user_file"

_run_with_asserts: Final[set[Path]] = set()


def file_named_by(reference: str) -> str:
    """Return the file of ``FILE.py`` or ``FILE.py:NAME``."""
    return reference if reference.endswith(".py") else reference.rpartition(":")[0]


def run_file(option: str, reference: str) -> tuple[dict[str, Any], str]:
    """Run the file that ``reference`` names. Returns its globals, and the NAME or "".

    Raises BadInput, which names ``option``, if there is no such file or if it raises.
    """
    file = file_named_by(reference)
    name = reference[len(file) + 1 :]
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
            return _run(file), name
    except (Exception, SystemExit) as error:
        raised = f"{type(error).__name__}: {error}{_last_line_in(file, error)}"
        raise BadInput(f"{option} {reference}: the file raised {raised}") from error


def _run(file: str) -> dict[str, Any]:
    """Run a file and return its globals. Unlike ``runpy``, keep its asserts under `python -O`."""
    code = compile(Path(file).read_bytes(), file, "exec", dont_inherit=True, optimize=0)
    _run_with_asserts.add(Path(file).resolve())
    module = ModuleType(MODULE_NAME)
    module.__file__ = file
    sys.modules[MODULE_NAME] = module  # A dataclass looks its module up.
    try:
        exec(code, vars(module))
    finally:
        sys.modules.pop(MODULE_NAME, None)
    return vars(module)


def require_asserts(file: str) -> None:
    """Raise BadInput if `python -O` removes an assert from this file or one that it imports."""
    if not sys.flags.optimize:
        return
    kept = _run_with_asserts | {
        Path(module.__file__).resolve()
        for module in list(sys.modules.values())
        if "@pytest_ar" in getattr(module, "__dict__", ()) and module.__file__  # It rewrites them.
    }
    for path in sorted(imported_files([file]) - kept):
        for node in () if is_installed(path) else syntax_of(path):
            if isinstance(node, ast.Assert):
                raise BadInput(
                    f"{path}:{node.lineno}: Python's -O removes this assert, so your invariant "
                    "could not fail; leave out -O, and unset PYTHONOPTIMIZE"
                )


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
