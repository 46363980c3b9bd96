"""Counts and logs the writes that an owner receives and does not place, or not completely."""

from __future__ import annotations

import logging
import threading
from typing import Final

from kvpoll.runtime.system.logs import Moments, is_due
from kvpoll.spec.vocabulary import Incarnation

REASONS: Final = (
    "revoked",
    "unpublished_pages",
    "wrong_writer",
    "bad_range",
    "malformed",
    "interrupted",
    "copy_failed",
    "not_admitted",
)
"""Why a write is discarded. Only "revoked" is normal: its request had already ended on decode.

These close the connection, which fails all writes on it:

* unpublished_pages: the bytes are for pages that the request has not published.
* wrong_writer: the pages were published to another prefill rank.
* bad_range: a range lies outside decode's memory.
* malformed: an admitted writer has sent something that is not a frame.
* interrupted: the connection ended or stalled within a frame, or the copy to the GPU failed.

These fail only the write, or those of one writer:

* copy_failed: cuda_ipc could not copy from prefill's memory.
* not_admitted: the writer has a wrong secret, was fenced, or has the name and epoch of another.
  shm counts this too, once for each connection.
"""


class Discards:
    """The discarded writes of one owner. counts: by reason. Safe to use from any thread."""

    def __init__(self, node: str, epoch: int) -> None:
        self.counts = dict.fromkeys(REASONS, 0)
        self._log = Moments(node, epoch)
        self._logged: dict[str, float] = {}
        self._lock = threading.Lock()

    def add(self, reason: str, peer: str, room: Incarnation | None, detail: str) -> None:
        """Count a discarded write, and log it at a limited rate for each reason.

        room: None if the write named none.
        """
        with self._lock:
            count = self.counts[reason] = self.counts[reason] + 1
            is_logged = is_due(self._logged, reason)
        if is_logged:
            level = logging.INFO if reason == "revoked" else logging.WARNING
            # A writer that was not admitted can claim any name, and so could forge log lines.
            shown = peer if peer.isprintable() else ascii(peer)
            pair = None if room is None else room.pair
            self._log(
                "write_discarded",
                pair,
                level,
                peer=shown,
                reason=reason,
                count=count,
                detail=detail[:300],
            )
