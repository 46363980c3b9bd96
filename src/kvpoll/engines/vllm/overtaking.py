"""Lets requests pass one that does not fit beside the pinned blocks.

vLLM admits nothing behind a request for which it has no blocks, and expects that all blocks come
back. Pinned ones may stay away until an operator acts. So a request that may be too large for the
rest of the pool is set aside when it has held up the queue. It is tried again in turn with the
others that were set aside, and fails after a time.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from kvpoll.engines.vllm.releases import Group


class Overtaking:
    """limit_s: how long a request may be set aside. unpinned: returns the number of blocks that are
    not pinned, or None while none is.

    aside: since when, by request id; the next to be tried comes first. asking: the request for
    which vLLM is looking for blocks. trying: the one that is tried again in this step.
    """

    def __init__(
        self, groups: Sequence[Group], limit_s: float, unpinned: Callable[[], int | None]
    ) -> None:
        self._groups, self._limit_s, self._unpinned = groups, limit_s, unpinned
        self.aside: dict[str, float] = {}
        self.asking: Any = None
        self.trying: str | None = None

    def may_ask(self, request: Any) -> bool:
        """vLLM has reached a request in its queue. May it try to admit it?"""
        rid = request.request_id
        if rid in self.aside and self._fits(request):
            del self.aside[rid]
        self.asking = None if rid in self.aside and rid != self.trying else request
        return self.asking is not None

    def leave(self, rid: str) -> None:
        """A request has got its blocks, or has ended."""
        self.aside.pop(rid, None)
        if self.asking is not None and self.asking.request_id == rid:
            self.asking = None

    def end_step(self) -> list[str]:
        """vLLM has admitted what it could. Returns the requests that have waited too long."""
        stuck, self.asking, now_s = self.asking, None, time.monotonic()
        is_held_up = stuck is not None and not self._fits(stuck)
        if self._unpinned() is None:
            self.aside.clear()
        if self.trying in self.aside:
            self.aside[self.trying] = self.aside.pop(self.trying)
        if is_held_up:
            self.aside.setdefault(stuck.request_id, now_s)
        self.trying = None if is_held_up else next(iter(self.aside), None)
        return [rid for rid, since_s in self.aside.items() if now_s - since_s > self._limit_s]

    def _fits(self, request: Any) -> bool:
        """Will a request get its blocks once the others have ended? Counts windows as whole, and
        one spare block.
        """
        unpinned = self._unpinned()
        needed = (
            -(-request.num_tokens // each.block_size) + each.scratch_blocks + 1
            for each in self._groups
        )
        return unpinned is None or sum(needed) <= unpinned
