"""Takes a server's lines out of the JSON records in which a logger or a collector wraps them."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator
from typing import Any, Final

DECODER: Final = json.JSONDecoder(strict=False)

MESSAGE_KEYS: Final = frozenset(
    {
        "message",
        "@message",
        "msg",
        "log",
        "line",
        "body",
        "stringvalue",
        "textpayload",
        "logmessage",
        "_raw",
    }
)
"""The keys, in lower case, under which a record has the logged text."""

LOGGER_KEYS: Final = frozenset({"levelname", "logger", "target", "caller", "lineno"})
"""The keys that show that the program itself has written a record.

Only then can its level be trusted. A collector's level only says which stream a line came from.
"""

METADATA_KEYS: Final = frozenset(
    {"kubernetes", "labels", "annotations", "resource", "file", "path", "_CMDLINE"}
)
"""What collectors add to describe a line's source. Any other key may hold an error."""

ERROR_LEVELS: Final = ("error", "Error", "ERROR")

_OWN_PREFIX: Final = re.compile(
    r"\W|\d|[A-Z]{4}|[EFIW]\d{4}|[\w.]+(?:Error|Exception)\b|Exception|Traceback|Fatal|Segm"
)
"""The start of a line that has a prefix of its own, or belongs to a traceback or a crash."""

_JSON_START: Final = re.compile(r'\{\s*"')

_QUOTES_JSON: Final = re.compile(r"INFO|DEBUG|WARN|ERROR|Error|obj=")
"""After one of these, a JSON object is part of a message, and not a record around one."""

_ESCAPED_TRACEBACK: Final = re.compile(r"most recent call last\):(?P<line_break>\\n|#012)")

_BEFORE_VLLM_PREFIX: Final = re.compile(r"(?<!\d\)) (?=(?:\([^()]{1,80}\) )?ERROR \d\d-\d\d )")
"""The space before a prefix such as "(EngineCore pid=7) ERROR 05-10 ", but not the one inside."""


def unwrapped(line: str) -> str:
    """Return the lines that one line of a file holds, joined by line breaks.

    A JSON object is replaced by its strings, and collectors nest such objects. A traceback gets
    back the line breaks that were escaped or lost.
    """
    # Dynamo passes on all of an engine's lines as warnings.
    line = line.replace("WARN dynamo_run::subprocess:", "")
    if json_start := _JSON_START.search(line):
        before = line[: json_start.start()]
        if not _QUOTES_JSON.search(before):
            with contextlib.suppress(ValueError, RecursionError):
                record, end = DECODER.raw_decode(line, json_start.start())
                return "\n".join([before, *_strings(record), line[end:]])
    if escaped := _ESCAPED_TRACEBACK.search(line):
        return line.replace(escaped["line_break"], "\n")
    is_pasted_traceback = "most recent call last" in line and line.count("ERROR ") > 1
    return _BEFORE_VLLM_PREFIX.sub("\n", line) if is_pasted_traceback else line


def has_message(record: dict[str, Any]) -> bool:
    """Return whether a record has logged text under a known key, directly or in a nested object."""
    for key, value in record.items():
        if isinstance(value, dict) and has_message(value):
            return True
        if isinstance(value, str) and key.lower() in MESSAGE_KEYS:
            return True
    return False


def _strings(value: object) -> Iterator[str]:
    """Yield the strings in a JSON value, unwrapped."""
    if isinstance(value, str):
        yield unwrapped(value)
    elif isinstance(value, list):
        for item in value:
            yield from _strings(item)
    elif isinstance(value, dict):
        yield from _lines_of_record(value)


def _lines_of_record(record: dict[str, Any]) -> Iterator[str]:
    """Yield a record's lines as a text log has them: the time first, the level before a message."""
    level = str(record.get("levelname") or record.get("level") or "").upper()
    # Collectors give all of stderr the level "error", for which every line would be examined.
    keys = [key for key in record if key not in METADATA_KEYS and record[key] not in ERROR_LEVELS]
    keys.sort(key=_is_time_key, reverse=True)
    for key in keys:
        for text in _strings(record[key]):
            for line in text.splitlines():
                yield f"[{level}] {line}" if _takes_level(line, key, level, record) else line


def _is_time_key(key: str) -> bool:
    return key == "ts" or "time" in key.lower()


def _takes_level(line: str, key: str, level: str, record: dict[str, Any]) -> bool:
    """Return whether the level of a record also holds for this line under one of its keys."""
    is_warning = level.startswith("WARN")
    if key == "exc_info":  # An exception that is only warned of has been handled.
        return is_warning
    if not level or key not in ("message", "msg"):
        return False
    if LOGGER_KEYS.isdisjoint(record):
        return is_warning and not _OWN_PREFIX.match(line)
    # A program may pass on the output of a child process as INFO, errors included.
    return not (level == "INFO" and _OWN_PREFIX.match(line))
