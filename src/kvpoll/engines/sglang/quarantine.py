"""Keeps a failed request's pages out of SGLang's allocator until no TP rank can touch them.

SGLang takes the minimum poll over its ranks. On Failed it answers the client and releases the
request's pages on all ranks, although one of them may still have a write in flight. The adapter
lets the answer go out and postpones the release. SGLang's own deferred release is not used: it
exists only on decode, and it ends on a timer.

The ranks of a group run identical allocators, so they must hold and release the same requests in
the same scheduler step. Two rules ensure that:

* whether a request is held depends only on the calls that the scheduler made, which are the same on
  all ranks, and never on the state of this rank's transfer;
* when it is released is decided by a collective, which every rank enters once per step while
  anything is held.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import hooks, releases
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.statemachine.agreement import free_in_group

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.mem_cache.base_prefix_cache import BasePrefixCache

    from kvpoll.engines.sglang.hooks import Hook


class PageUser(Protocol):
    """Declares what the quarantine needs from a sender or receiver."""

    @property
    def needs_quarantine(self) -> bool:
        """True if the scheduler gave it pages and then dropped it. The same on all ranks."""

    @property
    def pages_free(self) -> bool:
        """True if nothing can read or write its pages on this rank any more."""


class _Held(NamedTuple):
    """Holds a postponed release.

    user: the sender or receiver that may still touch the pages.
    owner: the SGLang request that has the pages.
    release: returns an owner's pages to the allocator.
    """

    user: PageUser
    owner: Req
    release: Callable[[Req], None]


class Quarantine:
    """Postpones the releases of one scheduler. ``group`` is the CPU group of its TP ranks."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._profile = load().profile(REFERENCE)
        self._users: WeakKeyDictionary[Req, PageUser] = WeakKeyDictionary()
        self._held: list[_Held] = []
        self._has_leaked_pages = False

    @property
    def hooks(self) -> dict[str, Hook]:
        """The hooks that connect the quarantine to the scheduler, for ``hooks.install``."""
        return {hooks.RELEASE_KV: self._release_or_hold, hooks.IS_FULLY_IDLE: self._is_fully_idle}

    def watch(self, req: Req, user: PageUser) -> None:
        """Record which sender or receiver will use the pages of an SGLang request."""
        self._users[req] = user

    def watched(self) -> list[tuple[Req, PageUser]]:
        """Return the requests that SGLang still has, each with its latest sender or receiver."""
        return list(self._users.items())

    @property
    def holds_pages(self) -> bool:
        """True if a release is postponed, so that memory will come back."""
        return bool(self._held)

    def user_of(self, req: Req) -> PageUser | None:
        """Return the sender or receiver of a request, if it is kvpoll's."""
        with logged("looking up a request"):
            return self._users.get(req)
        return None

    def _release_or_hold(
        self,
        release: Callable[..., None],
        req: Req,
        tree_cache: BasePrefixCache,
        *args: object,
        **kwargs: object,
    ) -> None:
        """Release a request's pages, or hold them if a transfer may still touch them.

        Every path on which SGLang frees pages ends here: failure, abort and success.
        """
        user = self.user_of(req)
        if user is None or not user.needs_quarantine or not req.kv.holds_kv:
            release(req, tree_cache, *args, **kwargs)
            return
        if any(held.owner is req for held in self._held):
            return
        # If the copy below fails, the request itself is held, so that all ranks hold the same.
        owner = req
        with logged("quarantining pages"):
            # A streaming session keeps the pages, so the allocator does not get them.
            if tree_cache.claim_kv_row(req):
                return
            # A copy takes over the pages and the cache lock. SGLang must see the request itself as
            # released, or it would retire it a second time when an overlapped batch finishes.
            duplicate = copy.copy(req)
            duplicate.kv = req.detach_kv()
            duplicate.session = None
            owner = duplicate
            releases.drop_cache_lock(req)

        def release_later(owner: Req) -> None:
            release(owner, tree_cache, *args, **kwargs)

        self._held.append(_Held(user=user, owner=owner, release=release_later))

    def release_free(self) -> None:
        """Release the pages that have become free. Call this once per scheduler step."""
        if not self._held:
            return
        decisions = list(zip(self._held, self._free_on_all_ranks(), strict=True))
        self._held = [held for held, is_free in decisions if not is_free]
        for held, is_free in decisions:
            if is_free:
                was_released = self._release(held)
                if not was_released:
                    self._has_leaked_pages = True

    def _release(self, held: _Held) -> bool:
        """Release pages, and return whether that worked. A retry could free a page twice."""
        with logged(
            "releasing quarantined pages, which stay allocated until the server is restarted"
        ):
            held.release(held.owner)
            return True
        return False

    def _free_on_all_ranks(self) -> list[bool]:
        """Return for each held request whether its pages may be reused. This is a collective."""
        own = torch.tensor(
            [held.user.pages_free for held in self._held], dtype=torch.uint8, device="cpu"
        )
        ranks = [own]
        size = dist.get_world_size(self._group)
        if size > 1:
            ranks = [torch.empty_like(own) for _ in range(size)]
            dist.all_gather(ranks, own, group=self._group)
        decided = torch.zeros_like(own)
        with logged("deciding which quarantined pages are free"):
            rows = torch.stack(ranks, dim=1).bool().tolist()
            decided = own.new_tensor([free_in_group(self._profile, flags) for flags in rows])
        if size > 1:  # If one rank could not decide, all must go on holding.
            dist.all_reduce(decided, op=dist.ReduceOp.MIN, group=self._group)
        return [bool(is_free) for is_free in decided.tolist()]

    def _is_fully_idle(
        self,
        is_idle: Callable[..., bool],
        scheduler: Scheduler,
        for_health_check: bool = False,
        *args: object,
        **kwargs: object,
    ) -> bool:
        """Report a scheduler that holds pages as busy.

        An idle one would take them for a leak and exit, and would let ``/flush_cache`` reset the
        allocator. Health checks are exempt: they ask only whether a batch is running.
        """
        holds_pages = bool(self._held) or self._has_leaked_pages
        return is_idle(scheduler, for_health_check, *args, **kwargs) and (
            for_health_check or not holds_pages
        )
