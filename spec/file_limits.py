"""Reads a user's text file within a limit, so that no parser gets more than it can handle.

A file is either read whole or line by line. Pipes, devices and packed data have no size, so the
limit applies to what is read. docs/limits.md lists the numbers, and a test compares the two.
A user can raise all of them; see ``limit_scale``.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, AnyStr, Final, NamedTuple

from kvpoll.spec.bad_input import BadInput
from kvpoll.spec.file_access import decoded, note_input, reading
from kvpoll.spec.limit_scale import how_to_raise, scale

MIB: Final = 1 << 20


class Limit(NamedTuple):
    """The size limit of one kind of file or line, with its name and the remedy for errors."""

    what: str
    mib: int
    remedy: str = "check that this is the right file"

    @property
    def size_max(self) -> int:
        """The limit in force, in bytes."""
        return self.mib * MIB * scale()

    def check(self, size: int, where: Path | str) -> None:
        """Raise BadInput, prefixed with ``where``, if this many bytes are too many."""
        if size > self.size_max:
            raise BadInput(
                f"{where}: is over {self.size_max // MIB:,} MiB, the limit of {self.what}; "
                f"{self.remedy}, or {how_to_raise(size / (self.mib * MIB))}"
            )

    def read(self, path: Path) -> bytes:
        """Return the contents of a file. Raises BadInput and OSError."""
        self.check(path.stat().st_size, path)
        data = bytearray()
        with reading(path) as file:
            while block := file.read(MIB):
                data += block
                self.check(len(data), path)
        return bytes(data)

    def text(self, path: Path) -> str:
        """Return the text of a file. Raises BadInput and OSError."""
        return decoded(self.read(path), path)

    def lines(self, file: IO[AnyStr], name: Path | str) -> Iterator[AnyStr]:
        """Yield the lines of an open file, of which each has this limit. Raises BadInput."""
        note_input(name)
        size_max = self.size_max
        number = 0
        while line := file.readline(size_max + 1):
            number += 1
            if len(line) > size_max:
                self.check(len(line), f"{name}:{number}")
            yield line


CREDENTIAL: Final = Limit("a secret or token file", 1)
TOML: Final = Limit("a TOML file", 16, "move a long list of requests to a workload file")
PYTHON: Final = Limit("a Python file", 4)
SETTINGS: Final = Limit("a file of settings", 16)
FINDING_HEADER: Final = Limit("the header of a finding", 1)
KNOWN_FINDINGS: Final = Limit("a file of known findings", 8)
CORPUS: Final = Limit("a corpus", 32)
TRACE_LINE: Final = Limit("a line of a trace", 64)
WORKLOAD_VALUE: Final = Limit("a workload's line or JSON array", 256, "use one row a line")
SEED_STORE: Final = Limit("a seed store", 1024, "continue with another --store")

KEY_PARTS_MAX: Final = 16
WORD_CHARACTERS_MAX: Final = 256
TABLES_MAX: Final = 100_000
"""The limits of a TOML file's shape.

tomllib's memory grows with the square of a dotted key's parts, and by about 1 kB for each table.
"""

# An unclosed string is matched too. Otherwise each of its quotes would start another scan.
_STRING_OR_COMMENT: Final = re.compile(
    r'"""(?:[^"\\]++|\\[\s\S]|"(?!""))*+"{0,5}'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'[^'\n]*+'?"
    r"|#.*"
)
# A header like [[workload.requests]] counts once, since all of them share their parent.
_TABLE: Final = re.compile(r"\[\[\w++\.\w++\]\]|\[\[?|=[ \t]*+\{|\.(?=[\w \t.-]*+[=\]])")


def check_toml(text: str, name: str) -> None:
    """Raise BadInput for a text that would cost the TOML parser too much time or memory."""
    TOML.check(len(text), name)
    # A string may be a part of a key, so a letter takes its place.
    code = _STRING_OR_COMMENT.sub(lambda found: "s" + "\n" * found[0].count("\n"), text)
    characters_max = WORD_CHARACTERS_MAX * scale()
    if word := re.search(rf"(?<![\w-])[\w-]{{{characters_max + 1},}}", code):
        problem = f"a key or number has over {characters_max} characters"
        raise _too_long(name, word, problem, len(word[0]) / WORD_CHARACTERS_MAX)
    parts_max = KEY_PARTS_MAX * scale()
    if key := re.search(rf"(?:\.[\w \t-]*+){{{parts_max}}}[\w \t.-]*+", code):
        problem = f"a dotted key has over {parts_max} parts"
        raise _too_long(name, key, problem, (key[0].count(".") + 1) / KEY_PARTS_MAX)
    tables = sum(1 for _ in _TABLE.finditer(code))
    if tables > TABLES_MAX * scale():
        raise BadInput(
            f"{name}: has over {TABLES_MAX * scale():,} tables and lists; {TOML.remedy}, "
            f"or {how_to_raise(tables / TABLES_MAX)}"
        )


def _too_long(name: str, found: re.Match[str], problem: str, needed: float) -> BadInput:
    line = found.string.count("\n", 0, found.start()) + 1
    return BadInput(
        f"{name}:{line}: {problem}; shorten it, quote it if it is text, or {how_to_raise(needed)}"
    )
