"""The adapter's default timeouts, taken from SGLang so that a request may wait as long as with its own backends.

Keep-alives cannot cover a request that prefill's scheduler has not read yet, for example during one long step. Only
the plain timeouts do, so they must be no shorter than SGLang's.

Two variables with similar names are not read. ``..._DEFERRED_DECODE_KV_RELEASE_TIMEOUT`` frees pages on a timer, which
kvpoll never does. ``..._BOOTSTRAP_ENTRY_CLEANUP_INTERVAL`` belongs to SGLang's own bootstrap server.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from sglang.srt.environ import envs

from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

ADMISSION_SHARE: Final = 0.95
"""Decode's wait for memory, as a share of prefill's bootstrap timeout, which is what limits that wait in SGLang.
Decode must give up first, so that the error names the lack of memory.
"""

ANNOUNCED_MARGIN_S: Final = 10.0
"""Prefill remembers decode's pages this much longer than decode waits for them to be filled."""

HEARTBEAT_INTERVAL_MIN_S: Final = 2.0
"""SGLang raises a shorter interval to this one."""


def numbers(given: Mapping[str, Any]) -> dict[str, Any]:
    """The option ``numbers``, completed from SGLang's settings. What was given wins, and the defaults follow it.

    Raises BadInput for an unknown name, or for a value or variable that is no valid number.
    """
    own = {name: load().value(name, value) for name, value in given.items()}
    bootstrap_s = own.get("bootstrap_timeout_s")
    if bootstrap_s is None:
        bootstrap_s = _timeout(envs.SGLANG_DISAGGREGATION_BOOTSTRAP_TIMEOUT)
        if (admission_s := float(own.get("admission_timeout_s", 0))) >= bootstrap_s:
            bootstrap_s = admission_s / ADMISSION_SHARE
    waiting_s = own.get("waiting_timeout_s")
    if waiting_s is None:
        waiting_s = _timeout(envs.SGLANG_DISAGGREGATION_WAITING_TIMEOUT)
    timeouts = {
        "bootstrap_timeout_s": bootstrap_s,
        "admission_timeout_s": float(bootstrap_s) * ADMISSION_SHARE,
        "waiting_timeout_s": waiting_s,
        "announced_timeout_s": float(waiting_s) + ANNOUNCED_MARGIN_S,
    }
    return timeouts | _heartbeats() | own


def _timeout(variable: Any) -> float:
    """The seconds in one of SGLang's variables, or SGLang's default for it."""
    seconds = float(variable.get())
    if seconds <= 0:
        raise BadInput(f"{variable.name} is {seconds:g}; set it to a positive number of seconds")
    return seconds


def _heartbeats() -> dict[str, float]:
    """SGLang's heartbeat variables, only where they are set: its defaults would report a killed peer later."""
    interval, failures = envs.SGLANG_DISAGGREGATION_HEARTBEAT_INTERVAL, envs.SGLANG_DISAGGREGATION_HEARTBEAT_MAX_FAILURE
    found: dict[str, float] = {}
    if interval.is_set():
        found["heartbeat_interval_s"] = max(interval.get(), HEARTBEAT_INTERVAL_MIN_S)
    if failures.is_set():
        found["heartbeat_max_failure"] = max(failures.get(), 1)
    return found
