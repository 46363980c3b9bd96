"""Reads from ``adapters.toml`` the settings with which each engine adapter runs the protocol."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvpoll.spec.source import BadInput, nearest


@dataclass(frozen=True)
class Adapter:
    """Holds the default settings of one adapter, which scenarios can run with too.

    counts_attempts: the engine passes attempt numbers to its ranks.
    dispatch: "concurrent" or "prefill_first".
    numbers: the timeouts and limits that differ from the reference protocol's.
    frees_during_step: decode frees a finished request's pages while one more step writes to them.
    """

    name: str
    title: str
    counts_attempts: bool
    dispatch: str
    transport: str
    numbers: Mapping[str, float]
    frees_during_step: bool = False

    def defaults(self, given: Iterable[str]) -> dict[str, float]:
        """Return the adapter's timeouts and limits that apply beside the settings ``given``.

        Some only make sense together, so setting one resets its relatives to the reference
        protocol's values.
        """
        dropped: set[str] = set()
        for name in given:
            for prefixes, related_defaults in RELATED:
                if name.startswith(prefixes):
                    dropped.update(related_defaults)
        return {name: value for name, value in self.numbers.items() if name not in dropped}


RELATED: Final = (
    (("dp_query_retry_s",), ("dp_query_quick_s",)),
    (("heartbeat_interval_s", "heartbeat_max_failure"), ("heartbeat_retry_s",)),
    (
        ("http_", "topology_", "register_"),
        ("topology_attempts", "register_backoff_max_s", "register_slow_retry_s"),
    ),
)
"""Pairs name prefixes of settings that an operator may choose with the adapter's defaults that then
no longer apply.
"""

_ENTRIES: Final = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))

ADAPTERS: Final = {name: Adapter(name=name, **entry) for name, entry in _ENTRIES.items()}
"""Holds every adapter by its name."""


def adapter_named(name: str) -> Adapter:
    """Look up an adapter. Raises BadInput, with the nearest name, if there is none."""
    if name not in ADAPTERS:
        raise BadInput(f"unknown adapter {name!r}{nearest(name, ADAPTERS)}")
    return ADAPTERS[name]
