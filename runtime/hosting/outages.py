"""Tells a fault of this rank from a sick peer: it is this rank's if it lasts, and affects every
peer that is alive.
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
    """One kind of failure, by the name of the peer's engine. Only for the loop's thread, except
    ``affect_all``.

    engines_min: how many engines must be affected before this rank is to blame.
    """

    def __init__(self, engines_min: int, clock: Callable[[], float] | None = None) -> None:
        self._engines_min = engines_min
        self._clock = clock or runtime_clock.now_s
        self._failing: dict[str, tuple[float, float]] = {}  # the first failure and the last one

    def __bool__(self) -> bool:
        since_s = self._clock() - REMEMBERED_S
        return any(last_s >= since_s for _, last_s in self._failing.copy().values())

    def failed(self, engine: str, has_lasted: bool = False) -> None:
        """Work for an engine has failed. has_lasted: this one failure already proves an outage."""
        now_s = self._clock()
        first_s, last_s = self._failing.get(engine, (now_s, now_s))
        first_s = -math.inf if has_lasted else now_s if now_s > last_s + REMEMBERED_S else first_s
        put_newest(self._failing, engine, (first_s, now_s), ENGINES_MAX)

    def worked(self, engine: str) -> None:
        """Work for an engine has succeeded."""
        self._failing.pop(engine, None)

    def affect_all(self, engines: Set[str]) -> bool:
        """Is there an outage with each of these engines, and are they enough to blame this rank?"""
        since_s = self._clock() - REMEMBERED_S
        failing = self._failing.copy().items()
        out = {
            engine
            for engine, (first_s, last_s) in failing
            if last_s >= max(since_s, first_s + LASTING_S)
        }
        return len(engines) >= self._engines_min and engines <= out
