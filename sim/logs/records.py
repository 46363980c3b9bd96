"""Takes a server's lines out of the JSON records in which a logger or a log collector has wrapped
them.
"""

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

OWN_RECORD: Final = frozenset({"levelname", "logger", "target", "caller", "lineno"})
"""Keys of a record that the program itself has written. A collector's level only says which stream
a line came from.
"""

METADATA_KEYS: Final = frozenset(
    {"kubernetes", "labels", "annotations", "resource", "file", "path", "_CMDLINE"}
)
"""What collectors add to describe a line's source. Any other key may hold an error."""

_OWN_FORM: Final = re.compile(
    r"\W|\d|[A-Z]{4}|[EFIW]\d{4}|[\w.]+(?:Error|Exception)\b|Exception|Traceback|Fatal|Segm"
)
"""The start of a line that has a prefix of its own, or belongs to a traceback or a crash."""


def unwrapped(line: str) -> str:
    """A line in which a JSON object is replaced by its strings, one per line. Log collectors nest
    such objects.
    """
    # Dynamo passes on all of an engine's lines as warnings
    line = line.replace("WARN dynamo_run::subprocess:", "")
    found = re.search(r'\{\s*"', line)
    # or a message quotes it
    if found and not re.search(r"INFO|DEBUG|WARN|ERROR|Error|obj=", line[: found.start()]):
        with contextlib.suppress(ValueError, RecursionError):
            value, end = DECODER.raw_decode(line, found.start())
            return "\n".join([line[: found.start()], *_strings(value), line[end:]])
    if escape := re.search(r"most recent call last\):(\\n|#012)", line):
        return line.replace(escape[1], "\n")
    # a pasted traceback without its line breaks
    if "most recent call last" in line and line.count("ERROR ") > 1:
        return re.sub(r"(?<!\d\)) (?=(?:\([^()]{1,80}\) )?ERROR \d\d-\d\d )", "\n", line)
    return line


def has_message(record: dict[str, Any]) -> bool:
    """Whether a record has logged text under a known key, directly or in a nested object."""
    return any(
        has_message(value)
        if isinstance(value, dict)
        else isinstance(value, str) and key.lower() in MESSAGE_KEYS
        for key, value in record.items()
    )


def _strings(value: Any) -> Iterator[str]:
    """The strings in a JSON value. A log record's time comes first, and its level stands before its
    message.
    """
    if isinstance(value, str):
        yield unwrapped(value)
    elif isinstance(value, list):
        for each in value:
            yield from _strings(each)
    elif isinstance(value, dict):
        level = str(value.get("levelname") or value.get("level") or "").upper()
        # Collectors give all of stderr the level "error", for which every line would be examined.
        logged = [
            key
            for key in value
            if key not in METADATA_KEYS and value[key] not in ("error", "Error", "ERROR")
        ]
        for key in sorted(logged, key=lambda key: "time" not in key.lower() and key != "ts"):
            is_message = key in ("message", "msg") or (
                key == "exc_info" and level.startswith("WARN")
            )
            for text in _strings(value[key]):
                for line in text.splitlines():
                    is_own = not OWN_RECORD.isdisjoint(value) and not (
                        level == "INFO" and _OWN_FORM.match(line)
                    )
                    has_level = is_own or (
                        level.startswith("WARN")
                        and (key == "exc_info" or not _OWN_FORM.match(line))
                    )
                    yield f"[{level}] {line}" if level and is_message and has_level else line
