"""Tells the causes of violations apart.

A cause is identified by the first rule that a request breaks, its side, and the connector's own
code. Where that does not name the mistake, as with wrong KV, what the case needs to show it counts
too: its *needs*.

Files of known findings store causes, so a change of these rules changes which findings they match.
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
from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness, safety
from kvpoll.spec.invariants.catalogue import Severity, with_severity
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

DISTURBED: Final = "a disturbance"
"""In an entry of a file, this need is met by any of the ``FAMILIES``."""

FAILED: Final = "a failed request"
SEVERAL: Final = "several requests"
PAST_TIMEOUT: Final = "fault past the timeout"

_INCIDENTAL: Final = frozenset({"no cancelling router", PAST_TIMEOUT, "small pools", SEVERAL})
"""The needs that one shrunk case of a mistake may have, and another not."""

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
"""What moves the boundaries of pages and pools.

Where two features do not work together, many such sizes show it.
"""

_DETAILS: Final = re.compile(
    r"\w+ (?=brought a cleared room|moved the room)|(?<= landed on ).*|, the request runs on.*"
)
"""The parts of a symptom's key that vary for one mistake.

They are how a status was observed, which pool a late write has hit, and what became of a request
whose pages went to the wrong rank.
"""

WORST: Final = (Severity.WRONG_KV, Severity.LATE_WRITE, Severity.CRASH, Severity.DIVERGENCE)

SEVERE: Final = (*with_severity(*WORST), "S12")
"""The worst, and two requests in one room, which can cause any of them."""

_OF_MEMORY: Final = frozenset(with_severity(Severity.WRONG_KV, Severity.LATE_WRITE))
"""A late write and wrong KV. One mistake may show as either."""

_OF_PROGRESS: Final = ("L1", "L4", "L8", "L10")
"""A request hangs or fails. One mistake often violates several, of which the first says most."""

_NAMING_A_PLACE: Final = ("S3", "S4", "S6", "S12", "L6")
"""Their symptoms have the transition or the function that is wrong."""


class Cause(Data, frozen=True):
    """What the violations with one cause have in common.

    * symptom: its key, as ``symptoms`` makes it.
    * needs: the ``ingredients`` and ``circumstances`` of the case.
    * logs: the functions of the tested code that have logged a warning.
    * note: for the reader of a file.
    * code: the connector's function that is responsible, or the queue in which a request hangs.
      It is "" if neither is known, and None in an entry of the first format.
    * follows: an earlier violation of the run has probably led to it.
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

    @property
    def names_its_place(self) -> bool:
        """Whether the symptom has the function, table or transition that is wrong."""
        if self.invariant in _NAMING_A_PLACE or SENT_FROM_FREED in self.symptom:
            return True
        if self.invariant == "R1":
            # The name of an attribute, other than one of the scheduler's queues.
            return "_" in self.symptom and not self.symptom.endswith("_queue")
        return self.invariant == "S10" and self.code != ""

    @property
    def names_its_code(self) -> bool:
        """Whether it is identified without its trigger."""
        # A late write (S1) names its call, and a missing notification (L2) the failure's stage.
        if self.code or self.invariant in ("S1", "L2"):
            return True
        return self.names_its_place and self.invariant != "S5"

    @property
    def is_listed(self) -> bool:
        """Whether a file of known findings gets an entry for it.

        One that only follows gets an entry if it names its code: in another case, it may be the
        first broken rule.
        """
        return not self.follows or self.names_its_code

    def is_same(self, other: Cause) -> bool:
        """Return whether the other has this rule, side and code."""
        return (
            self.invariant == other.invariant
            and _without_details(self.symptom) == _without_details(other.symptom)
            and self.code in (None, other.code)
        )

    # -- in a file of known findings

    def entry(self) -> Cause:
        """Return this cause without the details in which another seed's shrunk case may differ."""
        needs = self._essential_needs()
        if "chunks" in needs:
            # Drafts take from a step's token budget, and so only move the ends of the chunks.
            needs -= {"speculation"}
        disturbances = needs.intersection(FAMILIES)
        if disturbances and self.names_its_code:
            needs = (needs & {FAILED}) | {DISTURBED}
        elif disturbances or SEVERAL in self.needs or self.names_its_code:
            needs = _without_race_details(needs)
        features = _dropping(_GEOMETRY, needs)
        if len(features) > 1:
            needs = features
        return Cause(
            self.invariant, self.symptom, tuple(sorted(needs)), note=self.note, code=self.code
        )

    def matches(self, other: Cause) -> bool:
        """Return whether this cause's ``entry`` covers the other."""
        return self.entry().covers(other)

    def covers(self, other: Cause) -> bool:
        """Return whether the other is the same, in a run that has all that this entry needs."""
        present = {*other.needs, *_families(other.needs)}
        if not present.isdisjoint(FAMILIES):
            present.add(DISTURBED)
        if "loss" in present or PAST_TIMEOUT in present:
            present |= {"delay", "loss"}  # Either way, a peer sees silence.
        # An outage (L4) fails other requests too.
        is_its_outage = self.invariant == "L4" and other.invariant in ("L8", "L10")
        return (is_its_outage or self.is_same(other)) and present.issuperset(self.needs)

    # -- within one search

    def explains(self, other: Cause) -> bool:
        """Return whether the other is the same, with at least these needs and warnings."""
        if self.invariant == "S10":  # One case of an exception is enough.
            return self.matches(other)
        has_needs = set(other.needs).issuperset(self.needs)
        has_warnings = set(other.logs).issuperset(self.logs)
        return self.is_same(other) and has_needs and has_warnings

    def is_akin(self, other: Cause, is_shrunk: bool) -> bool:
        """Return whether the other probably reaches this mistake in another way."""
        ours = self._essential_needs()
        theirs = other._essential_needs()
        # A case that has not been shrunk may have more than it needs.
        has_trigger = ours == theirs or (bool(ours) and ours <= theirs and not is_shrunk)
        if self.key != other.key:
            # Which page is hit, and how, may vary.
            are_of_memory = _OF_MEMORY.issuperset((self.invariant, other.invariant))
            return are_of_memory and self.side == other.side and has_trigger
        if not self.is_same(other):
            return False
        return self.names_its_place or has_trigger or self._is_reached_by(other)

    def _is_reached_by(self, shrunk: Cause) -> bool:
        """Return whether this explains a shrunk case that has the same key."""
        if self.explains(shrunk):
            return True
        if self.logs != shrunk.logs:
            return False
        # The same race, without the delay that has widened it.
        undelayed = tuple(need for need in self.needs if not re.search(FAMILIES["delay"], need))
        if undelayed and undelayed == shrunk.needs:
            return True
        # The same warnings, by other disturbances.
        our_features = self._essential_needs().difference(FAMILIES)
        return bool(self.logs) and our_features <= shrunk._essential_needs()

    def shares_trigger(self, other: Cause) -> bool:
        """Return whether both are the same, and their needs differ only by delays or options."""
        ours = self._essential_needs() - {"delay"}
        theirs = other._essential_needs() - {"delay"}
        is_nested = bool(ours & theirs) and (ours <= theirs or theirs <= ours)
        have_same_disturbances = (ours ^ theirs).isdisjoint(FAMILIES)
        return self.is_same(other) and is_nested and have_same_disturbances

    def _essential_needs(self) -> frozenset[str]:
        return _families(self.needs) - _INCIDENTAL


