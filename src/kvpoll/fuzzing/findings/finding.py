"""A finding, and its file.

The file is a trace whose header also holds the case, so ``kvpoll view`` and ``validate`` read it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Set
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from kvpoll.fuzzing.case import ARMED_FAULTS, Case, Fault, describe, ingredients
from kvpoll.fuzzing.checks.evidence import Evidence
from kvpoll.fuzzing.findings.causes import Cause, causes_of
from kvpoll.fuzzing.findings.intended import intent_of
from kvpoll.fuzzing.findings.outcomes import Outcome, outcomes_in
from kvpoll.fuzzing.findings.symptoms import Symptom, symptoms
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.player import Run, bounds_of
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import decoded, encoded_for, reading
from kvpoll.spec.invariants import INVARIANTS, Bounds
from kvpoll.spec.limit_scale import how_to_raise
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WITH_CALLS, FaultBegan, Violated, encode

FORMATS: Final = (1, 2, 3, 4, 5, 6)
"""The formats of the file. Each adds to the one before:

2. the set-up, the second engine, lengths, routes, retries and the faults of the transfer library.
3. the connector's calls, tracebacks, the engines' flags, request fields, and the cases of caches.
4. faults at startup, HiCache and further models.
5. faults of any library call, and further options.
6. held threads.
"""

NON_ASCII: Final = bytes(range(0x80, 0x100))

LOGS_SHOWN: Final = 4
NAME_CHARS_MAX: Final = 160

SUMMARY_KEYS: Final = (
    "case",
    "violations",
    "is_shrunk",
    "seen",
    "found_s",
    "found_cpu_s",
    "is_repeatable",
    "tested",
    "logged",
    "held_before",
    "requests",
    "intended",
)
"""The attributes of a finding that ``--json`` shows."""


@dataclass
class Finding:
    """A case that violates invariants.

    * violations: the first of each invariant and symptom.
    * invariants, bounds: what the events were checked with.
    * is_shrunk: False if the time ran out first.
    * seen: how many generated cases had one of its symptoms and all of its ingredients.
    * found_s, found_cpu_s: the time that the search had used when it was shrunk.
    * is_repeatable: False if it showed only once.
    * tested: the tested code and its release.
    * logged: the first warning from each source line of that code.
    * causes: what a file of known findings holds for it.
    * variants: other shrunk cases that probably have the same cause.
    * held_before: a known entry fits it, but its case held when that file was written.
    """

    case: Case
    violations: list[Violated]
    events: list[Any] = field(repr=False)
    invariants: tuple[str, ...] = field(repr=False)
    bounds: Bounds = field(repr=False)
    is_shrunk: bool = True
    seen: int = 1
    found_s: float = 0.0
    found_cpu_s: float = 0.0
    is_repeatable: bool = True
    tested: str = ""
    logged: dict[str, str] = field(default_factory=dict)
    causes: tuple[Cause, ...] = ()
    variants: list[Finding] = field(default_factory=list)
    held_before: bool = False
    evidence: Evidence = field(default_factory=Evidence, repr=False)

    @property
    def broken(self) -> list[str]:
        """The ids of the violated invariants."""
        return list(dict.fromkeys(violated.invariant for violated in self.violations))

    @property
    def intended(self) -> str:
        """Why the engine does this on purpose. Empty unless that holds for all of its causes."""
        reasons = [intent_of(cause) for cause in self.causes]
        if self.held_before or not all(reasons):
            return ""
        return "; ".join(dict.fromkeys(reasons))

    @property
    def requests(self) -> list[Outcome]:
        """What became of each request, including the probes."""
        return outcomes_in(self.events)

    @property
    def unfired(self) -> list[str]:
        """The kinds of the case's faults that waited for a library call, and never met one."""
        began = {event.kind for event in self.events if isinstance(event, FaultBegan)}
        faults = [step for step in self.case.steps if isinstance(step, Fault)]
        return sorted({fault.name for fault in faults if fault.kind in ARMED_FAULTS} - began)

    @property
    def follows_preemption(self) -> bool:
        """Whether the first violation is of a request that a full pool or a command preempted."""
        if not self.violations:
            return False
        pair = self.violations[0].pair
        return pair is not None and pair[0] in self.evidence.preempted

    @property
    def name(self) -> str:
        """The invariants and ingredients, for a file name."""
        words = [*sorted(self.broken), *sorted(ingredients(self.case))]
        return re.sub(r"[ _]", "-", "-".join(words))[:NAME_CHARS_MAX]

    def __repr__(self) -> str:
        topology, *steps = describe(self.case)
        lines = []
        for violated in self.violations:
            invariant = f"{violated.invariant} {INVARIANTS[violated.invariant].name}"
            lines.append(f"{invariant}, {violated.node}: {violated.text}")
        for code in dict.fromkeys(self.evidence.blamed.values()):
            lines.append(f"  the rule is broken by {code}")
        if self.evidence.delivery:
            lines.append(f"  {self.evidence.delivery}")
        if self.intended:
            lines.append(f"  intended: {self.intended}")
        lines.append(f"  {topology}{self._caveat()}")
        lines += [f"  {number}. {step}" for number, step in enumerate(steps, 1)]
        if not steps:
            lines.append("  no steps: the probe requests are enough")
        lines += [f"  logged in {place} by {text}" for place, text in self._first_logs().items()]
        return "\n".join(lines)

    def _caveat(self) -> str:
        if self.held_before:
            return " (this case held when the known findings were written)"
        if self.is_shrunk:
            return ""
        return " (not fully shrunk)" if self.is_repeatable else " (did not repeat)"

    def _first_logs(self) -> dict[str, str]:
        return dict(list(self.logged.items())[:LOGS_SHOWN])

    def summary(self) -> dict[str, Any]:
        """Return everything but the events, as data for JSON."""
        return {name: msgspec.to_builtins(getattr(self, name)) for name in SUMMARY_KEYS}

    def save(self, path: Path, backend: str = "") -> None:
        """Write the file. backend: a note for the reader; replaying never loads it."""
        header = {
            "kvpoll_trace": WITH_CALLS,
            "kvpoll_fuzz": FORMATS[-1],
            "case": msgspec.to_builtins(self.case),
            "backend": backend,
            "tested": self.tested,
            "logged": self._first_logs(),
            "commands": self.evidence.commands,
            "tracebacks": [error.traceback for error in self.evidence.raised[:LOGS_SHOWN]],
            "leaked_rooms": sorted(set[int]().union(*self.evidence.left.values())),
            "title": "; ".join(describe(self.case)),
            "steps": "news",
            "invariants": self.invariants,
            "bounds": self.bounds._asdict(),
        }
        lines = [json.dumps(header), *map(encode, self.events)]
        text = "\n".join(lines) + "\n"
        path.write_bytes(encoded_for(path, text.encode()))


