"""Reads a scheduler's allocators: which pages, slots and rows are free, and who has the others."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

from kvpoll.fuzzing.case import PAGE_TOKENS, PROMPT_MAX
from kvpoll.fuzzing.checks.memory import Memory
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.sglang.model import Model
from kvpoll.fuzzing.virtual.kernel import current, running
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler


class Allocator(Protocol):
    """What all of SGLang's allocators have in common."""

    def available_size(self) -> int:
        """Return the number of free slots."""


class Moment(NamedTuple):
    """Changes whenever the scheduler may have allocated or freed something.

    Only its main thread allocates. It may do so between two transfers that it posts itself.
    """

    t: float
    main_runs: int
    own_posts: int


class Snapshot(NamedTuple):
    """Who had each page of a pool at a moment. A free page has None."""

    moment: Moment
    holders: dict[int, list[Job] | None]


class Pools:
    """The pools of the calling process. jobs: of every request that the scheduler has had."""

    def __init__(
        self, scheduler: Scheduler, model: Model, memory: Memory, jobs: Mapping[Req, Job]
    ) -> None:
        self._scheduler = scheduler
        self._model = model
        self._memory = memory
        self._jobs = jobs
        self._process = current()
        self._allocators = _allocators_of(scheduler)
        self._sizes = {
            pool: allocator.available_size() for pool, allocator in self._allocators.items()
        }
        self._snapshots: dict[str, Snapshot] = {}
        self._watch_memory()

    def _watch_memory(self) -> None:
        """Give ``Memory`` each buffer as (address, bytes of a page, number of pages)."""
        for pool, planes in self._model.planes.items():
            page_slots = 1 if pool == "mamba" else self._scheduler.page_size
            buffers = [
                (words.ctypes.data, words.strides[0] * page_slots, len(words) // page_slots)
                for words, _ in planes
            ]
            self._memory.watch(pool, partial(self._holders, pool), buffers)
        aux = zip(*self._scheduler.disagg_metadata_buffers.get_buf_infos(), strict=True)
        aux_buffers = [
            (address, row_bytes, total_bytes // row_bytes)
            for address, total_bytes, row_bytes in aux
            if row_bytes
        ]
        self._memory.watch("aux", partial(self._holders, "aux"), aux_buffers)

    def token_limit(self) -> int:
        """Return the longest prompt and answer that the scheduler has to serve."""
        sizes = [self._sizes[pool] for pool in ("kv", "window") if pool in self._sizes]
        prefill_queue = getattr(self._scheduler, "disagg_prefill_bootstrap_queue", None)
        sizes.append(getattr(prefill_queue, "max_input_len", sizes[0]))
        # The scheduler reserves up to a page.
        page_tokens = max(PAGE_TOKENS, self._scheduler.page_size)
        limit = int(min(self._scheduler.max_req_input_len - PAGE_TOKENS, min(sizes) - page_tokens))
        # Prefill rounds a prompt up to pages, and then wants more than a page to spare.
        admitted = int(self._sizes["kv"] - 2 * page_tokens)
        if prefill_queue is not None and PAGE_TOKENS <= admitted < PROMPT_MAX:
            limit = min(limit, admitted)
        if limit < PAGE_TOKENS:  # Even the probes would be refused, which looks like an outage.
            raise BadInput("a generated pool holds no request with this page size or pool ratio")
        return limit

    def used(self) -> dict[str, int]:
        """Return how many slots of each pool are neither free nor evictable."""
        used = {}
        for pool, allocator in self._allocators.items():
            evictable = self._evictable(pool)
            used[f"{pool}_slots"] = int(self._sizes[pool] - allocator.available_size() - evictable)
        return used

    def _evictable(self, pool: str) -> int:
        """Return how many slots of a pool the prefix cache has, unlocked."""
        cache = self._scheduler.tree_cache
        if pool == "window" and hasattr(cache, "window_evictable_size"):
            window_roles = self._scheduler.token_to_kv_pool_allocator.sub_pool_roles()[1]
            return sum(map(cache.window_evictable_size, window_roles))
        is_hybrid = "window" in self._allocators or "mamba" in self._allocators
        methods = {
            "kv": "full_evictable_size" if is_hybrid else "evictable_size",
            "window": "swa_evictable_size",
        }
        method = getattr(cache, methods.get(pool, f"{pool}_evictable_size"), None)
        return method() if method else 0

    def _holders(self, pool: str, page: int) -> list[Job] | None:
        """Implement ``Holders`` for ``Memory``. A transfer asks for many pages, so this caches."""
        main = self._process.main
        moment = Moment(
            t=self._process.kernel.clock.now,
            main_runs=main.total_runs,
            own_posts=self._memory.posts if running.task is main else 0,
        )
        if pool not in self._snapshots or self._snapshots[pool].moment != moment:
            self._snapshots[pool] = Snapshot(moment, self._all_holders(pool))
        return self._snapshots[pool].holders.get(page, [])

    def _all_holders(self, pool: str) -> dict[int, list[Job] | None]:
        held: dict[int, list[Job]] = {}
        for request, job in self._jobs.items():
            for page in self._pages_of(pool, request):
                held.setdefault(page, []).append(job)
        # A request that has ended may still name its pages, so the allocator has the last word.
        free = dict.fromkeys(_free_pages(self._allocators[pool]))
        return {**held, **free}

    def _pages_of(self, pool: str, request: Req) -> Iterable[int]:
        if pool == "aux":
            return [self._aux_row_of(request)]
        row = _allocation_field(request, "req_pool_idx")
        if row is None:
            return ()
        requests = self._scheduler.req_to_token_pool
        if pool == "mamba":
            return [int(requests.req_index_to_mamba_index_mapping[row])]
        tokens = _allocation_field(request, "kv_allocated_len") or 0
        slots = requests.req_to_token.numpy()[row, :tokens]
        if pool == "window":
            slots = self._model.window_slots()[slots]
        pages = set((slots // self._scheduler.page_size).tolist())
        return pages - {0}  # Page 0 is padding.

    def _aux_row_of(self, request: Req) -> int:
        """Decode keeps the row in the entry of its transfer queue, and prefill in the request."""
        transfers = getattr(self._scheduler, "disagg_decode_transfer_queue", None)
        entries = getattr(transfers, "queue", ())
        own_entries = (entry for entry in entries if getattr(entry, "req", None) is request)
        row: int = next(own_entries, request).metadata_buffer_index
        return row


def _allocators_of(scheduler: Scheduler) -> dict[str, Allocator]:
    pages = scheduler.token_to_kv_pool_allocator
    requests = scheduler.req_to_token_pool
    candidates = {
        "kv": getattr(pages, "full_attn_allocator", pages),
        "window": getattr(pages, "swa_attn_allocator", None),
        "mamba": getattr(requests, "mamba_allocator", getattr(requests, "mamba_pool", None)),
        "aux": scheduler.req_to_metadata_buffer_idx_allocator,
        "request": requests,
    }
    return {pool: allocator for pool, allocator in candidates.items() if allocator is not None}


def _free_pages(allocator: Allocator) -> list[int]:
    if hasattr(allocator, "get_all_free_pages"):
        return list(allocator.get_all_free_pages().tolist())
    pages: list[int] = []
    for name in ("free_pages", "release_pages", "free_slots"):
        free = getattr(allocator, name, None)  # A tensor, a list or a deque.
        if free is not None:
            pages += free.tolist() if hasattr(free, "tolist") else free
    return pages


def _allocation_field(request: Req, name: str) -> int | None:
    """Newer releases keep a request's allocation in its attribute ``kv``."""
    in_older_release = getattr(request, name, None)
    return getattr(getattr(request, "kv", None), name, in_older_release)
