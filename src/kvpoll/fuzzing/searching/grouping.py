"""Decides whether a shrunk case is a variant of an earlier finding. These are heuristics.

The *main* cause of a finding is the one for which its case was shrunk.
"""

from __future__ import annotations

import bisect
import itertools
from typing import Final

from kvpoll.fuzzing.case import THREAD_HOLD, Abort, Topology, deployment
from kvpoll.fuzzing.checks.sources import without_line
from kvpoll.fuzzing.findings.causes import WORST, Cause
from kvpoll.fuzzing.findings.finding import Finding
from kvpoll.fuzzing.findings.intended import intent_of
from kvpoll.spec.invariants.catalogue import Severity, severity_of

GRADES: Final = (Severity.DIVERGENCE, Severity.OUTAGE, Severity.NEEDLESS_FAILURE)
"""The mildest severity of each grade. Within one, the smaller case is examined first."""


def severity_rank(cause: Cause) -> int:
    """Return a key that sorts the worst causes first."""
    return bisect.bisect_left(GRADES, severity_of(cause.invariant))


def reading_order(finding: Finding) -> tuple[bool, int]:
    """Return a key that sorts wrong KV first, then the other bugs by severity, then the rest."""
    severities = [severity_of(cause.invariant) for cause in finding.causes]
    return bool(finding.intended), min(severities, default=Severity.OTHER)


def causes_as_variant(
    new: Finding, main: Cause, earlier: Finding, earlier_main: Cause
) -> tuple[Cause, ...]:
    """Return the causes that ``new`` adds to ``earlier`` as its variant. Empty if it is none."""
    if intent_of(main) != intent_of(earlier_main):
        return ()
    if _is_same_mistake(new, main, earlier, earlier_main):
        return (main,)
    for cause in earlier.causes:
        # A case is minimal only for its main symptom. Another symptom that also shows with fewer
        # ingredients has a cause of its own.
        is_separate = cause.key != earlier_main.key and set(main.needs) < set(cause.needs)
        if not is_separate and cause.is_akin(main, new.is_shrunk):
            return (main,)
    if main.follows and _is_effect(new, earlier):
        return new.causes
    is_grave = severity_of(main.invariant) in (*WORST, Severity.OUTAGE)
    is_worse = is_grave and main.invariant not in earlier.broken
    shares_trigger = any(
        old.shares_trigger(cause) for old in earlier.causes for cause in new.causes
    )
    return new.causes if shares_trigger and not is_worse else ()


def _is_same_mistake(new: Finding, main: Cause, earlier: Finding, earlier_main: Cause) -> bool:
    """Return whether two cases show one mistake, however different their triggers are."""
    if earlier_main.is_same(main) and earlier.follows_preemption and new.follows_preemption:
        return True
    if intent_of(main):
        return True
    match main.invariant, earlier_main.invariant:
        case "L2", "L2":
            # The cause names the side and the stage for which a notification is missing.
            return earlier_main.is_same(main)
        case "S5", "S5" if set(main.needs) ^ set(earlier_main.needs) == {"window"}:
            # The case fails without a window too. That only changes which layer notices first.
            return main.side == earlier_main.side
        case "L1", "L1" if main.code and (main.follows or _need_same_topology(new, earlier)):
            # Many things can lead a request into one wait that has no timeout.
            return earlier_main.is_same(main)
        case "S3", "S3" if _has_abort(new) and _has_abort(earlier):
            # An abort reaches the table of statuses through several functions, on both sides.
            return _without_side(main) == _without_side(earlier_main)
        case "S10", "S10" if THREAD_HOLD in main.needs and THREAD_HOLD in earlier_main.needs:
            return _raises_in_callee(new, earlier) or _raises_in_callee(earlier, new)
        case "R1" | "S4" | "S6", "R1" | "S4" | "S6":
            # One table can leak for many reasons. Several together are a room without an owner.
            return len(_leaked_tables(new) & _leaked_tables(earlier)) > 1
    return _begins_with_shared_room(new) and _begins_with_shared_room(earlier)


def _raises_in_callee(inner: Finding, outer: Finding) -> bool:
    """Return whether a thread that is held a little later gets the same error one call deeper."""
    return any(
        deeper.kind == raised.kind and without_line(deeper.caller) == without_line(raised.code)
        for deeper, raised in itertools.product(inner.evidence.raised, outer.evidence.raised)
    )


def _need_same_topology(new: Finding, earlier: Finding) -> bool:
    topology = deployment(new.case).topology
    return topology != Topology() and topology == deployment(earlier.case).topology


def _has_abort(finding: Finding) -> bool:
    return any(isinstance(step, Abort) for step in finding.case.steps)


def _without_side(cause: Cause) -> str:
    return cause.symptom.removeprefix(cause.side)


def _leaked_tables(finding: Finding) -> set[str]:
    leaks = (cause for cause in finding.causes if cause.invariant == "R1")
    return {cause.symptom for cause in leaks if cause.names_its_place}


def _begins_with_shared_room(finding: Finding) -> bool:
    return finding.broken[0] == "S12"


def _is_effect(new: Finding, earlier: Finding) -> bool:
    """Return whether a case needs violations that ``earlier`` has, at known places in the code."""
    roots = [cause for cause in new.causes if not cause.follows]
    if not (new.is_shrunk and roots):
        return False
    are_placed = all(root.code or root.names_its_place for root in roots)
    return are_placed and all(any(map(root.is_same, earlier.causes)) for root in roots)
