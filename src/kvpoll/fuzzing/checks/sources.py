"""Finds the line of the tested code that is responsible for an exception or a call."""

from __future__ import annotations

import inspect
import linecache
import re
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path
from types import FrameType
from typing import Final

_STANDARD: Final = sysconfig.get_path("stdlib")
_LIBRARIES: Final = re.compile(
    r"^<|/kvpoll/(fuzzing|testing)/|-packages/(torch|numpy|zmq|msgspec|requests|urllib3)/"
)
_OURS: Final = re.compile(r"/kvpoll/(fuzzing|testing)/|/threading\.py")
_ENGINES: Final = re.compile(
    r"(vllm|sglang)\.(?!.*(kv_connector\.v1|kv_offload|disaggregation\.\w+)\.)"
)
"""The modules of an engine that belong to none of its connectors."""


class Raised(str):
    """An exception in one line. code: its innermost place in a connector, if any. traceback: as
    Python prints it.
    """

    code = traceback = ""


def is_tested(file: str) -> bool:
    """False for the files of the fuzzer, of Python, and of general libraries."""
    return not _LIBRARIES.search(file) and ("-packages/" in file or not file.startswith(_STANDARD))


def place(file: str, line: int, function: str) -> str:
    """Format a source line as ``send (mooncake/conn.py:120)``."""
    return f"{function} ({'/'.join(Path(file).parts[-2:])}:{line})"


def without_line(text: str) -> str:
    """Remove the line numbers, which change with every edit of the tested code."""
    return re.sub(r"(?<=\.py):\d+", "", text)


def innermost(frames: Iterable[tuple[FrameType, int]]) -> str:
    """The place of the first frame in tested code, or else of the first frame. Empty if there is
    none.
    """
    first = ""
    for frame, line in frames:
        code = frame.f_code
        if is_tested(code.co_filename):
            return place(code.co_filename, line, code.co_name)
        first = first or place(code.co_filename, line, code.co_name)
    return first


def in_connector(frames: Iterable[tuple[FrameType, int]]) -> str:
    """The place of the first frame in the connector's own code. Empty if there is none."""
    tested = (each for each in frames if is_tested(each[0].f_code.co_filename))
    own = [
        (each, name)
        for each in tested
        if not _ENGINES.match(name := each[0].f_globals.get("__name__", ""))
    ]
    # the one that the engine has called, and not its libraries
    package = own[-1][1].partition(".")[0] if own else ""
    return innermost(each for each, name in own if name.partition(".")[0] == package)


def definition(function: Callable[..., object]) -> str:
    """The place at which a function or method is defined. Empty if it is not written in Python."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return place(code.co_filename, code.co_firstlineno, code.co_name) if code else ""


def describe_error(error: BaseException | None) -> Raised:
    """An exception in one line, with the place that raised it. Without a message, it has the source
    text.
    """
    frames = list(traceback.walk_tb(error.__traceback__))[::-1] if error else []
    text = str(error).strip() or "".join(
        linecache.getline(each.f_code.co_filename, line) for each, line in frames[:1]
    )
    # pydantic, which checks vLLM's configuration, gives the reason in its second line.
    text = re.sub(r"^\d+ validation errors? for \w+\s+| \[type=.*", "", text)
    where = f" in {innermost(frames)}" if frames else ""
    raised = Raised(f"{type(error).__name__}{where}: {text.strip().partition(chr(10))[0][:200]}")
    if error is not None:
        shown = traceback.TracebackException.from_exception(error)
        shown.stack[:-1] = [each for each in shown.stack[:-1] if not _OURS.search(each.filename)]
        raised.code, raised.traceback = (
            in_connector(frames),
            without_folders("".join(shown.format())),
        )
    return raised


def without_folders(text: str) -> str:
    """Make the file names of a traceback relative to the import path, so that it can
    be published.
    """
    for folder in sorted(filter(None, sys.path), key=len, reverse=True):
        text = text.replace(f'File "{folder}/', 'File "')
    return text
