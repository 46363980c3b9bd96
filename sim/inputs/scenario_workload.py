"""Reads the ``[workload]`` table of a scenario."""

from __future__ import annotations

import math
import operator
import random
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.inputs.scenario_checks import read_kind, require_above_0
from kvpoll.sim.inputs.workload import Arrival, WorkloadFile, bursts, fixed, poisson, synthetic
from kvpoll.sim.inputs.workload_formats import TIME_UNITS, TOKENS_MAX
from kvpoll.spec.source import Place, Source
from kvpoll.spec.vocabulary import ROOM_MAX

# ---------------------------------------------------------------------------------------- workloads

WORKLOADS: Final[dict[str, dict[str, type]]] = {
    "requests": {"requests": tuple},
    "poisson": {"rate_per_s": float, "input_tokens": int, "output_tokens": int, "until_s": float},
    "bursts": {
        "rate_per_s": float,
        "burst_rate_per_s": float,
        "burst_s": float,
        "period_s": float,
        "input_tokens": int,
        "output_tokens": int,
        "until_s": float,
    },
    "synthetic": {},
    "file": {"path": str, "time_unit": str, "fields": str},
    "mooncake": {"path": str, "time_unit": str},  # the released name of "file"
}
REQUEST: Final = {
    "at_s": float,
    "input_tokens": int,
    "output_tokens": int,
    "leaves_at_s": float,
    "room": int,
}


def read_workload(
    source: Source, entry: Mapping[str, Any]
) -> Callable[[random.Random, float], list[Arrival]]:
    """Return a function that draws the arrivals of a run of some length. Raises BadInput."""
    place = ("workload",)
    kind = read_kind(source, place, entry, WORKLOADS, "workload")
    forms = {"kind": str, **WORKLOADS[kind]}
    source.require_forms(
        place, entry, forms, forms.keys() - {"until_s", "time_unit", "fields"}, f"workload {kind!r}"
    )
    require_above_0(source, place, entry, ("rate_per_s",) if kind == "bursts" else ())
    _require_token_limit(source, place, entry)
    if kind == "requests":
        return _listed(source, entry["requests"])
    if kind == "synthetic":
        return synthetic
    if "path" in entry:
        if not Path(entry["path"]).is_file():
            raise source.error(
                (*place, "path"), f"path {entry['path']!r} is not a file; give a workload file"
            )
        source.require_known(
            (*place, "time_unit"), [entry.get("time_unit", "s")], TIME_UNITS, "time unit"
        )
        return WorkloadFile(entry["path"], entry.get("time_unit"), entry.get("fields"))
    lengths, rate = fixed(entry["input_tokens"], entry["output_tokens"]), entry["rate_per_s"]
    if kind == "bursts" and entry["period_s"] <= entry["burst_s"]:
        raise source.error(
            (*place, "period_s"), f"period_s must be above burst_s ({entry['burst_s']!r})"
        )

    def draw(rng: random.Random, until_s: float) -> list[Arrival]:
        until_s = min(until_s, entry.get("until_s", math.inf))
        with source.blames((*place, "rate_per_s")):
            if kind == "poisson":
                return poisson(rng, rate, until_s, lengths)
            return bursts(
                rng,
                rate,
                entry["burst_rate_per_s"],
                entry["burst_s"],
                entry["period_s"],
                until_s,
                lengths,
            )

    return draw


def _require_token_limit(source: Source, place: Place, entry: Mapping[str, Any]) -> None:
    for name in ("input_tokens", "output_tokens"):
        if entry.get(name, 0) > TOKENS_MAX:
            raise source.error(
                (*place, name), f"{name} is {entry[name]:,}; at most {TOKENS_MAX:,} are simulated"
            )


def _listed(
    source: Source, entries: list[Mapping[str, Any]]
) -> Callable[[random.Random, float], list[Arrival]]:
    """The workload of a file that lists its requests."""
    arrivals = []
    for index, entry in enumerate(entries):
        place = ("workload", "requests", index)
        source.require_forms(
            place, entry, REQUEST, ("at_s", "input_tokens", "output_tokens"), "a request"
        )
        require_above_0(source, place, entry, ("at_s", "leaves_at_s"))
        _require_token_limit(source, place, entry)
        if entry.get("room", 0) > ROOM_MAX:
            raise source.error((*place, "room"), "room must be below 2**64")
        if entry.get("leaves_at_s", math.inf) < entry["at_s"]:
            raise source.error((*place, "leaves_at_s"), "leaves_at_s must not be before at_s")
        lengths = entry["input_tokens"], entry["output_tokens"]
        arrivals.append(
            Arrival(float(entry["at_s"]), *lengths, entry.get("room"), entry.get("leaves_at_s"))
        )
    return lambda rng, until_s: sorted(arrivals, key=operator.attrgetter("t"))
