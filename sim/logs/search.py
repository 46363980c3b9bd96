"""Finds the few lines of a log that matter. Most lines repeat with other numbers, so each shape is
searched once.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from typing import Final

Anchor = tuple[str, ...]
"""Lower-case texts that a line must all contain. The first is the longest."""

COLOUR: Final = re.compile(
    rb"(?:\x1b|\\{1,8}(?:u001[bB]|x1[bB]|033)|#033|\^\[)\[[0-9;]{0,40}[mK]|\[\d\d?m(?![s\]])"
)
DIGITS: Final = b"0123456789"
SHAPE_BYTES_MAX: Final = 1 << 24
"""The shapes are forgotten when they take more memory."""

_PROMPT: Final = re.compile(rb"Received request \S+ prompt|obj=\w+ReqInput\(")
_LETTERS: Final = bytes(
    each if each in range(ord("a"), ord("z") + 1) else ord(" ") for each in range(256)
)


def plain(text: bytes) -> bytes:
    """A text without colour codes and no-break spaces."""
    if any(each in text for each in (b"\x1b", b"\\", b"#033", b"^")) or re.search(
        rb"\[\d\d?m", text
    ):
        text = COLOUR.sub(b"", text)
    return text if text.isascii() else text.replace("\N{NO-BREAK SPACE}".encode(), b" ")


def _without_prompt(line: bytes) -> bytes:
    """Each logged prompt would be a new shape, and reports nothing. It stays if other lines may be
    wrapped with it.
    """
    found = _PROMPT.search(line)
    if (
        found is None
        or b"{" in line[: found.start()]
        or b"\r" in line[:-1]
        or b"most recent call" in line
    ):
        return line
    return line[: found.end()]


class Search:
    """Searches one log. A line's shape is its text without decimal and hexadecimal digits.

    relevant: given the first line of a shape and its anchors, returns those that matter.
    """

    def __init__(
        self, anchors: Collection[Anchor], relevant: Callable[[str, list[Anchor]], list[Anchor]]
    ) -> None:
        self._relevant = relevant
        self._parts = {
            each: [part.encode().translate(None, DIGITS) for part in each] for each in anchors
        }
        self._words = {
            each: max(parts[0].translate(_LETTERS).split(), key=len, default=b"")
            for each, parts in self._parts.items()
        }
        self._known: dict[bytes, list[Anchor]] = {}
        self._bytes = 0

    def hits(self, block: bytes, lines: list[bytes]) -> dict[int, list[Anchor]]:
        """The anchors of each line of a block that has any, by its index. Their digits are not
        compared.
        """
        if self._bytes > SHAPE_BYTES_MAX:
            self._known, self._bytes = {}, 0
        if b"Received request " in block or b"ReqInput(" in block:
            lines = [
                _without_prompt(line) if b"Req" in line or b"request " in line else line
                for line in lines
            ]
            block = b"\n".join(lines)
        shapes, known = block.translate(None, DIGITS + b"abcdef").split(b"\n"), self._known
        if new := {
            shape: line for shape, line in zip(shapes, lines, strict=True) if shape not in known
        }:
            self._bytes += sum(map(len, new))
            known.update(zip(new, self._search(plain(b"\n".join(new.values()))), strict=True))
        return {index: found for index, found in enumerate(map(known.get, shapes)) if found}

    def _search(self, text: bytes) -> list[list[Anchor]]:
        lowered, lines = text.lower().translate(None, DIGITS), text.split(b"\n")
        # few, so most anchors are ruled out quickly
        words = b" ".join(set(lowered.translate(_LETTERS).split()))
        found: list[list[Anchor]] = [[] for _ in lines]
        lowered_lines = lowered.split(b"\n")
        for anchor in [each for each, word in self._words.items() if word in words]:
            first, *others = parts = self._parts[anchor]
            for index, line in (
                enumerate(lowered_lines) if all(each in lowered for each in parts) else ()
            ):
                if line.find(first) >= 0 and all(each in line for each in others):
                    found[index].append(anchor)
        return [
            own and self._relevant(line.decode(errors="replace"), own)
            for line, own in zip(lines, found, strict=True)
        ]