def finding_of(driver: type[Cluster], case: Case, run: Run) -> Finding:
    """Return a run as a finding, with what is needed to check it again."""
    causes = causes_of(case, run, is_shrunk=True)
    return Finding(
        case=case,
        violations=_representatives(run.violations, causes.keys()),
        events=run.events,
        invariants=driver.invariants,
        bounds=bounds_of(case, driver),
        tested=driver.title,
        logged=run.logged,
        causes=tuple(causes.values()),
        evidence=run.evidence,
    )


def _representatives(violations: list[Violated], causes: Set[Symptom]) -> list[Violated]:
    """Return one violation for each invariant, one for each cause, and one crash, in order."""
    chosen: dict[str | Symptom, Violated] = {}
    # A violation that has a cause is preferred to one that is only an effect.
    causes_first = sorted(violations, key=lambda violated: causes.isdisjoint(symptoms(violated)))
    for violated in causes_first:
        chosen.setdefault(violated.invariant, violated)
        if violated.invariant == "S10" and not violated.pair:
            chosen.setdefault("crash", violated)
        for key in symptoms(violated):
            if key in causes:
                chosen.setdefault(key, violated)
    chosen_ids = {id(violated) for violated in chosen.values()}
    return [violated for violated in violations if id(violated) in chosen_ids]


def read_case(path: Path) -> Case:
    """Return the case in a finding's file. Raises BadInput."""
    try:
        return msgspec.convert(_read_header(path)["case"], Case)
    except msgspec.ValidationError as error:
        # msgspec calls the root of the value "$".
        raise BadInput(f"{path}: invalid case: {str(error).replace('`$', '`case')}") from None


def checked_in(path: Path) -> list[str]:
    """Return the invariants that a saved finding was checked with. Raises BadInput.

    A hand-written file has none.
    """
    names = _read_header(path).get("invariants")
    return [str(name) for name in names] if isinstance(names, list) else []


def _read_header(path: Path) -> dict[str, Any]:
    header = _read_first_value(path)
    if not isinstance(header, dict) or not header.keys() >= {"kvpoll_fuzz", "case"}:
        raise BadInput(
            f'{path}: the header needs "kvpoll_fuzz" and "case"; give a file of `kvpoll fuzz`'
        )
    if header["kvpoll_fuzz"] not in FORMATS:
        raise BadInput(
            f"{path}: has format {header['kvpoll_fuzz']!r}, "
            f"and this kvpoll reads only 1 to {FORMATS[-1]}"
        )
    return header


def _read_first_value(path: Path) -> object:
    """Return the first JSON value of a file, which may span several lines. The rest is ignored."""
    size_max = file_limits.FINDING_HEADER.size_max
    data = b""
    try:
        with reading(path) as file:
            data = file.read(size_max)
        # The limit may have cut a character of an event in two.
        text = decoded(data.rstrip(NON_ASCII), path)
        value, _ = json.JSONDecoder().raw_decode(text.lstrip())
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}") from None
    except BadInput:
        raise
    except (ValueError, RecursionError) as error:
        remedy = "give a file of `kvpoll fuzz`"
        if len(data) == size_max:
            remedy += f", or {how_to_raise()}"
        raise BadInput(
            f"{path}: does not start with a JSON object of at most "
            f"{size_max // file_limits.MIB} MiB ({error}); {remedy}"
        ) from None
    return value
