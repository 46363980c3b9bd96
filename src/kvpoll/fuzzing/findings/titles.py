"""Says in one line what a violation or a finding is, without kvpoll's own terms."""

from __future__ import annotations

import re
from typing import Final

from kvpoll.fuzzing.case import ingredients
from kvpoll.fuzzing.checks.sources import without_line
from kvpoll.fuzzing.findings.causes import any_of
from kvpoll.fuzzing.findings.finding import Finding
from kvpoll.fuzzing.findings.symptoms import broken_rule, symptoms
from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness, safety, upkeep
from kvpoll.spec.invariants.catalogue import INVARIANTS
from kvpoll.spec.node_name import NodeName

HEADLINE_MAX: Final = 120
"""A longer title loses its details, which the report has too."""

DELAY: Final = "a delay"
TRIGGERS: Final = {
    "abort$": "an abort",
    "rejects$": "a rejection",
    "init_fail$": "a failed initialisation",
    "register_fail$": "a failed memory registration",
    "crash$": "a restart",
    "call_fail$": "a failed library call",
    f"(?={any_of('in_library')}$){any_of('errs')}$": "a transfer error",  # It has both traits.
    "(lost|drop)$": "a lost message",
    "retry$|room reuse": "a retry",
    "retract$": "a preemption",
    "(flush|reset)$": "a cache reset",
    any_of("delays", "very late", "late_start") + "$": DELAY,
}
"""The disturbances that a title names, by patterns for one ingredient of a case.

Ingredients are identifiers, such as "decode abort", which the files of known findings store too.
"""


def title_of(violated: trace.Violated) -> str:
    """Return what a violation means."""
    if rule := broken_rule(violated):
        return f"the connector breaks its contract by {rule}"
    invariant = INVARIANTS.get(violated.invariant)
    if invariant is None or not invariant.title:
        return f"{violated.invariant} is violated"
    return invariant.title


def headline(finding: Finding) -> str:
    """Return what goes wrong, where and after what, with as many details as fit."""
    what, code = _what_and_code(finding)
    place = f" in {code}" if code else ""
    function = re.sub(r" \(\S+\)", "", place)  # Without its file.
    circumstances = _side(finding) + _trigger(finding)
    options = _options(finding)
    for where in (place, function):
        title = what + where + circumstances + options
        if len(title) <= HEADLINE_MAX:
            return title
    return what + function + circumstances


def _what_and_code(finding: Finding) -> tuple[str, str | None]:
    """Return what the first violation is, and the place or the tables to blame, if known."""
    first = finding.violations[0]
    what = broken_rule(first) or title_of(first)
    code = next((cause.code for cause in finding.causes if cause.key in symptoms(first)), None)
    match first.evidence:
        case safety.LoopEnded(cause=cause):
            raised = finding.evidence.exception_behind(cause)
            if raised is not None and raised.place:
                return raised.kind, code or without_line(raised.place)
        case upkeep.Leftovers(tables=tables):
            return what, " and ".join(entries.table for entries in tables[:2])
        case safety.PageOverwritten(posted_by=place) | liveness.StepBlocked(on=place):
            return what, without_line(place)
    return what, code


def _side(finding: Finding) -> str:
    if finding.case.topology.alone:
        return ""
    role = NodeName.parse(finding.violations[0].node).role
    return f" on {role}" if role in ("prefill", "decode") else ""


def _trigger(finding: Finding) -> str:
    if finding.follows_preemption:
        return " after a preemption"
    present = ingredients(finding.case)
    triggers = []
    for pattern, trigger in TRIGGERS.items():
        if any(re.search(pattern, ingredient) for ingredient in present):
            triggers.append(trigger)
    if len(triggers) > 1 and DELAY in triggers:
        triggers.remove(DELAY)  # Beside another trigger, it only widens the race.
    if not triggers:
        return ""
    return " after " + " and ".join(triggers[:2])


def _options(finding: Finding) -> str:
    """Name the options and request fields. Only those of a shrunk case are known to be needed."""
    case = finding.case
    fields = {name for step in case.steps for name in getattr(step, "fields", ())}
    needed = [*case.setup.options, *sorted(fields)]
    if not finding.is_shrunk or not needed:
        return ""
    return ", with " + " and ".join(needed)
