"""Reads a user's text file within a limit, so that no parser gets more than it can handle.

A file is either read whole or line by line. Pipes, devices and packed data have no size, so the
limit applies to what is read. docs/limits.md lists the numbers, and a test compares the two.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, AnyStr, Final, NamedTuple

from kvpoll.spec.bad_input import BadInput

MIB: Final = 1 << 20


class Limit(NamedTuple):
    """The size limit of one kind of file or line, with its name and the remedy for errors."""

    what: str
    mib: int
    remedy: str = "check that this is the right file"

    def check(self, size: int, where: Path | str) -> None:
        """Raise BadInput, prefixed with ``where``, if this many bytes are too many."""
        if size > self.mib * MIB:
            raise BadInput(
                f"{where}: is over {self.mib:,} MiB, the limit of {self.what}; {self.remedy}"
            )

    def read(self, path: Path) -> bytes:
        """Return the contents of a file. Raises BadInput and OSError."""
        self.check(path.stat().st_size, path)
        data = bytearray()
        with path.open("rb") as file:
            while block := file.read(MIB):
                data += block
                self.check(len(data), path)
        return bytes(data)

    def lines(self, file: IO[AnyStr], name: Path | str) -> Iterator[AnyStr]:
        """Yield the lines of an open file, of which each has this limit. Raises BadInput."""
        size_max = self.mib * MIB
        number = 0
        while line := file.readline(size_max + 1):
            number += 1
            if len(line) > size_max:
                self.check(len(line), f"{name}:{number}")
            yield line


CREDENTIAL: Final = Limit("a secret or token file", 1)
TOML: Final = Limit("a TOML file", 4, "move a long list of requests to a workload file")
PYTHON: Final = Limit("a Python file", 4)
SETTINGS: Final = Limit("a JSON file of settings", 16)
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
_LONG_WORD: Final = re.compile(rf"(?<![\w-])[\w-]{{{WORD_CHARACTERS_MAX + 1}}}")
_LONG_KEY: Final = re.compile(rf"(?:\.[\w \t-]*+){{{KEY_PARTS_MAX}}}")
_TABLE: Final = re.compile(r"\[\[?|=[ \t]*+\{|\.(?=[\w \t.-]*+[=\]])")


def check_toml(text: str, name: str) -> None:
    """Raise BadInput for a text that would cost the TOML parser too much time or memory."""
    TOML.check(len(text), name)
    # A string may be a part of a key, so a letter takes its place.
    code = _STRING_OR_COMMENT.sub(lambda found: "s" + "\n" * found[0].count("\n"), text)
    for pattern, problem in (
        (_LONG_WORD, f"a key or number has over {WORD_CHARACTERS_MAX} characters"),
        (_LONG_KEY, f"a dotted key has over {KEY_PARTS_MAX} parts"),
    ):
        if found := pattern.search(code):
            line = code.count("\n", 0, found.start()) + 1
            raise BadInput(f"{name}:{line}: {problem}; shorten it, or quote it if it is text")
    for count, _ in enumerate(_TABLE.finditer(code), start=1):
        if count > TABLES_MAX:
            raise BadInput(f"{name}: has over {TABLES_MAX:,} tables and lists; {TOML.remedy}")
