"""Streams a log in blocks, and yields the lines that contain certain texts, without colour codes and JSON wrapping."""

from __future__ import annotations

import codecs
import contextlib
import gzip
import io
import json
import re
import sys
import zlib
from collections.abc import Callable, Collection, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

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

OWN_RECORD: Final = frozenset({"levelname", "logger", "target", "caller", "lineno"})
"""Keys of a record that the program itself has written. A collector's level only says which stream a line came from."""

_OWN_FORM: Final = re.compile(r"\W|\d|[A-Z]{4}|[EFIW]\d{4}|[\w.]+(?:Error|Exception)\b|Exception|Traceback|Fatal|Segm")
"""The start of a line that has a prefix of its own, or belongs to a traceback or a crash."""


class LogFile:
    """A log that is read once; "-" is standard input. is_truncated: its gzip data ended early or was damaged."""

    def __init__(self, name: str) -> None:
        self.name, self.lines, self.is_truncated = name, 0, False

    def lines_with(
        self, search: Search, frequent: Collection[Anchor], advance: Callable[[int], None]
    ) -> Iterator[tuple[int, str, list[Anchor]]]:
        """The lines that a search finds, with their numbers and anchors.

        The lines next to them come too, without anchors, because they may have the time that an error's line lacks.
        frequent: of consecutive hits with only one of these anchors, the last is enough. advance: is told how many
        bytes of the file have been read. Raises BadInput.
        """
        is_line_open, alone = False, [[each] for each in frequent]
        for block in self._blocks(advance):
            is_line_open, block = not block.endswith(b"\n"), block.removesuffix(b"\n")
            lines = block.split(b"\n")
            pairs = pairwise([*search.hits(block, lines).items(), (-1, [])])
            hits = {index: own for (index, own), (_, following) in pairs if own != following or own not in alone}
            near = {index + step for index in (-1, *hits, len(lines)) for step in (-1, 0, 1)}
            for index in sorted(each for each in near if 0 <= each < len(lines)):
                yield self.lines + index + 1, plain(lines[index]).decode(errors="replace"), hits.get(index, [])
            self.lines += len(lines) - is_line_open
        self.lines += is_line_open

    def _blocks(self, advance: Callable[[int], None]) -> Iterator[bytes]:
        """Whole lines in UTF-8."""
        rest = b""
        for data in self._data(advance):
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
                raw: Any = sys.stdin.buffer if self.name == "-" else stack.enter_context(Path(self.name).open("rb"))
                raw = raw if hasattr(raw, "peek") else io.BufferedReader(raw)
                file = gzip.GzipFile(fileobj=raw) if raw.peek(2).startswith(b"\x1f\x8b") else raw
                if file.peek(8).startswith(OTHER_ARCHIVES):
                    raise BadInput(f"{self.name}: only gzip is unpacked; unpack this archive, or pipe its text to `-`")
                is_wide = file.peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
                decoder = codecs.getincrementaldecoder("utf-16")(errors="replace")
                while data := file.read1(BLOCK_BYTES):  # `read` would lose the text before a damaged place
                    done, pending = done + len(data), pending + (decoder.decode(data).encode() if is_wide else data)
                    if len(pending) >= BLOCK_BYTES // 2:
                        advance(raw.tell() if raw.seekable() else done)
                        yield pending
                        pending = b""
        except (gzip.BadGzipFile, EOFError, zlib.error):
            if not done:
                raise BadInput(f"{self.name}: the gzip data is damaged; fetch the file again") from None
            self.is_truncated = True
        except OSError as error:
            raise BadInput(f"{self.name}: cannot be read: {error.strerror}; check the path") from None
        yield pending


def is_binary(path: Path) -> bool:
    """Whether a file is neither text nor gzip, like a core dump or a checkpoint."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        start = file.read(4096).lstrip(b"\0")  # a log that was truncated while open starts with zeros
        return start.count(0) > 3 and not start.startswith((b"\x1f\x8b", codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return False


def unwrapped(line: str) -> str:
    """A line in which a JSON object is replaced by its strings, one per line. Log collectors nest such objects."""
    line = line.replace("WARN dynamo_run::subprocess:", "")  # Dynamo passes on all of an engine's lines as warnings
    found = re.search(r'\{\s*"', line)
    if found and not re.search(r"INFO|DEBUG|WARN|ERROR|Error|obj=", line[: found.start()]):  # or a message quotes it
        with contextlib.suppress(ValueError, RecursionError):
            value, end = json.JSONDecoder(strict=False).raw_decode(line, found.start())
            return "\n".join([line[: found.start()], *_strings(value), line[end:]])
    if escape := re.search(r"most recent call last\):(\\n|#012)", line):
        return line.replace(escape[1], "\n")
    if "most recent call last" in line and line.count("ERROR ") > 1:  # a pasted traceback without its line breaks
        return re.sub(r"(?<!\d\)) (?=(?:\([^()]{1,80}\) )?ERROR \d\d-\d\d )", "\n", line)
    return line


def _strings(value: Any) -> Iterator[str]:
    """The strings in a JSON value. A log record's time comes first, and its level stands before its message."""
    if isinstance(value, str):
        yield unwrapped(value)
    elif isinstance(value, list):
        for each in value:
            yield from _strings(each)
    elif isinstance(value, dict):
        level = str(value.get("levelname") or value.get("level") or "").upper()
        for key in sorted(value, key=lambda key: "time" not in key and key != "ts"):
            is_message = key in ("message", "msg") or (key == "exc_info" and level.startswith("WARN"))
            for text in _strings(value[key]):
                for line in text.splitlines():
                    is_own = not OWN_RECORD.isdisjoint(value) and not (level == "INFO" and _OWN_FORM.match(line))
                    has_level = is_own or (
                        level.startswith("WARN") and (key == "exc_info" or not _OWN_FORM.match(line))
                    )
                    yield f"[{level}] {line}" if level and is_message and has_level else line
