"""Turns a run into the data of a scenario file that repeats it, with nothing left to draw."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from kvpoll.sim.inputs.default_pool import default_pages
from kvpoll.sim.inputs.scenario import FORMAT
from kvpoll.sim.inputs.scenario_text import Document, fault_entry
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.workload import Arrival, Turn
from kvpoll.sim.schedulers.cache_groups import CacheGroup
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.trace import Admitted, Stream
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.engine import EngineShape


def document_of(run: Run) -> Document:
    """Return the scenario data of a run, which lists every request and fault of its seed."""
    scenario = run.scenario
    seed = scenario.seed + int(run.seed)
    arrivals = run.all_arrivals
    if any(isinstance(arrival, Turn) for arrival in arrivals) and not scenario.order:
        arrivals = _as_sent(run, arrivals)
    own_defects = [defect for defect in run.profile.defects if not defect.is_shipped]
    workload = {"kind": "requests", "requests": list(map(_request_table, arrivals))}
    document = {
        "format": FORMAT,
        "title": scenario.title,
        "story": scenario.story,
        "profile": run.profile.name,
        "seed": seed,
        "order": list(scenario.order),
        "topology": _topology_table(scenario.topology, workload),
        "model": _changed_fields(scenario.model),
        "workload": workload,
        "timing": _changed_fields(scenario.timing),
        "faults": dict(scenario.budget) if scenario.order else {},
        "fault": list(map(fault_entry, run.schedule)),
        "defect": {defect.name: dict(defect.entry) for defect in own_defects},
    }
    return _without_empty(document)


def expected_of(outcome: Outcome, about: str = "") -> dict[str, Any]:
    """Return the ``[[expect]]`` table that matches an outcome.

    about: the invariant that the scenario is meant to show.
    """
    lists = {
        "shows": [about] if about in outcome.violations else [],
        "follows": sorted(outcome.violations.keys() - {about}),
        "marks": sorted(mark for mark in outcome.marks if mark.startswith("fault:")),
    }
    return {"profile": outcome.profile, **_without_empty(lists)}


def _without_empty(table: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in table.items() if value}


def _as_sent(run: Run, arrivals: list[Arrival]) -> list[Arrival]:
    """Return the requests with the times at which the run sends them.

    A later turn of a session waits for an answer, so only a simulation tells its time.
    """
    admissions: list[Admitted] = []

    def listen(stream: Stream) -> None:
        stream.subscribe(Admitted, admissions.append)

    trial = dataclasses.replace(run, trace=None, collect=None, listen=listen)
    if trial().interrupted:
        raise KeyboardInterrupt
    by_rid = {f"r{number}": arrival for number, arrival in enumerate(arrivals)}
    # The other admissions are probes.
    sent = [admitted for admitted in admissions if admitted.rid in by_rid]
    # ``_replace`` would keep the class ``Turn``.
    return [Arrival(*by_rid[admitted.rid])._replace(t=admitted.t) for admitted in sent]


def _topology_table(topology: Topology, workload: Mapping[str, Any]) -> dict[str, Any]:
    """Return the table [topology], without the settings that its adapter and workload imply."""
    shape = EngineShape(kv_pages=default_pages(topology.page_tokens, workload))
    implied = Topology(prefill=shape, decode=shape)
    if not topology.adapter:
        return _changed_fields(topology, implied)
    implied = implied.as_adapter(topology.adapter)
    return {"adapter": topology.adapter} | _changed_fields(topology, implied)


def _changed_fields(record: Any, baseline: Any = None) -> dict[str, Any]:
    """Return the fields of a dataclass that differ from ``baseline``, or else from its defaults."""
    baseline = baseline or type(record)()
    table: dict[str, Any] = {}
    for field in dataclasses.fields(record):
        value = getattr(record, field.name)
        if isinstance(value, Sizes):  # A file has dp, pp, tp and cp beside the other keys.
            table |= {size: count for size, count in value._asdict().items() if count != 1}
        elif field.name == "groups" and value:
            table["groups"] = {
                group.name: _changed_fields(group, CacheGroup(group.name)) for group in value
            }
        elif value != (usual := getattr(baseline, field.name)):
            is_table = dataclasses.is_dataclass(value)
            table[field.name] = _changed_fields(value, usual) if is_table else value
    return table


def _request_table(arrival: Arrival) -> dict[str, Any]:
    table = {
        "at_s": arrival.t,
        "input_tokens": arrival.input_tokens,
        "output_tokens": arrival.output_tokens,
        "leaves_at_s": arrival.leaves_at_s,
        "room": arrival.room,
    }
    return {key: value for key, value in table.items() if value is not None}
