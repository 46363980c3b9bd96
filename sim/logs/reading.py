"""Streams a log in blocks, and yields the lines that contain certain texts, without
colour codes.
"""

from __future__ import annotations

import codecs
import contextlib
import gzip
import io
import re
import sys
import zlib
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.logs.exports import oldest_first, one_record_per_line
from kvpoll.sim.logs.records import unwrapped as unwrapped
from kvpoll.sim.logs.search import COLOUR as COLOUR
from kvpoll.sim.logs.search import Anchor, Search, plain
from kvpoll.spec.source import BadInput

BLOCK_BYTES: Final = 1 << 18
LINE_BYTES_MAX: Final = 1 << 22
"""A longer line is searched in pieces."""

OVERLAP_BYTES: Final = 100
OTHER_ARCHIVES: Final = (b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh9", b"7z\xbc\xaf")
CONTAINER: Final = re.compile(r"\[pod/(\S+)\] |([a-z][\w.-]*) +\| ")
"""The prefixes of ``kubectl logs --prefix`` and ``docker compose logs``."""

POD: Final = re.compile(r'"(?:pod_name|PodName|logStreamName|CONTAINER_NAME)": ?"([^"]+)"')
"""The same in a collector's JSON record."""


class LogFile:
    """A log that is read once; "-" is standard input. is_truncated: its gzip data ended early or
    was damaged.
    """

    def __init__(self, name: str) -> None:
        self.name, self.lines, self.is_truncated = name, 0, False

    def lines_with(
        self, search: Search, frequent: Collection[Anchor], advance: Callable[[int], None]
    ) -> Iterator[tuple[int, str, list[Anchor]]]:
        """The lines that a search finds, with their numbers and anchors.

        The lines next to them come too, without anchors, because they may have the time that an
        error's line lacks.
        frequent: of consecutive hits with only one of these anchors, the last is enough. advance:
        is told how many bytes of the file have been read. Raises BadInput.
        """
        is_line_open = False
        for block in oldest_first(self._blocks(advance)):
            is_line_open, block = not block.endswith(b"\n"), block.removesuffix(b"\n")
            lines = block.split(b"\n")
            hits = _without_repeats(search.hits(block, lines), lines, frequent)
            near = {index + step for index in (-1, *hits, len(lines)) for step in (-1, 0, 1)}
            for index in sorted(each for each in near if 0 <= each < len(lines)):
                yield self.lines + index + 1, _text(lines[index]), hits.get(index, [])
            self.lines += len(lines) - is_line_open
        self.lines += is_line_open

    def _blocks(self, advance: Callable[[int], None]) -> Iterator[bytes]:
        """Whole lines in UTF-8."""
        rest = b""
        for data in one_record_per_line(self._data(advance)):
            rest += data
            if b"\n" not in rest:
                rest = rest[:-1].replace(b"\r", b"\n") + rest[-1:]
            if end := rest.rfind(b"\n") + 1:
                yield rest[:end]
                rest = rest[end:]
            elif len(rest) > LINE_BYTES_MAX:
                yield rest
                rest = rest[-OVERLAP_BYTES:]
        yield from filter(None, [rest])

    def _data(self, advance: Callable[[int], None]) -> Iterator[bytes]:
        done, pending = 0, b""
        try:
            with contextlib.ExitStack() as stack:
                raw: Any = (
                    sys.stdin.buffer
                    if self.name == "-"
                    else stack.enter_context(Path(self.name).open("rb"))
                )
                raw = raw if hasattr(raw, "peek") else io.BufferedReader(raw)
                file = gzip.GzipFile(fileobj=raw) if raw.peek(2).startswith(b"\x1f\x8b") else raw
                if file.peek(8).startswith(OTHER_ARCHIVES):
                    raise BadInput(
                        f"{self.name}: only gzip is unpacked; unpack this archive, "
                        "or pipe its text to `-`"
                    )
                is_wide = file.peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
                decoder = codecs.getincrementaldecoder("utf-16")(errors="replace")
                # `read` would lose the text before a damaged place
                while data := file.read1(BLOCK_BYTES):
                    done, pending = (
                        done + len(data),
                        pending + (decoder.decode(data).encode() if is_wide else data),
                    )
                    if len(pending) >= BLOCK_BYTES // 2:
                        advance(raw.tell() if raw.seekable() else done)
                        yield pending
                        pending = b""
        except (gzip.BadGzipFile, EOFError, zlib.error):
            if not done:
                raise BadInput(
                    f"{self.name}: the gzip data is damaged; fetch the file again"
                ) from None
            self.is_truncated = True
        except OSError as error:
            raise BadInput(
                f"{self.name}: cannot be read: {error.strerror}; check the path"
            ) from None
        yield pending


def is_binary(path: Path) -> bool:
    """Whether a file is neither text nor gzip, like a core dump or a checkpoint."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        # a log that was truncated while open starts with zeros
        start = file.read(4096).lstrip(b"\0")
        return start.count(0) > 3 and not start.startswith(
            (b"\x1f\x8b", codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        )
    return False


def container_of(line: str) -> tuple[str, str]:
    """The pod or container that a line names as its source, or "", and the line without that
    prefix.
    """
    if prefix := CONTAINER.match(line):
        return prefix[1] or prefix[2], line[prefix.end() :]
    pod = POD.search(line) if line.startswith("{") else None
    return pod[1] if pod else "", line


def _text(line: bytes) -> str:
    return plain(line).decode(errors="replace")


def _container(line: bytes) -> str:
    """The source of a raw line. Removing colour codes is slow, and rarely needed."""
    return container_of(line.decode(errors="replace"))[0] or container_of(_text(line))[0]


def _without_repeats(
    hits: dict[int, list[Anchor]], lines: list[bytes], frequent: Collection[Anchor]
) -> dict[int, list[Anchor]]:
    """Of a container's consecutive hits with only one frequent anchor, keep the last."""
    is_shared = any(_container(each) for each in (lines[0], lines[-1]))
    kept, following, alone = {}, dict[str, list[Anchor]](), [[each] for each in frequent]
    for index, own in reversed(hits.items()):
        container = _container(lines[index]) if is_shared else ""
        if own != following.get(container) or own not in alone:
            kept[index] = following[container] = own
    return kept
