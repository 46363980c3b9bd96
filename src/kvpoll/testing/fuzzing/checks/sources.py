"""Finds the line of the tested code that is responsible for an exception or a call."""

from __future__ import annotations

import linecache
import re
import sysconfig
import traceback
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Final

_STANDARD: Final = sysconfig.get_path("stdlib")
_LIBRARIES: Final = re.compile(r"^<|/kvpoll/testing/|-packages/(torch|numpy|zmq|msgspec|requests|urllib3)/")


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
    """The place of the first frame in tested code, or else of the first frame. Empty if there is none."""
    first = ""
    for frame, line in frames:
        code = frame.f_code
        if is_tested(code.co_filename):
            return place(code.co_filename, line, code.co_name)
        first = first or place(code.co_filename, line, code.co_name)
    return first


def describe_error(error: BaseException | None) -> str:
    """An exception in one line, with the place that raised it. Without a message, it has the source text."""
    frames = list(traceback.walk_tb(error.__traceback__))[::-1] if error else []
    text = str(error).strip() or "".join(linecache.getline(each.f_code.co_filename, line) for each, line in frames[:1])
    where = f" in {innermost(frames)}" if frames else ""
    return f"{type(error).__name__}{where}: {text.strip().partition(chr(10))[0][:200]}"
