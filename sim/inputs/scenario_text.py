"""Writing scenarios: a run in which nothing is drawn any more, as the data of a scenario file and as its text.

Whoever changes runs (``kvpoll shrink``) or makes them up (a stateful test) works on this data. Its text, read again, is
the same run.
"""

from __future__ import annotations

import dataclasses
import random
import textwrap
from collections.abc import Iterable
from typing import Any

import tomli_w

from kvpoll.sim.inputs.faults import FOR_EVER_S, Fault
from kvpoll.sim.inputs.migration import FORMAT
from kvpoll.sim.inputs.scenario import Scenario, parse_scenario
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.schedulers.cache_groups import CacheGroup
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.protocol import Protocol
from kvpoll.spec.source import Source
from kvpoll.statemachine.mapping import Sizes

WIDTH = 116

Document = dict[str, Any]
"""What a scenario file says, as TOML gives it."""


def document_of(run: Run) -> Document:
    """The file of a run: every request and every fault that its seed draws, by name."""
    scenario, seed = run.scenario, run.scenario.seed + int(run.seed)
    arrivals = run.arrivals
    if arrivals is None:
        arrivals = scenario.workload(random.Random(f"{seed}/workload"), scenario.timing.hostile_s)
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
        "defect": {defect.name: dict(defect.entry) for defect in run.profile.defects if not defect.is_shipped},
    }
    return {key: value for key, value in document.items() if value}


def _topology(topology: Topology) -> dict[str, Any]:
    """The table [topology], without the settings that its adapter implies."""
    if not topology.adapter:
        return _changed(topology)
    return {"adapter": topology.adapter} | _changed(topology, Topology().as_adapter(topology.adapter))


def _changed(value: Any, plain: Any = None) -> dict[str, Any]:
    """The fields of a dataclass that are not as they are anyway; parallel sizes stand among those of their engine."""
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
    entry = {"at_s": t, "input_tokens": input_tokens, "output_tokens": output_tokens, "leaves_at_s": leaves_at_s}
    entry["room"] = room
    return {key: value for key, value in entry.items() if value is not None}


def fault_entry(fault: Fault) -> dict[str, Any]:
    """A fault as a ``[[fault]]`` table. It names every parameter, so that a new default does not change it."""
    entry: dict[str, Any] = {"kind": fault.kind.name, "target": fault.target}
    if fault.trigger is not None:
        entry["trigger"] = dict(fault.trigger)
    if fault.at_s or fault.trigger is None:
        entry["at_s"] = fault.at_s
    if fault.for_s < FOR_EVER_S:
        entry["for_s"] = fault.for_s
    return entry | dict(fault.parameters)


def expected_of(outcome: Outcome, about: str = "") -> dict[str, Any]:
    """What a file must expect of a run that came out so. about: the invariant that it is written for."""
    shows, follows = ({about} & outcome.violations.keys(), outcome.violations.keys() - {about})
    marks = {mark for mark in outcome.marks if mark.startswith("fault:")}
    names = {"shows": sorted(shows), "follows": sorted(follows), "marks": sorted(marks)}
    return {"profile": outcome.profile, **{key: value for key, value in names.items() if value}}


# ------------------------------------------------------------------------------------------------- the text


def read(document: Document, protocol: Protocol, name: str = "case") -> Scenario:
    """The scenario that a document is the file of; the defects that it brings may be known already. Raises BadInput."""
    known = {key: defect for key, defect in protocol.defects.items() if key not in document.get("defect", ())}
    protocol = dataclasses.replace(protocol, defects=known)
    return parse_scenario(Source(f"{name}.toml", write(document)), protocol, name)


def write(document: Document, remarks: Iterable[str] = ()) -> str:
    """The text of a scenario file. ``remarks`` become comment lines at its head."""
    comments = "".join(f"# {line}".rstrip() + "\n" for remark in remarks for line in _wrapped(remark))
    story = {"story": "\n".join([*_wrapped(" ".join(document["story"].split())), ""])} if "story" in document else {}
    return f"{comments}\n".lstrip("\n") + tomli_w.dumps(document | story, multiline_strings=True)


def _wrapped(remark: str) -> list[str]:
    """A remark that is set in is a command, and stays on one line."""
    whole = remark.startswith(" ")
    return [remark] if whole else textwrap.wrap(remark, WIDTH, break_long_words=False, break_on_hyphens=False)
