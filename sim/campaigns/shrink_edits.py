"""The edits by which ``shrink.py`` makes a scenario's data smaller. None of them runs anything."""

from __future__ import annotations

import copy
import math
import re
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from kvpoll.sim.inputs.scenario import Scenario, Timing
from kvpoll.sim.inputs.scenario_text import Document

KeyPath = tuple[str | int, ...]
"""The keys and list indexes that lead to an entry of a document."""

LEADS_S: Final = (
    -0.1, -0.01, 0.001, 0.002, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.07, 0.1, 0.15, 0.2, 0.3, 0.5,
    1.0, 2.0,
)  # fmt: skip
"""How long before a fault's start or end a request is tried, to hit it in various states."""

_NODE: Final = re.compile(r"([PDB])\d.*")


# -- any entry


def paths_matching(value: Any, pattern: str, path: KeyPath = ()) -> list[KeyPath]:
    """Return the paths whose dotted form, such as fault.0.at_s, matches a regular expression."""
    if isinstance(value, dict):
        children = list(value.items())
    elif isinstance(value, list):
        children = list(enumerate(value))
    else:
        return []
    paths = []
    for key, child in children:
        child_path = (*path, key)
        if re.fullmatch(pattern, ".".join(map(str, child_path))):
            paths.append(child_path)
        paths += paths_matching(child, pattern, child_path)
    return paths


def value_at(document: Document, path: KeyPath) -> Any:
    """Return the entry at a path."""
    value: Any = document
    for key in path:
        value = value[key]
    return value


def with_values(document: Document, changes: dict[KeyPath, Any]) -> Document:
    """Return a copy of the document with these entries replaced. None removes an entry."""
    changed = copy.deepcopy(document)
    # Backwards, so that removing from a list does not shift the entries that are still to come.
    for path, value in reversed(changes.items()):
        parent = value_at(changed, path[:-1])
        if value is None:
            del parent[path[-1]]
        else:
            parent[path[-1]] = value
    return changed


def with_defaults(document: Document, scenario: Scenario) -> Document:
    """Write out the defaults of jitter, skew and probes, so that they can be reduced too."""
    topology = {"jitter": scenario.topology.jitter, **document.get("topology", {})}
    topology["prefill"] = {"skew": scenario.topology.prefill.skew, **topology.get("prefill", {})}
    topology["decode"] = {"skew": scenario.topology.decode.skew, **topology.get("decode", {})}
    timing = {"probes": scenario.timing.probes, **document.get("timing", {})}
    return {**document, "topology": topology, "timing": timing}


# -- numbers


def _dividing(divisor: float, digits: int) -> Callable[[Any], Any]:
    """Return a function that divides a number, and rounds it to so many significant digits."""

    def reduce(number: Any) -> Any:
        reduced = type(number)(float(f"{number / divisor:.{digits}g}"))
        is_longer = len(repr(reduced)) > len(repr(number))
        return number if is_longer else reduced

    return reduce


REDUCTIONS: Final[tuple[Callable[[Any], Any], ...]] = (
    lambda number: type(number)(0),
    lambda number: type(number)(1),
    *(_dividing(2, digits) for digits in (1, 2, 3)),
    *(_dividing(1, digits) for digits in (1, 2, 3)),
)
"""The ways to move a number towards zero, the largest step first. Each keeps its type."""


# -- whole candidates


def until_violation(
    document: Document, violated_s: float, unfired: Collection[str]
) -> Iterator[Document]:
    """Yield candidates that end the fault phase early.

    They lack the requests that arrive after the violation, and the faults with the ids ``unfired``,
    which had done nothing by then.
    """
    requests = [entry for entry in document["workload"]["requests"] if entry["at_s"] <= violated_s]
    faults = [
        entry
        for index, entry in enumerate(document.get("fault", []))
        if f"{entry['kind']}-{index}" not in unfired
    ]
    last_start_s = max((entry.get("at_s", 0.0) for entry in (*requests, *faults)), default=0.0)
    after_last_start_s = math.ceil(last_start_s + 1)
    after_violation_s = math.ceil(violated_s * 10 + 1) / 10
    for hostile_s in (after_last_start_s, after_violation_s):
        timing = {**document.get("timing", {}), "hostile_s": hostile_s}
        workload = {**document["workload"], "requests": requests}
        yield {**document, "timing": timing, "workload": workload, "fault": faults}


def with_fewer_ranks(document: Document) -> Iterator[Document]:
    """Yield candidates with one or half of the engines, replicas, stages or ranks.

    Each size shrinks on both sides together, and then on each alone. A fault's target may be gone
    afterwards, so each candidate also comes with all faults moved to the first engine.
    """
    moved_faults = _on_first_engines(document.get("fault", []))
    for size in ("count", "dp", "pp", "cp", "tp"):
        paths = paths_matching(document, rf"topology\..*\.{size}")
        for group in (paths, *([path] for path in paths)):
            ones = dict.fromkeys(group, 1)
            halves = {path: max(1, value_at(document, path) // 2) for path in group}
            for sizes in (ones, halves):
                candidate = with_values(document, sizes)
                yield candidate
                yield {**candidate, "fault": moved_faults}


def _on_first_engines(value: Any) -> Any:
    """Copy a value with each node in it, such as P1/tp2, replaced by the first of its kind, P0."""
    if isinstance(value, dict):
        return {key: _on_first_engines(child) for key, child in value.items()}
    if isinstance(value, list):
        return [_on_first_engines(child) for child in value]
    if isinstance(value, str) and (node := _NODE.fullmatch(value)):
        return f"{node[1]}0"
    return value


def with_single_request(document: Document) -> Iterator[Document]:
    """Yield candidates with one short request, near the start or end of a fault.

    Most races need no more. Removing requests one by one does not find these candidates, because
    the affected request was queued behind the others.
    """
    timing = document.get("timing", {})
    request_count = len(document["workload"]["requests"]) + timing.get("probes", Timing.probes)
    if request_count <= 1:
        return
    moments_s = set()
    for fault in document.get("fault", []):
        if "trigger" not in fault:
            start_s = fault.get("at_s", 0.0)
            moments_s |= {start_s, start_s + fault.get("for_s", 0.0)}
    for moment_s in sorted(moments_s):
        for lead_s in LEADS_S:
            request = {"at_s": round(moment_s - lead_s, 3), "input_tokens": 1, "output_tokens": 1}
            workload = {"kind": "requests", "requests": [request]}
            yield {**document, "workload": workload, "timing": {**timing, "probes": 0}}


def shifted_earlier(document: Document) -> Iterator[Document]:
    """Yield a candidate that is shifted in time, so that its first event is at one second."""
    paths = paths_matching(document, r".*(at_s|hostile_s)")
    times_s = {path: value_at(document, path) for path in paths}
    shift_s = min(times_s.values(), default=0.0) - 1.0
    if shift_s > 0:
        yield with_values(document, {path: round(t - shift_s, 6) for path, t in times_s.items()})
