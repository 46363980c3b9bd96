"""Reads the faults of a scenario: a schedule (``[[fault]]``), or a budget (``[faults]``)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from kvpoll.sim.inputs.faults import (
    ACTIVITIES,
    FOR_EVER_S,
    NEEDS,
    REQUIRED,
    Fault,
    kinds,
    simulated_kinds,
)
from kvpoll.sim.inputs.faults import table as all_kinds
from kvpoll.sim.inputs.message_fields import FIELDS, problem_with
from kvpoll.sim.inputs.scenario_checks import Table, read_kind, require_choice
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.triggers import check_trigger
from kvpoll.spec.protocol import Protocol
from kvpoll.spec.source import Place, Source
from kvpoll.spec.vocabulary import MESSAGES

TOTAL: Final = "total"
"""The key of a budget that bounds all kinds together."""

SIDES: Final = ("client", "prefill", "decode", "both")
"""The values of the parameter ``side``."""

FAULT: Final = {"kind": str, "target": str, "at_s": float, "for_s": float, "trigger": dict}
"""The keys that every ``[[fault]]`` may have, beside the parameters of its kind."""


def read_schedule(source: Source, protocol: Protocol, topology: Topology) -> tuple[Fault, ...]:
    """Return the faults that the file lists. Raises BadInput."""
    return tuple(
        _read_fault(source, index, table, protocol, topology)
        for index, table in enumerate(source.data.get("fault", ()))
    )


def read_budget(
    source: Source, schedule: Sequence[Fault], topology: Topology, request_count: int
) -> dict[str, int]:
    """Return how many faults of each kind may occur, and their ``TOTAL``.

    A file without ``[faults]`` allows those of its schedule. Raises BadInput, also for a fault that
    cannot occur in this scenario.
    """
    place = ("faults",)
    table = source.data.get("faults")
    if table is None:
        if not schedule:
            return {}
        return {**Counter(fault.kind.name for fault in schedule), TOTAL: len(schedule)}
    if schedule:
        problem = "use either [faults] (a fault budget) or [[fault]] (a schedule), not both"
        raise source.error(place, problem)

    for name in table:
        _refuse_fuzzer_fault(source, (*place, name), name)
        if name in simulated_kinds().keys() - kinds().keys():
            problem = f"a budget cannot have {name!r}; list it as a [[fault]]"
            raise source.error((*place, name), problem)
    source.require_known(place, table, (TOTAL, *kinds()), "fault")
    source.require_forms(place, table, dict.fromkeys(table, int))
    counts = {name: count for name, count in table.items() if name != TOTAL}
    for name, count in counts.items():
        need = NEEDS.get(kinds()[name].needs)
        if count and need and not need.is_met(topology, request_count):
            raise source.error((*place, name), f"{name} = {count} needs {need.text}")
    count_of_all = sum(counts.values())
    if table.get(TOTAL, 0) > count_of_all:
        raise source.error(
            (*place, TOTAL),
            f"{TOTAL} = {table[TOTAL]} needs at least that many faults, "
            f"but the kinds add up to {count_of_all}",
        )
    return {TOTAL: count_of_all, **table}


def require_nodes(source: Source, place: Place, names: Sequence[str], topology: Topology) -> None:
    """Raise BadInput unless each name is "*", a process, or a group of ranks such as P0/dp1."""
    source.require_known(place, names, {"*", *topology.node_names}, "node")


def _read_fault(
    source: Source, index: int, table: Table, protocol: Protocol, topology: Topology
) -> Fault:
    place: Place = ("fault", index)
    known = simulated_kinds()
    _refuse_fuzzer_fault(source, (*place, "kind"), str(table.get("kind")))
    kind = known[read_kind(source, place, table, known, "fault")]
    required = [name for name, default in kind.parameters.items() if default == REQUIRED]
    source.require_forms(place, table, FAULT | kind.forms, required, f"fault {kind.name!r}")
    parameters = {name: table.get(name, default) for name, default in kind.parameters.items()}
    _check_parameters(source, place, parameters, topology)
    _check_message(source, place, parameters, protocol)
    if kind.name == "leg_repeat":  # A client has no leg.
        require_choice(source, place, parameters, "side", SIDES[1:], "side")

    target = table.get("target", "R")
    require_nodes(source, (*place, "target"), [target], topology)
    if problem := kind.target_problem(target, parameters.get("activity", "")):
        raise source.error((*place, "target"), problem)
    trigger = table.get("trigger")
    if kind.name == "late_start" and (trigger is not None or table.get("at_s")):
        problem = "late_start begins with the run; leave out at_s and trigger, or use rank_crash"
        raise source.error(place, problem)
    if trigger is not None:
        check_trigger(source, (*place, "trigger"), trigger, protocol, topology)
    return Fault(
        id=f"{kind.name}-{index}",
        kind=kind,
        target=target,
        at_s=table.get("at_s", 0.0),
        for_s=table.get("for_s", FOR_EVER_S),
        parameters=parameters,
        trigger=trigger,
    )


def _check_parameters(source: Source, place: Place, parameters: Table, topology: Topology) -> None:
    """Raise BadInput for a parameter that has the right type, but no valid value."""
    limits = {"share": 1, "places": 1, "stage": topology.prefill.sizes.pp - 1}
    for name, limit in limits.items():
        if parameters.get(name, 0) > limit:
            problem = f"{name} must be at most {limit}, got {parameters[name]!r}"
            raise source.error((*place, name), problem)
    require_choice(source, place, parameters, "side", SIDES, "side")
    require_choice(source, place, parameters, "activity", ACTIVITIES, "activity")
    require_nodes(source, (*place, "peer"), [parameters.get("peer", "*")], topology)


def _check_message(source: Source, place: Place, parameters: Table, protocol: Protocol) -> None:
    """Raise BadInput unless a fault's ``message``, ``field`` and ``value`` are valid together.

    ``message`` is a prefix, so "Status" selects both "Status Success" and "Status Failed".
    """
    changes_field = "field" in parameters
    declared = {name: FIELDS[message.carrier] for name, message in protocol.messages.items()}
    all_fields = FIELDS | declared
    known = tuple(all_fields) if changes_field else (*MESSAGES, *declared)
    prefix = parameters.get("message", "")
    messages = [name for name in known if name.startswith(prefix)]
    if not messages:
        source.require_known((*place, "message"), [prefix], known, "message")
    if not changes_field:
        return

    fields = sorted({name for message in messages for name in all_fields[message]})
    if not fields:
        problem = f"{messages[0]} has no fields; use the fault message_loss"
        raise source.error((*place, "field"), problem)
    field = parameters["field"]
    value = parameters["value"]
    source.require_known((*place, "field"), [field], fields, f"field of {prefix}")
    if wanted := problem_with(field, value):
        problem = f"the value of `{field}` must be {wanted}, got {value!r}"
        raise source.error((*place, "value"), problem)


def _refuse_fuzzer_fault(source: Source, place: Place, name: str) -> None:
    """Raise BadInput for a fault that only the fuzzer has, and name its counterparts if any."""
    known = all_kinds()
    if name in known and "run" in known[name].tools:
        return
    counterparts = [repr(kind.name) for kind in known.values() if kind.fuzz.get("alias") == name]
    problem = f"only `kvpoll fuzz` has the fault {name!r}"
    if counterparts:
        raise source.error(place, f"{problem}; in a scenario, use {' or '.join(counterparts)}")
    if name in known:
        raise source.error(place, f"{problem}; `kvpoll list faults` shows those of a scenario")
