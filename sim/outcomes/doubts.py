"""Warnings about a run that holds but may have tested less than its author meant."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.faults import table
from kvpoll.sim.outcomes.results import shortfalls_json
from kvpoll.sim.outcomes.unapplied import Tool, unapplied
from kvpoll.spec.invariants.coverage import Coverage, never_called, total_of

if TYPE_CHECKING:
    from kvpoll.sim.explorer.explore import Explored
    from kvpoll.sim.simulator.run import Outcome

NO_REQUEST: Final = "there was no request, so no transfer was checked; add one to the workload"
TO_FIRE: Final = (
    "a fault must begin before `hostile_s`, its trigger must match an event, "
    "and a request must meet it"
)


class UncheckedWarning(UserWarning):
    """A fault never fired, a setting was not applied, or something else was left untested."""


class PartialDefectWarning(UserWarning):
    """A run holds with a known bug's decisions, but it lacks that bug's table rows."""


def never_called_messages(coverage: Mapping[str, Coverage]) -> list[str]:
    """Return one sentence for each of the user's invariants that was never called."""
    return [
        f"your invariant {name} was never called, so it checked nothing; "
        "use a scenario or a fault in which its events occur"
        for name in never_called(coverage)
    ]


def _fault_name(kind: str, target: str, at_s: float, trigger: Mapping[str, Any] | None) -> str:
    start = f"at {at_s:g} s" if trigger is None else f"with a trigger on {trigger['event']}"
    return f"{kind} on {target} {start}"


def unfired_in(outcome: Outcome) -> list[str]:
    """Name the faults of a run that had no effect."""
    return [
        _fault_name(fault.kind.name, fault.target, fault.at_s, fault.trigger)
        for fault in outcome.faults
        if fault.id in outcome.unfired
    ]


def _how_to_fire(kinds: Iterable[str]) -> str:
    """Return the advice for faults of these kinds that had no effect."""
    if any("after_s" in table()[kind].parameters for kind in kinds if kind in table()):
        return f"{TO_FIRE}; the request must be on its target `after_s` after its dispatch"
    return TO_FIRE


def _shortfalls(prepared: Prepared, record: Mapping[str, Any]) -> list[str]:
    """Describe what a run has played only in part, given its ``shortfalls_json``."""
    messages = []
    # A drawn fault was never asked to last for any particular time.
    if prepared.plan.fault_mode == "scenario":
        for fault in prepared.scenario.faults:
            name = _fault_name(fault.kind.name, fault.target, fault.at_s, fault.trigger)
            if fault.id in record.get("short_counts", ()):
                messages.append(
                    f"{name} struck less often than its count of {fault.parameters['count']}; "
                    "lower that, or add requests that meet it"
                )
            if fault.id in record.get("cut_short", ()):
                messages.append(
                    f"{name} did not last its {fault.for_s:g} s, because all faults end at "
                    f"hostile_s = {prepared.scenario.timing.hostile_s:g}; raise that in [timing], "
                    "or with --minutes"
                )
    if unsent := record.get("unsent"):
        messages.append(f"the run ended before {unsent:,} of its requests; raise hostile_s")
    if record.get("stayed"):
        messages.append("a client had its response before its leaves_at_s; let it leave earlier")
    return messages


def untested_in_run(prepared: Prepared, outcome: Outcome, tool: Tool = "run") -> list[str]:
    """Return one sentence for each thing that a run was meant to test and did not."""
    if outcome.interrupted:
        return []
    messages = never_called_messages(outcome.coverage)
    if unfired := unfired_in(outcome):
        kinds = [fault.kind.name for fault in outcome.faults if fault.id in outcome.unfired]
        messages.append(f"faults that never fired: {', '.join(unfired)}; {_how_to_fire(kinds)}")
    if outcome.holds and not outcome.requests:
        messages.append(NO_REQUEST)
    messages += _shortfalls(prepared, shortfalls_json(outcome))
    return [*messages, *unapplied(prepared, tool), *outcome.caveats]


class _FaultIdentity(NamedTuple):
    """What two runs have in common if they have the same fault."""

    kind: str
    name: str
    details: str


