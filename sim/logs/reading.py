"""Streams a log in blocks, and yields the lines that a search finds, without colour codes."""

from __future__ import annotations

import contextlib
import gzip
import io
import re
import sys
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.sim.logs.exports import oldest_first, one_record_per_line
from kvpoll.sim.logs.search import Anchor, Search, plain
from kvpoll.spec.file_access import GZIP_ERRORS, GZIP_MAGIC, refuse_wide_text
from kvpoll.spec.source import BadInput

BLOCK_BYTES: Final = 1 << 18

LINE_BYTES_MAX: Final = 1 << 22
OVERLAP_BYTES: Final = 100
"""A longer line is searched in pieces. They overlap, so that no anchor is cut in two."""

OTHER_ARCHIVES: Final = (b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh9", b"7z\xbc\xaf")
"""How zip, zstd, xz, bzip2 and 7z files begin."""

CONTAINER: Final = re.compile(r"\[pod/(?P<pod>\S+)\] |(?P<service>[a-z][\w.-]*) +\| ")
"""The prefixes of ``kubectl logs --prefix`` and ``docker compose logs``."""

POD: Final = re.compile(r'"(?:pod_name|PodName|logStreamName|CONTAINER_NAME)": ?"([^"]+)"')
"""The same in a collector's JSON record."""

Advance = Callable[[int], None]
"""Receives how many bytes of a file have been read."""


class FoundLine(NamedTuple):
    """A line of a file, with its number and the anchors in it."""

    number: int
    text: str
    anchors: list[Anchor]


class LogFile:
    """A log that is read once. The name "-" is standard input.

    * lines: how many lines have been read.
    * is_truncated: its gzip data ended early, or was damaged.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.lines = 0
        self.is_truncated = False

    def lines_with(
        self, search: Search, frequent: Collection[Anchor], advance: Advance
    ) -> Iterator[FoundLine]:
        """Yield the lines that a search finds. Raises BadInput.

        The lines next to them come too, without anchors, because they may have the time that an
        error's line lacks.

        frequent: of consecutive hits with only one of these anchors, the last is enough.
        """
        ends_inside_line = False
        for block in oldest_first(self._blocks(advance)):
            ends_inside_line = not block.endswith(b"\n")
            text = block.removesuffix(b"\n")
            lines = text.split(b"\n")
            hits = _without_repeats(search.hits(text, lines), lines, frequent)
            for index in _with_neighbours(hits, len(lines)):
                yield FoundLine(self.lines + index + 1, _text(lines[index]), hits.get(index, []))
            self.lines += len(lines) - 1 if ends_inside_line else len(lines)
        if ends_inside_line:
            self.lines += 1

    def _blocks(self, advance: Advance) -> Iterator[bytes]:
        """Yield the bytes, cut at the ends of lines unless a line is too long."""
        rest = b""
        for data in one_record_per_line(self._data(advance)):
            rest += data
            if b"\n" not in rest:
                # Its lines may end with "\r" alone. A last one may yet be followed by "\n".
                rest = rest[:-1].replace(b"\r", b"\n") + rest[-1:]
            end = rest.rfind(b"\n") + 1
            if end:
                yield rest[:end]
                rest = rest[end:]
            elif len(rest) > LINE_BYTES_MAX:
                yield rest
                rest = rest[-OVERLAP_BYTES:]
        if rest:
            yield rest

    def _data(self, advance: Advance) -> Iterator[bytes]:
        """Yield the unpacked bytes, in pieces of about one block."""
        unpacked_bytes = 0
        pending = b""
        try:
            with self._opened() as raw:
                file = self._unpacked(raw)
                # With replacement, UTF-16 would be read as a log in which nothing is found.
                refuse_wide_text(file.peek(1), self.name)
                # ``read`` would lose the text before a damaged place.
                while data := file.read1(BLOCK_BYTES):
                    unpacked_bytes += len(data)
                    pending += data
                    if len(pending) >= BLOCK_BYTES // 2:
                        advance(raw.tell() if raw.seekable() else unpacked_bytes)
                        yield pending
                        pending = b""
        except GZIP_ERRORS:
            if not unpacked_bytes:
                raise BadInput(
                    f"{self.name}: the gzip data is damaged; fetch the file again"
                ) from None
            self.is_truncated = True
        except OSError as error:
            raise BadInput(
                f"{self.name}: cannot be read: {error.strerror}; check the path"
            ) from None
        yield pending

    def _opened(self) -> contextlib.AbstractContextManager[io.BufferedReader]:
        if self.name != "-":
            return Path(self.name).open("rb")
        # Standard input stays open. If a caller has replaced it, it may be unbuffered.
        stdin: Any = sys.stdin.buffer
        return contextlib.nullcontext(stdin if hasattr(stdin, "peek") else io.BufferedReader(stdin))

    def _unpacked(self, raw: io.BufferedReader) -> io.BufferedReader | gzip.GzipFile:
        file = gzip.GzipFile(fileobj=raw) if raw.peek(2).startswith(GZIP_MAGIC) else raw
        if file.peek(8).startswith(OTHER_ARCHIVES):
            raise BadInput(
                f"{self.name}: only gzip is unpacked; unpack this archive, or pipe its text to `-`"
            )
        return file


def is_binary(path: Path) -> bool:
    """Return whether a file is neither UTF-8 text nor gzip, like a core dump or a checkpoint."""
    try:
        with path.open("rb") as file:
            start = file.read(4096)
    except OSError:
        return False  # Reading it as a log reports the error.
    # A log that was truncated while it was open starts with zeros.
    start = start.lstrip(b"\0")
    return start.count(0) > 3 and not start.startswith(GZIP_MAGIC)


def container_of(line: str) -> tuple[str, str]:
    """Return the pod or container that a line is from, or "", and the line without its prefix."""
    if prefix := CONTAINER.match(line):
        return prefix["pod"] or prefix["service"], line[prefix.end() :]
    pod = POD.search(line) if line.startswith("{") else None
    if pod is None:
        return "", line
    return pod[1], line


def _text(line: bytes) -> str:
    return plain(line).decode(errors="replace")


def _container_of_bytes(line: bytes) -> str:
    # Removing colour codes is slow, and rarely needed.
    container, _ = container_of(line.decode(errors="replace"))
    if not container:
        container, _ = container_of(_text(line))
    return container


def _with_neighbours(indexes: Collection[int], line_count: int) -> list[int]:
    """Return these indexes of a block's lines, with those next to them, in order."""
    # The first and the last line may be next to a hit in another block.
    wanted = {0, line_count - 1}
    for index in indexes:
        wanted.update((index - 1, index, index + 1))
    return sorted(wanted - {-1, line_count})


def _without_repeats(
    hits: dict[int, list[Anchor]], lines: list[bytes], frequent: Collection[Anchor]
) -> dict[int, list[Anchor]]:
    """Of a container's consecutive hits with only one frequent anchor, keep the last."""
    has_containers = bool(_container_of_bytes(lines[0]) or _container_of_bytes(lines[-1]))
    only_frequent = [[anchor] for anchor in frequent]
    kept = {}
    next_hit: dict[str, list[Anchor]] = {}  # By container.
    for index, anchors in reversed(hits.items()):
        container = _container_of_bytes(lines[index]) if has_containers else ""
        is_repeat = anchors == next_hit.get(container) and anchors in only_frequent
        if not is_repeat:
            kept[index] = anchors
            next_hit[container] = anchors
    return kept
