"""Turns a run into the data of a scenario file that repeats it, with nothing left for the seed to
draw.
"""

from __future__ import annotations

import dataclasses
import random
from typing import Any

from kvpoll.sim.inputs.migration import FORMAT
from kvpoll.sim.inputs.scenario_text import Document, fault_entry
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.workload import Arrival, Turn
from kvpoll.sim.schedulers.cache_groups import CacheGroup
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.trace import Admitted, Stream
from kvpoll.statemachine.mapping import Sizes


def document_of(run: Run) -> Document:
    """The scenario data of a run, listing every request and fault that its seed draws."""
    scenario, seed = run.scenario, run.scenario.seed + int(run.seed)
    arrivals = run.arrivals
    if arrivals is None:
        arrivals = scenario.workload(random.Random(f"{seed}/workload"), scenario.timing.hostile_s)
    if any(isinstance(each, Turn) for each in arrivals) and not scenario.order:
        arrivals = _as_sent(run, arrivals)
    document = {
        "format": FORMAT,
        "title": scenario.title,
        "story": scenario.story,
        "profile": run.profile.name,
        "seed": seed,
        "order": list(scenario.order),
        "topology": _topology(scenario.topology),
        "model": _changed(scenario.model),
        "workload": {"kind": "requests", "requests": list(map(_request, arrivals))},
        "timing": _changed(scenario.timing),
        "faults": dict(scenario.budget) if scenario.order else {},
        "fault": list(map(fault_entry, scenario.faults if run.faults is None else run.faults)),
        "defect": {
            defect.name: dict(defect.entry)
            for defect in run.profile.defects
            if not defect.is_shipped
        },
    }
    return {key: value for key, value in document.items() if value}


def _as_sent(run: Run, arrivals: list[Arrival]) -> list[Arrival]:
    """The requests with the times at which the run sends them, which for later turns only a
    simulation tells.
    """
    sent: list[Admitted] = []

    def listen(stream: Stream) -> None:
        stream.subscribe(Admitted, sent.append)

    if dataclasses.replace(run, trace=None, collect=None, listen=listen)().interrupted:
        raise KeyboardInterrupt
    named = {f"r{number}": each for number, each in enumerate(arrivals)}
    return [Arrival(each.t, *named[each.rid][1:]) for each in sent if each.rid in named]


def _topology(topology: Topology) -> dict[str, Any]:
    """The table [topology], without the settings that its adapter implies."""
    if not topology.adapter:
        return _changed(topology)
    return {"adapter": topology.adapter} | _changed(
        topology, Topology().as_adapter(topology.adapter)
    )


def _changed(value: Any, plain: Any = None) -> dict[str, Any]:
    """The fields of a dataclass that differ from ``plain`` or the defaults. Parallel sizes are
    flattened.
    """
    plain, found = plain or type(value)(), dict[str, Any]()
    for name in (each.name for each in dataclasses.fields(value)):
        now = getattr(value, name)
        if isinstance(now, Sizes):
            found |= {size: number for size, number in now._asdict().items() if number != 1}
        elif name == "groups" and now:
            found[name] = {each.name: _changed(each, CacheGroup(each.name)) for each in now}
        elif now != getattr(plain, name):
            found[name] = _changed(now) if dataclasses.is_dataclass(now) else now
    return found


def _request(arrival: Arrival) -> dict[str, Any]:
    t, input_tokens, output_tokens, room, leaves_at_s = arrival
    entry = {
        "at_s": t,
        "input_tokens": input_tokens,
        "output_tokens": output_tokens,
        "leaves_at_s": leaves_at_s,
    }
    entry["room"] = room
    return {key: value for key, value in entry.items() if value is not None}


def expected_of(outcome: Outcome, about: str = "") -> dict[str, Any]:
    """The ``[[expect]]`` table that matches an outcome. about: the invariant that the scenario is
    meant to show.
    """
    shows, follows = ({about} & outcome.violations.keys(), outcome.violations.keys() - {about})
    marks = {mark for mark in outcome.marks if mark.startswith("fault:")}
    names = {"shows": sorted(shows), "follows": sorted(follows), "marks": sorted(marks)}
    return {"profile": outcome.profile, **{key: value for key, value in names.items() if value}}
