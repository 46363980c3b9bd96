"""Reads and validates TOML files, with errors that give file, line, cause and the nearest valid
name.
"""

from __future__ import annotations

import codecs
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


class BadInput(ValueError):
    """A file, name or value from the user is invalid.

    The message is one line: where the problem is (such as "file:line"), what is wrong and, if
    known, how to fix it. The command line prints it without a traceback.
    """


def nearest(name: object, valid: Iterable[str]) -> str:
    """' (did you mean X?)' for the closest valid name, or the list of valid names when nothing is
    close.
    """
    names = sorted(valid)
    folded = unicodedata.normalize("NFKC", str(name)).strip().casefold()
    same = [valid for valid in names if valid.casefold() == folded and valid != name]
    longer = [valid for valid in names if len(str(name)) > 2 and valid.startswith(str(name))]
    close = same or longer or difflib.get_close_matches(str(name), names, n=1, cutoff=0.5)
    if close:
        return f" (did you mean {close[0]!r}?)"
    return (
        f" (valid: {', '.join(names)})"
        if len(names) <= 12
        else f" (valid: {', '.join(names[:12])}, ...)"
    )


Place = tuple[str | int, ...]
"""The path of an entry in a file: keys and list indices such as ("role", "sender", "Cleared",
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
"""Form -> the types that it accepts, and its name in errors. complex: a signed number. tuple: a
list of tables.
"""


_LITERAL: Final = re.compile(r"-?\d+(\.\d+)?|true|false")


class Source:
    """A parsed TOML file that knows the line of each key. ``data`` is its content.

    If ``text`` is given, ``path`` is only the name in errors. Raises BadInput for an unreadable
    file or invalid TOML.
    """

    def __init__(self, path: Path | str, text: str | None = None) -> None:
        self.name = str(path)
        if text is None:
            text = _read(Path(path))
        self.text = text
        try:
            self.data: dict[str, Any] = tomllib.loads(text)
        except tomllib.TOMLDecodeError as error:
            line = _line_in(error, text)
            raise BadInput(
                f"{self.name}:{line}: not valid TOML: {error}{_paste_hint(text, line)}"
            ) from None
        except RecursionError:
            raise BadInput(f"{self.name}:1: nested too deeply to be read") from None
        self._lines = _index(text)

    def table(self, place: Place) -> dict[str, Any]:
        """The table at ``place``. Raises BadInput if the entry is not a table."""
        entry: Any = functools.reduce(operator.getitem, place, self.data)  # type: ignore[arg-type]
        if not isinstance(entry, dict):
            raise self.error(place, f"a table was expected here, got {entry!r}")
        return entry

    def texts(self, place: Place, needed: Iterable[str] = (), what: str = "") -> dict[str, str]:
        """The table at ``place``. Raises BadInput unless all its values are strings and it has the
        ``needed`` keys.
        """
        entry = self.table(place)
        self.require_forms(place, entry, dict.fromkeys(entry, str), needed, what)
        return entry

    def line_of(self, place: Place) -> int:
        """The line of the entry at ``place``, or else of its first child, or else of its parent."""
        while place:
            below = [line for known, line in self._lines.items() if known[: len(place)] == place]
            if below:
                return self._lines.get(place, min(below))
            place = place[:-1]
        return 1

    def where(self, place: Place) -> str:
        """File and line of the entry at ``place``."""
        return f"{self.name}:{self.line_of(place)}"

    def error(self, place: Place, cause: str) -> BadInput:
        """The error to raise for the entry at ``place``."""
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
        """Raise BadInput, with the nearest valid name, for the first name in ``given`` that is not
        in ``valid``.
        """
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
            if forms[key] is object:  # the caller checks it
                continue
            types, words = _FORMS[forms[key]]
            fits = isinstance(value, types) and isinstance(value, bool) == (forms[key] is bool)
            if forms[key] in (list, tuple):
                fits = fits and all(
                    isinstance(each, str if forms[key] is list else dict) for each in value
                )
            elif forms[key] in (int, float, complex):
                fits = fits and math.isfinite(value) and (value >= 0 or forms[key] is complex)
            if not fits:
                is_quoted = forms[key] in (int, float, complex, bool) and isinstance(value, str)
                hint = (
                    "; write it without quotes" if is_quoted and _LITERAL.fullmatch(value) else ""
                )
                raise self.error((*place, key), f"`{key}` must be {words}, got {value!r}{hint}")
        for key in needed:
            if key not in entry:
                raise self.error(place, f"{what} is missing `{key}`")


def _read(path: Path) -> str:
    """The text of a file as editors save it: UTF-8, or UTF-16 with a byte order mark, with any line
    ending.
    """
    try:
        data = path.read_bytes()
        is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        return re.sub(r"\r\n?", "\n", data.decode("utf-16" if is_utf16 else "utf-8-sig"))
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise BadInput(f"{path}:{line}: is not UTF-8 text; a TOML file was expected") from None


def _paste_hint(text: str, line: int) -> str:
    """The fix for a syntax error on this line that comes from pasting out of a web page or a chat;
    else "".
    """
    content = "".join(text.split("\n")[line - 1 : line])
    if content.lstrip().startswith("```"):
        return "; remove the Markdown code fence"
    for character in content:
        if not character.isascii() and unicodedata.category(character) in ("Zs", "Cf", "Pi", "Pf"):
            name = f"U+{ord(character):04X} {unicodedata.name(character, '')}"
            return f"; the line contains {name}, and TOML syntax needs plain spaces and quotes"
    return ""


def _line_in(error: tomllib.TOMLDecodeError, text: str) -> int:
    found = re.search(r"line (\d+)", str(error))
    return int(found.group(1)) if found else text.count("\n") + 1


_HEADER: Final = re.compile(r"^\s*(\[\[?)\s*([^\]]+?)\s*\]\]?\s*(?:#.*)?$")
_KEY: Final = re.compile(r"""^\s*("[^"]+"|'[^']+'|[A-Za-z0-9_.-]+)\s*=""")
_INLINE_KEY: Final = re.compile(r"""[{,]\s*([A-Za-z0-9_-]+)\s*=""")


def _index(text: str) -> dict[Place, int]:
    """Line numbers of table headers, keys, and the elements of arrays written one per line."""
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
            names, table = _split(header[2]), ()
            for depth, name in enumerate(names, start=1):
                table = (*table, name)
                counts[table] += header[1] == "[[" and depth == len(names)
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
    return tuple(
        next(filter(None, found))
        for found in re.findall(r"""\"([^\"]+)\"|'([^']+)'|([^.\s]+)""", dotted)
    )
