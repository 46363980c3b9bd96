"""Keeps the KV pages of a failed request out of SGLang's allocator until they are free on every TP
rank.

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
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import hooks, releases
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.statemachine.agreement import free_in_group


class PageUser(Protocol):
    """A sender or receiver, as the quarantine sees it."""

    @property
    def needs_quarantine(self) -> bool:
        """True if the scheduler gave it pages and then dropped it. The same on all ranks."""

    @property
    def pages_free(self) -> bool:
        """True if nothing can read or write its pages on this rank any more."""


class _Held(NamedTuple):
    """A postponed release. owner: the SGLang request that has the pages. release: returns an
    owner's pages.
    """

    user: PageUser
    owner: Any
    release: Callable[[Any], None]


class Quarantine:
    """The postponed releases of one scheduler. group: the CPU process group of its TP ranks."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._profile = load().profile(REFERENCE)
        self._users: WeakKeyDictionary[Any, PageUser] = WeakKeyDictionary()
        self._held: list[_Held] = []
        self._has_lost_pages = False

    @property
    def hooks(self) -> dict[str, Callable[..., Any]]:
        """The hooks that connect the quarantine to the scheduler, for ``hooks.install``."""
        return {hooks.RELEASE_KV: self._release_or_hold, hooks.IS_FULLY_IDLE: self._is_fully_idle}

    def watch(self, req: Any, user: PageUser) -> None:
        """Record which sender or receiver will use the pages of an SGLang request."""
        self._users[req] = user

    def watched(self) -> list[tuple[Any, PageUser]]:
        """The requests that SGLang still has, each with its latest sender or receiver."""
        return list(self._users.items())

    def user_of(self, req: Any) -> PageUser | None:
        """The sender or receiver of a request, if it is kvpoll's."""
        with logged("looking up a request"):
            return self._users.get(req)
        return None

    def _release_or_hold(
        self, release: Callable[..., None], req: Any, tree_cache: Any, *rest: Any, **how: Any
    ) -> None:
        """Every path on which SGLang frees a request's pages ends here: failure, abort
        and success.
        """
        user = self.user_of(req)
        if user is None or not user.needs_quarantine or not req.kv.holds_kv:
            release(req, tree_cache, *rest, **how)
            return
        if any(each.owner is req for each in self._held):
            return
        # if it cannot be copied, the request itself keeps the pages, and this rank still holds them
        owner = req
        with logged("quarantining pages"):
            # a streaming session keeps the pages, so the allocator does not get them
            if tree_cache.claim_kv_row(req):
                return
            # A copy takes over the pages and the cache lock. SGLang must see the request itself as
            # released, or it would retire it a second time when an overlapped batch finishes.
            duplicate = copy.copy(req)
            duplicate.kv, duplicate.session = req.detach_kv(), None
            owner = duplicate
            releases.drop_cache_lock(req)
        self._held.append(
            _Held(user, owner, lambda owner: release(owner, tree_cache, *rest, **how))
        )

    def release_free(self) -> None:
        """Release what has become free. To be called once per scheduler step."""
        if self._held:
            held, is_free = self._held, self._free_on_all_ranks()
            self._held = [each for each, free in zip(held, is_free, strict=True) if not free]
            for each, free in zip(held, is_free, strict=True):
                if free and not self._release(each):
                    self._has_lost_pages = True

    def _release(self, held: _Held) -> bool:
        """Returns False if the release raised. It is not repeated, because that could free a page
        twice.
        """
        with logged(
            "releasing quarantined pages, which stay allocated until the server is restarted"
        ):
            held.release(held.owner)
            return True
        return False

    def _free_on_all_ranks(self) -> list[bool]:
        """For each held request, whether the group may reuse its pages. A collective."""
        own = torch.tensor(
            [each.user.pages_free for each in self._held], dtype=torch.uint8, device="cpu"
        )
        ranks = [own]
        if (size := dist.get_world_size(self._group)) > 1:
            ranks = [torch.empty_like(own) for _ in range(size)]
            dist.all_gather(ranks, own, group=self._group)
        decided = torch.zeros_like(own)
        with logged("deciding which quarantined pages are free"):
            rows = torch.stack(ranks, dim=1).bool().tolist()
            decided = own.new_tensor([free_in_group(self._profile, flags) for flags in rows])
        if size > 1:  # if one rank could not decide, all must go on holding
            dist.all_reduce(decided, op=dist.ReduceOp.MIN, group=self._group)
        return [bool(each) for each in decided.tolist()]

    def _is_fully_idle(
        self,
        is_idle: Callable[..., bool],
        scheduler: Any,
        for_health_check: bool = False,
        *rest: Any,
        **more: Any,
    ) -> bool:
        """A scheduler that holds pages is not idle. An idle one takes them for a leak and exits,
        and it lets ``/flush_cache`` reset the allocator. Health checks ask only whether a batch is
        running.
        """
        holds_pages = bool(self._held) or self._has_lost_pages
        return is_idle(scheduler, for_health_check, *rest, **more) and (
            for_health_check or not holds_pages
        )
