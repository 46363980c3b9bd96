"""Lets requests pass one that does not fit beside the pinned blocks.

vLLM admits nothing behind a request for which it has no blocks, and expects that all blocks come
back. Pinned ones may stay away until an operator acts. So a request that may be too large for the
rest of the pool is set aside when it has held up the queue. It is tried again in turn with the
others that were set aside, and fails after a time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from kvpoll.engines.vllm.releases import Group

if TYPE_CHECKING:
    from vllm.v1.request import Request


class Overtaking:
    """Sets requests aside, and retries one of them at a time.

    * limit_s: how long a request may be set aside.
    * unpinned: returns the number of blocks that are not pinned, or None while none is pinned.
    * set_aside_s: when each request was set aside. The next to be retried comes first.
    * allocating: the request for which vLLM is looking for blocks.
    * retried: the id of the request that is retried in this step.
    """

    def __init__(
        self, groups: Sequence[Group], limit_s: float, unpinned: Callable[[], int | None]
    ) -> None:
        self._groups = groups
        self._limit_s = limit_s
        self._unpinned = unpinned
        self.set_aside_s: dict[str, float] = {}
        self.allocating: Request | None = None
        self.retried: str | None = None

    def begin_admission(self, request: Request) -> bool:
        """Record that vLLM has reached a request. Returns whether it may try to admit it."""
        rid = request.request_id
        if rid in self.set_aside_s and self._fits(request):
            del self.set_aside_s[rid]
        self.allocating = None if rid in self.set_aside_s and rid != self.retried else request
        return self.allocating is not None

    def leave(self, rid: str) -> None:
        """Forget a request that has got its blocks, or has ended."""
        self.set_aside_s.pop(rid, None)
        if self.allocating is not None and self.allocating.request_id == rid:
            self.allocating = None

    def end_step(self) -> list[str]:
        """Choose the next request to retry, and return those that have waited too long."""
        stuck = self.allocating
        self.allocating = None
        now_s = time.monotonic()
        is_held_up = stuck is not None and not self._fits(stuck)
        if self._unpinned() is None:
            self.set_aside_s.clear()
        if self.retried in self.set_aside_s:
            # It has had its turn, so it moves to the back.
            self.set_aside_s[self.retried] = self.set_aside_s.pop(self.retried)
        if stuck is not None and is_held_up:
            self.set_aside_s.setdefault(stuck.request_id, now_s)
        # After a step that was held up, the rest of the queue gets one without a retry.
        self.retried = None if is_held_up else next(iter(self.set_aside_s), None)
        return [rid for rid, since_s in self.set_aside_s.items() if now_s - since_s > self._limit_s]

    def _fits(self, request: Request) -> bool:
        """Return whether a request will get its blocks once the others have ended.

        This counts a sliding window as the whole prompt, and adds a spare block to each group.
        """
        unpinned = self._unpinned()
        needed = (
            math.ceil(request.num_tokens / group.block_size) + group.scratch_blocks + 1
            for group in self._groups
        )
        return unpinned is None or sum(needed) <= unpinned
