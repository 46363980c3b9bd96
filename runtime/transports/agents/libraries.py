"""The supported releases of each transfer library, for startup, ``kvpoll doctor`` and the manual.

Only a use that is known to give wrong bytes is refused. An untested or unknown release runs, and
one that is newer than all tested ones gets a warning.
"""

from __future__ import annotations

import logging
import re
from functools import cache
from importlib import metadata
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from kvpoll.runtime.transports import NAMES, properties_of
from kvpoll.runtime.transports.properties import Library

_log = logging.getLogger("kvpoll.runtime")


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
    """An imported library.

    version: "" if no distribution has installed it, as after a build from source.
    """

    library: Library
    version: str

    @property
    def is_flawed(self) -> bool:
        """Whether it is known to have the library's flaw."""
        return bool(self.version) and is_before(self.version, self.library.sound_from)

    @property
    def is_newer(self) -> bool:
        """Whether it is newer than all tested releases."""
        return all(is_before(tested, self.version) for tested in self.library.tested)

    def __str__(self) -> str:
        library = self.library
        name = f"{library.title} {self.version}"
        if self.is_flawed:
            return (
                f"{name} {library.flaw}, so {library.response}. "
                f"Install {library.sound_from} or later"
            )
        if not self.version:
            return (
                f"{library.title} of an unknown release; "
                f"make sure that it is {library.sound_from} or later"
            )
        if self.version in library.tested:
            return name
        return f"{name} (tested: {', '.join(library.tested)})"


@cache
def warn_if_newer(release: Release) -> None:
    """Log what is unverified with a release that is newer than all tested ones, once a process."""
    if release.is_newer:
        library = release.library
        _log.warning(
            "%s %s is newer than the releases that kvpoll was tested with. It is unverified %s. "
            "If that has changed, a failed request can overwrite the KV of another. "
            "Install %s, upgrade kvpoll, or run `make check-newest-libraries`",
            library.title,
            release.version,
            library.unverified,
            library.tested[-1],
        )


def release_of(transport: str, module: ModuleType) -> Release:
    """Return the release of a module that lies directly inside the library's package.

    Builds overwrite each other's files and leave their metadata, so the one that lists this file's
    size is preferred.
    """
    library = library_of(transport)
    file = Path(getattr(module, "__file__", None) or "/")
    relative_path = re.escape(f"{file.parent.name}/{file.name}")
    candidates = []
    for folder in file.parent.parent.glob(f"{library.package}*.dist-info"):
        distribution = metadata.PathDistribution(folder)
        record = distribution.read_text("RECORD") or ""  # Each line is "path,hash,size".
        if listed := re.search(rf"^{relative_path},.*,(\d*)$", record, re.MULTILINE):
            has_same_size = listed[1] == str(file.stat().st_size)
            candidates.append((has_same_size, distribution.version or ""))
    _, version = max(candidates, default=(False, ""))
    return Release(library, version)


def markdown() -> str:
    """The table as ``docs/transports.md`` has it."""
    rows = [("Library", "Supported", "Tested", "An earlier release"), ("---",) * 4]
    for library in libraries().values():
        rows.append(
            (
                library.title,
                f"{library.sound_from} and later",
                ", ".join(library.tested),
                f"It {library.flaw}. So {library.response}.",
            )
        )
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def is_before(version: str, other: str) -> bool:
    """Whether a release is older than another."""
    return _numbers(version) < _numbers(other)


def _numbers(version: str) -> list[int]:
    """Return major, minor, patch and post release. A candidate counts as its release."""
    public = version.partition("+")[0]
    numbers = [*map(int, re.findall(r"\d+", public)), 0, 0, 0][:3]
    post = re.search(r"\.post(\d+)", public)
    return [*numbers, int(post[1]) if post else 0]
