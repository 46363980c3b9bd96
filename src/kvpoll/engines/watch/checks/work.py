"""Remembers when a rank has done what, so that a moment can be judged a few seconds after it.

The files are read in steps whose size depends on how they grow. A verdict that asked for a rank's
present state would depend on those steps.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from typing import Final

from kvpoll.engines.watch import recording

JOINED_S: Final = 0.5
SPANS_MAX: Final = 128
"""Spans that are this close are joined. So many then cover more than a minute."""

STOPPED_S: Final = 3.0
"""A rank that has recorded nothing for this long has stopped."""


class Spans:
    """The latest periods in which something was so, on the clock of one rank."""

    def __init__(self, joined_s: float = JOINED_S) -> None:
        self._joined_s = joined_s
        self._spans: deque[list[float]] = deque(maxlen=SPANS_MAX)

    def add(self, begin_t: float, end_t: float) -> None:
        """Add a period that ends no earlier than those before it."""
        spans = self._spans
        while spans and begin_t <= spans[-1][1] + self._joined_s:
            begin_t = min(begin_t, spans.pop()[0])
        spans.append([begin_t, end_t])

    def around(self, t: float) -> tuple[float, float]:
        """Return the last period that has begun by this time, cut off at it. It may be at -inf."""
        for begin_t, end_t in reversed(self._spans):
            if begin_t <= t:
                return begin_t, min(end_t, t)
        return -math.inf, -math.inf

    def last(self, t: float) -> float:
        """Return when it was last so, up to this time."""
        return self.around(t)[1]

    def covers(self, t: float) -> bool:
        """Return whether it was so at this time. The batch that shows that may not be there yet."""
        return self.last(t) > t - 2 * self._joined_s


class Work:
    """What one rank has done.

    * alive: it has recorded.
    * computing, long_step, paused: its scheduler's ``recording.State``. A long step is computing.
    * running, moved: one of its transfers was under way, and one has succeeded. These are by the
      address of the peer, and under ``ANYONE`` for all peers.
    * is_sampled: its recording has the scheduler's state, as those of format 3 do.
    """

    def __init__(self) -> None:
        self.alive = Spans(STOPPED_S)
        self.computing = Spans()
        self.long_step = Spans()
        self.paused = Spans()
        self.running: defaultdict[str, Spans] = defaultdict(Spans)
        self.moved: defaultdict[str, Spans] = defaultdict(Spans)
        self.is_sampled = False

    def note(self, state: recording.State, t: float) -> None:
        """Add the state of the scheduler, which has held since the last batch."""
        began_t = max(self.alive.last(t), t - STOPPED_S)
        if state == "paused":
            self.paused.add(began_t, t)
        elif state != "idle":
            self.computing.add(began_t, t)
        if state == "long_step":
            self.long_step.add(began_t, t)

    def transfer(self, peer: str, posted_t: float, t: float, has_succeeded: bool = False) -> None:
        """Add a transfer that has run until now."""
        for key in (peer, recording.ANYONE):
            self.running[key].add(posted_t, t)
            if has_succeeded:
                self.moved[key].add(t, t)
