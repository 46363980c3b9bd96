"""Reads the records of a workload file: CSV or JSON, plain or gzipped, as its content shows."""

from __future__ import annotations

import contextlib
import csv
import functools
import gzip
import io
import itertools
import json
import re
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator
from enum import StrEnum
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from kvpoll.spec import file_limits
from kvpoll.spec.file_access import (
    ENCODING,
    GZIP_ERRORS,
    GZIP_MAGIC,
    not_utf8,
    note_input,
    refuse_wide_text,
)
from kvpoll.spec.source import BadInput

TITLE_LINES_MAX: Final = 20
"""How many lines may precede the header or the first JSON object."""

SEPARATORS: Final = ",;\t| "

BINARY_TABLE_MAGICS: Final = (b"PK\x03\x04", b"PAR1", b"\xd0\xcf\x11\xe0")
"""How zip (and so xlsx), Parquet and xls files begin."""

BLANKS: Final = " \t\n\x1a\xa0\ufeff"
"""White space, DOS's end of file, the no-break space, and the byte order mark."""

NO_ROW_PREFIXES: Final = ("# ", "#\n", "```")
"""How comments and Markdown fences begin. A "#" alone is not enough, since "#N/A" is a cell."""

NAME_THEM: Final = (
    "name the fields with --trace-fields TIME,INPUT,OUTPUT (in a scenario file: fields)"
)
NOT_JSON: Final = (
    "not a whole JSON object; is the line truncated? Fetch the file again, or delete the line"
)
NO_OBJECT: Final = (
    "a request must be a JSON object that names its arrival time and both lengths; "
    'write each as {"timestamp": 0, "input_length": 40, "output_length": 200}'
)

_OPEN_OBJECT: Final = re.compile(r"\s*\{(.*[\[{])?\s*")
"""A line that begins a JSON object, and ends with an opening bracket."""

_TEXT_COLUMN: Final = re.compile(r"\w*(prompt|text|content|message|question|query|instruction)s?")
"""The normalized name of a column of free text. Writers do not quote a cell for a leading "#"."""

_ARRAY_START: Final = re.compile(r"\s*\[\s*([{[\]]|$)")
_BETWEEN_ELEMENTS: Final = re.compile(r"[\s,]*")

Lines = Iterator[tuple[int, str]]
"""Lines of a file, each with its number."""

Rows = Iterator[tuple[int, dict[str, Any]]]
"""The line number and the values of each record."""

IsHeader = Callable[[Collection[str]], bool]
"""Returns whether these normalized cells are the header of a CSV file."""


class Container(StrEnum):
    """How a file holds its records."""

    CSV = "CSV"
    JSON_LINES = "JSON Lines"
    JSON_ARRAY = "JSON array"
    JSON_OBJECTS = "JSON"
    """One object after the other, each over several lines."""


class Record(NamedTuple):
    """One row or object of a file. ``values`` has the column names as the file spells them."""

    line: int
    values: dict[str, Any]
    container: Container
    is_gzipped: bool

    def describe_container(self) -> str:
        return f"gzipped {self.container}" if self.is_gzipped else str(self.container)


@functools.lru_cache(maxsize=1024)
def normalized(name: str) -> str:
    """Remove case, spaces and punctuation: the column "Request tokens" is "requesttokens"."""
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFKC", name).casefold())


def read_records(path: Path, is_header: IsHeader) -> Iterator[Record]:
    """Yield each record of a file. Raises BadInput."""
    note_input(path)
    try:
        with path.open("rb") as file:
            is_gzipped = file.peek(2).startswith(GZIP_MAGIC)
            text = _decoded(gzip.GzipFile(fileobj=file) if is_gzipped else file, path)
            container, rows = _detect(path, _numbered_lines(text, path), is_header)
            for line, values in rows:
                yield Record(line, values, container, is_gzipped)
    except UnicodeDecodeError:
        raise not_utf8(path) from None
    except GZIP_ERRORS:
        raise BadInput(
            f"{path}: the gzip data is damaged or truncated; fetch the file again"
        ) from None
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None


def _decoded(file: gzip.GzipFile | io.BufferedReader, path: Path) -> IO[str]:
    start = file.peek(4)
    if start.startswith(BINARY_TABLE_MAGICS):
        raise BadInput(f"{path}: this is a spreadsheet, zip or Parquet file; save its table as CSV")
    refuse_wide_text(start, path)
    return io.TextIOWrapper(file, ENCODING)


def _numbered_lines(file: IO[str], path: Path) -> Lines:
    for number, line in enumerate(file_limits.WORKLOAD_VALUE.lines(file, path), 1):
        yield number, line.lstrip("\ufeff")  # Concatenated files have a byte order mark each.


def _is_content(line: str) -> bool:
    """Return whether a line is neither blank, nor a comment, nor a Markdown fence."""
    return bool(line.strip(BLANKS)) and not line.startswith(NO_ROW_PREFIXES)


def _content(lines: Lines) -> Lines:
    return ((number, line) for number, line in lines if _is_content(line))


