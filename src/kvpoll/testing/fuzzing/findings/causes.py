"""Tells the causes of violations apart, and reads and writes the file of known ones."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.trace import Violated
from kvpoll.testing.fuzzing.case import LIBRARY_FAULTS, Case, Data, circumstances, ingredients
from kvpoll.testing.fuzzing.checks.sources import without_line
from kvpoll.testing.fuzzing.checks.tags import FROM_FREED
from kvpoll.testing.fuzzing.playing.player import Run

FORMAT: Final = 1
FILE_BYTES_MAX: Final = 8 << 20
FAMILIES: Final = {
    "bootstrap": "^bootstrap ", "error": "_(fail|partial|late)$", "abort": "(abort|rejects)$", "room": "retry$|^room ",
    "delay": "(slow|block|pause|starve|delay|busy)$", "loss": "(lost|drop|very late|late_start|override)$",
    "crash": "crash$",
}  # fmt: skip
"""Disturbances that often reach the same mistake, as patterns of ingredients."""

_INCIDENTAL: Final = ("no cancelling router", "fault past the timeout", "small pools")

Symptom = tuple[str, str]


class Cause(Data, frozen=True):
    """What the violations with one cause have in common.

    symptom: the violation's text without what varies. needs: the ``ingredients`` and ``circumstances`` of the case.
    logs: the functions of the tested code that logged a warning. note: for the reader of a file.
    """

    invariant: str
    symptom: str
    needs: tuple[str, ...] = ()
    logs: tuple[str, ...] = ()
    note: str = ""

    @property
    def key(self) -> Symptom:
        return self.invariant, self.symptom

    def explains(self, other: Cause) -> bool:
        """Whether the other has this symptom, in a run with at least these ingredients and warnings."""
        return self.key == other.key and {*self.needs} <= {*other.needs} and {*self.logs} <= {*other.logs}

    def resembles(self, other: Cause) -> bool:
        """The same, with any disturbance of each family and any warnings. The other is then probably nothing new."""
        is_alike = self.key == other.key or self.invariant == other.invariant == "S1"
        return is_alike and (self.names_its_place or _families(self.needs) <= _families(other.needs))

    def matches(self, shrunk: Cause) -> bool:
        """``explains`` for a shrunk case, which may reach the same warnings by other disturbances, or the same
        race without the delay that has widened it.
        """
        undelayed = tuple(each for each in self.needs if not re.search(FAMILIES["delay"], each))
        if undelayed == shrunk.needs != () and (self.key, self.logs) == (shrunk.key, shrunk.logs):
            return True
        ours, theirs = (_families(each.needs) - {*FAMILIES, *_INCIDENTAL} for each in (self, shrunk))
        return self.explains(shrunk) or (self.key == shrunk.key and self.logs == shrunk.logs != () and ours <= theirs)

    def is_akin(self, other: Cause, is_shrunk: bool) -> bool:
        """Whether the other probably reaches this mistake in another way. Which page is hit, and how, may vary."""
        ours, theirs = (_families(each.needs) - {*_INCIDENTAL} for each in (self, other))
        has_the_trigger = ours == theirs or (bool(ours) and ours <= theirs and not is_shrunk)
        if self.key == other.key:
            return self.names_its_place or has_the_trigger or self.matches(other)
        is_of_memory = {self.invariant, other.invariant} <= {"S1", "S5"} and self.symptom[0] == other.symptom[0]
        return is_of_memory and has_the_trigger

    def shares_trigger(self, other: Cause) -> bool:
        """Whether both have this symptom after the same disturbances, and differ only by delays or further options."""
        ours, theirs = (_families(each.needs) - {*_INCIDENTAL, "delay"} for each in (self, other))
        is_nested = bool(ours & theirs) and (ours <= theirs or theirs <= ours)
        return self.key == other.key and is_nested and FAMILIES.keys().isdisjoint(ours ^ theirs)

    @property
    def names_its_place(self) -> bool:
        """Whether the symptom has the function, table or transition that is wrong, whatever has led there."""
        is_table = self.invariant == "R1" and "_" in self.symptom and not self.symptom.endswith("_queue")
        return is_table or self.invariant in ("S3", "S4", "S12", "L6") or self.symptom.endswith(FROM_FREED)


@functools.cache
def _families(needs: tuple[str, ...]) -> frozenset[str]:
    return frozenset(next((name for name, form in FAMILIES.items() if re.search(form, each)), each) for each in needs)


def symptoms(violated: Violated) -> list[Symptom]:
    """A leak has one symptom for each table, so that a known leak hides no other. Other violations have one."""
    invariant, side, text = violated.invariant, violated.node[0], without_line(violated.text)
    if invariant == "R1" and (tables := re.findall(r"\d+ in ([^,]+)", text)):
        return [(invariant, f"{side}: {table}") for table in tables]
    if invariant == "S10":
        return [(invariant, re.sub(r"(\): [^\d\[{]{0,60}).*", r"\1", text.partition(": ")[2]).strip())]
    if invariant in ("L1", "L4", "L8", "L10", "S7"):  # the text depends on which rank is first
        return [(invariant, side.strip("R"))]
    if text.endswith(FROM_FREED):
        return [(invariant, f"{side}: {FROM_FREED}")]
    text = re.sub(r"\b([PD])\d(/\w+)*(, \1\d(/\w+)*)*", r"\1", text)
    text = re.split(r" of token | in room | page \d+, ", text)[0] if invariant in ("S1", "S5") else text
    return [(invariant, f"{side}: " + re.sub(r"\d+(\.\d+)?", "N", text)[:120])]


def causes_of(case: Case, run: Run, is_shrunk: bool = False) -> dict[Symptom, Cause]:
    """The causes in one run. An exception is identified by its place alone.

    Of the liveness violations only the ranks that hang count, or else the first, because the others follow. So
    does wrong KV from a late write.

    A fault that never fired is not needed. A leg that the router cancels counts as an abort, unless ``is_shrunk``.
    """
    has, violations = ingredients(case) | circumstances(case), run.violations
    needs = tuple(sorted(has - ({*LIBRARY_FAULTS} - run.fired) | (set() if is_shrunk else run.fired)))
    logs = tuple(sorted(set(map(without_line, run.logged))))
    stuck = [each for name in ("L1", "L4", "L8", "L10") for each in violations if each.invariant == name]
    hanging = [each for each in stuck if "has not ended" in each.text] or stuck[:1]
    overwritten = {each.node for each in violations if each.invariant == "S1"}
    effects = [each for each in stuck if each not in hanging]
    effects += [each for each in violations if each.invariant == "S5" and each.node in overwritten]
    keys = [key for each in violations if each not in effects for key in symptoms(each)]
    return {key: Cause(*key) if key[0] == "S10" else Cause(*key, needs, logs) for key in keys}


class _File(Data, frozen=True):
    kvpoll_known: int
    known: list[Cause]


def read_known(path: Path) -> list[Cause]:
    """The causes in a file of known findings. Raises BadInput."""
    remedy = "write it with `kvpoll fuzz BACKEND --known FILE --update-known`"
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise ValueError(f"it has more than {FILE_BYTES_MAX >> 20} MiB")
        found = json.loads(data) if data.strip() else {"kvpoll_known": FORMAT, "known": []}
        is_readable = not isinstance(found, dict) or found.get("kvpoll_known", FORMAT) == FORMAT
        known = msgspec.convert(found, _File).known if is_readable else None
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; {remedy}") from None
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise BadInput(f"{path}: not a file of known findings ({error}); fix that, or {remedy}") from None
    if known is None:
        raise BadInput(f"{path}: has format {found['kvpoll_known']!r}, and this kvpoll reads only the number {FORMAT}")
    for name in sorted({each.invariant for each in known} - INVARIANTS.keys()):
        raise BadInput(f"{path}: {name!r} is not an invariant{nearest(name, INVARIANTS)}")
    return known


def add_known(path: Path, causes: Iterable[Cause]) -> None:
    """Add causes to a file of known findings, one on each line, or create it. Raises BadInput."""
    known = read_known(path) if path.exists() else []
    for cause in causes:
        known += [cause] * (not any(each.explains(cause) for each in known))
    lines = ",".join("\n  " + json.dumps(msgspec.to_builtins(each), ensure_ascii=False) for each in known)
    try:
        new = path.resolve().with_name(f"{path.name}.new")
        new.write_text(f'{{"kvpoll_known": {FORMAT}, "known": [{lines}\n]}}\n', encoding="utf-8")
        new.replace(path.resolve())
    except OSError as error:
        raise BadInput(f"{path}: cannot be written: {error.strerror}; choose another path") from None
