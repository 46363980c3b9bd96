"""Sends the router's health checks to the simulated engines.

A passed check of a healthy engine changes nothing, so checks are sent only after a disturbance.
"""

from __future__ import annotations

from collections.abc import Mapping

from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.router_health import EngineHealth
from kvpoll.sim.simulator.engines import Engine
from kvpoll.sim.simulator.world import World
from kvpoll.spec.trace import HealthReported, engine_of


class HealthChecker:
    """Asks the engines' health endpoints at each interval, and gives the router the results."""

    def __init__(
        self, world: World, router: Router, health: EngineHealth, engines: Mapping[str, Engine]
    ) -> None:
        self._world = world
        self._router = router
        self._health = health
        self._settings = health.settings
        self._engines = engines
        self._checking: set[str] = set()

    def start(self) -> None:
        """Start the router, with those engines as its workers that are up now."""
        if self._settings.check_interval_s:
            self._world.stream.subscribe(HealthReported, self._notice_report)
            for engine in self._engines.values():
                if not engine.up:
                    self._health.await_joining(engine.name)
                if not engine.is_healthy:
                    self.disturb(engine.name)
        self._router.report_readiness()

    def _notice_report(self, event: HealthReported) -> None:
        if not event.healthy and event.node != "R":
            self.disturb(event.node)

    def disturb(self, target: str) -> None:
        """Start the checks that could notice a change to ``target`` or its links."""
        if not self._settings.check_interval_s:
            return
        for name, engine in self._engines.items():
            is_affected = target in ("*", "R") or engine_of(target) == name
            if is_affected and name not in self._checking:
                self._checking.add(name)
                self._schedule(engine)

    def _schedule(self, engine: Engine) -> None:
        settings = self._settings
        has_joined = self._health.checks[engine.name].has_joined
        interval_s = settings.check_interval_s if has_joined else settings.join_interval_s
        # The margin keeps a rounding error from repeating the check that has just been sent.
        due_s = (self._world.now / interval_s + 1e-9) // 1 * interval_s + interval_s
        self._world.after(due_s - self._world.now, self._check, engine)

    def _check(self, engine: Engine) -> None:
        if self._is_silent(engine):
            self._world.after(self._settings.check_timeout_s, self._conclude, engine)
        elif self._conclude(engine):
            self._checking.remove(engine.name)
            return
        self._schedule(engine)

    def _conclude(self, engine: Engine) -> bool:
        """End one check. Returns whether it has passed, and the router agrees with it."""
        has_passed = engine.is_healthy and not self._is_silent(engine)
        self._router.health_checked(engine.name, has_passed)
        self._router.report_readiness()
        return has_passed and self._health.checks[engine.name].is_healthy

    def _is_silent(self, engine: Engine) -> bool:
        """Return whether the engine's first rank, beside which its HTTP server runs, is cut off."""
        return engine.up and self._world.network.is_silent("R", engine.groups[0, 0][0])
