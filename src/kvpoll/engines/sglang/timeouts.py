"""Derives the timeouts from ``spec/adapters.toml``, SGLang's variables and kvpoll's options.

Two variables with similar names are not read. ``..._DEFERRED_DECODE_KV_RELEASE_TIMEOUT`` frees
pages on a timer, which kvpoll never does. ``..._BOOTSTRAP_ENTRY_CLEANUP_INTERVAL`` belongs to
SGLang's own bootstrap server.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from sglang.srt.environ import envs

from kvpoll.engines.tombstones import with_tombstone
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

DEFAULTS: Final = ADAPTERS["sglang"].numbers

ADMISSION_SHARE: Final = DEFAULTS["admission_timeout_s"] / DEFAULTS["bootstrap_timeout_s"]
"""Decode's wait for memory, as a share of prefill's bootstrap timeout, which is what limits that
wait in SGLang.
"""

ANNOUNCED_MARGIN_S: Final = DEFAULTS["announced_timeout_s"] - DEFAULTS["waiting_timeout_s"]

HEARTBEAT_INTERVAL_MIN_S: Final = 2.0
"""SGLang raises a shorter interval to this one."""


def numbers(given: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the option ``numbers`` from SGLang's settings.

    A value that was given wins, and related defaults follow it. Raises BadInput for an unknown
    name, or for a value or variable that is not a valid number.
    """
    own = {name: load().value(name, value) for name, value in given.items()}
    bootstrap_s = own.get("bootstrap_timeout_s")
    if bootstrap_s is None:
        bootstrap_s = _timeout("BOOTSTRAP_TIMEOUT", "bootstrap_timeout_s")
        admission_s = float(own.get("admission_timeout_s", 0))
        # Prefill must not give up while decode is still allowed to wait for memory.
        if admission_s >= bootstrap_s:
            bootstrap_s = admission_s / ADMISSION_SHARE
    waiting_s = own.get("waiting_timeout_s")
    if waiting_s is None:
        waiting_s = _timeout("WAITING_TIMEOUT", "waiting_timeout_s")
    timeouts = {
        "bootstrap_timeout_s": bootstrap_s,
        "admission_timeout_s": float(bootstrap_s) * ADMISSION_SHARE,
        "waiting_timeout_s": waiting_s,
        "announced_timeout_s": float(waiting_s) + ANNOUNCED_MARGIN_S,
    }
    chosen = {**_heartbeats(), **own}
    return with_tombstone({**ADAPTERS["sglang"].defaults(chosen), **timeouts, **chosen}, own)


def _variable(name: str) -> float | None:
    """Return ``SGLANG_DISAGGREGATION_<name>``, or None if it is unset or not in this release."""
    variable = getattr(envs, f"SGLANG_DISAGGREGATION_{name}", None)
    return variable.get() if variable is not None and variable.is_set() else None


def _timeout(variable: str, name: str) -> float:
    """Return the seconds in one of SGLang's variables, or the default of the number ``name``."""
    value = _variable(variable)
    seconds = float(DEFAULTS[name] if value is None else value)
    if seconds <= 0:
        raise BadInput(
            f"SGLANG_DISAGGREGATION_{variable} is {seconds:g}; "
            "set it to a positive number of seconds"
        )
    return seconds


def _heartbeats() -> dict[str, float]:
    """Return the heartbeat variables that are set. SGLang's defaults find a dead peer later."""
    interval = _variable("HEARTBEAT_INTERVAL")
    failures = _variable("HEARTBEAT_MAX_FAILURE")
    found: dict[str, float] = {}
    if interval is not None:
        found["heartbeat_interval_s"] = max(interval, HEARTBEAT_INTERVAL_MIN_S)
    if failures is not None:
        found["heartbeat_max_failure"] = max(failures, 1)
    return found
