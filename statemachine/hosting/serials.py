"""Detects control messages that were lost, repeated or overtaken.

A sender numbers the messages of each channel from 1. A gap, also one before the first message,
means a loss: both ends then send again whatever their rooms still need (``PeerTable.restored``).
Heartbeats have numbers too, so the loss of the last message shows within one heartbeat interval.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, Literal

from kvpoll.spec.bounded import put_newest

FORMER_S: Final = 10.0
"""Late messages of a process are dropped for this long after its successor has been heard at the
same address.

Nothing is dropped for good because of a lower epoch: the clocks behind epochs may differ.
"""

Dropped = Literal["duplicate", "stale_sender"]


class _Sender:
    """Records the process that last sent on a channel, and its last serial.

    former: the epoch of the one before it, and until when that one's messages are dropped.
    """

    __slots__ = ("epoch", "former", "serial")

    def __init__(self, epoch: int, serial: int, former: tuple[int, float] = (-1, 0.0)) -> None:
        self.epoch = epoch
        self.serial = serial
        self.former = former


class Serials:
    """Checks the serials on one process's incoming channels.

    Beyond ``limit``, the longest silent one is dropped.
    """

    def __init__(self, limit: int) -> None:
        self.senders: dict[Hashable, _Sender] = {}
        self._limit = limit

    def accept(
        self, channel: Hashable, epoch: int, serial: int, count: int, now_s: float
    ) -> int | Dropped:
        """Take ``count`` messages, numbered from ``serial``.

        Returns how many are missing before them, or why they must be dropped.
        """
        sender = self.senders.get(channel) or _Sender(epoch, before_first(serial))
        put_newest(self.senders, channel, sender, self._limit)
        if epoch != sender.epoch:
            former_epoch, dropped_until_s = sender.former
            if epoch == former_epoch and now_s < dropped_until_s:
                return "stale_sender"
            # With a lower epoch, this message may itself be the late one. The known sender's
            # messages must then still be accepted.
            drop_for_s = FORMER_S if epoch > sender.epoch else 0.0
            former = (sender.epoch, now_s + drop_for_s)
            sender = _Sender(epoch, before_first(serial), former)
            self.senders[channel] = sender
        if serial <= sender.serial:
            return "duplicate"
        missing = serial - sender.serial - 1
        sender.serial = serial + count - 1
        return missing


def before_first(serial: int) -> int:
    """Return the serial that counts as received before a process's first message arrives.

    If that message is not number 1, one loss is reported. The others may have gone to this
    process's predecessor.
    """
    return serial - 2 if serial > 1 else serial - 1