@functools.cache
def _without_details(symptom: str) -> str:
    # An entry that was pasted from a web page may have other spaces.
    return _DETAILS.sub("", " ".join(symptom.split()))


@functools.cache
def _families(needs: tuple[str, ...]) -> frozenset[str]:
    """Return the needs, with each disturbance replaced by the name of its family."""
    return frozenset(_family_of(need) for need in needs)


def _family_of(need: str) -> str:
    for family, pattern in FAMILIES.items():
        if re.search(pattern, need):
            return family
    return need


def _dropping(pattern: re.Pattern[str], needs: frozenset[str]) -> frozenset[str]:
    return frozenset(need for need in needs if not pattern.match(need))


def _without_race_details(needs: frozenset[str]) -> frozenset[str]:
    """Drop the needs that only help a race to show, but never the last one."""
    disturbances = needs.intersection(FAMILIES)
    if len(disturbances) > 1:
        needs -= {"delay"}
    patterns = [_LENGTHS, _TIMING, _CACHING]
    if disturbances:
        patterns.append(_SIZES)
    for pattern in patterns:
        needs = _dropping(pattern, needs) or needs
    return needs


# -- the causes in a run


def causes_of(case: Case, run: Run, is_shrunk: bool = False) -> dict[Symptom, Cause]:
    """Return the causes in one run. A violation that is only another's effect has none."""
    needs = _needs_of(case, run, is_shrunk)
    logs = tuple(sorted({without_line(place) for place in run.logged}))
    effects = _effects_in(run)
    counted = [violated for violated in run.violations if violated not in effects]
    causes: dict[Symptom, Cause] = {}
    for index, violated in enumerate(counted):
        for key in symptoms(violated):
            invariant, symptom = key
            table = symptom.partition(": ")[2]
            leaked_rooms = run.evidence.left.get((violated.node, table), frozenset())
            follows = _follows(violated, leaked_rooms, counted[:index], run)
            # The first violation with this symptom counts, or else the first that does not follow.
            if key in causes and (follows or not causes[key].follows):
                continue
            only_failures_leak = leaked_rooms and leaked_rooms.isdisjoint(_served_rooms(run))
            own_needs = needs | {FAILED} if only_failures_leak else needs
            causes[key] = Cause(
                invariant,
                symptom,
                needs=tuple(sorted(own_needs)),
                logs=logs,
                code=without_line(code_of(violated, run)),
                follows=follows,
            )
    return causes


