"""Reads the ``[topology]`` table of a scenario."""

from __future__ import annotations

import math
from typing import Any, Final

from kvpoll.sim.inputs.router_settings import SWITCHES, RouterSettings
from kvpoll.sim.inputs.scenario_checks import Table, require_above_0, require_choice, scalar_forms
from kvpoll.sim.inputs.topology import CHOICES, TRANSPORTS, WITHOUT_AGENTS, Topology, settings_of
from kvpoll.sim.schedulers.cache_groups import GROUPS_MAX, SIDES, CacheGroup
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.source import Source
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.engine import EngineShape

RANKS_MAX: Final = 1024
"""The most ranks on one side, over all its engines."""

PAGES_MAX: Final = 10_000_000
"""The most KV pages, aux rows or batch slots of one rank."""

CHECK_INTERVAL_MIN_S: Final = 0.001
"""The shortest time between two health checks. A run then has half a million for each engine."""

MAY_BE_ZERO: Final = ("latency_s", "http_latency_s", "jitter", "skew", "stall_s")


def read_topology(source: Source) -> Topology:
    """Return the scenario's topology. Raises BadInput."""
    place = ("topology",)
    table = dict(source.data.get("topology", {}))
    subtables = dict.fromkeys(("prefill", "decode", "groups", "router"), dict)
    source.require_forms(place, table, {**scalar_forms(Topology), **subtables, "transport": str})
    table["groups"] = _read_groups(source, table.get("groups", {}))
    table["router"] = _read_router(source, table.get("router", {}))
    prefill = _read_shape(source, "prefill", table.pop("prefill", {}))
    decode = _read_shape(source, "decode", table.pop("decode", {}))
    choices = {**CHOICES, "transport": tuple(TRANSPORTS), "adapter": ("", *ADAPTERS)}
    for key, valid in choices.items():
        require_choice(source, place, table, key, valid, key)

    # The file's own keys override its transport preset, and that overrides its adapter.
    settings: dict[str, Any] = {}
    if table.get("adapter"):
        settings |= settings_of(table["adapter"])
    if "transport" in table:
        settings |= WITHOUT_AGENTS | TRANSPORTS[table.pop("transport")]
    settings |= table
    require_above_0(source, place, settings, MAY_BE_ZERO)

    topology = Topology(prefill, decode, **settings)
    if problem := topology.check():
        raise source.error(place, f"invalid topology: {problem}")
    return topology


def _read_router(source: Source, table: Table) -> RouterSettings:
    place = ("topology", "router")
    source.require_forms(place, table, scalar_forms(RouterSettings))
    require_above_0(source, place, table, SWITCHES)
    for name in ("check_interval_s", "join_interval_s"):
        if 0 < table.get(name, 0) < CHECK_INTERVAL_MIN_S:
            problem = f"{name} must be at least {CHECK_INTERVAL_MIN_S}, got {table[name]!r}"
            raise source.error((*place, name), f"{problem}; every check is simulated")
    return RouterSettings(**table)


def _read_groups(source: Source, tables: Table) -> tuple[CacheGroup, ...]:
    """Read ``[topology.groups]``, which has one table for each cache group, under its name."""
    place = ("topology", "groups")
    source.require_forms(place, tables, dict.fromkeys(tables, dict))
    if len(tables) > GROUPS_MAX or "" in tables:
        raise source.error(place, f"give at most {GROUPS_MAX} cache groups, each with a name")
    forms = scalar_forms(CacheGroup)
    del forms["name"]
    for name, table in tables.items():
        source.require_forms((*place, name), table, forms)
        require_choice(source, (*place, name), table, "on", SIDES, "side")
    return tuple(CacheGroup(name, **table) for name, table in tables.items())


def _read_shape(source: Source, side: str, table: Table) -> EngineShape:
    """Read the table of one side, which has the parallel sizes beside the engine's other fields."""
    place = ("topology", side)
    source.require_forms(
        place, table, scalar_forms(EngineShape) | dict.fromkeys(Sizes._fields, int)
    )
    require_above_0(source, place, table, MAY_BE_ZERO)
    sizes = {name: value for name, value in table.items() if name in Sizes._fields}
    others = {name: value for name, value in table.items() if name not in Sizes._fields}
    shape = EngineShape(sizes=Sizes(**sizes), **others)

    def require_at_most(limit: int, name: str, count: int) -> None:
        if count > limit:
            problem = f"{side} has {count} {name}; at most {limit} are simulated"
            raise source.error((*place, name), problem)

    require_at_most(RANKS_MAX, "ranks", shape.count * math.prod(shape.sizes))
    require_at_most(PAGES_MAX, "kv_pages", shape.kv_pages)
    require_at_most(PAGES_MAX, "rows", shape.rows)
    require_at_most(PAGES_MAX, "slots", shape.slots)
    return shape
