"""The ``[topology.router]`` table of a scenario: how the router finds out which engines work."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class RouterSettings:
    """The router's health checks and circuit breakers, with the defaults of sglang-router 0.3.2.

    * check_interval_s: the time between two health checks of an engine; 0 turns them off.
    * check_timeout_s: how long a check waits for its answer.
    * check_failures, check_successes: how many checks in a row make an engine unhealthy, and
      healthy again.
    * join_interval_s: the time between two checks of an engine that has never passed one.
    * breaker_failures: how many failed requests in a row open an engine's circuit; 0 is never.
    * breaker_open_s: how long an open circuit lets no request through.
    * breaker_successes: how many successes then close it. Until then, one failure opens it again.
    """

    check_interval_s: float = 60.0
    check_timeout_s: float = 5.0
    check_failures: int = 3
    check_successes: int = 2
    join_interval_s: float = 5.0
    breaker_failures: int = 10
    breaker_open_s: float = 60.0
    breaker_successes: int = 3

    @property
    def is_blind(self) -> bool:
        """Whether the router has neither health checks nor circuit breakers."""
        return not self.check_interval_s and not self.breaker_failures

    @property
    def notices_failure_s(self) -> float:
        """The longest time from an engine's death until the checks have shown it."""
        return self.check_failures * self.check_interval_s + self.check_timeout_s

    @property
    def notices_recovery_s(self) -> float:
        """The longest time from an engine's recovery until the checks have shown it."""
        checks_s = max(self.check_successes * self.check_interval_s, self.join_interval_s)
        return checks_s + self.check_timeout_s


SWITCHES: Final = ("check_interval_s", "breaker_failures")
"""The settings that turn their mechanism off with the value 0."""
