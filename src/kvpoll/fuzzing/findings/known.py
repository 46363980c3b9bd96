"""The file of known findings, with which a search fails only for what is new.

Its entries are broad, so that another seed's case of a known mistake still fits. A new mistake may
then fit one too. So the file also has the outcome of each case that was run, and no entry excuses a
case that used to hold.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from kvpoll.fuzzing.case import Case, Data
from kvpoll.fuzzing.findings.causes import Cause
from kvpoll.fuzzing.findings.symptoms import symptoms
from kvpoll.fuzzing.playing.player import Run
from kvpoll.spec import RELEASE, file_limits
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.source import BadInput, nearest

FORMATS: Final = (1, 2)
"""The second adds ``code`` and ``cases``. Its ``needs`` name families of faults, and it has no
``logs``.
"""

CASES_MAX: Final = 50_000


class Known(Data, frozen=True):
    """The contents of a file. cases: by ``digest``, the ids of the invariants that a case has
    violated.
    """

    kvpoll_known: int
    known: list[Cause]
    cases: dict[str, list[str]] = msgspec.field(default_factory=dict)

    def entry_for(self, cause: Cause, run: Run) -> Cause | None:
        """The first entry that explains a cause in a run."""
        for entry in self.known:
            if entry.matches(cause) if entry.code is None else entry.covers(cause):
                return entry
        # The first format had no rules of the contract, and lists what follows from breaking one.
        later = (
            [key for each in run.violations for key in symptoms(each)]
            if cause.invariant == "S10"
            else []
        )
        old = (
            each
            for each in self.known
            if each.code is None and each.key in later[later.index(cause.key) :]
        )
        return next(old, None) if later else None


def digest(tested: str, case: Case) -> str:
    """Identifies a case of a connector, in any release of its engine. Another kvpoll may play it
    differently.
    """
    text = msgspec.json.encode([RELEASE, tested.partition(", ")[2], repr(case)])
    return hashlib.blake2b(text, digest_size=6).hexdigest()


def describe_entry(entry: Cause) -> str:
    """An entry in one line."""
    code = f" in {entry.code}" if entry.code and entry.code not in entry.symptom else ""
    needs = f"; needs {', '.join(entry.needs)}" * bool(entry.needs)
    age = " (from kvpoll 0.3, so it can hide a new bug; delete it, and use --update-known)" * (
        entry.code is None
    )
    return (
        f"{entry.invariant} {INVARIANTS[entry.invariant].name}, "
        f"{entry.symptom or 'a client'}{code}{needs}{age}"
    )


def load_known(path: Path) -> Known:
    """Read a file of known findings. Raises BadInput."""
    remedy = "write it with `kvpoll fuzz BACKEND --known FILE --update-known`"
    try:
        data = file_limits.KNOWN_FINDINGS.read(path)
        found = json.loads(data) if data.strip() else {"kvpoll_known": FORMATS[-1], "known": []}
        is_readable = not isinstance(found, dict) or found.get("kvpoll_known", 1) in FORMATS
        known = msgspec.convert(found, Known) if is_readable else None
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; {remedy}") from None
    except BadInput:
        raise
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise BadInput(
            f"{path}: not a file of known findings ({error}); fix that, or {remedy}"
        ) from None
    if known is None:
        raise BadInput(
            f"{path}: has format {found['kvpoll_known']!r}, and this kvpoll reads only 1 and 2"
        )
    for name in sorted({each.invariant for each in known.known} - INVARIANTS.keys()):
        raise BadInput(f"{path}: {name!r} is not an invariant{nearest(name, INVARIANTS)}")
    return known


def read_known(path: Path) -> list[Cause]:
    """The entries of a file of known findings. Raises BadInput."""
    return load_known(path).known


def add_known(
    path: Path, causes: Iterable[Cause], cases: Mapping[str, list[str]] | None = None
) -> None:
    """Add the causes of findings and the outcomes of cases to a file, or create it. Raises
    BadInput.
    """
    before = load_known(path) if path.exists() else Known(FORMATS[-1], [])
    entries = before.known
    for entry in (each.entry() for each in causes if each.is_listed and each not in before.known):
        if not any(each.covers(entry) for each in entries):
            entries = [*(each for each in entries if each.note or not entry.covers(each)), entry]
    lines = ",".join(
        "\n  " + json.dumps(msgspec.to_builtins(each), ensure_ascii=False) for each in entries
    )
    outcomes = json.dumps(
        dict([*{**before.cases, **(cases or {})}.items()][-CASES_MAX:]), sort_keys=True
    )
    try:
        new = path.resolve().with_name(f"{path.name}.new")
        new.write_text(
            f'{{"kvpoll_known": {FORMATS[-1]}, "known": [{lines}\n],\n"cases": {outcomes}}}\n',
            "utf-8",
        )
        new.replace(path.resolve())
    except OSError as error:
        raise BadInput(
            f"{path}: cannot be written: {error.strerror}; choose another path"
        ) from None
