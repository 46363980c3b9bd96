"""Reads the rows of a workload file: CSV, JSON Lines or a JSON array, plain or gzipped. The content
decides which.
"""

from __future__ import annotations

import codecs
import contextlib
import csv
import functools
import gzip
import io
import itertools
import json
import re
import unicodedata
import zlib
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import IO, Any, Final

from kvpoll.spec import file_limits
from kvpoll.spec.source import BadInput

Row = tuple[int, dict[str, Any]]
"""A line number, and the values of that row by column name, as the file spells it."""

TITLE_LINES_MAX: Final = 20
"""How many lines may precede the header or the first JSON object."""

SEPARATORS: Final = ",;\t| "
NAME_THEM: Final = (
    "name the fields with --trace-fields TIME,INPUT,OUTPUT (in a scenario file: fields)"
)
NOT_JSON: Final = (
    "not a whole JSON object; is the line truncated? Fetch the file again, or delete the line"
)


@functools.lru_cache(maxsize=1024)
def normalized(name: str) -> str:
    """A column name without case, spaces and punctuation: "Request tokens" is "requesttokens"."""
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFKC", name).casefold())


def read_rows(
    path: Path, is_header: Callable[[Collection[str]], bool]
) -> Iterator[tuple[str, Row]]:
    """Yields each row with the name of the container. ``is_header`` recognizes a CSV header. Raises
    BadInput.
    """
    try:
        with _opened(path) as (file, packing):
            lines = _lines(file, path)
            head = list(itertools.islice(lines, TITLE_LINES_MAX + 1))
            container, rows = _detect(path, head, lines, is_header)
            yield from zip(itertools.repeat(packing + container), rows)
    except (gzip.BadGzipFile, EOFError, zlib.error):
        raise BadInput(
            f"{path}: the gzip data is damaged or truncated; fetch the file again"
        ) from None
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[tuple[IO[str], str]]:
    """The text of a file, and "gzipped " or "". Only numbers and ASCII names are used, so bad bytes
    do no harm.
    """
    with path.open("rb") as raw:
        is_gzip = raw.peek(2).startswith(b"\x1f\x8b")
        data: Any = gzip.GzipFile(fileobj=raw) if is_gzip else raw
        start = data.peek(4)
        if start.startswith((b"PK\x03\x04", b"PAR1", b"\xd0\xcf\x11\xe0")):
            raise BadInput(
                f"{path}: this is a spreadsheet, zip or Parquet file; save its table as CSV"
            )
        encoding = (
            "utf-16"
            if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            else "utf-8-sig"
        )
        yield io.TextIOWrapper(data, encoding, errors="replace"), "gzipped " * is_gzip


def _lines(file: IO[str], path: Path) -> Iterator[tuple[int, str]]:
    """The lines with their numbers, except blank ones, comments and Markdown fences. "#N/A" is a
    cell.
    """
    for number, line in enumerate(file_limits.WORKLOAD_VALUE.lines(file, path), 1):
        if line.strip(" \t\n\x1a\xa0\ufeff") and not line.startswith(("# ", "#\n", "```")):
            yield number, line.lstrip("\ufeff")


def _detect(
    path: Path,
    head: list[tuple[int, str]],
    rest: Iterator[tuple[int, str]],
    is_header: Callable[[Collection[str]], bool],
) -> tuple[str, Iterator[Row]]:
    for place, (_, line) in enumerate(head):
        lines = itertools.chain(head[place:], rest)
        if re.fullmatch(r"\s*\{(.*[\[{])?\s*", line):  # objects over several lines
            return "JSON", _json_array(path, lines, brackets="[]")
        if line.lstrip().startswith("{"):
            return "JSON Lines", _json_lines(path, lines)
        if re.match(r"\s*\[\s*([{\]]|$)", line):
            return "JSON array", _json_array(path, lines)
        for separator in SEPARATORS:
            with contextlib.suppress(csv.Error):
                names = [
                    *map(
                        normalized,
                        next(csv.reader([line], delimiter=separator, skipinitialspace=True)),
                    )
                ]
                if is_header(names):
                    return "CSV", _csv(path, lines, separator)
    if not head:
        raise BadInput(f"{path}:1: the file is empty; give a workload with one request a row")
    raise BadInput(
        f"{path}:{head[0][0]}: no JSON and no known CSV header in {head[0][1].strip()[:80]!r}; "
        f"{NAME_THEM}"
    )


def _object(path: Path, number: int, value: Any) -> Row:
    if not isinstance(value, dict):
        raise BadInput(f"{path}:{number}: {NOT_JSON}")
    return number, value


def _json_lines(path: Path, lines: Iterator[tuple[int, str]]) -> Iterator[Row]:
    for number, line in lines:
        try:
            value = json.loads(line.rstrip().removesuffix(","))
        except (ValueError, RecursionError):
            value = None
        yield _object(path, number, value)


def _json_array(path: Path, lines: Iterator[tuple[int, str]], brackets: str = "") -> Iterator[Row]:
    """Decodes one element at a time, so that each has its line number and its hashes are dropped at
    once.

    brackets: those that the text lacks.
    """
    buffer, last = io.StringIO(), 0
    for number, line in lines:
        skipped_lines = number - last - 1
        file_limits.WORKLOAD_VALUE.check(buffer.tell() + skipped_lines + len(line), path)
        buffer.write("\n" * skipped_lines + line)
        last = number
    text = brackets[:1] + buffer.getvalue() + brackets[1:]
    decoder, gap = json.JSONDecoder(), re.compile(r"[\s,]*")
    end, counted, number = text.index("[") + 1, 0, 1
    while (found := gap.match(text, end)) and not text.startswith("]", start := found.end()):
        number, counted = number + text.count("\n", counted, start), start
        try:
            value, end = decoder.raw_decode(text, start)
        except (ValueError, RecursionError):
            value = None
        yield _object(path, number, value)
    if text[start + 1 :].strip():
        raise BadInput(
            f"{path}:{number}: more text follows the JSON array; keep one array in the file"
        )


def _csv(path: Path, lines: Iterator[tuple[int, str]], separator: str) -> Iterator[Row]:
    number = 0

    def texts() -> Iterator[str]:
        nonlocal number
        for number, line in lines:  # noqa: B007  (the rows below read it)
            yield line

    reader = csv.reader(texts(), delimiter=separator, skipinitialspace=True, strict=False)
    try:
        header = next(reader)
        for cells in reader:
            if cells == header or not any(map(str.strip, cells)):
                continue  # concatenated files repeat their header
            if any(map(str.strip, cells[len(header) :])):
                problem = (
                    f"{len(cells)} cells for {len(header)} columns; "
                    f"quote the values that contain {separator!r}"
                )
                raise BadInput(f"{path}:{number}: {problem}")
            yield number, dict(zip(header, cells, strict=False))
    except csv.Error as error:
        raise BadInput(f"{path}:{number}: not valid CSV: {error}; check its quotes") from None
