"""A finding, and its file: a trace whose header also holds the case. ``kvpoll view`` and ``validate`` read it too."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import msgspec

from kvpoll.spec.invariants import INVARIANTS, Bounds
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Violated, encode
from kvpoll.testing.fuzzing.case import Case, describe, ingredients

FORMAT: Final = 1
HEADER_BYTES_MAX: Final = 1 << 20

Symptom = tuple[str, str]


def symptom(violated: Violated) -> Symptom:
    """The invariant, and what its violations have in common if they have one cause: the text without the numbers."""
    text = re.sub(r"\b([PD])0(/\w+)*(, \1[0](/\w+)*)*", r"\1", f"{violated.node}: {violated.text}")
    if violated.invariant in ("L4", "L8"):  # the cause that the client is told depends on which side fails first
        text = ""
    return violated.invariant, re.sub(r"\d+(\.\d+)?", "N", text)[:120]


@dataclass
class Finding:
    """A case that violates invariants.

    violations: the first of each invariant. is_shrunk: False if the time ran out first. seen: how many generated cases
    had one of its symptoms and all of its ingredients. found_s, found_cpu_s: what the search had used when it was
    shrunk. invariants, bounds: what the events were checked with.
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

    @property
    def broken(self) -> list[str]:
        """The ids of the violated invariants."""
        return [violated.invariant for violated in self.violations]

    @property
    def name(self) -> str:
        """The invariants and ingredients, for a file name."""
        return re.sub(r"[ _]", "-", "-".join([*sorted(self.broken), *sorted(ingredients(self.case))]))

    def __repr__(self) -> str:
        topology, *steps = describe(self.case)
        lines = [
            f"{each.invariant} {INVARIANTS[each.invariant].name}, {each.node}: {each.text}" for each in self.violations
        ]
        lines.append(f"  {topology}{'' if self.is_shrunk else ' (not fully shrunk)'}")
        numbered = [f"  {number}. {step}" for number, step in enumerate(steps, 1)]
        return "\n".join([*lines, *(numbered or ["  no steps: the probe requests are enough"])])

    def summary(self) -> dict[str, Any]:
        """Everything but the events, as data for JSON."""
        shown = ("case", "violations", "is_shrunk", "seen", "found_s", "found_cpu_s")
        return {name: msgspec.to_builtins(getattr(self, name)) for name in shown}

    def save(self, path: Path, backend: str = "") -> None:
        """Write the file. backend: a note for the reader; replaying never loads it."""
        header = {
            "kvpoll_trace": 1,
            "kvpoll_fuzz": FORMAT,
            "case": msgspec.to_builtins(self.case),
            "backend": backend,
            "title": "; ".join(describe(self.case)),
            "steps": "news",
            "invariants": self.invariants,
            "bounds": self.bounds._asdict(),
        }
        lines = [json.dumps(header), *map(encode, self.events)]
        path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def read_case(path: Path) -> Case:
    """The case in a finding's file. Raises BadInput."""
    try:
        return msgspec.convert(_header(path)["case"], Case)
    except msgspec.ValidationError as error:
        raise BadInput(f"{path}: invalid case: {str(error).replace('`$', '`case')}") from None


def checked_in(path: Path) -> list[str]:
    """The invariants that were checked when a finding was saved; none for a hand-written file. Raises BadInput."""
    names = _header(path).get("invariants")
    return list(map(str, names)) if isinstance(names, list) else []


def _header(path: Path) -> dict[str, Any]:
    """The header of a finding's file, which may span several lines. The events are not read."""
    try:
        with path.open("rb") as file:
            data = file.read(HEADER_BYTES_MAX)
        header, _ = json.JSONDecoder().raw_decode(data.decode(json.detect_encoding(data), "replace").lstrip())
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}") from None
    except (ValueError, RecursionError) as error:
        raise BadInput(f"{path}: does not start with a JSON object ({error}); give a file of `kvpoll fuzz`") from None
    if not isinstance(header, dict) or not header.keys() >= {"kvpoll_fuzz", "case"}:
        raise BadInput(f'{path}: the header needs "kvpoll_fuzz" and "case"; give a file of `kvpoll fuzz`')
    if header["kvpoll_fuzz"] != FORMAT:
        raise BadInput(f"{path}: has format {header['kvpoll_fuzz']!r}, and this kvpoll reads only the number {FORMAT}")
    return header
