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

_PYDANTIC_NOISE: Final = re.compile(r"^\d+ validation errors? for \w+\s+| \[type=.*")
"""pydantic, which checks vLLM's configuration, gives the reason only in its second line."""

LINE_MAX: Final = 200

aliases: Final[dict[str, str]] = {}
"""The paths that places show for some files.

A place has its file's folder, which differs between two trees for a module outside any package.
"""

Frames = Iterable[tuple[FrameType, int]]
"""Frames with their line numbers, the innermost first."""


class Raised(str):
    """An exception in one line.

    * place: its innermost place in tested code, or else where it was raised.
    * code: its innermost place in a connector, if any.
    * caller: the place that has called the function which raised it.
    * kind: the name of its class.
    * traceback: as Python prints it.
    """

    place = ""
    code = ""
    caller = ""
    kind = ""
    traceback = ""


def is_tested(file: str) -> bool:
    """False for the files of the fuzzer, of Python, and of general libraries."""
    is_standard = file.startswith(_STANDARD) and "-packages/" not in file
    return not (is_standard or _LIBRARIES.search(file))


def place(file: str, line: int, function: str) -> str:
    """Format a source line as ``send (mooncake/conn.py:120)``."""
    return f"{function} ({'/'.join(Path(aliases.get(file, file)).parts[-2:])}:{line})"


def without_line(text: str) -> str:
    """Remove the line numbers, which change with every edit of the tested code."""
    return re.sub(r"(?<=\.py):\d+", "", text)


def innermost(frames: Frames) -> str:
    """Return the place of the first frame in tested code, or else of the first frame, if any."""
    first = ""
    for frame, line in frames:
        code = frame.f_code
        if is_tested(code.co_filename):
            return place(code.co_filename, line, code.co_name)
        first = first or place(code.co_filename, line, code.co_name)
    return first


def in_connector(frames: Frames) -> str:
    """Return the place of the first frame in the connector's own code. Empty if there is none."""
    outside_engine = [
        (frame, line)
        for frame, line in frames
        if is_tested(frame.f_code.co_filename) and not _ENGINES.match(_module_of(frame))
    ]
    if not outside_engine:
        return ""
    # The outermost is what the engine has called. Other packages are the connector's libraries.
    entry, _ = outside_engine[-1]
    package = _package_of(entry)
    return innermost(
        (frame, line) for frame, line in outside_engine if _package_of(frame) == package
    )


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _package_of(frame: FrameType) -> str:
    return _module_of(frame).partition(".")[0]


def definition(function: Callable[..., object]) -> str:
    """The place at which a function or method is defined. Empty if it is not written in Python."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return place(code.co_filename, code.co_firstlineno, code.co_name) if code else ""


def describe_error(error: BaseException | None) -> Raised:
    """Return an exception in one line, with the place that has raised it."""
    frames = list(traceback.walk_tb(error.__traceback__))[::-1] if error else []
    message = str(error).strip()
    if frames and not message:
        # A bare assertion is best described by its source.
        frame, line = frames[0]
        message = linecache.getline(frame.f_code.co_filename, line)
    message = first_line(_PYDANTIC_NOISE.sub("", message).strip())
    origin = innermost(frames)
    where = f" in {origin}" if origin else ""
    raised = Raised(f"{type(error).__name__}{where}: {message}")
    if error is not None:
        raised.place = origin
        raised.code = in_connector(frames)
        tested = [(frame, line) for frame, line in frames if is_tested(frame.f_code.co_filename)]
        raised.caller = innermost(tested[1:])
        raised.kind = type(error).__name__
        raised.traceback = _traceback_of(error)
    return raised


def first_line(text: str) -> str:
    """Return as much of a message as a finding shows."""
    return text.partition("\n")[0][:LINE_MAX]


def _traceback_of(error: BaseException) -> str:
    """Format a traceback without the fuzzer's frames, unless one of those has raised it."""
    shown = traceback.TracebackException.from_exception(error)
    shown.stack[:-1] = [frame for frame in shown.stack[:-1] if not _OURS.search(frame.filename)]
    return without_folders("".join(shown.format()))


def without_folders(text: str) -> str:
    """Make a traceback's file names relative to the import path, so that it can be published."""
    for folder in sorted(filter(None, sys.path), key=len, reverse=True):
        text = text.replace(f'File "{folder}/', 'File "')
    return text
