"""Turns what a log service exports into one JSON record per line, oldest first. Other logs pass
unchanged.

An export may be an array, an object that holds arrays, or a series of indented objects. It may be
larger than memory, and cut off.
"""

from __future__ import annotations

import codecs
import itertools
import json
import re
import tempfile
from collections.abc import Iterator
from typing import Any, Final

from kvpoll.sim.logs.records import DECODER, has_message
from kvpoll.spec.source import BadInput

VALUE_CHARACTERS_MAX: Final = 1 << 22
"""A longer array or object is read member by member."""

BATCH: Final = 500

_START: Final = r'(?:\[\s*){0,8}[\[{]\s*"'
_TITLE: Final = re.compile(rf"(?:.*\n){{0,5}}?\s*(?={_START})".encode())
"""What may precede a document, such as the command that has printed it."""

_MEMBER: Final = re.compile(r'(?:[\[{]\s*){0,9}["\]}]')
_BETWEEN: Final = re.compile(r'(?:[\s,\]}]+|"[^"\n]{0,200}"\s*:\s*[\w.+-]*)*')
"""Punctuation, keys, and their numbers and constants."""

_TEXT: Final = re.compile(r'.+?(?=, ?\{"|$)', re.MULTILINE)
_TIME: Final = re.compile(
    rb'(?im)^\{.*?"(?:@?timestamp|_?time|ts|TimeGenerated)": ?"?(\d[\d:.T -]*)'
)


def one_record_per_line(data: Iterator[bytes]) -> Iterator[bytes]:
    """Split a JSON document into its records. data: pieces of a file in UTF-8; the first decides
    whether it is one.
    """
    head = next(data, b"").removeprefix(codecs.BOM_UTF8)
    title = _TITLE.match(head)
    if title is None or not _is_document(head[title.end() :].decode(errors="replace")):
        yield from itertools.chain([head], data)
        return
    lines = _lines(codecs.iterdecode(itertools.chain([head], data), "utf-8", errors="replace"))
    while batch := list(itertools.islice(lines, BATCH)):
        yield "\n".join([*batch, ""]).encode(errors="replace")


def _is_document(head: str) -> bool:
    """False for JSON Lines, and for a text log that only begins with JSON, such as its settings."""
    try:
        value, end = json.JSONDecoder().raw_decode(head)
        records = list(_records(value))
    except json.JSONDecodeError as error:
        return "\n" not in head[error.pos :].rstrip()  # it is valid as far as it goes
    except (ValueError, RecursionError):
        return False
    if "\n" not in head[:end] and records == [value]:
        return False
    has_messages = any(map(has_message, records)) and "{" in head[:end]
    is_rest_short = head.count("\n", end) <= 5  # such as the shell's next prompt
    return (has_messages and is_rest_short) or re.match(
        rf"\s*(?:$|{_START})", head[end:]
    ) is not None


def _lines(pieces: Iterator[str]) -> Iterator[str]:
    """The records of a document. What is not JSON is kept as text."""
    text, at, has_more = "", 0, True
    while has_more or at < len(text):
        if has_more and len(text) - at < VALUE_CHARACTERS_MAX:
            piece = next(pieces, None)
            text, at, has_more = text[at:] + (piece or ""), 0, piece is not None
        elif (between := _BETWEEN.match(text, at)) and between[0]:
            at = between.end()
        else:
            lines, at = _next_lines(text, at)
            yield from lines


def _next_lines(text: str, at: int) -> tuple[list[str], int]:
    """The lines of the value or text that begins at this index, and its end."""
    if _MEMBER.match(text, at):
        try:
            value, end = DECODER.raw_decode(text, at)
            return [json.dumps(each, ensure_ascii=False) for each in _records(value)], end
        except RecursionError:
            pass
        except ValueError:
            if text[at] in "[{":  # too long or cut off, so go on with its members
                return [], at + 1
    found = _TEXT.match(text, at)
    return ([found[0]], found.end()) if found else ([], at + 1)


def _records(value: Any) -> Iterator[dict[str, Any]]:
    match value:
        case str():
            yield {"log": value}
        case [str(time), str(line), *_] if time.isdigit():  # Loki
            yield {"ts": time, "log": line}
        case list():
            for each in value:
                yield from _records(each)
        case dict():
            has_text = has_message(value) or any(
                isinstance(each, str) and " " in each for each in value.values()
            )
            inner = [] if has_text else list(_records(list(_arrays(value))))
            yield from inner if any(map(has_message, inner)) else [value]


def _arrays(value: dict[str, Any]) -> Iterator[list[Any]]:
    """The arrays of records in an object, at any depth."""
    for each in value.values():
        match each:
            case dict():
                yield from _arrays(each)
            case [dict() | list(), *_]:
                yield each


def oldest_first(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Reverse blocks of JSON lines, through a temporary file, if the times in the first one fall.
    Raises BadInput.
    """
    head = next(blocks, b"")
    blocks = filter(None, itertools.chain([head], blocks))
    dated = _TIME.findall(head)
    times = [time for time, _ in itertools.groupby(dated)]
    falls = sum(earlier > later for earlier, later in itertools.pairwise(times))
    if 2 * len(dated) < head.count(b"\n") or falls <= 0.9 * max(1, len(times) - 1):
        yield from blocks
        return
    try:
        with tempfile.TemporaryFile() as file:
            for start, size in reversed([(file.tell(), file.write(each)) for each in blocks]):
                file.seek(start)
                yield b"\n".join([*reversed(file.read(size).removesuffix(b"\n").split(b"\n")), b""])
    except OSError as error:
        raise BadInput(
            f"cannot reverse a log that begins with its newest record: {error.strerror}; "
            "export it oldest first, or set TMPDIR to a folder with room for it"
        ) from None
