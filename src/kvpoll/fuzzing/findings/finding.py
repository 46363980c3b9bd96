"""A finding, and its file: a trace whose header also holds the case. ``kvpoll view`` and
``validate`` read it too.
"""

from __future__ import annotations

import json
import re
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
from kvpoll.spec.invariants import INVARIANTS, Bounds
from kvpoll.spec.limit_scale import how_to_raise
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WITH_CALLS, FaultBegan, Violated, encode

FORMATS: Final = (1, 2, 3, 4, 5, 6)
"""The second adds the set-up, the second engine, lengths, routes, retries and the faults of the
transfer library. The third adds the connector's calls, tracebacks, the engines' flags, request
fields, and the cases of cache connectors. The fourth adds faults at startup, HiCache and further
models. The fifth adds faults of any library call, and further options. The sixth adds held threads.
"""

LOGS_SHOWN: Final = 4


@dataclass
class Finding:
    """A case that violates invariants.

    violations: the first of each invariant and symptom. is_shrunk: False if the time ran out first.
    seen: how many generated cases had one of its symptoms and all of its ingredients.
    found_s, found_cpu_s: what the search had used when it was shrunk.
    invariants, bounds: what the events were checked with. is_repeatable: False if it showed only
    once.
    tested: the code and its release. logged: the first warning from each of its source lines.
    causes: what a file of known findings holds for it. variants: other shrunk cases that probably
    have the same cause. held_before: a known entry fits it, but its case held when their file was
    written.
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
        """Whether the first violation is that of a preempted request. A full pool and several
        commands preempt.
        """
        return any(
            each.pair and each.pair[0] in self.evidence.preempted for each in self.violations[:1]
        )

    @property
    def name(self) -> str:
        """The invariants and ingredients, for a file name."""
        return re.sub(
            r"[ _]", "-", "-".join([*sorted(self.broken), *sorted(ingredients(self.case))])
        )[:160]

    def __repr__(self) -> str:
        topology, *steps = describe(self.case)
        lines = [
            f"{each.invariant} {INVARIANTS[each.invariant].name}, {each.node}: {each.text}"
            for each in self.violations
        ]
        remark = (
            ""
            if self.is_shrunk
            else " (not fully shrunk)"
            if self.is_repeatable
            else " (did not repeat)"
        )
        remark = (
            " (this case held when the known findings were written)" if self.held_before else remark
        )
        lines += [
            f"  the rule is broken by {code}"
            for code in dict.fromkeys(self.evidence.blamed.values())
        ]
        if self.evidence.delivery:
            lines.append(f"  {self.evidence.delivery}")
        if self.intended:
            lines.append(f"  intended: {self.intended}")
        lines.append(f"  {topology}{remark}")
        logged = [
            f"  logged in {where} by {text}"
            for where, text in list(self.logged.items())[:LOGS_SHOWN]
        ]
        numbered = [f"  {number}. {step}" for number, step in enumerate(steps, 1)]
        return "\n".join(
            [*lines, *(numbered or ["  no steps: the probe requests are enough"]), *logged]
        )

    def summary(self) -> dict[str, Any]:
        """Everything but the events, as data for JSON."""
        shown = (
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
        return {name: msgspec.to_builtins(getattr(self, name)) for name in shown}

    def save(self, path: Path, backend: str = "") -> None:
        """Write the file. backend: a note for the reader; replaying never loads it."""
        header = {
            "kvpoll_trace": WITH_CALLS,
            "kvpoll_fuzz": FORMATS[-1],
            "case": msgspec.to_builtins(self.case),
            "backend": backend,
            "tested": self.tested,
            "logged": dict(list(self.logged.items())[:LOGS_SHOWN]),
            "commands": self.evidence.commands,
            "tracebacks": [each.traceback for each in self.evidence.raised[:LOGS_SHOWN]],
            "leaked_rooms": sorted(set[int]().union(*self.evidence.left.values())),
            "title": "; ".join(describe(self.case)),
            "steps": "news",
            "invariants": self.invariants,
            "bounds": self.bounds._asdict(),
        }
        lines = [json.dumps(header), *map(encode, self.events)]
        path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def finding_of(driver: type[Cluster], case: Case, run: Run) -> Finding:
    """A run, with what is needed to check it again."""
    first, found = dict[str | Symptom, Violated](), causes_of(case, run, is_shrunk=True)
    for violated in sorted(
        run.violations, key=lambda each: found.keys().isdisjoint(symptoms(each))
    ):
        first.setdefault(violated.invariant, violated)
        if violated.invariant == "S10" and not violated.pair:
            first.setdefault("crash", violated)
        for key in found.keys() & symptoms(violated):
            first.setdefault(key, violated)
    violations, causes = (
        [each for each in run.violations if id(each) in map(id, first.values())],
        tuple(found.values()),
    )
    about: dict[str, Any] = {
        "tested": driver.title,
        "logged": run.logged,
        "causes": causes,
        "evidence": run.evidence,
    }
    return Finding(
        case, violations, run.events, driver.invariants, bounds_of(case, driver), **about
    )


def read_case(path: Path) -> Case:
    """The case in a finding's file. Raises BadInput."""
    try:
        return msgspec.convert(_header(path)["case"], Case)
    except msgspec.ValidationError as error:
        raise BadInput(f"{path}: invalid case: {str(error).replace('`$', '`case')}") from None


def checked_in(path: Path) -> list[str]:
    """The invariants that were checked when a finding was saved; none for a hand-written file.
    Raises BadInput.
    """
    names = _header(path).get("invariants")
    return list(map(str, names)) if isinstance(names, list) else []


def _header(path: Path) -> dict[str, Any]:
    """The header of a finding's file, which may span several lines. The events are not read."""
    size_max = file_limits.FINDING_HEADER.size_max
    data = b""
    try:
        with path.open("rb") as file:
            data = file.read(size_max)
        header, _ = json.JSONDecoder().raw_decode(
            data.decode(json.detect_encoding(data), "replace").lstrip()
        )
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        remedy = "give a file of `kvpoll fuzz`"
        if len(data) == size_max:
            remedy += f", or {how_to_raise()}"
        raise BadInput(
            f"{path}: does not start with a JSON object of at most "
            f"{size_max // file_limits.MIB} MiB ({error}); {remedy}"
        ) from None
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
