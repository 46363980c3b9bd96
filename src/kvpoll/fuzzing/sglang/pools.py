"""Reads a scheduler's allocators: which pages, Mamba slots and metadata rows are free, and which
request has each.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from kvpoll.fuzzing.case import PAGE_TOKENS, PROMPT_MAX
from kvpoll.fuzzing.checks.memory import Memory
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.sglang.model import Model
from kvpoll.fuzzing.virtual.kernel import current, running
from kvpoll.spec.source import BadInput


class Pools:
    """The pools of the calling process. requests: returns SGLang's requests that it has had, each
    with its job.
    """

    def __init__(
        self,
        scheduler: Any,
        model: Model,
        memory: Memory,
        requests: Callable[[], Iterable[tuple[Any, Job]]],
    ) -> None:
        self._scheduler, self._model, self._memory, self._requests = (
            scheduler,
            model,
            memory,
            requests,
        )
        self._process, pages, rows = (
            current(),
            scheduler.token_to_kv_pool_allocator,
            scheduler.req_to_token_pool,
        )
        allocators = {
            "kv": getattr(pages, "full_attn_allocator", pages),
            "window": getattr(pages, "swa_attn_allocator", None),
            "mamba": getattr(rows, "mamba_allocator", getattr(rows, "mamba_pool", None)),
            "aux": scheduler.req_to_metadata_buffer_idx_allocator,
            "request": rows,
        }
        self._allocators = {pool: each for pool, each in allocators.items() if each is not None}
        self._sizes = {pool: each.available_size() for pool, each in self._allocators.items()}
        self._known: dict[str, tuple[Any, dict[int, list[Job] | None]]] = {}
        for pool, planes in model.planes.items():
            size = 1 if pool == "mamba" else scheduler.page_size
            buffers = [
                (words.ctypes.data, words.strides[0] * size, len(words) // size)
                for words, _ in planes
            ]
            memory.watch(pool, partial(self._holders, pool), buffers)
        aux = zip(*scheduler.disagg_metadata_buffers.get_buf_infos(), strict=True)
        memory.watch(
            "aux",
            partial(self._holders, "aux"),
            [(at, row, size // row) for at, size, row in aux if row],
        )

    def token_limit(self) -> int:
        """The longest prompt and answer that the scheduler has to serve. It reserves up to
        a page.
        """
        sizes = [self._sizes[pool] for pool in ("kv", "window") if pool in self._sizes]
        queue = getattr(self._scheduler, "disagg_prefill_bootstrap_queue", None)
        sizes.append(getattr(queue, "max_input_len", sizes[0]))
        page = max(PAGE_TOKENS, self._scheduler.page_size)
        limit = int(min(self._scheduler.max_req_input_len - PAGE_TOKENS, min(sizes) - page))
        admitted = int(self._sizes["kv"] - 2 * page)
        if queue is not None and PAGE_TOKENS <= admitted < PROMPT_MAX:
            # Prefill rounds a prompt up to pages, and then wants more than a page to spare.
            limit = min(limit, admitted)
        if limit < PAGE_TOKENS:  # even the probes would be refused, which looks like an outage
            raise BadInput("a generated pool holds no request with this page size or pool ratio")
        return limit

    def used(self) -> dict[str, int]:
        """How much of each pool is neither free, nor in the prefix cache and unlocked."""
        cache, is_hybrid, found = (
            self._scheduler.tree_cache,
            {"window", "mamba"} & self._allocators.keys(),
            {},
        )
        for pool, allocator in self._allocators.items():
            prefix = {"kv": "full_" if is_hybrid else "", "window": "swa_"}.get(pool, f"{pool}_")
            cached = getattr(cache, f"{prefix}evictable_size", int)()
            if pool == "window" and hasattr(cache, "window_evictable_size"):
                windows = self._scheduler.token_to_kv_pool_allocator.sub_pool_roles()[1]
                cached = sum(map(cache.window_evictable_size, windows))
            found[f"{pool}_slots"] = int(self._sizes[pool] - allocator.available_size() - cached)
        return found

    def _holders(self, pool: str, page: int) -> list[Job] | None:
        # only this thread allocates, and it may do so between two of its own posts
        main = self._process.main
        moment = (
            self._process.kernel.clock.now,
            main.total_runs,
            self._memory.posts * (running.task is main),
        )
        if pool not in self._known or self._known[pool][0] != moment:
            held: dict[int, list[Job]] = {}
            for request, job in self._requests():
                for each in self._pages(pool, request):
                    held.setdefault(each, []).append(job)
            self._known[pool] = moment, {**held, **dict.fromkeys(self._free(pool))}
        return self._known[pool][1].get(page, [])

    def _free(self, pool: str) -> list[int]:
        allocator = self._allocators[pool]
        if hasattr(allocator, "get_all_free_pages"):
            return list(allocator.get_all_free_pages().tolist())
        lists = [
            getattr(allocator, name, None) for name in ("free_pages", "release_pages", "free_slots")
        ]
        return [
            page
            for each in lists
            if each is not None
            for page in getattr(each, "tolist", each.__iter__)()
        ]

    def _pages(self, pool: str, request: Any) -> Iterable[int]:
        scheduler = self._scheduler
        if pool == "aux":
            queue = getattr(getattr(scheduler, "disagg_decode_transfer_queue", None), "queue", ())
            return [
                next(
                    (each for each in queue if getattr(each, "req", None) is request), request
                ).metadata_buffer_index
            ]
        if (row := _field(request, "req_pool_idx")) is None:
            return ()
        if pool == "mamba":
            return [int(scheduler.req_to_token_pool.req_index_to_mamba_index_mapping[row])]
        slots = scheduler.req_to_token_pool.req_to_token.numpy()[
            row, : _field(request, "kv_allocated_len") or 0
        ]
        slots = self._model.window_slots()[slots] if pool == "window" else slots
        return set((slots // scheduler.page_size).tolist()) - {0}


def _field(request: Any, name: str) -> Any:
    """Newer releases keep a request's allocation in its attribute ``kv``."""
    return getattr(getattr(request, "kv", None), name, getattr(request, name, None))
