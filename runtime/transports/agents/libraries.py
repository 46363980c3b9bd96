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
from typing import NamedTuple

from kvpoll.runtime.transports import NAMES, properties_of
from kvpoll.runtime.transports.properties import Library as Library


def libraries() -> dict[str, Library]:
    """Return the libraries of the built-in transports, by the name of the transport."""
    declared = {name: properties_of(name).library for name in NAMES}
    return {name: library for name, library in declared.items() if library is not None}


def library_of(transport: str) -> Library:
    """Return the library that a transport declares. Raises KeyError if it declares none."""
    library = properties_of(transport).library
    if library is None:
        raise KeyError(f"the transport {transport} declares no library")
    return library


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
        title, _, tested, sound_from, flaw, response, _ = self.library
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
    library, file = library_of(transport), Path(getattr(module, "__file__", None) or "/")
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
    for title, _, tested, sound_from, flaw, response, _ in libraries().values():
        rows.append(
            (title, f"{sound_from} and later", ", ".join(tested), f"It {flaw}. So {response}.")
        )
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def is_before(version: str, other: str) -> bool:
    """Whether a release is older than another."""
    return _numbers(version) < _numbers(other)


def _numbers(version: str) -> list[int]:
    return [*map(int, re.findall(r"\d+", version)), 0, 0][:3]
