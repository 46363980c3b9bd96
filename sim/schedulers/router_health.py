"""Keeps what a router knows about its engines: their health checks, and how their requests ended.

The rules are those of sglang-router 0.3.2. The two sources do not affect each other, and an engine
gets requests only if neither speaks against it. The outcome of a request counts for both of its
engines, so one that fails in a row can open the circuit of its healthy partner.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from kvpoll.sim.inputs.router_settings import RouterSettings

CLIENT_ERRORS: Final = frozenset(
    {"prompt_too_long", "prefill_rejection", "prefill_abort", "decode_abort", "both_abort"}
)
"""An engine answers these with a status below 500, which a circuit breaker counts as a success."""


class HealthCheck:
    """Counts the health checks of one engine.

    has_joined: it has passed a check. Until then the router does not have it as a worker.
    """

    def __init__(self, settings: RouterSettings, has_joined: bool) -> None:
        self._settings = settings
        self.has_joined = has_joined
        self.is_healthy = has_joined
        self._contrary = 0

    def record(self, has_passed: bool) -> None:
        """Count one check. Enough in a row that contradict ``is_healthy`` change it."""
        if not self.has_joined:
            self.has_joined = self.is_healthy = has_passed
            return
        self._contrary = 0 if has_passed == self.is_healthy else self._contrary + 1
        settings = self._settings
        if self._contrary >= (settings.check_successes if has_passed else settings.check_failures):
            self.is_healthy = has_passed
            self._contrary = 0


class CircuitBreaker:
    """Counts the outcomes of the requests of one engine.

    open_until_s: the circuit lets no request through before this time.
    """

    def __init__(self, settings: RouterSettings) -> None:
        self._settings = settings
        self.open_until_s = -math.inf
        self._failures = 0
        self._successes_due = 0

    def record(self, now_s: float, is_success: bool) -> bool:
        """Count one outcome. Returns whether it has opened the circuit."""
        settings = self._settings
        if now_s < self.open_until_s or not settings.breaker_failures:
            return False
        if is_success:
            self._failures = 0
            self._successes_due = max(0, self._successes_due - 1)
            return False
        self._failures += 1
        is_half_open = self._successes_due > 0
        if not is_half_open and self._failures < settings.breaker_failures:
            return False
        self.open_until_s = now_s + settings.breaker_open_s
        self._failures = 0
        self._successes_due = settings.breaker_successes
        return True


class EngineHealth:
    """Holds the health check and the circuit breaker of every engine, by its name."""

    def __init__(self, settings: RouterSettings, engines: Iterable[str]) -> None:
        self.settings = settings
        self.checks = {name: HealthCheck(settings, has_joined=True) for name in engines}
        self.breakers = {name: CircuitBreaker(settings) for name in self.checks}

    def await_joining(self, engine: str) -> None:
        """Give an engine no request until it has passed a check."""
        self.checks[engine] = HealthCheck(self.settings, has_joined=False)

    def is_available(self, engine: str, now_s: float) -> bool:
        """Return whether an engine is healthy, and its circuit is not open."""
        return self.checks[engine].is_healthy and now_s >= self.breakers[engine].open_until_s

    def knows_recovery_s(self, recovered_s: float) -> float:
        """Return by when the router uses every engine again, if all work from ``recovered_s``."""
        times_s = [breaker.open_until_s for breaker in self.breakers.values()]
        if not all(check.is_healthy for check in self.checks.values()):
            times_s.append(recovered_s + self.settings.notices_recovery_s)
        return max(times_s)
