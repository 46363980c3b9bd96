"""Refuses extensions, which are the operator's code that an engine runs beside its model.

An extension can write weights at any time, from a thread or through memory that it has shared.
``direct_writes`` finds such a write only in time, since a transfer cannot wait for a reading of all
weights. So the operator has to accept that risk.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from importlib.metadata import entry_points
from typing import Any, Final

from kvpoll.spec.source import BadInput

ACCEPTED_BY: Final = frozenset({"extensions", "weights"})
"""Either of these in the option ``skip_checks`` allows extensions."""

HARMLESS_PLUGINS: Final = ("dynamo_nixl_telemetry", "vllm-router-kv-aware")
"""Dynamo's only sets environment variables, and vllm-router's reports the layout of the cache."""


def plugins(group: str, variable: str, chosen: Collection[str] | None) -> list[str]:
    """Describe the plugins that an engine loads, apart from its own and kvpoll's.

    * group: the engine's group of entry points.
    * variable, chosen: the environment variable that selects plugins, and its names if it is set.
    """
    engine = group.partition(".")[0]
    found = []
    for point in entry_points(group=group):
        package = point.module.partition(".")[0]
        is_known = package in (engine, "kvpoll") or point.name in HARMLESS_PLUGINS
        is_loaded = chosen is None or point.name in chosen
        if is_loaded and not is_known:
            found.append(f"the plugin {point.name}, which {variable} can leave out")
    return found


def check(given: Mapping[str, Any], found: Sequence[str]) -> None:
    """Raise BadInput for these extensions, unless the options allow them."""
    if found and ACCEPTED_BY.isdisjoint(given.get("skip_checks", ())):
        raise BadInput(
            f"kvpoll cannot see every write of the weights by an extension ({'; '.join(found)}). "
            'To allow it, add "extensions" to the option skip_checks on this server. If it writes '
            "parameters directly, also follow the steps in docs/weights.md"
        )