def _detect(path: Path, lines: Lines, is_header: IsHeader) -> tuple[Container, Rows]:
    """Skip any title, and return the container that the next line begins, with its rows."""
    titles: list[tuple[int, str]] = []
    for number, line in itertools.islice(_content(lines), TITLE_LINES_MAX + 1):
        rest = itertools.chain([(number, line)], lines)
        if _OPEN_OBJECT.fullmatch(line):
            return Container.JSON_OBJECTS, _json_array(path, f"[{_joined(path, _content(rest))}]")
        if line.lstrip().startswith("{"):
            return Container.JSON_LINES, _json_lines(path, _content(rest))
        if _ARRAY_START.match(line):
            return Container.JSON_ARRAY, _json_array(path, _joined(path, _content(rest)))
        # A quoted name of a column may hold a line break.
        for start in range(len(titles) + 1):
            header = [*titles[start:], (number, line)]
            if separator := _separator_of(header, is_header):
                return Container.CSV, _csv(path, itertools.chain(header, lines), separator)
        titles.append((number, line))
    if not titles:
        raise BadInput(f"{path}:1: the file is empty; give a workload with one request a row")
    number, line = titles[0]
    raise BadInput(
        f"{path}:{number}: no JSON and no known CSV header in {line.strip()[:80]!r}; {NAME_THEM}"
    )


# -- JSON


def _require_object(path: Path, number: int, value: object) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise BadInput(f"{path}:{number}: {NO_OBJECT}")
    return value


def _json_lines(path: Path, lines: Lines) -> Rows:
    for number, line in lines:
        try:
            value = json.loads(line.rstrip().removesuffix(","))
        except (ValueError, RecursionError):
            raise BadInput(f"{path}:{number}: {NOT_JSON}") from None
        yield number, _require_object(path, number, value)


def _joined(path: Path, lines: Lines) -> str:
    """Join lines. Empty ones stand in for those that were skipped, to keep the line numbers."""
    text = io.StringIO()
    previous_number = 0
    for number, line in lines:
        skipped = number - previous_number - 1
        file_limits.WORKLOAD_VALUE.check(text.tell() + skipped + len(line), path)
        text.write("\n" * skipped + line)
        previous_number = number
    return text.getvalue()


def _json_array(path: Path, text: str) -> Rows:
    """Decode an array one element at a time.

    That gives each element its line number, and frees its long list of block hashes at once.
    """
    decoder = json.JSONDecoder()
    number = 1
    counted_until = 0
    start = _next_element(text, text.index("[") + 1)
    while not text.startswith("]", start):
        number += text.count("\n", counted_until, start)
        counted_until = start
        try:
            value, end = decoder.raw_decode(text, start)
        except (ValueError, RecursionError):
            raise BadInput(f"{path}:{number}: {NOT_JSON}") from None
        yield number, _require_object(path, number, value)
        start = _next_element(text, end)
    if text[start + 1 :].strip():
        raise BadInput(
            f"{path}:{number}: more text follows the JSON array; keep one array in the file"
        )


def _next_element(text: str, position: int) -> int:
    gap = _BETWEEN_ELEMENTS.match(text, position)
    assert gap is not None, "the gap may be empty"
    return gap.end()


# -- CSV


def _reader(lines: Iterable[str], separator: str) -> Iterator[list[str]]:
    return csv.reader(lines, delimiter=separator, skipinitialspace=True)


def _separator_of(lines: list[tuple[int, str]], is_header: IsHeader) -> str | None:
    """Return the separator with which these lines are one row, and a known header."""
    for separator in SEPARATORS:
        with contextlib.suppress(csv.Error):
            cells, *others = _reader((line for _, line in lines), separator)
            if not others and is_header([normalized(cell) for cell in cells]):
                return separator
    return None


def _csv(path: Path, lines: Lines, separator: str) -> Rows:
    """Yield the rows, each with the number of its first line.

    Only ``csv`` knows where a row ends, so it takes the further lines of a row itself.
    """
    csv.field_size_limit(max(csv.field_size_limit(), file_limits.WORKLOAD_VALUE.size_max))
    header: list[str] = []
    for number, line in lines:
        if not _is_content(line) and not _is_row_of_text(line, header, separator):
            continue
        cells = _row(f"{path}:{number}", line, lines, separator)
        header = header or cells
        # Concatenated files repeat their header.
        if cells == header or not _has_content(cells):
            continue
        if _has_content(cells[len(header) :]):
            raise BadInput(
                f"{path}:{number}: {len(cells)} cells for {len(header)} columns; "
                f"quote the values that contain {separator!r}"
            )
        yield number, dict(zip(header, cells, strict=False))


def _row(place: str, first: str, lines: Lines, separator: str) -> list[str]:
    """Read the row that begins with ``first``. Raises BadInput."""

    def texts() -> Iterator[str]:
        yield first
        yield from (line for _, line in lines)
        # ``csv`` would take the rest of the file for one cell.
        raise BadInput(f"{place}: a quote in this row is never closed; check its quotes")

    try:
        return next(_reader(texts(), separator))
    except csv.Error as error:
        raise BadInput(f"{place}: not valid CSV: {error}; check its quotes") from None


def _is_row_of_text(line: str, header: list[str], separator: str) -> bool:
    """Return whether a line that looks like a comment is a row, whose first cell is a prompt."""
    if not header or not _TEXT_COLUMN.fullmatch(normalized(header[0])):
        return False
    return len(next(_reader([line], separator))) == len(header)


def _has_content(cells: list[str]) -> bool:
    return any(map(str.strip, cells))
