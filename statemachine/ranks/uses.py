"""Which use of a room number is meant, where engines do not count them: SGLang's do not, and a number comes back.

Both sides count for their engines. They differ when one of them was restarted, or was never asked for a use that the
other one was. So prefill remembers which of its uses each of decode's turned out to be.
"""

from __future__ import annotations

from collections import OrderedDict

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.machine import Room


class Uses:
    """The uses of room numbers that the engine of one rank does not count.

    keep_s: how long a number is remembered after its last use began; longer than a peer can remember a room.
    """

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self._last: OrderedDict[int, tuple[int, float]] = OrderedDict()  # a dict looks for its first behind all gone
        self._heard: dict[int, dict[Incarnation, int]] = {}

    def __contains__(self, number: int) -> bool:
        """Is this number used without being counted by the engine?"""
        return number in self._last

    def begin(self, number: int, room: Room | None, now: float) -> int:
        """Which use of a number begins now. What decode has announced is the one that it waits for; what it has given
        up by then is over, and this may be the router's next try.
        """
        attempt = self._last.pop(number, (-1, now))[0] + 1
        if room is not None and room.local.poll == "Announced":
            attempt = room.incarnation.attempt + (room.local.cause is not None)
        while self._last and next(iter(self._last.values()))[1] < now - self._keep_s:
            self._last.popitem(last=False)
        self._last[number] = attempt, now
        return attempt

    def counted(self, number: int) -> None:
        """The engine counts the uses of this number."""
        self._last.pop(number, None)

    def forget(self, number: int) -> None:
        """The rank remembers no room of this number."""
        self._heard.pop(number, None)

    def meant(self, room: Room | None, message: str, told: Incarnation, theirs: Incarnation) -> Incarnation:
        """The use of which decode speaks. told: the same by decode's count. theirs: decode's own incarnation."""
        heard = self._heard.get(told.room, {})
        if theirs not in heard:
            attempt = told.attempt
            later = [ours for each, ours in heard.items() if each.epoch == theirs.epoch and each > theirs]
            if room is None or told.room not in self:
                pass
            elif later:
                attempt = min(later) - 1
            elif room.incarnation.attempt in heard.values():
                attempt = room.incarnation.attempt + 1
            elif room.local.poll == "Bootstrapping" and (message == "Metadata" or attempt >= room.incarnation.attempt):
                attempt = room.incarnation.attempt
            heard = {each: ours for each, ours in heard.items() if ours >= attempt - 1} | {theirs: attempt}
            self._heard[told.room] = heard
        return told if told.attempt == heard[theirs] else told._replace(attempt=heard[theirs])
