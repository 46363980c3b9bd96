"""The results of a run as data: its JSON record, and how it differs from its expectation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from typing import Any, Final

from kvpoll.sim.inputs.faults import FOR_EVER_S, Fault
from kvpoll.sim.inputs.scenario import ANY, Expectation
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.invariants.catalogue import INVARIANTS, Severity, severity_of
from kvpoll.spec.invariants.coverage import coverage_json
from kvpoll.spec.trace import Violated

PERCENTILES: Final = {"p50": 0.5, "p90": 0.9, "p99": 0.99}


def deviations(outcome: Outcome, expected: Expectation) -> list[str]:
    """Return one sentence for each way in which an outcome differs from an expectation."""
    drawn = {fault.id for fault in outcome.faults if fault.is_drawn}
    return [
        *mismatches(outcome, expected),
        *(f"{name} is inconclusive" for name in sorted(outcome.inconclusive)),
        *(f"fault {name!r} never did anything" for name in outcome.unfired if name not in drawn),
    ]


def mismatches(outcome: Outcome, expected: Expectation) -> list[str]:
    """Return the deviations that contradict an expectation. The others only leave it open."""
    unexpected = [name for name in outcome.violations if not expected.allows(name)]
    # A brief secondary violation can fit into the slack of real processes.
    optional = outcome.with_slack - set(expected.shows)
    missing = set(expected.violates) - {ANY, *outcome.violations, *outcome.inconclusive, *optional}
    missing_marks = [mark for mark in expected.marks if not outcome.marks.get(mark)]
    missing_causes = [cause for cause in expected.causes if not outcome.causes.get(cause)]
    return [
        *(f"{name} broke and was not expected to" for name in sorted(unexpected)),
        *(f"{name} was expected to break and did not" for name in sorted(missing)),
        *(f"mark {mark!r} was never seen" for mark in missing_marks),
        *(f"no request failed with cause {cause!r}" for cause in missing_causes),
    ]


def unlisted(outcome: Outcome, expected: Expectation | None) -> list[str]:
    """Return the broken invariants that an expectation allows only by its "*"."""
    if expected is None:
        return []
    broken = [name for name, _ in by_first_violation(outcome.violations)]
    return [name for name in broken if expected.allows(name) and name not in expected.violates]


def unlisted_messages(outcome: Outcome, expected: Expectation | None) -> list[str]:
    """Return a sentence about the ``unlisted`` invariants, if there are any."""
    names = unlisted(outcome, expected)
    if not names:
        return []
    return [
        f"{outcome.scenario} under {outcome.profile} also broke {', '.join(names)}, which its "
        "[[expect]] does not list; add that to `follows` if it is a consequence of the race"
    ]


def percentile(values: Sequence[float], share: float) -> float | None:
    """Return the smallest value that this share of all values does not exceed, or None if empty."""
    if not values:
        return None
    # Without the margin, a rounding error in the product could raise the rank by one.
    rank = max(ceil(share * len(values) - 1e-9), 1)
    return sorted(values)[rank - 1]


def percentiles(values: Sequence[float]) -> dict[str, float | None]:
    """Return the ``PERCENTILES`` of some times in seconds, to the microsecond."""
    rounded = [round(value, 6) for value in values]
    return {name: percentile(rounded, share) for name, share in PERCENTILES.items()}


def by_count(counts: dict[str, int]) -> dict[str, int]:
    """Sort counts with the largest first, and equal ones by name."""
    return dict(sorted(counts.items(), key=lambda item: (-item[1], item[0])))


def in_order(outcome: Outcome, expected: Expectation | None) -> tuple[list[str], list[str]]:
    """Return the broken invariants that the race is about, and the others, in order of time."""
    names = [name for name, _ in by_first_violation(outcome.violations)]
    shows = expected.shows if expected is not None else ()
    primary = [name for name in names if name in shows]
    secondary = [name for name in names if name not in shows]
    return primary, secondary


def by_importance(broken: Sequence[str], about: Sequence[str]) -> list[str]:
    """Rank broken invariants, which are given in order of time.

    Those that the scenario is ``about`` come first, and then the others by severity.
    """
    primary = [name for name in about if name in broken]
    others = [name for name in broken if name not in about]
    is_outage = any(severity_of(name) is Severity.OUTAGE for name in others)
    reporting = [each.id for each in INVARIANTS.values() if each.klass == "observability"]

    def rank(name: str) -> tuple[Severity, bool]:
        severity = severity_of(name)
        # A hang in an outage is its symptom: a fix can make the requests fail fast instead.
        if is_outage and severity is Severity.HANG:
            return Severity.OUTAGE, True
        # A false gauge or health check only accompanies what has gone wrong with the requests.
        return severity, name in reporting

    return primary + sorted(others, key=rank)


def as_object(outcome: Outcome, expected: Expectation | None) -> dict[str, Any]:
    """Return an outcome as JSON. But for wall-clock times, the same seed gives the same object."""
    comparison: dict[str, Any] = {}
    if expected is not None:
        differences = deviations(outcome, expected)
        comparison = {"as_expected": not differences, "deviations": differences}
    if names := unlisted(outcome, expected):
        comparison["unlisted"] = names
    hooks = {"uncalled_hooks": outcome.uncalled} if outcome.uncalled else {}
    return {
        "scenario": outcome.scenario,
        "profile": outcome.profile,
        "seed": outcome.seed,
        "verdict": outcome.verdict,
        "interrupted": outcome.interrupted,
        **comparison,
        "violations": violation_objects(outcome.violations, outcome.counts),
        **coverage_json(outcome.coverage),
        "faults": [fault_object(fault, outcome) for fault in by_time(outcome.faults)],
        "requests": outcome.requests,
        "succeeded": outcome.succeeded,
        "failed_by_first_cause": by_count(outcome.causes),
        "ttft_s": percentiles(outcome.ttft_s),
        "marks": dict(sorted(outcome.marks.items())),
        **hooks,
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
        "unfired_rows": outcome.unfired_rows,
        "unreached_decisions": outcome.unreached,
        "caveats": outcome.caveats,
        "inconclusive": violation_objects(outcome.inconclusive, {}),
    }
    return {key: value for key, value in shortfalls.items() if value}


def violation_objects(
    first: Mapping[str, Violated], counts: Mapping[str, int]
) -> list[dict[str, Any]]:
    """Return the first violation of each invariant as JSON, in order of time."""
    return [
        {
            "invariant": name,
            "t": violation.t,
            "node": violation.node,
            "text": violation.text,
            "evidence": violation.evidence.as_json(),
            "times": counts.get(name, 1),
        }
        for name, violation in by_first_violation(first)
    ]


def by_first_violation(first: Mapping[str, Violated]) -> list[tuple[str, Violated]]:
    """Sort the first violations of the invariants by time."""
    return sorted(first.items(), key=lambda item: (item[1].t, item[0]))


def by_time(faults: Sequence[Fault]) -> list[Fault]:
    """Sort faults by their beginning. Those that wait for an event come last."""
    return sorted(faults, key=lambda fault: (fault.trigger is not None, fault.at_s, fault.id))


def fault_object(fault: Fault, outcome: Outcome) -> dict[str, Any]:
    """Return a fault as JSON. Its ``for_s`` is None if it lasts to the end of the fault phase."""
    return {
        "kind": fault.kind.name,
        "target": fault.target,
        "at_s": fault.at_s,
        "for_s": None if fault.for_s >= FOR_EVER_S else fault.for_s,
        "trigger": fault.trigger,
        "parameters": dict(fault.parameters),
        "fired": fault.id not in outcome.unfired,
    }
