"""Tells the causes of violations apart.

A cause is identified by the first rule that a request breaks, its side, and the connector's own
code. Where that does not name the mistake, as with wrong KV, what the case needs to show it counts
too.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Set
from typing import Final

from kvpoll.fuzzing.case import (
    ARMED_FAULTS,
    Case,
    Data,
    Request,
    circumstances,
    faults_with,
    ingredients,
)
from kvpoll.fuzzing.checks.calls import STORE
from kvpoll.fuzzing.checks.sources import without_line
from kvpoll.fuzzing.findings.symptoms import (
    SENT_FROM_FREED,
    Symptom,
    broken_rule,
    queue_key,
    symptoms,
)
from kvpoll.fuzzing.playing.player import Run
from kvpoll.moved import forward
from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness, safety
from kvpoll.spec.trace import Violated


def any_of(trait: str, *others: str) -> str:
    """Return a pattern for the faults that have a trait, and for these other ingredients."""
    return f"({'|'.join((*faults_with(trait), *others))})"


FAMILIES: Final = {
    "bootstrap": "^bootstrap ",
    "error": any_of("errs") + "$",
    "abort": "(abort|rejects)$",
    "delay": any_of("delays", "delay") + "$",
    "loss": any_of("loses", "lost", "very late", "override") + "$",
    "repeat": "retry$|^room ",
    "crash": any_of("kills") + "$",
    "command": any_of("command", "reset") + "$",
}
"""Disturbances that often reach the same mistake, as patterns of ingredients."""

DISTURBED, FAILED, SEVERAL = "a disturbance", "a failed request", "several requests"
_INCIDENTAL: Final = ("no cancelling router", "fault past the timeout", "small pools", SEVERAL)
_TIMING: Final = re.compile(
    r"(async_scheduling|chunks|priorities|polling_interval|no_streaming|.*logprobs|stream|"
    r"stop_token|second .*|tp 4)$"
)
"""What changes the timing of a case, and so helps a race to show without being its cause."""

_CACHING: Final = re.compile("prefix_cache|shared prefix")
_SIZES: Final = re.compile("(prefill|decode) [tp]p")
_LENGTHS: Final = re.compile(r"prompt just .*|whole pages")
_GEOMETRY: Final = re.compile(
    rf"{_LENGTHS.pattern}|shared prefix|page_size_1|\w+_window_pool|(small|tiny)_cache"
)
"""What moves the boundaries of pages and pools. Where two features do not work together, many such
sizes show it.
"""

_DETAILS: Final = re.compile(
    r"\w+ (?=brought a cleared room|moved the room)|(?<= landed on ).*|, the request runs on.*"
)
"""The parts of a symptom that vary for one mistake: how a status was observed, which pool a late
write has hit, and what became of a request whose pages went to the wrong rank.
"""

SEVERE: Final = ("S1", "S5", "S7", "S10", "S12")


class Cause(Data, frozen=True):
    """What the violations with one cause have in common.

    symptom: its key, as ``symptoms`` makes it. needs: the ``ingredients`` and
    ``circumstances`` of the case.
    logs: the functions of the tested code that logged a warning. note: for the reader of a file.
    code: the connector's function that is responsible, or the queue in which a request hangs, if
    one is known. It is None in an entry of the first format.
    follows: an earlier violation of the run has probably led to it.
    """

    invariant: str
    symptom: str
    needs: tuple[str, ...] = ()
    logs: tuple[str, ...] = ()
    note: str = ""
    code: str | None = None
    follows: bool = False

    @property
    def key(self) -> Symptom:
        return self.invariant, self.symptom

    @property
    def side(self) -> str:
        """The label with which the symptom begins."""
        return self.symptom.partition(":")[0]

    def is_same(self, other: Cause) -> bool:
        """Whether the other has this rule, side and code."""
        ours, theirs = ((each.invariant, _gist(each.symptom)) for each in (self, other))
        return ours == theirs and self.code in (None, other.code)

    def explains(self, other: Cause) -> bool:
        """Whether the other is the same, in a run with at least these ingredients and warnings."""
        if self.invariant == "S10":  # one case of an exception is enough
            return self.matches(other)
        return (
            self.is_same(other)
            and {*self.needs} <= {*other.needs}
            and {*self.logs} <= {*other.logs}
        )

    def matches(self, other: Cause) -> bool:
        """Whether the other is the same, in a run that has what this one's entry in a file of known
        findings needs.
        """
        return self.entry().covers(other)

    def covers(self, other: Cause) -> bool:
        """``matches`` for a cause that is an entry already."""
        has = {*other.needs, *_families(other.needs)}
        has |= {DISTURBED} if has & FAMILIES.keys() else set()
        # a peer sees silence
        has |= {"delay", "loss"} if "loss" in has or "fault past the timeout" in has else set()
        # which fails other requests too
        is_outage = self.invariant == "L4" and other.invariant in ("L8", "L10")
        return (is_outage or self.is_same(other)) and {*self.needs} <= has

    def entry(self) -> Cause:
        """This cause of a shrunk case, without the details in which another seed's case would
        differ.
        """
        needs = _families(self.needs) - {*_INCIDENTAL}
        faults = needs & FAMILIES.keys()
        # drafts take from a step's token budget, and so only move the ends of the chunks
        if "chunks" in needs:
            needs -= {"speculation"}
        if faults and self.names_its_code:
            needs = needs & {FAILED} | {DISTURBED}
        elif faults or SEVERAL in self.needs or self.names_its_code:
            needs -= {"delay"} if len(faults) > 1 else set()
            for details in (_LENGTHS, _TIMING, _CACHING, *[_SIZES] * bool(faults)):
                needs = frozenset(each for each in needs if not details.match(each)) or needs
        if len(features := frozenset(each for each in needs if not _GEOMETRY.match(each))) > 1:
            needs = features
        return Cause(
            self.invariant, self.symptom, tuple(sorted(needs)), note=self.note, code=self.code
        )

    def _is_reached_by(self, shrunk: Cause) -> bool:
        """``explains`` for a shrunk case, which may reach the same warnings by other disturbances,
        or the same race without the delay that has widened it.
        """
        undelayed = tuple(each for each in self.needs if not re.search(FAMILIES["delay"], each))
        if undelayed == shrunk.needs != () and (self.key, self.logs) == (shrunk.key, shrunk.logs):
            return True
        ours, theirs = (
            _families(each.needs) - {*FAMILIES, *_INCIDENTAL} for each in (self, shrunk)
        )
        return self.explains(shrunk) or (
            self.key == shrunk.key and self.logs == shrunk.logs != () and ours <= theirs
        )

    def is_akin(self, other: Cause, is_shrunk: bool) -> bool:
        """Whether the other probably reaches this mistake in another way. Which page is hit, and
        how, may vary.
        """
        ours, theirs = (_families(each.needs) - {*_INCIDENTAL} for each in (self, other))
        has_the_trigger = ours == theirs or (bool(ours) and ours <= theirs and not is_shrunk)
        if self.key == other.key:
            return self.is_same(other) and (
                self.names_its_place or has_the_trigger or self._is_reached_by(other)
            )
        is_of_memory = {self.invariant, other.invariant} <= {"S1", "S5"}
        return is_of_memory and self.side == other.side and has_the_trigger

    def shares_trigger(self, other: Cause) -> bool:
        """Whether both have this symptom after the same disturbances, and differ only by delays or
        further options.
        """
        ours, theirs = (_families(each.needs) - {*_INCIDENTAL, "delay"} for each in (self, other))
        is_nested = bool(ours & theirs) and (ours <= theirs or theirs <= ours)
        return self.is_same(other) and is_nested and FAMILIES.keys().isdisjoint(ours ^ theirs)

    @property
    def names_its_code(self) -> bool:
        """Whether it is identified without its trigger. A late write names its call, and L2 the
        failure's stage.
        """
        return (
            bool(self.code)
            or self.invariant in ("S1", "L2")
            or (self.names_its_place and self.invariant != "S5")
        )

    @property
    def is_listed(self) -> bool:
        """Whether a file of known findings gets an entry for it. In another case, it may be the
        first broken rule.
        """
        return not self.follows or self.names_its_code

    @property
    def names_its_place(self) -> bool:
        """Whether the symptom has the function, table or transition that is wrong, whatever has led
        there.
        """
        is_table = (
            self.invariant == "R1" and "_" in self.symptom and not self.symptom.endswith("_queue")
        )
        is_raised = self.invariant == "S10" and self.code != ""
        return (
            is_table
            or is_raised
            or self.invariant in ("S3", "S4", "S6", "S12", "L6")
            or SENT_FROM_FREED in self.symptom
        )


@functools.cache
def _gist(symptom: str) -> str:
    """A symptom without its details. An entry that was pasted from a web page may have other
    spaces.
    """
    return _DETAILS.sub("", " ".join(symptom.split()))


@functools.cache
def _families(needs: tuple[str, ...]) -> frozenset[str]:
    return frozenset(
        next((name for name, form in FAMILIES.items() if re.search(form, each)), each)
        for each in needs
    )


def causes_of(case: Case, run: Run, is_shrunk: bool = False) -> dict[Symptom, Cause]:
    """The causes in one run.

    Of the liveness violations only the ranks that hang count, or else the first, because the others
    follow. So does wrong KV from a late write, and an engine's exception after its connector has
    broken the contract.

    A fault that never fired is not needed. A leg that the router cancels counts as an abort, unless
    ``is_shrunk``.
    """
    has, violations = ingredients(case) | circumstances(case), run.violations
    needs = has - ({*ARMED_FAULTS} - run.fired) | (set() if is_shrunk else run.fired)
    needs |= {f"{call} call" for call in run.evidence.hit_calls.values()}
    needs |= {SEVERAL} if sum(isinstance(step, Request) for step in case.steps) > 1 else set()
    if any(isinstance(each, trace.Stepped) and each.cause == "rejected" for each in run.events):
        needs |= {"a scheduler rejects"}  # also a prompt that is too long for a small pool
    logs = tuple(sorted(set(map(without_line, run.logged))))
    stuck = [
        each for name in ("L1", "L4", "L8", "L10") for each in violations if each.invariant == name
    ]
    hanging = [each for each in stuck if isinstance(each.evidence, liveness.StillOpen)] or stuck[:1]
    overwritten = {each.node for each in violations if each.invariant == "S1"}
    misled = {trace.engine_of(each.node) for each in violations if broken_rule(each)}
    effects = [each for each in stuck if each not in hanging]
    effects += [each for each in violations if each.invariant == "S5" and each.node in overwritten]
    crashes = [
        each
        for each in violations
        if each.invariant == "S10" and not each.pair and not code_of(each, run)
    ]
    effects += [each for each in crashes if trace.engine_of(each.node) in misled]
    counted, found = [each for each in violations if each not in effects], dict[Symptom, Cause]()
    for index, violated in enumerate(counted):
        for key in symptoms(violated):
            left = run.evidence.left.get((violated.node, key[1].partition(": ")[2]), frozenset())
            follows = _follows(
                violated, {violated.pair[0]} if violated.pair else left, counted[:index]
            )
            # the engine has got the status of another request in the same room
            if violated in crashes:
                follows |= any(
                    (each.invariant, each.node) == ("S12", violated.node)
                    for each in counted[:index]
                )
            if key not in found or (found[key].follows and not follows):
                own = needs | ({FAILED} if left and left.isdisjoint(_served(run)) else set())
                code = without_line(code_of(violated, run))
                found[key] = Cause(*key, tuple(sorted(own)), logs, code=code, follows=follows)
    return found


def code_of(violated: Violated, run: Run) -> str:
    """The place in the connector that has broken a rule, raised an exception, or stored the status
    in question.

    Before the handshake a side has nobody to notify, so which function has failed the request is
    only the trigger.
    """
    seen = violated.evidence
    if isinstance(seen, liveness.StillQueued):
        return queue_key(seen)
    if violated.invariant == "L2" and not isinstance(seen, liveness.NotNotifiedAfterHandshake):
        return ""
    if rule := broken_rule(violated):
        return run.evidence.blamed.get((violated.node, rule), "")
    if isinstance(seen, safety.LoopEnded):
        return next((each.code for each in run.evidence.raised if seen.cause.endswith(each)), "")
    if violated.invariant not in ("S3", "S4", "L2") or not violated.pair:
        return ""
    stores = [each for each in run.events if isinstance(each, trace.Called) and each.call == STORE]
    stores = [each for each in stores if each.pair == violated.pair and each.t <= violated.t]
    if violated.invariant == "L2":  # the failure of which the other side has not been told
        return next((each.code for each in stores if each.result == "Failed"), "")
    return next((each.code for each in reversed(stores) if each.node == violated.node), "")


def _follows(violated: Violated, rooms: Set[int], earlier: list[Violated]) -> bool:
    """Whether each of these rooms has broken a rule before. A mild violation never accounts for a
    severe one.
    """
    if violated.invariant in SEVERE:
        earlier = [each for each in earlier if each.invariant in SEVERE]
    elif any(each.invariant == "S10" for each in earlier):
        return True
    elif violated.invariant == "L1" and any(each.invariant == "L1" for each in earlier):
        return True  # it may wait for the pages of the first
    return bool(rooms) and rooms <= {each.pair[0] for each in earlier if each.pair}


def _served(run: Run) -> set[int]:
    """The rooms whose requests have all succeeded undisturbed."""
    results = [each for each in run.events if isinstance(each, trace.Resulted | trace.GivenUp)]
    return {each.pair[0] for each in results} - {
        each.pair[0] for each in results if not getattr(each, "ok", False)
    }


__getattr__ = forward(__name__)
