"""Tells the pages that a retracted request gives up from those of a request that has ended."""

from __future__ import annotations

from abc import ABC, abstractmethod

from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import Monitor
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import RETRACTED, Incarnation


class Retractions(Monitor, ABC):
    """Follows the requests that decode has retracted, and that still count as its load.

    The wait for ``RETRACTED`` begins before the pages are Released. It ends after they are Reserved
    again, or without that if the request is aborted.
    """

    _retracted: frozenset[tuple[str, Pair]] = frozenset()

    @abstractmethod
    def on_released(self, event: trace.Released) -> None:
        """Handle the end of a request on a rank, unless ``is_retracted``."""

    def is_retracted(self, event: trace.Released) -> bool:
        """Return whether the request will need these pages again."""
        return bool(self._retracted) and (event.node, event.incarnation.pair) in self._retracted

    def on_reserved(self, event: trace.Reserved) -> None:
        if self._retracted:
            self._retracted -= {(event.node, event.incarnation.pair)}

    def on_waited(self, event: trace.Waited) -> None:
        key = (event.node, event.pair)
        if event.resource == RETRACTED and event.holders:
            self._retracted |= {key}
        elif event.resource == RETRACTED and key in self._retracted:
            self._retracted -= {key}
            own = Incarnation(*event.pair, epoch=0)
            self.on_released(trace.Released(event.t, event.node, "kv", own, pages=(), free=0))
