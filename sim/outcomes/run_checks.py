"""Concludes a run, or the seeds of a campaign: what broke, and what never took effect.

A run is read as its JSON record, because that is all that a campaign keeps of a seed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.hooks.doubts import doubts as idle_hooks
from kvpoll.sim.inputs.faults import Fault, table
from kvpoll.sim.outcomes.doubts import NO_REQUEST, idle_invariants
from kvpoll.sim.outcomes.idle_decisions import idle_decisions, unused_decisions
from kvpoll.sim.outcomes.results import as_object, mismatches, unlisted_messages
from kvpoll.sim.outcomes.unapplied import Tool, unapplied, without_effect
from kvpoll.sim.outcomes.unserved import unserved
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.conclusion import Conclusion, of_samples
from kvpoll.spec.invariants.coverage import total_of
from kvpoll.spec.own_rows import idle_rows, unfired_rows

Record = Mapping[str, Any]

TO_FIRE: Final = (
    "a fault must begin before `hostile_s`, its trigger must match an event, "
    "and a request must meet it"
)
NO_DRAWN_FAULT: Final = (
    "none of the drawn faults fired; run more seeds (--seeds) or more requests, "
    "or leave the faults out with --faults none"
)
INTERRUPTED: Final = "the run was interrupted; let it end"
FELL_BEHIND: Final = "the machine fell behind, and then time bounds were missed; lower --speed"


def conclude_run(prepared: Prepared, outcome: Outcome, tool: Tool = "run") -> Conclusion:
    """Conclude a run in which every invariant must hold."""
    if outcome.interrupted:
        return Conclusion(is_broken=bool(outcome.violations), undecided=[INTERRUPTED])
    record = as_object(outcome, None)
    if tool == "real" and unfired_rows(prepared.profile, fired=()):
        # Real processes do not report their rows, so the same run in the simulator stands in.
        record["unfired_rows"] = prepared.run(int(outcome.seed))().unfired_rows
    conclusion = _with_reruns(prepared, _conclude_record(prepared, record, tool), [record], tool)
    return replace(
        conclusion,
        undecided=[FELL_BEHIND] if outcome.inconclusive else [],
        doubts=[*conclusion.doubts, *outcome.caveats],
        misses=list(_missed_draws(prepared, record)),
    )


def compare_run(prepared: Prepared, outcome: Outcome, tool: Tool = "run") -> Conclusion:
    """Conclude a run that must match its scenario's ``[[expect]]``, if it has one."""
    conclusion = conclude_run(prepared, outcome, tool)
    expected = prepared.expectation
    if expected is None:
        return conclusion
    differs = bool(mismatches(outcome, expected))
    if outcome.verdict == "inconclusive":  # The delay may have caused the difference.
        differs = False
    return replace(conclusion, is_broken=differs, tolerated=unlisted_messages(outcome, expected))


def conclude_seeds(prepared: Prepared, records: Sequence[Record]) -> Conclusion:
    """Conclude a campaign from the records of the seeds that have run to their end."""
    conclusion = of_samples([_conclude_record(prepared, record, "run") for record in records])
    conclusion = _with_reruns(prepared, conclusion, records, "run")
    if prepared.has_own_faults or NO_DRAWN_FAULT in conclusion.idle:
        return conclusion
    if kinds := ", ".join(unfired_in_seeds(records)):
        missed = f"drawn faults that never fired in any seed: {kinds}; run more seeds"
        return replace(conclusion, misses=[missed])
    return conclusion


def _with_reruns(
    prepared: Prepared, conclusion: Conclusion, records: Sequence[Record], tool: Tool
) -> Conclusion:
    """Add what only further runs can tell."""
    if conclusion.is_broken:
        return conclusion
    idle = [*conclusion.idle, *unserved(prepared, records)]
    # A run that the file expects to hold may be the control of another.
    if not idle and records and tool == "run" and prepared.expectation is None:
        idle += unused_decisions(prepared, [int(record["seed"]) for record in records])
    return replace(conclusion, idle=idle)


def _conclude_record(prepared: Prepared, record: Record, tool: Tool) -> Conclusion:
    is_broken = bool(record["violations"])
    idle = [
        *idle_invariants(prepared.protocol, total_of([record])),
        *_idle_faults(prepared, record),
        *idle_hooks(prepared.protocol, prepared.profile.hooks, record.get("uncalled_hooks", ())),
        *without_effect(prepared),
    ]
    # A defect that has broken an invariant has taken effect, with or without all of its rows.
    if not is_broken:
        idle += idle_rows(record.get("unfired_rows", ()))
        kinds = [fault["kind"] for fault in record["faults"]]
        idle += idle_decisions(prepared, tool, kinds, record.get("unreached_decisions", ()))
        if record.get("requests") == 0:
            idle.append(NO_REQUEST)
    doubts = [*_shortfalls(prepared, record), *unapplied(prepared, tool)]
    return Conclusion(is_broken=is_broken, idle=idle, doubts=doubts)