def _needs_of(case: Case, run: Run, is_shrunk: bool) -> set[str]:
    """Return what a case has, without the faults that never fired."""
    unfired = set(ARMED_FAULTS) - run.fired
    needs = {*ingredients(case), *circumstances(case)} - unfired
    if not is_shrunk:
        # A leg that the router has cancelled then counts as an abort.
        needs |= run.fired
    needs |= {f"{call} call" for call in run.evidence.hit_calls.values()}
    requests = [step for step in case.steps if isinstance(step, Request)]
    if len(requests) > 1:
        needs.add(SEVERAL)
    if any(isinstance(event, trace.Stepped) and event.cause == "rejected" for event in run.events):
        needs.add("a scheduler rejects")  # Also a prompt that is too long for a small pool.
    return needs


def _effects_in(run: Run) -> list[Violated]:
    """Return the violations that are the effects of others."""

    def of(invariant: str) -> list[Violated]:
        return [violated for violated in run.violations if violated.invariant == invariant]

    # Of the requests that make no progress, the ranks that hang count, or else the first.
    stuck = [violated for invariant in _OF_PROGRESS for violated in of(invariant)]
    hanging = [violated for violated in stuck if isinstance(violated.evidence, liveness.StillOpen)]
    counted = hanging or stuck[:1]
    effects = [violated for violated in stuck if violated not in counted]

    # Wrong KV (S5) on a rank that has got a late write (S1).
    overwritten = {violated.node for violated in of("S1")}
    effects += [violated for violated in of("S5") if violated.node in overwritten]

    # An engine's exception after its connector has broken the contract.
    breaches = [violated for violated in run.violations if broken_rule(violated)]
    misled = {trace.engine_of(violated.node) for violated in breaches}
    for violated in run.violations:
        if _is_engine_crash(violated, run) and trace.engine_of(violated.node) in misled:
            effects.append(violated)
    return effects


def _is_engine_crash(violated: Violated, run: Run) -> bool:
    """Return whether this is an exception outside the connector's code."""
    return violated.invariant == "S10" and not violated.pair and not code_of(violated, run)


def _follows(violated: Violated, leaked_rooms: Set[int], earlier: list[Violated], run: Run) -> bool:
    """Return whether an earlier violation has probably led to this one."""
    shares_room = any(other.invariant == "S12" and other.node == violated.node for other in earlier)
    if shares_room and _is_engine_crash(violated, run):
        return True  # The engine has got the status of another request in the same room.
    earlier_invariants = {other.invariant for other in earlier}
    if violated.invariant in SEVERE:
        # A mild violation never accounts for a severe one.
        earlier = [other for other in earlier if other.invariant in SEVERE]
    elif "S10" in earlier_invariants:
        return True
    elif violated.invariant == "L1" and "L1" in earlier_invariants:
        return True  # It may be waiting for the pages of the first request that hangs.
    # Otherwise it follows if each of its rooms has broken a rule before.
    rooms = {violated.pair[0]} if violated.pair else leaked_rooms
    earlier_rooms = {other.pair[0] for other in earlier if other.pair}
    return bool(rooms) and rooms <= earlier_rooms


def code_of(violated: Violated, run: Run) -> str:
    """Return the connector's place that broke a rule, raised, or stored the status in question."""
    evidence = violated.evidence
    if isinstance(evidence, liveness.StillQueued):
        return queue_key(evidence)
    if violated.invariant == "L2" and not isinstance(evidence, liveness.NotNotifiedAfterHandshake):
        # Before the handshake a side has nobody to notify, so the function that has failed the
        # request is only the trigger.
        return ""
    if rule := broken_rule(violated):
        return run.evidence.blamed.get((violated.node, rule), "")
    if isinstance(evidence, safety.LoopEnded):
        raised = run.evidence.exception_behind(evidence.cause)
        return raised.code if raised else ""
    if violated.invariant in ("S3", "S4", "L2") and violated.pair:
        return _storing_code(violated, run)
    return ""


def _storing_code(violated: Violated, run: Run) -> str:
    """Return the place that has stored the status which a violation is about."""
    calls = [event for event in run.events if isinstance(event, trace.Called)]
    stores = [
        call
        for call in calls
        if call.call == STORE and call.pair == violated.pair and call.t <= violated.t
    ]
    if violated.invariant == "L2":
        # The first failure is the one of which the other side was not notified.
        failures = [store for store in stores if store.result == "Failed"]
        return failures[0].code if failures else ""
    on_this_rank = [store for store in stores if store.node == violated.node]
    return on_this_rank[-1].code if on_this_rank else ""


def _served_rooms(run: Run) -> set[int]:
    """Return the rooms whose requests have all succeeded undisturbed."""
    served = set()
    disturbed = set()
    for event in run.events:
        if isinstance(event, trace.Resulted) and event.ok:
            served.add(event.pair[0])
        elif isinstance(event, trace.Resulted | trace.GivenUp):
            disturbed.add(event.pair[0])
    return served - disturbed
