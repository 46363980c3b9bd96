"""Reads the ``[workload]`` table of a scenario."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Final

from kvpoll.sim.inputs.scenario_checks import Table, read_kind, require_above_0, require_choice
from kvpoll.sim.inputs.workload import Arrival, WorkloadFile, bursts, fixed, poisson, synthetic
from kvpoll.sim.inputs.workload_formats import TIME_UNITS
from kvpoll.sim.inputs.workload_values import TOKENS_MAX
from kvpoll.spec.source import Place, Source
from kvpoll.spec.vocabulary import ROOM_MAX

Workload = Callable[[random.Random, float], list[Arrival]]
"""Returns the requests of a run, given a random generator and the run's duration in seconds."""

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
    "mooncake": {"path": str, "time_unit": str},  # The released name of "file".
}
"""The keys of each kind of workload."""

OPTIONAL_KEYS: Final = frozenset({"until_s", "time_unit", "fields"})

REQUEST: Final = {
    "at_s": float,
    "input_tokens": int,
    "output_tokens": int,
    "leaves_at_s": float,
    "room": int,
}
"""The keys of a listed request."""

_PLACE: Final = ("workload",)


def read_workload(source: Source, table: Table) -> Workload:
    """Return the scenario's workload. Raises BadInput."""
    kind = read_kind(source, _PLACE, table, WORKLOADS, "workload")
    forms = {"kind": str, **WORKLOADS[kind]}
    source.require_forms(_PLACE, table, forms, forms.keys() - OPTIONAL_KEYS, f"workload {kind!r}")
    may_be_zero = ("rate_per_s",) if kind == "bursts" else ()
    require_above_0(source, _PLACE, table, may_be_zero)
    _require_token_limit(source, _PLACE, table)
    match kind:
        case "requests":
            return _listed(source, table["requests"])
        case "synthetic":
            return synthetic
        case "file" | "mooncake":
            return _recorded(source, table)
        case _:
            return _random(source, kind, table)


def _require_token_limit(source: Source, place: Place, table: Table) -> None:
    for name in ("input_tokens", "output_tokens"):
        if table.get(name, 0) > TOKENS_MAX:
            problem = f"{name} is {table[name]:,}; at most {TOKENS_MAX:,} are simulated"
            raise source.error((*place, name), problem)


def _listed(source: Source, tables: Sequence[Table]) -> Workload:
    """Return the workload of a file that lists its requests."""
    arrivals = [_read_request(source, index, table) for index, table in enumerate(tables)]
    return lambda rng, until_s: sorted(arrivals, key=attrgetter("t"))


def _read_request(source: Source, index: int, table: Table) -> Arrival:
    place = (*_PLACE, "requests", index)
    required = ("at_s", "input_tokens", "output_tokens")
    source.require_forms(place, table, REQUEST, required, "a request")
    require_above_0(source, place, table, may_be_zero=("at_s", "leaves_at_s"))
    _require_token_limit(source, place, table)
    if table.get("room", 0) > ROOM_MAX:
        raise source.error((*place, "room"), "room must be below 2**64")
    if table.get("leaves_at_s", math.inf) < table["at_s"]:
        raise source.error((*place, "leaves_at_s"), "leaves_at_s must not be before at_s")
    return Arrival(
        t=float(table["at_s"]),
        input_tokens=table["input_tokens"],
        output_tokens=table["output_tokens"],
        room=table.get("room"),
        leaves_at_s=table.get("leaves_at_s"),
    )


def _recorded(source: Source, table: Table) -> Workload:
    path = table["path"]
    if not Path(path).is_file():
        raise source.error((*_PLACE, "path"), f"path {path!r} is not a file; give a workload file")
    require_choice(source, _PLACE, table, "time_unit", TIME_UNITS, "time unit")
    return WorkloadFile(path, table.get("time_unit"), table.get("fields"))


def _random(source: Source, kind: str, table: Table) -> Workload:
    """Return a workload of the kind "poisson" or "bursts"."""
    if kind == "bursts" and table["period_s"] <= table["burst_s"]:
        problem = f"period_s must be above burst_s ({table['burst_s']!r})"
        raise source.error((*_PLACE, "period_s"), problem)
    lengths = fixed(table["input_tokens"], table["output_tokens"])

    def draw(rng: random.Random, until_s: float) -> list[Arrival]:
        duration_s = min(until_s, table.get("until_s", math.inf))
        # Whether there are too many requests shows only now, when the duration is known.
        with source.blames((*_PLACE, "rate_per_s")):
            if kind == "poisson":
                return poisson(rng, table["rate_per_s"], duration_s, lengths)
            return bursts(
                rng,
                quiet_rate_per_s=table["rate_per_s"],
                burst_rate_per_s=table["burst_rate_per_s"],
                burst_s=table["burst_s"],
                period_s=table["period_s"],
                duration_s=duration_s,
                lengths=lengths,
            )

    return draw
