"""Finds the few lines of a log that matter.

Most lines repeat with other numbers and ids. A line's *shape* is its text without decimal and
hexadecimal digits, and each shape is searched only once. The work is done on whole blocks of bytes
where possible, because a Python loop over a gigabyte of lines would take minutes.
"""

from __future__ import annotations

import re
import string
from collections.abc import Callable, Collection
from typing import Final

Anchor = tuple[str, ...]
"""Lower-case texts that a line must all contain. The first is the longest."""

COLOUR: Final = re.compile(
    # The escape character as it is, as JSON or Python quote it, or as syslog or a pager show it.
    rb"(?:\x1b|\\{1,8}(?:u001[bB]|x1[bB]|033)|#033|\^\[)\[[0-9;]{0,40}[mK]"
    # Or it was lost in copying. That code must not be mistaken for a duration, such as [5ms].
    rb"|\[\d\d?m(?![s\]])"
)

DIGITS: Final = string.digits.encode()
HEX_DIGITS: Final = DIGITS + b"abcdef"

SHAPE_BYTES_MAX: Final = 1 << 24
"""The known shapes are forgotten when they take more memory."""

_COLOUR_STARTS: Final = (b"\x1b", b"\\", b"#033", b"^")
_BARE_COLOUR: Final = re.compile(rb"\[\d\d?m")
_PROMPT: Final = re.compile(rb"Received request \S+ prompt|obj=\w+ReqInput\(")

_ONLY_LETTERS: Final = bytes(
    byte if chr(byte) in string.ascii_lowercase else ord(" ") for byte in range(256)
)
"""A table for ``bytes.translate`` that turns everything but a to z into spaces."""


def plain(text: bytes) -> bytes:
    """Return a text without colour codes and no-break spaces."""
    # These tests are much faster than the substitution.
    if any(start in text for start in _COLOUR_STARTS) or _BARE_COLOUR.search(text):
        text = COLOUR.sub(b"", text)
    return text if text.isascii() else text.replace("\N{NO-BREAK SPACE}".encode(), b" ")


class Search:
    """Searches one log for lines with anchors. Digits are ignored, in the anchors too.

    relevant: given the first line of a shape and its anchors, returns those that matter.
    """

    def __init__(
        self, anchors: Collection[Anchor], relevant: Callable[[str, list[Anchor]], list[Anchor]]
    ) -> None:
        self._relevant = relevant
        self._parts: dict[Anchor, list[bytes]] = {}
        self._longest_word: dict[Anchor, bytes] = {}
        for anchor in anchors:
            parts = [part.encode().translate(None, DIGITS) for part in anchor]
            self._parts[anchor] = parts
            self._longest_word[anchor] = max(_words(parts[0]), key=len, default=b"")
        self._anchors_of_shape: dict[bytes, list[Anchor]] = {}
        self._shape_bytes = 0

    def hits(self, block: bytes, lines: list[bytes]) -> dict[int, list[Anchor]]:
        """Return the anchors of each line that has any, by its index in a block's ``lines``."""
        if self._shape_bytes > SHAPE_BYTES_MAX:
            self._anchors_of_shape = {}
            self._shape_bytes = 0
        if b"Received request " in block or b"ReqInput(" in block:
            lines = [
                _without_prompt(line) if b"Req" in line or b"request " in line else line
                for line in lines
            ]
            block = b"\n".join(lines)

        known = self._anchors_of_shape
        shapes = block.translate(None, HEX_DIGITS).split(b"\n")
        new = {shape: line for shape, line in zip(shapes, lines, strict=True) if shape not in known}
        if new:
            self._shape_bytes += sum(map(len, new))
            text = plain(b"\n".join(new.values()))
            known.update(zip(new, self._anchors_by_line(text), strict=True))
        return {index: anchors for index, anchors in enumerate(map(known.get, shapes)) if anchors}

    def _anchors_by_line(self, text: bytes) -> list[list[Anchor]]:
        """Return the relevant anchors of each line of a text."""
        lowered = text.lower().translate(None, DIGITS)
        lowered_lines = lowered.split(b"\n")
        # A text has few distinct words, so they rule out most anchors quickly.
        vocabulary = b" ".join(set(_words(lowered)))
        anchors_by_line: list[list[Anchor]] = [[] for _ in lowered_lines]
        for anchor, parts in self._parts.items():
            if self._longest_word[anchor] not in vocabulary:
                continue
            if not all(part in lowered for part in parts):
                continue
            first, *others = parts
            for index, line in enumerate(lowered_lines):
                # For bytes, ``find`` is faster than ``in``.
                if line.find(first) >= 0 and all(part in line for part in others):
                    anchors_by_line[index].append(anchor)
        return [
            self._relevant(line.decode(errors="replace"), anchors) if anchors else anchors
            for line, anchors in zip(text.split(b"\n"), anchors_by_line, strict=True)
        ]


def _words(lowered: bytes) -> list[bytes]:
    return lowered.translate(_ONLY_LETTERS).split()


def _without_prompt(line: bytes) -> bytes:
    """Cut off a logged prompt. It reports nothing, and would make each such line a new shape."""
    prompt = _PROMPT.search(line)
    if prompt is None:
        return line
    is_in_json = b"{" in line[: prompt.start()]
    may_hold_other_lines = is_in_json or b"\r" in line[:-1] or b"most recent call" in line
    return line if may_hold_other_lines else line[: prompt.end()]
