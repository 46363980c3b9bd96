"""A run on real processes that a person interferes with: it restarts what they kill and checks
invariants live.
"""

from __future__ import annotations

import signal
from typing import Any, Final

from kvpoll.harness.cluster.launcher import Launcher
from kvpoll.harness.real_run import Stage, patient
from kvpoll.judge.merged import LiveJudge
from kvpoll.spec.trace import Violated

LAG_S: Final = 1.0
"""Wall-clock age at which an event is checked; by then every process has written what came before
it.
"""

BACK_S: Final = 2.0
"""Delay before a process that was killed by hand is restarted."""


class Supervised(Stage):
    """A `Stage` whose owner calls ``restart_killed`` and ``new_violations`` regularly."""

    def __init__(self, launcher: Launcher, *staged: Any) -> None:
        """``staged``: the other arguments of `Stage`."""
        super().__init__(launcher, *staged)
        self.judge = LiveJudge(patient(launcher.protocol.bounds_of(launcher.profile), 1.0))

    def interrupt(self, number: int, frame: Any) -> None:
        """Ctrl-C stops the load. A second one, one during startup, and SIGTERM stop everything at
        once.
        """
        if number == signal.SIGTERM or self.is_ending or self.phase == "starting":
            super().interrupt(number, frame)
        self.is_ending = True

    def restart_killed(self) -> list[str]:
        """Schedule a restart of each process that a signal from outside has killed. Returns a
        message for each.
        """
        launcher = self.launcher
        # a plain exit is a bug, and stays
        killed = [text for text in launcher.unexpected if "status -" in text]
        for text in killed:
            launcher.unexpected.remove(text)
            part: Any = launcher.engine(text.split()[0]) or launcher.server_of(text.split()[0])
            launcher.after(BACK_S, part.start)
        return killed

    def new_violations(self) -> list[Violated]:
        """Check the events written since the last call. Returns the first violation of each newly
        broken invariant.
        """
        for path in self.launcher.traces:
            self.judge.follow(path)
        found = self.judge.look(self.launcher.now - LAG_S * self.launcher.loop.speed)
        return [each for each in found if self.judge.watch.first[each.invariant] is each]
