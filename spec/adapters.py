"""The settings with which each engine adapter runs the protocol, read from ``adapters.toml``."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvpoll.spec.source import BadInput, nearest


@dataclass(frozen=True)
class Adapter:
    """The default settings of one adapter, which scenarios can run with too.

    counts_attempts: the engine passes attempt numbers to its ranks. dispatch: "concurrent" or
    "prefill_first".
    numbers: the timeouts and limits that differ from the reference protocol's. frees_during_step:
    decode frees a finished request's pages while one more step still writes to them.
    """

    name: str
    title: str
    counts_attempts: bool
    dispatch: str
    transport: str
    numbers: Mapping[str, float]
    frees_during_step: bool = False

    def defaults(self, given: Iterable[str]) -> dict[str, float]:
        """The adapter's timeouts and limits that still apply when an operator has set those named
        in ``given``.

        Some only make sense together, so setting one resets its relatives to the reference
        protocol's values.
        """
        names = list(given)
        dropped = [
            group for chosen, group in RELATED if any(name.startswith(chosen) for name in names)
        ]
        return {
            name: value
            for name, value in self.numbers.items()
            if not any(name in each for each in dropped)
        }


RELATED: Final = (
    (("dp_query_retry_s",), ("dp_query_quick_s",)),
    (("heartbeat_interval_s", "heartbeat_max_failure"), ("heartbeat_retry_s",)),
    (
        ("http_", "topology_", "register_"),
        ("topology_attempts", "register_backoff_max_s", "register_slow_retry_s"),
    ),
)
"""Name prefixes of settings that an operator may choose, and the adapter's defaults that then no
longer apply.
"""

ADAPTERS: Final = {
    name: Adapter(name, **entry)
    for name, entry in tomllib.loads(
        Path(__file__).with_suffix(".toml").read_text(encoding="utf-8")
    ).items()
}
"""Every adapter by its name."""


def adapter_named(name: str) -> Adapter:
    """The adapter of that name. Raises BadInput with the nearest one."""
    if name not in ADAPTERS:
        raise BadInput(f"unknown adapter {name!r}{nearest(name, ADAPTERS)}")
    return ADAPTERS[name]
