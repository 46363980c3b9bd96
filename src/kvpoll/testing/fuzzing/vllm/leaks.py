"""Finds what ended requests have left in a scheduler and in any connector."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable
from typing import Any

from kvpoll.testing.fuzzing.checks.tables import is_request_id, requests_in


@functools.cache
def parts(connector: Any) -> list[Any]:
    """A connector, and the objects from the same packages that it refers to."""
    found, packages = [connector], set[str]()
    for owner in found:
        if hasattr(type(owner), "build_connector_meta"):
            packages |= {each.__module__.rsplit(".", 1)[0] for each in type(owner).__mro__} - {
                "builtins",
                "abc",
            }
        prefixes = tuple(packages)
        for value in vars(owner).values():
            for each in value if type(value) is list else (value,):
                is_own = type(each).__module__.startswith(prefixes) or hasattr(
                    type(each), "build_connector_meta"
                )
                if is_own and hasattr(each, "__dict__") and id(each) not in map(id, found):
                    found.append(each)
    return found


def tables(owners: Iterable[Any]) -> Counter[str]:
    """How many ids of requests each attribute of these objects has, as keys or as items that do not
    expire.
    """
    found = Counter[str]()
    for owner in owners:
        for name, count in requests_in(owner, is_request_id).items():
            table = vars(owner)[name]
            if not (isinstance(table, dict) and isinstance(next(iter(table.values())), float)):
                found[f"{type(owner).__name__}.{name}"] += count
    return found


def of_scheduler(scheduler: Any) -> dict[str, int]:
    """The blocks in use, or else the requests that it still knows."""
    pool = scheduler.kv_cache_manager.block_pool
    blocks = len(pool.blocks) - 1 - pool.get_num_free_blocks()
    return (
        {"KV blocks": blocks}
        if blocks
        else {"requests": len(scheduler.requests)}
        if scheduler.requests
        else {}
    )
