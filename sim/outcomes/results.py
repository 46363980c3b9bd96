"""The results of a run as data: its JSON record, percentiles, and how it differs from the
scenario's expectation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from typing import Any

from kvpoll.sim.inputs.faults import FOR_EVER_S, Fault
from kvpoll.sim.inputs.scenario import ANY, Expectation
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.invariants.coverage import coverage_json
from kvpoll.spec.trace import Violated


def deviations(outcome: Outcome, said: Expectation) -> list[str]:
    """How an outcome differs from the expectation ``said``, one sentence each. Empty if it is as
    expected.
    """
    seen, wanted = set(outcome.violations), set(said.violates)
    unseen = [mark for mark in said.marks if not outcome.marks.get(mark)]
    causes = [cause for cause in said.causes if not outcome.causes.get(cause)]
    # A brief secondary violation can fit into the slack of real processes.
    optional = outcome.with_slack - set(said.shows)
    missing = wanted - seen - {ANY, *outcome.inconclusive, *optional}
    surprises = {name for name in seen if not said.allows(name)}
    return [
        *(f"{name} broke and was not expected to" for name in sorted(surprises)),
        *(f"{name} was expected to break and did not" for name in sorted(missing)),
        *(f"{name} is inconclusive" for name in sorted(outcome.inconclusive)),
        *(f"mark {mark!r} was never seen" for mark in unseen),
        *(f"no request failed with cause {cause!r}" for cause in causes),
        *(f"fault {fault!r} never did anything" for fault in outcome.unfired),
    ]


def percentile(values: Sequence[float], share: float) -> float | None:
    """The smallest value with at least that share of all values at or below it; None without
    values.
    """
    ordered = sorted(values)
    return ordered[max(ceil(share * len(ordered) - 1e-9) - 1, 0)] if ordered else None


def percentiles(values: Sequence[float]) -> dict[str, float | None]:
    """p50, p90 and p99, to the microsecond."""
    found = {
        name: percentile(values, share)
        for name, share in (("p50", 0.5), ("p90", 0.9), ("p99", 0.99))
    }
    return {name: None if value is None else round(value, 6) for name, value in found.items()}


def by_count(counts: dict[str, int]) -> dict[str, int]:
    """Largest first; equal counts by name."""
    return dict(sorted(counts.items(), key=lambda item: (-item[1], item[0])))


def in_order(outcome: Outcome, said: Expectation | None) -> tuple[list[str], list[str]]:
    """The broken invariants: those that the race is about, then those that follow, each in order of
    time.
    """
    names = sorted(outcome.violations, key=lambda name: (outcome.violations[name].t, name))
    shown = said.shows if said is not None else ()
    return [name for name in names if name in shown], [name for name in names if name not in shown]


def as_object(outcome: Outcome, said: Expectation | None) -> dict[str, Any]:
    """An outcome as one JSON object. Wall-clock times apart, the same seed gives the
    same object.
    """
    compared = (
        {}
        if said is None
        else {"as_expected": not deviations(outcome, said), "deviations": deviations(outcome, said)}
    )
    return {
        "scenario": outcome.scenario,
        "profile": outcome.profile,
        "seed": outcome.seed,
        "verdict": outcome.verdict,
        "interrupted": outcome.interrupted,
        **compared,
        "violations": violation_objects(outcome.violations, outcome.counts),
        **coverage_json(outcome.coverage),
        "faults": [fault_object(fault, outcome) for fault in by_time(outcome.faults)],
        "requests": outcome.requests,
        "succeeded": outcome.succeeded,
        "failed_by_first_cause": by_count(outcome.causes),
        "ttft_s": percentiles(outcome.ttft_s),
        "marks": dict(sorted(outcome.marks.items())),
        **({"uncalled_hooks": outcome.uncalled} if outcome.uncalled else {}),
        **shortfalls_json(outcome),
        "events": outcome.events,
        "simulated_s": outcome.simulated_s,
        "wall_s": round(outcome.wall_s, 3),
        "events_per_s": round(outcome.events / outcome.wall_s),
        "simulated_per_real": round(outcome.simulated_s / outcome.wall_s, 1),
        "digest": outcome.digest,
        "repeat": outcome.line,
    }


def shortfalls_json(outcome: Outcome) -> dict[str, Any]:
    """Return the keys that a run's JSON has only if the run fell short of its scenario."""
    shortfalls = {
        "cut_short": outcome.cut_short,
        "short_counts": outcome.short_counts,
        "unsent": outcome.unsent,
        "stayed": outcome.stayed,
        "caveats": outcome.caveats,
        "inconclusive": violation_objects(outcome.inconclusive, {}),
    }
    return {key: value for key, value in shortfalls.items() if value}


def violation_objects(
    first: Mapping[str, Violated], counts: Mapping[str, int]
) -> list[dict[str, Any]]:
    """The first violation of each invariant that broke, in order of time."""
    return [
        {
            "invariant": name,
            "t": found.t,
            "node": found.node,
            "text": found.text,
            "evidence": found.evidence.as_json(),
            "times": counts.get(name, 1),
        }
        for name, found in by_first_violation(first)
    ]


def by_first_violation(first: Mapping[str, Violated]) -> list[tuple[str, Violated]]:
    """The broken invariants, in the order in which they first broke."""
    return sorted(first.items(), key=lambda item: (item[1].t, item[0]))


def by_time(faults: Sequence[Fault]) -> list[Fault]:
    """Faults in order of their beginning; those that wait for an event come last."""
    return sorted(faults, key=lambda fault: (fault.trigger is not None, fault.at_s, fault.id))


def fault_object(fault: Fault, outcome: Outcome) -> dict[str, Any]:
    """One fault of a schedule; for_s is None when it lasts to the end of the hostile phase."""
    return {
        "kind": fault.kind.name,
        "target": fault.target,
        "at_s": fault.at_s,
        "for_s": None if fault.for_s >= FOR_EVER_S else fault.for_s,
        "trigger": fault.trigger,
        "parameters": dict(fault.parameters),
        "fired": fault.id not in outcome.unfired,
    }
