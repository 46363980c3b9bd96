"""Decides whether a shrunk case is a variant of an earlier finding. These are heuristics.

The *main* cause of a finding is the one for which its case was shrunk.
"""

from __future__ import annotations

from typing import Final

from kvpoll.fuzzing.findings.causes import Cause
from kvpoll.fuzzing.findings.finding import Finding

WORST: Final = ("S5", "S1", "S10", "S7")
"""Wrong KV, late writes, crashes and diverging ranks."""

BY_SEVERITY: Final = (WORST, ("L1", "L4"), ("R1", "L2", "L8"))


def severity_rank(cause: Cause) -> int:
    """Return a key that sorts the worst causes first."""
    ranks = (rank for rank, names in enumerate(BY_SEVERITY) if cause.invariant in names)
    return next(ranks, len(BY_SEVERITY))


def causes_as_variant(
    new: Finding, main: Cause, earlier: Finding, earlier_main: Cause
) -> tuple[Cause, ...]:
    """Return the causes that ``new`` adds to ``earlier`` as its variant. Empty if it is none."""
    if earlier_main.is_same(main) and earlier.follows_preemption and new.follows_preemption:
        return (main,)
    for cause in earlier.causes:
        # A case is minimal only for its main symptom. Another symptom that also shows with fewer
        # ingredients has a cause of its own.
        is_separate = cause.key != earlier_main.key and set(main.needs) < set(cause.needs)
        if not is_separate and cause.is_akin(main, new.is_shrunk):
            return (main,)
    if main.follows and _is_effect(new, earlier):
        return new.causes
    is_worse = main.invariant in WORST and main.invariant not in earlier.broken
    shares_trigger = any(
        old.shares_trigger(cause) for old in earlier.causes for cause in new.causes
    )
    return new.causes if shares_trigger and not is_worse else ()


def _is_effect(new: Finding, earlier: Finding) -> bool:
    """Return whether a case needs violations that ``earlier`` has, at known places in the code."""
    roots = [cause for cause in new.causes if not cause.follows]
    if not (new.is_shrunk and roots):
        return False
    are_placed = all(root.code or root.names_its_place for root in roots)
    return are_placed and all(any(map(root.is_same, earlier.causes)) for root in roots)
