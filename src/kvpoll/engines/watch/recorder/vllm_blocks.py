"""Finds a block that a request's first step needs, but that was neither cached nor loaded."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.engines.vllm import kinds, releases
from kvpoll.engines.watch import recording

WHAT_BY_KEPT: Final = {
    "prompt": recording.UNLOADED_KV,
    "window": recording.UNLOADED_WINDOW,
    "state": recording.UNLOADED_STATE,
}


class Cache(NamedTuple):
    """A KV cache group that is checked. keeps: as in ``kinds.Kind``."""

    number: int
    group: releases.Group
    manager: Any
    keeps: str

    @property
    def what(self) -> str:
        """Its name in a report."""
        if hasattr(self.manager, "attention_chunk_size"):
            return recording.UNLOADED_CHUNK
        return WHAT_BY_KEPT[self.keeps]

    def first_needed(self, computed: int) -> int:
        """Return the first position that the step after so many tokens attends to."""
        first: int = self.manager.get_num_skipped_tokens(computed)
        # A window may retain more positions than it attends to.
        window = getattr(self.manager, "sliding_window", None)
        return max(first, computed - window + 1) if window else first


class Filled(NamedTuple):
    """The blocks of a request in one cache. empty: the positions of those that get no KV."""

    length: int
    empty: list[int]


class Unloaded(NamedTuple):
    """The fields of a ``Misread``."""

    what: str
    found: str


class Blocks:
    """Checks the block tables of one scheduler.

    unchecked: a sentence for each of its caches that is left out.
    """

    def __init__(self, scheduler: Any) -> None:
        self._manager = scheduler.kv_cache_manager
        config = scheduler.kv_cache_config
        managers = self._manager.coordinator.single_type_managers
        self._caches: list[Cache] = []
        self.unchecked: list[str] = []
        workers = scheduler.vllm_config.parallel_config.world_size
        groups = releases.groups(config, scheduler.vllm_config)
        self._block_bytes = [
            workers * sum(spec.page_size_bytes for spec in groups[number].specs.values())
            for number in config.transfer_group_ids
        ]
        for number, group in enumerate(groups):
            if unknown := kinds.unsupported([group]):
                self.unchecked += [f"unloaded blocks in {name}" for name in unknown]
            elif number not in config.transfer_group_ids:
                name = group.kind_of(group.distinct[0])
                self.unchecked.append(f"KV caches of type {name}, which vLLM does not transfer")
            else:
                self._caches.append(Cache(number, group, managers[number], kinds.keeps(group)))

    def filled(self, request_id: str, loaded: Collection[Sequence[int]]) -> list[Filled]:
        """Describe a request's blocks when its read is planned. loaded: the read's targets."""
        targets = set().union(*loaded)
        table = self._manager.get_blocks(request_id).blocks
        described = []
        for cache in self._caches:
            blocks = table[cache.number]
            # Before the read has ended, only a block from the prefix cache has a hash.
            empty = [
                position
                for position, block in enumerate(blocks)
                if block.is_null or (block.block_id not in targets and block.block_hash is None)
            ]
            described.append(Filled(len(blocks), empty))
        return described

    def size_bytes(self, loaded: Sequence[Sequence[int]]) -> int:
        """Return the size of a read's targets, as if each worker had the first one's layers."""
        groups = zip(loaded, self._block_bytes, strict=False)
        return sum(len(blocks) * block_bytes for blocks, block_bytes in groups)

    def unloaded(self, request: Any, filled: list[Filled]) -> Unloaded | None:
        """Return the first block without KV that the request's first step reads."""
        computed = request.num_computed_tokens
        for cache, blocks in zip(self._caches, filled, strict=True):
            if cache.keeps == "state":
                # The running state is in the last block before the slots for speculation.
                position = max(1, blocks.length - cache.group.scratch_blocks) - 1
                if position in blocks.empty or not blocks.length:
                    found = f"the state in cache group {cache.number} was never loaded"
                    return Unloaded(cache.what, found)
            # A request that replays its window computes those positions again.
            elif cache.keeps == "prompt" or not getattr(request, "replay_start", 0):
                token = _first_empty_token(cache, blocks, computed)
                if token is not None:
                    found = (
                        f"the block of token {token} in cache group {cache.number} "
                        "was neither cached nor loaded"
                    )
                    return Unloaded(cache.what, found)
        return None


def _first_empty_token(cache: Cache, blocks: Filled, computed: int) -> int | None:
    first = cache.first_needed(computed)
    if first >= computed:
        return None
    size = cache.manager.block_size
    needed = range(first // size, math.ceil(computed / size))
    for position in (*blocks.empty, blocks.length):
        if position in needed:
            return int(max(first, position * size))
    return None
