"""Reads and validates TOML files. An error gives file, line, cause and the nearest valid name."""

from __future__ import annotations

import contextlib
import difflib
import functools
import math
import operator
import re
import tomllib
import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvpoll.spec import file_limits
from kvpoll.spec.bad_input import BadInput as BadInput

_LISTED_NAMES: Final = 12


def nearest(name: object, valid: Iterable[str]) -> str:
    """Return " (did you mean X?)" for the closest valid name, or else list the valid names."""
    names = sorted(valid)
    typed = str(name)
    folded = unicodedata.normalize("NFKC", typed).strip().casefold()
    close = [known for known in names if known.casefold() == folded and known != name]
    if not close and len(typed) > 2:
        close = [known for known in names if known.startswith(typed)]
    if not close:
        close = difflib.get_close_matches(typed, names, n=1, cutoff=0.5)
    if close:
        return f" (did you mean {close[0]!r}?)"
    if len(names) > _LISTED_NAMES:
        names = [*names[:_LISTED_NAMES], "..."]
    return f" (valid: {', '.join(names)})"


Place = tuple[str | int, ...]
"""Locates an entry in a file by keys and list indices, such as ("role", "sender", "Cleared",
"rows", 3).
"""

_FORMS: Final[dict[type, tuple[tuple[type, ...], str]]] = {
    str: ((str,), "text"),
    list: ((list,), "a list of names"),
    dict: ((dict,), "a table"),
    float: ((int, float), "a non-negative number"),
    int: ((int,), "a non-negative integer"),
    complex: ((int, float), "a number"),
    bool: ((bool,), "true or false"),
    tuple: ((list,), "a list of tables ([[...]])"),
}
"""Maps each form to the types that it accepts, and to its name in errors.

``complex`` stands for a signed number, and ``tuple`` for a list of tables.
"""


_LITERAL: Final = re.compile(r"-?\d+(\.\d+)?|true|false")


class Source:
    """Parses a TOML file, and finds the line of each key. ``data`` is its content.

    If ``text`` is given, ``path`` is only the name in errors. Raises BadInput for an unreadable
    file, invalid TOML, or one beyond ``file_limits``.
    """

    def __init__(self, path: Path | str, text: str | None = None) -> None:
        self.name = str(path)
        if text is None:
            text = _read(Path(path))
        self.text = text
        file_limits.check_toml(text, self.name)
        try:
            self.data: dict[str, Any] = tomllib.loads(text)
        except tomllib.TOMLDecodeError as error:
            line = _line_in(error, text)
            raise BadInput(
                f"{self.name}:{line}: not valid TOML: {error}{_paste_hint(text, line)}"
            ) from None
        except ValueError:
            # Python has its own limit for the digits of an integer.
            raise BadInput(f"{self.name}:1: a number has too many digits; shorten it") from None
        except RecursionError:
            raise BadInput(f"{self.name}:1: nested too deeply to be read") from None
        self._lines = _index(text)

    def table(self, place: Place) -> dict[str, Any]:
        """Return the table at ``place``. Raises BadInput if the entry is not a table."""
        entry: Any = functools.reduce(operator.getitem, place, self.data)  # type: ignore[arg-type]
        if not isinstance(entry, dict):
            raise self.error(place, f"a table was expected here, got {entry!r}")
        return entry

    def texts(self, place: Place, needed: Iterable[str] = (), what: str = "") -> dict[str, str]:
        """Return a table of strings. Raises BadInput for another value or a missing key."""
        entry = self.table(place)
        self.require_forms(place, entry, dict.fromkeys(entry, str), needed, what)
        return entry

    def line_of(self, place: Place) -> int:
        """Return the line of an entry, or else of its first child, or else of its parent."""
        while place:
            below = [line for known, line in self._lines.items() if known[: len(place)] == place]
            if below:
                return self._lines.get(place, min(below))
            place = place[:-1]
        return 1

    def where(self, place: Place) -> str:
        """Return "file:line" of the entry at ``place``."""
        return f"{self.name}:{self.line_of(place)}"

    def error(self, place: Place, cause: str) -> BadInput:
        """Build the error to raise for the entry at ``place``."""
        return BadInput(f"{self.where(place)}: {cause}")

    @contextlib.contextmanager
    def blames(self, place: Place) -> Iterator[None]:
        """Prefix any BadInput raised in this context with the file and line of ``place``."""
        try:
            yield
        except BadInput as error:
            raise self.error(place, str(error)) from None

    def require_known(
        self, place: Place, given: Iterable[str], valid: Iterable[str], what: str
    ) -> None:
        """Raise BadInput, with the nearest valid name, for the first name that is not valid."""
        names = set(valid)
        for index, name in enumerate(given):
            if name not in names:
                where = (*place, name) if (*place, name) in self._lines else (*place, index)
                raise self.error(where, f"unknown {what} {name!r}{nearest(name, names)}")

    def require_forms(
        self,
        place: Place,
        entry: object,
        forms: Mapping[str, type],
        needed: Iterable[str] = (),
        what: str = "",
    ) -> None:
        """Raise BadInput unless ``entry`` is a table whose keys and values match ``forms``.

        forms: key -> type, as in ``_FORMS``.
        needed: the required keys.
        what: the name of the entry in the error for a missing key.
        """
        if not isinstance(entry, dict):
            raise self.error(place, f"a table was expected here, got {entry!r}")
        self.require_known(place, entry, forms, "key")
        for key, value in entry.items():
            form = forms[key]
            if _has_form(value, form):
                continue
            _, expected = _FORMS[form]
            problem = f"`{key}` must be {expected}, got {value!r}"
            is_quoted_literal = isinstance(value, str) and _LITERAL.fullmatch(value)
            if is_quoted_literal and form in (int, float, complex, bool):
                problem += "; write it without quotes"
            raise self.error((*place, key), problem)
        for key in needed:
            if key not in entry:
                raise self.error(place, f"{what} is missing `{key}`")


