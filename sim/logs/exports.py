"""Turns what a log service exports into one JSON record per line, oldest first.

An export may be an array, an object that holds arrays, or a series of indented objects. It may be
larger than memory, and cut off. Other logs pass unchanged.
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
"""How many records are passed on at a time."""

STRAY_LINES_MAX: Final = 5
"""How many lines may precede or follow a document, such as a command and the next prompt."""

FALLING_SHARE_MIN: Final = 0.9
"""A log is reversed if more than this share of its steps in time go backwards."""

_DOCUMENT_START: Final = r'(?:\[\s*){0,8}[\[{]\s*"'
_TITLE: Final = re.compile(rf"(?:.*\n){{0,{STRAY_LINES_MAX}}}?\s*(?={_DOCUMENT_START})".encode())
_END_OR_NEXT_DOCUMENT: Final = re.compile(rf"\s*(?:$|{_DOCUMENT_START})")

_MEMBER_START: Final = re.compile(r'(?:[\[{]\s*){0,9}["\]}]')
"""The start of a string, array or object. A text line may start with a bracket too."""

_BETWEEN_MEMBERS: Final = re.compile(r'(?:[\s,\]}]+|"[^"\n]{0,200}"\s*:\s*[\w.+-]*)*')
"""Punctuation, keys, and their numbers and constants."""

_PLAIN_TEXT: Final = re.compile(r'.+?(?=, ?\{"|$)', re.MULTILINE)
"""What is no JSON, up to the end of its line or the next record."""

_RECORD_TIME: Final = re.compile(
    rb'(?im)^\{.*?"(?:@?timestamp|_?time|ts|TimeGenerated)": ?"?(\d[\d:.T -]*)'
)


def one_record_per_line(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Split a JSON document into its records, and pass on anything else as it is.

    pieces: a file in UTF-8. The first decides whether it is a document.
    """
    head = next(pieces, b"").removeprefix(codecs.BOM_UTF8)
    all_pieces = itertools.chain([head], pieces)
    title = _TITLE.match(head)
    if title is None or not _is_document(head[title.end() :].decode(errors="replace")):
        yield from all_pieces
        return
    lines = _lines(codecs.iterdecode(all_pieces, "utf-8", errors="replace"))
    while batch := list(itertools.islice(lines, BATCH)):
        yield ("\n".join(batch) + "\n").encode(errors="replace")


def _is_document(head: str) -> bool:
    """Return whether a text that starts with JSON is an export.

    It is not if it is JSON Lines already, or a text log that only begins with its settings in JSON.
    """
    try:
        value, end = json.JSONDecoder().raw_decode(head)
        records = list(_records(value))
    except json.JSONDecodeError as error:
        # A long document is valid as far as the head goes, and so fails only in the last line.
        return "\n" not in head[error.pos :].rstrip()
    except (ValueError, RecursionError):
        return False
    first_value = head[:end]
    is_json_lines = "\n" not in first_value and records == [value]
    if is_json_lines:
        return False
    if _END_OR_NEXT_DOCUMENT.match(head, end):
        return True
    has_messages = "{" in first_value and any(map(has_message, records))
    return has_messages and head.count("\n", end) <= STRAY_LINES_MAX


def _lines(pieces: Iterator[str]) -> Iterator[str]:
    """Yield the records of a document, one line each. What is not JSON is kept as text."""
    text = ""
    position = 0
    has_more = True
    while has_more or position < len(text):
        if has_more and len(text) - position < VALUE_CHARACTERS_MAX:
            piece = next(pieces, None)
            has_more = piece is not None
            text = text[position:] + (piece or "")
            position = 0
            continue
        gap = _BETWEEN_MEMBERS.match(text, position)
        if gap is not None and gap.end() > position:
            position = gap.end()
        else:
            lines, position = _next_lines(text, position)
            yield from lines


def _next_lines(text: str, start: int) -> tuple[list[str], int]:
    """Return the lines of the value or plain text that begins at ``start``, and where it ends."""
    if _MEMBER_START.match(text, start):
        try:
            value, end = DECODER.raw_decode(text, start)
            return [json.dumps(record, ensure_ascii=False) for record in _records(value)], end
        except RecursionError:
            pass
        except ValueError:
            if text[start] in "[{":  # It is too long or cut off, so its members come next.
                return [], start + 1
    plain = _PLAIN_TEXT.match(text, start)
    if plain is None:
        return [], start + 1
    return [plain[0]], plain.end()


def _records(value: Any) -> Iterator[dict[str, Any]]:
    """Yield the log records in a JSON value."""
    match value:
        case str():
            yield {"log": value}
        case [str(time), str(line), *_] if time.isdigit():  # An entry of Loki.
            yield {"ts": time, "log": line}
        case list():
            for item in value:
                yield from _records(item)
        case dict():
            yield from _enveloped_records(value) or [value]


def _enveloped_records(value: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the records in an object that is only an envelope. A record itself has none."""
    has_sentence = any(isinstance(field, str) and " " in field for field in value.values())
    if has_sentence or has_message(value):
        return []
    records = list(_records(list(_arrays(value))))
    return records if any(map(has_message, records)) else []


def _arrays(value: dict[str, Any]) -> Iterator[list[Any]]:
    """Yield the arrays of records in an object, at any depth."""
    for field in value.values():
        match field:
            case dict():
                yield from _arrays(field)
            case [dict() | list(), *_]:
                yield field


def oldest_first(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Reverse blocks of JSON lines if the times in the first one fall. Raises BadInput."""
    head = next(blocks, b"")
    blocks = filter(None, itertools.chain([head], blocks))
    if not _is_newest_first(head):
        yield from blocks
        return
    try:
        yield from _reversed_lines(blocks)
    except OSError as error:
        raise BadInput(
            f"cannot reverse a log that begins with its newest record: {error.strerror}; "
            "export it oldest first, or set TMPDIR to a folder with room for it"
        ) from None


def _is_newest_first(block: bytes) -> bool:
    times = _RECORD_TIME.findall(block)
    if len(times) < block.count(b"\n") / 2:
        return False
    steps = [
        (time, following) for time, following in itertools.pairwise(times) if time != following
    ]
    falling = [time for time, following in steps if following < time]
    return len(falling) > FALLING_SHARE_MIN * max(1, len(steps))


def _reversed_lines(blocks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield blocks from the last line to the first. They may not fit in memory, so use a file."""
    with tempfile.TemporaryFile() as file:
        extents = []
        for block in blocks:
            extents.append((file.tell(), len(block)))
            file.write(block)
        for start, size in reversed(extents):
            file.seek(start)
            lines = file.read(size).removesuffix(b"\n").split(b"\n")
            yield b"\n".join(reversed(lines)) + b"\n"
