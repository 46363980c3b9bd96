"""Tells a fault of this rank from the fault of a peer.

A fault is this rank's own if it lasts, and affects every peer that is alive.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Set
from typing import Final

from kvpoll.runtime.system import clock as runtime_clock
from kvpoll.spec.bounded import put_newest

LASTING_S: Final = 10.0
"""Failures that have gone on for this long, without a success, are an outage."""

REMEMBERED_S: Final = 20.0
"""An outage ends this long after its last failure. A rank that is not ok gets no requests that
could end it sooner.
"""

ENGINES_MAX: Final = 4096


class Outages:
    """Records one kind of failure, by the name of the peer's engine.

    Only ``affect_all`` may be called outside the loop's thread.

    engines_min: how many engines must be affected before this rank is to blame.
    """

    def __init__(self, engines_min: int, clock: Callable[[], float] | None = None) -> None:
        self._engines_min = engines_min
        self._clock = clock or runtime_clock.now_s
        self._failing: dict[str, tuple[float, float]] = {}  # the first failure and the last one

    def __bool__(self) -> bool:
        """Return whether any work has failed recently."""
        since_s = self._clock() - REMEMBERED_S
        return any(last_s >= since_s for _, last_s in self._failing.copy().values())

    def failed(self, engine: str, has_lasted: bool = False) -> None:
        """Record that work for an engine has failed.

        has_lasted: this one failure already proves an outage.
        """
        now_s = self._clock()
        first_s, last_s = self._failing.get(engine, (now_s, now_s))
        if has_lasted:
            first_s = -math.inf
        elif now_s > last_s + REMEMBERED_S:  # The earlier series of failures is over.
            first_s = now_s
        put_newest(self._failing, engine, (first_s, now_s), ENGINES_MAX)

    def worked(self, engine: str) -> None:
        """Record that work for an engine has succeeded."""
        self._failing.pop(engine, None)

    def affect_all(self, engines: Set[str]) -> bool:
        """Return whether all these engines have an outage, and are enough to blame this rank."""
        since_s = self._clock() - REMEMBERED_S
        affected = set()
        for engine, (first_s, last_s) in self._failing.copy().items():
            is_recent = last_s >= since_s
            has_lasted = last_s >= first_s + LASTING_S
            if is_recent and has_lasted:
                affected.add(engine)
        return len(engines) >= self._engines_min and engines <= affected
