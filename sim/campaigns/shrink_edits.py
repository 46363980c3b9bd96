"""The edits by which ``shrink.py`` makes a scenario's data smaller. None of them runs anything."""

from __future__ import annotations

import copy
import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from kvpoll.sim.inputs.scenario import Scenario, Timing
from kvpoll.sim.inputs.scenario_text import Document
from kvpoll.spec.trace import Admitted, engine_of

KeyPath = tuple[str | int, ...]
"""The keys and list indexes that lead to an entry of a document."""

LEADS_S: Final = (
    -0.1, -0.01, 0.001, 0.002, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.07, 0.1, 0.15, 0.2, 0.3, 0.5,
    1.0, 2.0,
)  # fmt: skip
"""How long before a fault's start or end a request is tried, to hit it in various states."""

SIZES: Final = ("count", "dp", "pp", "cp", "tp")

PARTS: Final = (3, 8)
"""If all faults together do not fail a small cluster, they are split into so many parts."""

_NODE: Final = re.compile(r"([PDB])\d.*")
_SIDES: Final = {"P": "prefill", "B": "prefill", "D": "decode"}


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


def without_idle(document: Document, violated_s: float, unfired: Collection[str]) -> Document:
    """Drop the requests that arrive after the violation, and the faults with the ids ``unfired``,
    which had done nothing by then.
    """
    requests = [entry for entry in document["workload"]["requests"] if entry["at_s"] <= violated_s]
    faults = [
        entry
        for index, entry in enumerate(document.get("fault", []))
        if f"{entry['kind']}-{index}" not in unfired
    ]
    return {**document, "workload": {**document["workload"], "requests": requests}, "fault": faults}


def until_violation(
    document: Document, violated_s: float, unfired: Collection[str]
) -> Iterator[Document]:
    """Yield candidates ``without_idle`` entries that end the fault phase early."""
    document = without_idle(document, violated_s, unfired)
    entries = (*document["workload"]["requests"], *document["fault"])
    last_start_s = max((entry.get("at_s", 0.0) for entry in entries), default=0.0)
    after_last_start_s = math.ceil(last_start_s + 1)
    after_violation_s = math.ceil(violated_s * 10 + 1) / 10
    for hostile_s in (after_last_start_s, after_violation_s):
        yield {**document, "timing": {**document.get("timing", {}), "hostile_s": hostile_s}}


def on_small_clusters(document: Document, ranks: Collection[str]) -> Iterator[Document]:
    """Yield the run on one pair of ranks, then with one size of 2, and then with all of them.

    The engines' faults then all meet on a few ranks, and can hide each other. So each cluster first
    gets only those of the engines with these ``ranks``, and at last a few at a time.
    """
    every = rf"topology\..*\.({'|'.join(SIZES)})"
    paths = [path for path in paths_matching(document, every) if value_at(document, path) > 1]
    engines = {engine_of(rank) for rank in ranks}
    engines |= {f"B{engine[1:]}" for engine in engines if engine[0] == "P"}
    faults = document["fault"]
    own = [
        fault
        for fault in faults
        if not _NODE.fullmatch(target := fault.get("target", "R")) or engine_of(target) in engines
    ]
    choices = [own, faults] if engines and own != faults else [faults]
    parts = [faults[start::count] for count in PARTS for start in range(min(count, len(faults)))]
    trials = [
        ([], choices),
        *(([path], choices) for path in paths),
        ([], parts),
        (paths, [*choices, *parts[: PARTS[0]]]),
    ]
    for doubled, schedules in trials if paths else ():
        small = with_values(document, dict.fromkeys(paths, 1) | dict.fromkeys(doubled, 2))
        for schedule in schedules:
            yield {**small, "fault": _fitted(schedule, small["topology"])}


def _fitted(value: Any, topology: Mapping[str, Any]) -> Any:
    """Copy a value with each node in it replaced by one that this topology has."""
    if isinstance(value, dict):
        return {key: _fitted(child, topology) for key, child in value.items()}
    if isinstance(value, list):
        return [_fitted(child, topology) for child in value]
    if not isinstance(value, str) or not (node := _NODE.fullmatch(value)):
        return value
    sizes = topology.get(_SIDES[node[1]], {})
    parts: list[str] = []
    for axis, index in re.findall(r"([A-Za-z]+)(\d+)", value):
        size = sizes.get(axis if parts else "count", 1)
        if size > 1 or not parts:
            parts.append(f"{axis}{int(index) % size}")
    return "/".join(parts)


def without_chance(document: Document, neutral: Mapping[str, float]) -> Iterator[Document]:
    """Yield candidates without jitter, skew and probes, whose faults hit all that they can."""
    of_faults = {
        path: neutral[str(path[-1])]
        for path in paths_matching(document, r"fault\.\d+\.(share|random)")
    }
    others = paths_matching(document, r"topology\..*(jitter|skew)|timing\.probes")
    zeros = {path: type(value_at(document, path))(0) for path in others}
    for changes in (of_faults | zeros, of_faults, zeros):
        yield with_values(document, changes)


def around(document: Document, victim: Admitted | None) -> Iterator[Document]:
    """Yield candidates with only the violating request, and then with more that arrive near it."""
    requests = document["workload"]["requests"]
    if victim is None:
        return
    nearest = sorted(requests, key=lambda entry: abs(entry["at_s"] - victim.t))
    count = 1
    while 2 * count <= len(requests):
        kept = sorted(nearest[:count], key=lambda entry: entry["at_s"])
        yield {**document, "workload": {**document["workload"], "requests": kept}}
        count *= 2


def with_fewer_ranks(document: Document) -> Iterator[Document]:
    """Yield candidates with one or half of the engines, replicas, stages or ranks.

    Each size shrinks on both sides together, and then on each alone. A fault's target may be gone
    afterwards, so each candidate also comes with all faults moved to the first engine.
    """
    moved_faults = _on_first_engines(document.get("fault", []))
    for size in SIZES:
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