# -- faults


def fault_name(kind: str, target: str, at_s: float, trigger: Mapping[str, Any] | None) -> str:
    """Name a fault, as in "rank_crash on D0 at 60 s"."""
    start = f"at {at_s:g} s" if trigger is None else f"with a trigger on {trigger['event']}"
    return f"{kind} on {target} {start}"


def _name(fault: Fault) -> str:
    return fault_name(fault.kind.name, fault.target, fault.at_s, fault.trigger)


def _name_of(fault: Record) -> str:
    if "at_s" not in fault:  # The first release stored only the kind.
        return str(fault["kind"])
    return fault_name(fault["kind"], fault["target"], fault["at_s"], fault["trigger"])


def _idle_faults(prepared: Prepared, record: Record) -> Iterator[str]:
    """Describe each of the file's faults that had no effect. Of drawn faults, one must fire."""
    faults = record["faults"]
    if not prepared.has_own_faults:
        if faults and not any(fault["fired"] for fault in faults):
            yield NO_DRAWN_FAULT
        return
    namesakes = Counter[str]()
    # ``without_effect`` names those that cannot fire, with the reason.
    void = [_name(fault) for fault in prepared.scenario.faults if fault.is_void]
    for fault in faults:
        name = _name_of(fault)
        namesakes[name] += 1
        # Seeds are compared by these sentences, so no two faults may share one.
        if namesakes[name] > 1:
            name += f" (number {namesakes[name]})"
        if not fault["fired"] and name not in void:
            yield f"your fault never fired: {name}; {_how_to_fire(fault['kind'])}"


def _how_to_fire(kind: str) -> str:
    if kind in table() and "after_s" in table()[kind].parameters:
        return f"{TO_FIRE}; the request must be on its target `after_s` after its dispatch"
    return TO_FIRE


def _missed_draws(prepared: Prepared, record: Record) -> Iterator[str]:
    """Name the drawn faults that missed while others fired."""
    missed = [_name_of(fault) for fault in record["faults"] if not fault["fired"]]
    if not prepared.has_own_faults and 0 < len(missed) < len(record["faults"]):
        yield f"drawn faults that never fired: {', '.join(missed)}; other seeds draw others"


def unfired_in_seeds(records: Sequence[Record]) -> list[str]:
    """Name the faults that fired in none of these runs.

    A fault that every run has is named by itself. Those that each seed draws count by their kind.
    """
    schedules = [record["faults"] for record in records if "faults" in record]
    faults = [fault for schedule in schedules for fault in schedule]
    occurrences = Counter(map(_identity_of, faults))
    fired = {_identity_of(fault) for fault in faults if fault["fired"]}
    fired_kinds = {fault["kind"] for fault in faults if fault["fired"]}
    names = set()
    for fault in faults:
        identity = _identity_of(fault)
        is_in_every_run = occurrences[identity] >= len(schedules)
        if is_in_every_run and identity not in fired:
            names.add(_name_of(fault))
        elif fault["kind"] not in fired_kinds:
            names.add(fault["kind"])
    return sorted(names)


def _identity_of(fault: Record) -> str:
    """Return what two runs have in common if they have the same fault."""
    return repr([_name_of(fault), *(fault.get(key) for key in ("for_s", "trigger", "parameters"))])


def _shortfalls(prepared: Prepared, record: Record) -> Iterator[str]:
    """Describe what a run has played only in part."""
    # A drawn fault was never asked to last for any particular time.
    for fault in prepared.scenario.faults if prepared.has_own_faults else ():
        name = _name(fault)
        if fault.id in record.get("short_counts", ()):
            yield (
                f"{name} struck less often than its count of {fault.parameters['count']}; "
                "lower that, or add requests that meet it"
            )
        if fault.id in record.get("cut_short", ()):
            yield (
                f"{name} did not last its {fault.for_s:g} s, because all faults end at "
                f"hostile_s = {prepared.scenario.timing.hostile_s:g}; raise that in [timing], "
                "or with --minutes"
            )
    if unsent := record.get("unsent"):
        yield f"the run ended before {unsent:,} of its requests; raise hostile_s"
    if record.get("stayed"):
        yield "a client had its response before its leaves_at_s; let it leave earlier"
