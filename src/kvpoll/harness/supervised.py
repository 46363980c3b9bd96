"""A run on real processes that checks invariants live, and restarts what the user kills."""

from __future__ import annotations

import signal
from types import FrameType
from typing import Any, Final

from kvpoll.harness.cluster.launcher import Exit, Launcher
from kvpoll.harness.real_run import Phase, Phases, with_slack
from kvpoll.judge.merged import LiveJudge
from kvpoll.spec.trace import Violated

CHECK_DELAY_S: Final = 1.0
"""An event is checked at this wall-clock age, when every process has written the earlier ones."""

RESTART_DELAY_S: Final = 2.0
"""Delay before a process that was killed by hand is restarted."""


class Supervised(Phases):
    """``Phases`` whose owner calls ``restart_killed`` and ``new_violations`` regularly."""

    def __init__(self, launcher: Launcher, *arguments: Any) -> None:
        super().__init__(launcher, *arguments)
        bounds = launcher.protocol.bounds_of(launcher.profile)
        self.checker = LiveJudge(with_slack(bounds, speed=1.0))

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        """End the load at Ctrl-C. A second one, one during startup, or SIGTERM ends everything."""
        if number == signal.SIGTERM or self.is_ending or self.phase is Phase.STARTING:
            super().interrupt(number, frame)
        self.is_ending = True

    def restart_killed(self) -> list[Exit]:
        """Schedule a restart of each process that a signal has killed, and return their exits.

        Any other exit is a bug, and stays in the launcher's list.
        """
        killed = [ended for ended in self.launcher.exits if ended.status < 0]
        for ended in killed:
            self.launcher.exits.remove(ended)
            self.launcher.after(RESTART_DELAY_S, ended.process.start)
        return killed

    def new_violations(self) -> list[Violated]:
        """Check the new events, and return the first violation of each newly broken invariant."""
        launcher = self.launcher
        for path in launcher.traces:
            self.checker.follow(path)
        found = self.checker.look(launcher.now - CHECK_DELAY_S * launcher.loop.speed)
        first = self.checker.watch.first
        return [violation for violation in found if first[violation.invariant] is violation]
