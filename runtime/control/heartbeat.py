"""The schedule of heartbeats: when each peer is probed, and when a probe counts as missed.

What a missed probe means is decided by the peer table (``statemachine/ranks/peers.py``). Any
message from a peer counts as an answer, since the peer's loop has sent it.

A process that was itself paused has received nothing, and must not blame its peers. It notices that
from its own clock: the ticks of a healthy loop are less than an interval apart. After such a gap
each open probe is repeated instead of being counted as missed. This happens only once in a row, or
a loop that is always slow would never detect a death.

There is no I/O and no clock here: ``now`` is any monotonic number of seconds. Receive before you
tick, so that an answer that has already arrived is counted.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

TICKS_AN_INTERVAL: Final = 4
"""How often a tick is wanted, so that one that is a little late is not mistaken for a gap."""

P = TypeVar("P", bound=Hashable)


@dataclass(slots=True)
class _Watched:
    """When a peer is probed next, whether a probe is open, and whether that one was repeated after
    a gap.
    """

    due: float
    asked: bool = False
    excused: bool = False
    has_answered: bool = False


class Heartbeats(Generic[P]):
    """The probes of one process to all peers that it watches. ``gaps`` counts how often it was
    paused itself.
    """

    def __init__(
        self,
        interval_s: float,
        now: float,
        send_ping: Callable[[P, int], None],
        on_missed: Callable[[P], None],
    ) -> None:
        """send_ping(peer, serial): send a probe. on_missed(peer): the last one was not answered
        within an interval.
        """
        self.gaps = 0
        self._interval_s = interval_s
        self._send_ping = send_ping
        self._on_missed = on_missed
        self._watched: dict[P, _Watched] = {}
        self._ticked = now
        self._serial = 0

    def watch(self, peer: P) -> None:
        """Start to probe a peer at the next tick, unless it is watched already."""
        self._watched.setdefault(peer, _Watched(self._ticked))

    def unwatch(self, peer: P) -> None:
        """Stop probing a peer."""
        self._watched.pop(peer, None)

    def heard(self, peer: P) -> None:
        """A message has arrived from a peer."""
        watched = self._watched.get(peer)
        if watched is not None:
            watched.asked = watched.excused = False
            watched.has_answered = True

    def has_answered(self, peer: P) -> bool:
        """Has any message arrived from a peer since it is watched?"""
        return peer in self._watched and self._watched[peer].has_answered

    def tick(self, now: float) -> float:
        """Report the missed probes, send the next ones, and return when the next tick is wanted.

        Callbacks may watch and unwatch. A clock that goes backwards is treated as stopped.
        """
        now = max(now, self._ticked)
        slept = now - self._ticked > self._interval_s
        self._ticked = now
        self.gaps += slept
        for peer, watched in list(self._watched.items()):
            if self._watched.get(peer) is not watched:
                continue  # a callback of this round has unwatched it
            if slept and watched.asked and not watched.excused:
                watched.excused = True
                self._ask(peer, watched, now)
            elif watched.due <= now:
                if watched.asked:
                    self._on_missed(peer)
                if self._watched.get(peer) is watched:
                    watched.excused = False
                    self._ask(peer, watched, now)
        soonest = min(
            (watched.due for watched in self._watched.values()), default=now + self._interval_s
        )
        return min(soonest, now + self._interval_s / TICKS_AN_INTERVAL)

    def _ask(self, peer: P, watched: _Watched, now: float) -> None:
        self._serial += 1
        watched.asked = True
        watched.due = now + self._interval_s
        self._send_ping(peer, self._serial)
