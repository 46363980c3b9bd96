"""How a decode rank that waits for its own memory learns that prefill has failed the request.

Prefill knows a decode rank by the pages that it publishes. One that has none yet introduces itself with a keep-alive,
and repeats that until prefill answers. Prefill then includes it when it reports a failure. This needs a clock.
"""

from __future__ import annotations

from typing import Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.rank import Rank

CHECK_S: Final = 0.5
FIRST_S: Final = 0.25
"""How long a request waits for memory before prefill is told. Each repeat waits as long as the request has so far."""


class Introductions:
    """The requests of one decode rank that prefill may not know of. due: since when, and the next keep-alive."""

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.due: dict[Incarnation, tuple[float, float]] = {}

    def add(self, own: Incarnation) -> None:
        """A request has found its prefill ranks, or messages to them were lost."""
        timers = self.rank.timers
        if timers.has_clock:
            now_s = timers.clock_s()
            self.due[own] = now_s, now_s + FIRST_S
            timers.repeat(CHECK_S, self._check)

    def answered(self, own: Incarnation) -> None:
        """A prefill rank knows of the request. Its group fails the request together, so one is enough."""
        self.due.pop(own, None)

    def _check(self) -> bool:
        rank, now_s = self.rank, self.rank.timers.clock_s()
        for own, (since_s, due_s) in list(self.due.items()):
            entry = rank.entries.get(own[:2])
            if rank.stopped or entry is None or entry.pages or rank.poll(entry) != "WaitingForInput":
                del self.due[own]
            elif due_s <= now_s:
                self.due[own] = since_s, 2 * now_s - since_s
                rank.keep_alive(entry)
        return bool(self.due)
