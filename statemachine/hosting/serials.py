"""How the receiver of control messages detects that some were lost, repeated or overtaken.

A sender numbers the messages of each channel from 1. A gap, also one before the first message,
means a loss: both ends then send again whatever their rooms still need (``PeerTable.restored``).
Heartbeats have numbers too, so the loss of the last message shows within one heartbeat interval.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, Literal

from kvpoll.spec.bounded import put_newest

FORMER_S: Final = 10.0
"""How long late messages of a process are dropped after its successor has been heard at the same
address.

Nothing is dropped for good because of a lower epoch: the clocks behind epochs may differ.
"""

Dropped = Literal["duplicate", "stale_sender"]


class _Sender:
    """The process that last sent on a channel, and its last serial. former: the epoch of the one
    before it, and until when that one's messages are dropped.
    """

    __slots__ = ("epoch", "former", "serial")

    def __init__(self, epoch: int, serial: int, former: tuple[int, float] = (-1, 0.0)) -> None:
        self.epoch, self.serial, self.former = epoch, serial, former


class Serials:
    """The incoming channels of one process. At most ``limit`` are remembered; the longest silent
    one is forgotten.
    """

    def __init__(self, limit: int) -> None:
        self.senders: dict[Hashable, _Sender] = {}
        self._limit = limit

    def accept(
        self, channel: Hashable, epoch: int, serial: int, count: int, now_s: float
    ) -> int | Dropped:
        """Take ``count`` messages, numbered from ``serial``. Returns how many are missing before
        them, or why they must be dropped.
        """
        seen = self.senders.get(channel) or _Sender(epoch, before_first(serial))
        put_newest(self.senders, channel, seen, self._limit)
        if epoch != seen.epoch:
            if epoch == seen.former[0] and now_s < seen.former[1]:
                return "stale_sender"
            # else this may be the late one
            former = (seen.epoch, now_s + FORMER_S * (epoch > seen.epoch))
            seen = self.senders[channel] = _Sender(epoch, before_first(serial), former)
        if serial <= seen.serial:
            return "duplicate"
        missing, seen.serial = serial - seen.serial - 1, serial + count - 1
        return missing


def before_first(serial: int) -> int:
    """The serial that counts as received before the first message that arrives from a process.

    If that message is not number 1, one loss is reported. The others may have gone to this
    process's predecessor.
    """
    return serial - 2 if serial > 1 else serial - 1
