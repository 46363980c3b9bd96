"""Finds what ended requests have left in a scheduler and in any connector."""

from __future__ import annotations

import functools
import re
from collections import Counter, deque
from collections.abc import Iterable
from typing import Any, Final

from kvpoll.testing.fuzzing.case import ROOM_BASE
from kvpoll.testing.fuzzing.vllm.proxy import MARK

_ID: Final = re.compile(rf"{MARK}{ROOM_BASE // 1000}\d\d\d")
"""Leaves out the probes: an idle engine takes no step, so a connector may still list its last request."""

_TOMBSTONES: Final = re.compile("tombstone|retired|expired|recent|history|seen")
"""The names of tables whose purpose is to remember ended requests."""


@functools.cache
def parts(connector: Any) -> list[Any]:
    """A connector, and the objects from the same packages that it refers to."""
    found, packages = [connector], set[str]()
    for owner in found:
        if hasattr(type(owner), "build_connector_meta"):
            packages |= {each.__module__.rsplit(".", 1)[0] for each in type(owner).__mro__} - {"builtins", "abc"}
        prefixes = tuple(packages)
        for value in vars(owner).values():
            for each in value if type(value) is list else (value,):
                is_own = type(each).__module__.startswith(prefixes) or hasattr(type(each), "build_connector_meta")
                if is_own and hasattr(each, "__dict__") and id(each) not in map(id, found):
                    found.append(each)
    return found


def tables(owners: Iterable[Any]) -> Counter[str]:
    """How many ids of requests each attribute of these objects has, as keys or as items that do not expire."""
    found = Counter[str]()
    for owner in owners:
        for name, table in vars(owner).items():
            if isinstance(table, (dict, set, list, deque)) and table and not getattr(table, "maxlen", None):
                count = sum(isinstance(key, (str, bytes, tuple)) and bool(_ID.search(str(key))) for key in table)
                has_deadlines = isinstance(table, dict) and isinstance(next(iter(table.values())), float)
                if count and not has_deadlines and not _TOMBSTONES.search(name):
                    found[f"{type(owner).__name__}.{name}"] += count
    return found


def of_scheduler(scheduler: Any) -> dict[str, int]:
    """The blocks in use, or else the requests that it still knows."""
    pool = scheduler.kv_cache_manager.block_pool
    blocks = len(pool.blocks) - 1 - pool.get_num_free_blocks()
    return {"KV blocks": blocks} if blocks else {"requests": len(scheduler.requests)} if scheduler.requests else {}
