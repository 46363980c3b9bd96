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
from kvpoll.fuzzing.playing.cluster import connector_in
from kvpoll.fuzzing.playing.player import Run
from kvpoll.spec import RELEASE, file_limits
from kvpoll.spec.file_access import encoded_for
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.source import BadInput, nearest

FORMATS: Final = (1, 2)
"""The second adds ``code`` and ``cases``, names families of faults, and has no ``logs``."""

CASES_MAX: Final = 50_000
"""A file keeps the outcomes of at most this many cases."""


class Known(Data, frozen=True):
    """The contents of a file.

    * kvpoll_known: its format.
    * known: its entries.
    * cases: by ``digest``, the ids of the invariants that a case has violated.
    """

    kvpoll_known: int
    known: list[Cause]
    cases: dict[str, list[str]] = msgspec.field(default_factory=dict)

    def entry_for(self, cause: Cause, run: Run) -> Cause | None:
        """Return the first entry that explains a cause in a run."""
        for entry in self.known:
            # The first format stored whole causes, which have to be reduced to entries first.
            fits = entry.matches(cause) if entry.code is None else entry.covers(cause)
            if fits:
                return entry
        return self._old_entry_for_effect(cause, run) if cause.invariant == "S10" else None

    def _old_entry_for_effect(self, cause: Cause, run: Run) -> Cause | None:
        """The first format had no rules of the contract, and lists what follows from a breach."""
        old_entries = [entry for entry in self.known if entry.code is None]
        keys = [key for violated in run.violations for key in symptoms(violated)]
        if not old_entries or not keys:
            return None
        from_cause_on = keys[keys.index(cause.key) :]
        return next((entry for entry in old_entries if entry.key in from_cause_on), None)


def digest(tested: str, case: Case) -> str:
    """Identify a case of a connector, in any release of its engine.

    kvpoll's release is a part of it, because another one may play the case differently.
    """
    text = msgspec.json.encode([RELEASE, connector_in(tested), repr(case)])
    return hashlib.blake2b(text, digest_size=6).hexdigest()


def describe_entry(entry: Cause) -> str:
    """Return an entry in one line."""
    text = f"{entry.invariant} {INVARIANTS[entry.invariant].name}, {entry.symptom or 'a client'}"
    if entry.code and entry.code not in entry.symptom:
        text += f" in {entry.code}"
    if entry.needs:
        text += f"; needs {', '.join(entry.needs)}"
    if entry.code is None:
        text += " (from kvpoll 0.3, so it can hide a new bug; delete it, and use --update-known)"
    return text


def load_known(path: Path) -> Known:
    """Read a file of known findings. Raises BadInput."""
    remedy = "write it with `kvpoll fuzz BACKEND --known FILE --update-known`"
    try:
        known = _decode(path, file_limits.KNOWN_FINDINGS.text(path))
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; {remedy}") from None
    except BadInput:
        raise
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise BadInput(
            f"{path}: not a file of known findings ({error}); fix that, or {remedy}"
        ) from None
    for name in sorted({entry.invariant for entry in known.known} - INVARIANTS.keys()):
        raise BadInput(f"{path}: {name!r} is not an invariant{nearest(name, INVARIANTS)}")
    return known


def _decode(path: Path, text: str) -> Known:
    if not text.strip():
        return Known(FORMATS[-1], [])
    document = json.loads(text)
    # Check the format first: a newer file would otherwise be reported as malformed.
    if isinstance(document, dict) and document.get("kvpoll_known", 1) not in FORMATS:
        raise BadInput(
            f"{path}: has format {document['kvpoll_known']!r}, and this kvpoll reads only 1 and 2"
        )
    return msgspec.convert(document, Known)


def read_known(path: Path) -> list[Cause]:
    """Return the entries of a file of known findings. Raises BadInput."""
    return load_known(path).known


def add_known(
    path: Path, causes: Iterable[Cause], cases: Mapping[str, list[str]] | None = None
) -> None:
    """Add causes and the outcomes of cases to a file, or create it. Raises BadInput."""
    before = load_known(path) if path.exists() else Known(FORMATS[-1], [])
    entries = before.known
    for cause in causes:
        if cause.is_listed and cause not in before.known:
            entries = _with_entry(entries, cause.entry())
    outcomes = list({**before.cases, **(cases or {})}.items())
    text = _encode(entries, dict(outcomes[-CASES_MAX:]))
    try:
        # Replace the file in one step, so that an interruption cannot truncate it.
        temporary = path.resolve().with_name(f"{path.name}.new")
        temporary.write_bytes(encoded_for(path, text.encode()))
        temporary.replace(path.resolve())
    except OSError as error:
        raise BadInput(
            f"{path}: cannot be written: {error.strerror}; choose another path"
        ) from None


def _with_entry(entries: list[Cause], new: Cause) -> list[Cause]:
    """Add an entry unless one covers it. Drop those that it covers, unless they have a note."""
    if any(entry.covers(new) for entry in entries):
        return entries
    kept = [entry for entry in entries if entry.note or not new.covers(entry)]
    return [*kept, new]


def _encode(entries: list[Cause], cases: Mapping[str, list[str]]) -> str:
    """Return the file's JSON, with a line for each entry, so that it can be reviewed and edited."""
    encoded = [json.dumps(msgspec.to_builtins(entry), ensure_ascii=False) for entry in entries]
    lines = ",".join(f"\n  {entry}" for entry in encoded)
    outcomes = json.dumps(cases, sort_keys=True)
    return f'{{"kvpoll_known": {FORMATS[-1]}, "known": [{lines}\n],\n"cases": {outcomes}}}\n'
