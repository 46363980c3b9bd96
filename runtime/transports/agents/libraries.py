"""The releases of each transfer library that kvpoll supports, for startup, ``kvpoll doctor`` and
the manual.

Only a use that is known to give wrong bytes is refused. An untested release runs, and so does one
that is unknown.
"""

from __future__ import annotations

import re
from importlib import metadata
from pathlib import Path
from types import ModuleType
from typing import Final, NamedTuple


class Library(NamedTuple):
    """One row of the table.

    package: the beginning of its distributions' names. tested: the releases that the test suite
    runs. sound_from: the first release without its flaw. flaw, response: what earlier ones do
    wrong, and what kvpoll does about it.
    """

    title: str
    package: str
    tested: tuple[str, ...]
    sound_from: str
    flaw: str
    response: str


LIBRARIES: Final = {
    "mooncake": Library(
        "Mooncake",
        "mooncake_transfer_engine",
        ("0.3.13.post1", "0.3.14"),
        "0.3.12",
        "reports a write over TCP as complete before it has arrived (kvcache-ai/Mooncake#2850)",
        "kvpoll does not start where Mooncake would use TCP; RDMA and NVLink are not refused",
    ),
    "nixl": Library(
        "NIXL",
        "nixl",
        ("1.4.0", "1.5.1", "1.5.2"),
        "1.4.0",
        "keeps a dead prefill's GPU memory mapped although UCX's cache is off",
        "a new prefill with the same process id and addresses takes a fallback; "
        "other peers are read as usual",
    ),
}
"""By the name of the transport."""


class Release(NamedTuple):
    """An imported library. version: "" if no distribution has installed it, as after a build from
    source.
    """

    library: Library
    version: str

    @property
    def is_flawed(self) -> bool:
        """Is it known to have the library's flaw?"""
        return bool(self.version) and is_before(self.version, self.library.sound_from)

    def __str__(self) -> str:
        title, _, tested, sound_from, flaw, response = self.library
        if self.is_flawed:
            return f"{title} {self.version} {flaw}, so {response}. Install {sound_from} or later"
        if not self.version:
            return f"{title} of an unknown release; make sure that it is {sound_from} or later"
        return f"{title} {self.version}" + f" (tested: {', '.join(tested)})" * (
            self.version not in tested
        )


def release_of(transport: str, module: ModuleType) -> Release:
    """The release that a module directly inside the library's package comes from.

    Builds overwrite each other's files and leave their metadata, so the one that lists this file's
    size is preferred.
    """
    library, file = LIBRARIES[transport], Path(getattr(module, "__file__", None) or "/")
    found = []
    for each in map(
        metadata.PathDistribution, file.parent.parent.glob(f"{library.package}*.dist-info")
    ):
        own = re.escape(f"{file.parent.name}/{file.name}")
        if listed := re.search(rf"^{own},.*,(\d*)$", each.read_text("RECORD") or "", re.MULTILINE):
            found.append((listed[1] == str(file.stat().st_size), each.version or ""))
    return Release(library, max(found, default=(False, ""))[1])


def markdown() -> str:
    """The table as ``docs/transports.md`` has it."""
    rows = [("Library", "Supported", "Tested", "An earlier release"), ("---",) * 4]
    for title, _, tested, sound_from, flaw, response in LIBRARIES.values():
        rows.append(
            (title, f"{sound_from} and later", ", ".join(tested), f"It {flaw}. So {response}.")
        )
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def is_before(version: str, other: str) -> bool:
    """Whether a release is older than another."""
    return _numbers(version) < _numbers(other)


def _numbers(version: str) -> list[int]:
    return [*map(int, re.findall(r"\d+", version)), 0, 0][:3]