def _has_form(value: object, form: type) -> bool:
    """Return whether a value has one of the ``_FORMS``.

    ``object`` leaves the check to the caller.
    """
    if form is object:
        return True
    # A bool is also an int, but `true` is no number in a file.
    if isinstance(value, bool):
        return form is bool
    types, _ = _FORMS[form]
    if not isinstance(value, types):
        return False
    if isinstance(value, list):
        element_type = str if form is list else dict
        return all(isinstance(element, element_type) for element in value)
    if isinstance(value, int | float):
        may_be_negative = form is complex
        return math.isfinite(value) and (value >= 0 or may_be_negative)
    return True


def _read(path: Path) -> str:
    """Read a file with any line ending."""
    try:
        return re.sub(r"\r\n?", "\n", file_limits.TOML.text(path))
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None


def _paste_hint(text: str, line: int) -> str:
    """Return the remedy for a syntax error that pasting from a web page causes, or ""."""
    content = "".join(text.split("\n")[line - 1 : line])
    if content.lstrip().startswith("```"):
        return "; remove the Markdown code fence"
    for character in content:
        # The categories are spaces, invisible formatting, and opening and closing quotes.
        if not character.isascii() and unicodedata.category(character) in ("Zs", "Cf", "Pi", "Pf"):
            name = f"U+{ord(character):04X} {unicodedata.name(character, '')}"
            return f"; the line contains {name}, and TOML syntax needs plain spaces and quotes"
    return ""


def _line_in(error: tomllib.TOMLDecodeError, text: str) -> int:
    found = re.search(r"line (\d+)", str(error))
    return int(found.group(1)) if found else text.count("\n") + 1


_HEADER: Final = re.compile(r"^\s*(\[\[?)([^\]]++)\]\]?\s*(?:#.*)?$")
_KEY: Final = re.compile(r"""^\s*("[^"]+"|'[^']+'|[A-Za-z0-9_.-]+)\s*=""")
_INLINE_KEY: Final = re.compile(r"""[{,]\s*([A-Za-z0-9_-]+)\s*=""")


def _index(text: str) -> dict[Place, int]:
    """Find the lines of table headers, keys, and the elements of arrays written one per line.

    tomllib reports no positions, so the text is scanned a second time.
    """
    lines: dict[Place, int] = {}
    counts = Counter[Place]()
    table: Place = ()
    array: Place | None = None
    for number, line in enumerate(text.split("\n"), start=1):
        code = line.partition("#")[0].strip()
        if array is not None:
            if code.startswith("]"):
                array = None
            elif code:
                lines[(*array, counts[array])] = number
                counts[array] += 1
        elif header := _HEADER.match(line):
            names = _split(header[2])
            table = ()
            for depth, name in enumerate(names, start=1):
                table = (*table, name)
                if header[1] == "[[" and depth == len(names):
                    counts[table] += 1
                if counts[table]:  # an entry in an array of tables belongs to the last table
                    table = (*table, counts[table] - 1)
            lines.setdefault(table, number)
        elif key := _KEY.match(line):
            path = table + _split(key[1])
            for place in (path, *((*path, inner) for inner in _INLINE_KEY.findall(line))):
                lines.setdefault(place, number)
            array = path if code.endswith("[") else None
    return lines


def _split(dotted: str) -> Place:
    """Split a dotted key into its names, any of which may be quoted."""
    names = re.findall(r"""\"([^\"]+)\"|'([^']+)'|([^.\s]+)""", dotted)
    # A line inside a long string may look like a key, and has no limit.
    del names[file_limits.KEY_PARTS_MAX :]
    return tuple(double_quoted or quoted or bare for double_quoted, quoted, bare in names)
