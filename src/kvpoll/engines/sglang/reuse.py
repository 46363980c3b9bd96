"""Finds out whether decode may have allocated memory that the pass in flight still uses.

With overlap scheduling, SGLang frees memory under a running pass for many reasons: a request has
finished or was aborted or retracted, a window has moved, or a prefix was evicted. This module does
not depend on the reason. A pass uses only memory that was allocated at its launch, the slots of its
drafts included, so it is enough to see whether any of that has come back:

* Pages and Mamba slots. An allocator cuts them from the front of a tensor, and can add to that free
  list only by making a new tensor. So while the list is a view of the tensor that it had before the
  launch, it has handed out only what was free then. On decode, freed pages wait in a second list
  until the first runs out, so most requests that end delay nobody. A Mamba slot returns at once.
* Request rows, which index some models' state, and through which a pass with drafts finds its
  pages. Their numbers are on the host, and are compared.

Nothing is read from the GPU. With an allocator that is not listed here, such as that of unified
memory, which also moves pages, everything counts as reused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeAlias

if TYPE_CHECKING:
    import torch
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler

FreeLists: TypeAlias = "list[torch.Tensor] | None"
"""The free list of each of a scheduler's allocators, or None if one of them is unknown."""

# These are compared by name, because a subclass may keep its free pages elsewhere.
PAGE_ALLOCATORS: Final = ("TokenToKVPoolAllocator", "PagedTokenToKVPoolAllocator")
WINDOW_ALLOCATORS: Final = ("SWATokenToKVPoolAllocator", "PureSWATokenToKVPoolAllocator")
STATE_ALLOCATOR: Final = "MambaSlotAllocator"


class Reuse:
    """Follows the free lists of a decode scheduler with overlap scheduling."""

    def __init__(self) -> None:
        self._in_flight: ScheduleBatch | None = None
        self._before_launch: FreeLists = None
        self._before_step: FreeLists = None

    def begin_step(self, scheduler: Scheduler) -> None:
        """Note the free lists, before the step allocates or launches anything."""
        # The scheduler has awaited every pass but the last.
        in_flight = scheduler.result_queue[-1][0] if scheduler.result_queue else None
        if in_flight is not self._in_flight:  # A paused scheduler steps without a launch.
            self._in_flight = in_flight
            self._before_launch = self._before_step
        self._before_step = _free_lists(scheduler)

    def is_possible(self, scheduler: Scheduler) -> bool:
        """Return whether the pass in flight may use anything that was allocated after it."""
        free_lists = _free_lists(scheduler)
        if free_lists is None:
            return True
        if self._in_flight is None:
            return False
        if self._before_launch is None:
            return True
        is_refilled = not all(map(_is_same_storage, free_lists, self._before_launch))
        return is_refilled or _has_reused_row(self._in_flight, scheduler)


def _free_lists(scheduler: Scheduler) -> FreeLists:
    allocator = scheduler.token_to_kv_pool_allocator
    allocators = [allocator]
    if type(allocator).__name__ in WINDOW_ALLOCATORS:
        allocators = [allocator.full_attn_allocator, allocator.swa_attn_allocator]
    if any(type(each).__name__ not in PAGE_ALLOCATORS for each in allocators):
        return None
    free_lists = [each.free_pages for each in allocators]

    states = getattr(scheduler.req_to_token_pool, "mamba_allocator", None)
    if states is None:
        return free_lists
    return [*free_lists, states.free_slots] if type(states).__name__ == STATE_ALLOCATOR else None


def _is_same_storage(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Both tensors are alive, so no new storage can have got the address of an old one."""
    return one.untyped_storage().data_ptr() == other.untyped_storage().data_ptr()


def _has_reused_row(batch: ScheduleBatch, scheduler: Scheduler) -> bool:
    """Return whether a row of the batch has left its request, and is not free either."""
    if not batch.reqs:  # With DP attention, a rank without requests runs an idle batch.
        return False
    rows = set(batch.req_pool_indices_cpu.tolist())
    given_up = rows.difference(req.kv.req_pool_idx for req in batch.reqs)
    return bool(given_up) and not given_up.issubset(scheduler.req_to_token_pool.free_slots)
