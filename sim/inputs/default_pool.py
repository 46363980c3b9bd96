"""The size of a KV pool for which a scenario gives none."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from kvpoll.sim.inputs.scenario_topology import PAGES_MAX
from kvpoll.sim.inputs.topology import Topology
from kvpoll.statemachine.ranks.engine import EngineShape

PAGES_MIN: Final = EngineShape().kv_pages
TOKENS_MIN: Final = PAGES_MIN * Topology().page_tokens
"""Smaller pages must not make the pool smaller, or prompts of ordinary length would not fit."""


def default_pages(page_tokens: int, workload: Mapping[str, Any]) -> int:
    """Return the pages of a pool that holds the longest request of a valid ``[workload]``."""
    requests: Iterable[Mapping[str, int]] = workload.get("requests", [workload])
    lengths = [each.get("input_tokens", 0) + each.get("output_tokens", 0) for each in requests]
    pages = -(-max([TOKENS_MIN, *lengths]) // page_tokens)
    return min(max(pages, PAGES_MIN), PAGES_MAX)


def with_default_pools(topology: Topology, data: Mapping[str, Any]) -> Topology:
    """Size the pool of each side for which the data of a valid scenario has no ``kv_pages``."""
    pages = default_pages(topology.page_tokens, data["workload"])
    shapes: dict[str, Any] = {
        side: replace(getattr(topology, side), kv_pages=pages)
        for side in ("prefill", "decode")
        if "kv_pages" not in data.get("topology", {}).get(side, ())
    }
    return replace(topology, **shapes)