def _identity_of(fault: Mapping[str, Any]) -> _FaultIdentity:
    kind = fault["kind"]
    name = kind
    if "at_s" in fault:  # The first release stored only the kind.
        name = _fault_name(kind, fault["target"], fault["at_s"], fault["trigger"])
    details = repr([fault.get(key) for key in ("for_s", "trigger", "parameters")])
    return _FaultIdentity(kind, name, details)


def unfired_in_seeds(records: Sequence[Mapping[str, Any]]) -> list[str]:
    """Name the faults that fired in none of these runs, which are results in JSON.

    A fault that every run has is named by itself. Those that each seed draws count by their kind.
    """
    schedules = [record["faults"] for record in records if "faults" in record]
    occurrences = Counter[_FaultIdentity]()
    fired = set()
    for schedule in schedules:
        for fault in schedule:
            identity = _identity_of(fault)
            occurrences[identity] += 1
            if fault["fired"]:
                fired.add(identity)

    fired_kinds = {identity.kind for identity in fired}
    names = set()
    for identity in occurrences.keys() - fired:
        is_in_every_run = occurrences[identity] >= len(schedules)
        if is_in_every_run:
            names.add(identity.name)
        elif identity.kind not in fired_kinds:
            names.add(identity.kind)
    return sorted(names)


def untested_in_seeds(prepared: Prepared, records: Sequence[Mapping[str, Any]]) -> list[str]:
    """Like ``untested_in_run``, for what none of these runs has tested."""
    messages = never_called_messages(total_of(records))
    if unfired := ", ".join(unfired_in_seeds(records)):
        kinds = [fault["kind"] for fault in records[0].get("faults", ()) if not fault["fired"]]
        messages.append(f"faults that never fired in any seed: {unfired}; {_how_to_fire(kinds)}")
    if records and all(record.get("requests") == 0 for record in records):
        messages.append(NO_REQUEST)
    if records:
        shortfalls_by_seed = [set(_shortfalls(prepared, record)) for record in records]
        messages += sorted(set.intersection(*shortfalls_by_seed))
    return messages + unapplied(prepared, "run")


def untested_in_search(prepared: Prepared, explored: Explored) -> list[str]:
    """Like ``untested_in_run``, for an exploration."""
    messages = never_called_messages(explored.coverage) + unapplied(prepared, "explore")
    if not explored.holds:
        return messages
    messages += [
        f"{gap.reason}, so the search has not checked {', '.join(gap.invariants)}; "
        "use `kvpoll run` for those"
        for gap in explored.gaps
        if gap.is_of_file
    ]
    if explored.stopped:
        messages.append(
            "the search is incomplete, so it proves nothing; "
            "raise its limits, or explore a smaller scenario"
        )
    elif explored.unfired:
        messages.append(
            f"faults that never fired in any interleaving: {', '.join(explored.unfired)}; "
            "remove them from [faults], or add what they act on"
        )
    scenario = explored.scenario
    if not scenario.requests and not scenario.timing.probes:
        messages.append(NO_REQUEST)
    elif not explored.stopped:
        messages += _idle_invariants(explored)
    return messages


def _idle_invariants(explored: Explored) -> list[str]:
    """Name the selected invariants that a complete search has not checked."""
    if not any(counts.checked for counts in explored.coverage.values()):
        return ["no selected invariant had anything to check here; select others"]
    return [
        f"{name} was selected, but not checked: {explored.unjudged[name]}"
        for name in explored.selected
        if name in explored.unjudged
    ]


def is_hypothesis_searching() -> bool:
    """Return whether Hypothesis is trying examples, of which it will report at most one."""
    # Hypothesis is optional. Unless a test has imported it, it cannot be running.
    control = sys.modules.get("hypothesis.control")
    return (
        control is not None
        and control.currently_in_test_context()
        and not control.current_build_context().is_final
    )


def warnings_for(untested: list[str], coverage: Mapping[str, Coverage]) -> list[str]:
    """Select what to warn of.

    Many examples that Hypothesis generates have a fault that meets no request, which is no mistake.
    """
    return never_called_messages(coverage) if is_hypothesis_searching() else untested
