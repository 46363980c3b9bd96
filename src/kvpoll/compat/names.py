"""The first release's top-level names, which ``kvpoll/__init__.py`` looks up here on first use."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any, Final

from kvpoll.lazy import import_lazily

HOMES: Final = {
    **dict.fromkeys(("POLL_NUMBERS", "Action", "Fact", "Incarnation"), "spec.vocabulary"),
    **dict.fromkeys(("Profile", "Protocol"), "spec.protocol"),
    **dict.fromkeys(("INVARIANTS", "Watch"), "spec.invariants"),
    **dict.fromkeys(("ABSENT", "IllegalFact", "Machines"), "statemachine"),
    **dict.fromkeys(("Outcome", "Run", "Scenario", "load_scenario"), "sim"),
    "BadInput": "spec.source",
    "read_trace": "spec.trace",
}


def find(name: str) -> Any:
    """Resolve a top-level name of the first release. Raises AttributeError for any other.

    ``judge`` was a function and is now a package, which can be called in the same way.
    """
    if name == "__all__":
        return [*HOMES, "judge", "load", "__version__"]
    if name in HOMES:
        return getattr(import_lazily(f"kvpoll.{HOMES[name]}"), name)
    if name == "load":
        return load
    if name == "judge":
        return import_lazily("kvpoll.judge")
    raise AttributeError(f"module 'kvpoll' has no attribute {name!r}")


def load(path: Path | str | None = None) -> Any:
    """Load the bundled protocol.

    path: a spec file of the first release, whose edits are applied to it. Raises BadInput if that
    file is invalid, or has an edit that cannot be converted.
    """
    if path is None:
        return import_module("kvpoll.spec.protocol").load()
    return import_module("kvpoll.compat.spec_files").SpecFile(path).protocol()
