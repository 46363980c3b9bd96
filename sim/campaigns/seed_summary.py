"""Adds up the results of a campaign's seeds. The keys of each summary are those of ``--json``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from kvpoll.sim.campaigns.seed_store import CRASHED, Record, Section
from kvpoll.sim.outcomes.results import by_count
from kvpoll.spec.invariants.coverage import coverage_json, total_of


def summary(records: Sequence[Record]) -> Record:
    """Summarize records by fault kind, first failure cause and invariant, the most frequent first.

    A fault kind with which seeds fail far more often than without it is the likely cause.
    """
    finished = [record for record in records if record["verdict"] != CRASHED]
    broken = _broken(finished)
    seeds_by_fault = Counter[str]()
    seeds_by_invariant = Counter[str]()
    for record in finished:
        seeds_by_fault.update({fault["kind"] for fault in record["faults"]})
        seeds_by_invariant.update({violation["invariant"] for violation in record["violations"]})
    return {
        "seeds": len(records),
        "hold": len(finished) - len(broken),
        "broken": len(broken),
        "crashed": len(records) - len(finished),
        "by_fault": [_fault_row(kind, finished, len(broken)) for kind in by_count(seeds_by_fault)],
        "by_first_cause": _cause_rows(finished),
        "by_invariant": [_invariant_row(name, broken) for name in by_count(seeds_by_invariant)],
        **coverage_json(total_of(finished)),
    }


def section_summary(section: Section, identity: Mapping[str, Any]) -> Record:
    """Summarize the results that another simulator, protocol or scenario text left in the store."""
    runs = [section.results[seed] for seed in sorted(section.results)]
    return {
        "identity": section.identity,
        "differs_in": section.differences(identity),
        **summary(runs),
        "runs": runs,
    }


def _broken(records: Sequence[Record]) -> list[Record]:
    return [record for record in records if record["verdict"] == "breaks"]


def _fault_row(kind: str, finished: Sequence[Record], broken_count: int) -> Record:
    """Count the seeds that drew a kind of fault, and those that broke with and without it."""
    with_fault = []
    fired_count = 0
    for record in finished:
        faults = [fault for fault in record["faults"] if fault["kind"] == kind]
        if faults:
            with_fault.append(record)
        if any(fault["fired"] for fault in faults):
            fired_count += 1
    broken_with = len(_broken(with_fault))
    return {
        "kind": kind,
        "drawn": len(with_fault),
        "fired": fired_count,
        "broken_with": broken_with,
        "broken_without": broken_count - broken_with,
    }


def _cause_rows(finished: Sequence[Record]) -> list[Record]:
    """Count the requests that failed with each first cause, and the seeds that have any."""
    requests = Counter[str]()
    seeds = Counter[str]()
    for record in finished:
        requests_by_cause = record["failed_by_first_cause"]
        requests.update(requests_by_cause)
        seeds.update(requests_by_cause.keys())
    return [
        {"cause": cause, "requests": count, "seeds": seeds[cause]}
        for cause, count in by_count(requests).items()
    ]


def _invariant_row(name: str, broken: Sequence[Record]) -> Record:
    """Count the seeds that break an invariant, those that break it first, and its violations."""
    commands = []
    first_in = 0
    times = 0
    for record in broken:
        # A record lists each invariant once, in order of time.
        for position, violation in enumerate(record["violations"]):
            if violation["invariant"] != name:
                continue
            commands.append(record["repeat"])
            times += violation["times"]
            if position == 0:
                first_in += 1
    return {
        "invariant": name,
        "seeds": len(commands),
        "first_in": first_in,
        "times": times,
        "repeat": commands[0],
    }
