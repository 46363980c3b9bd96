"""What the tests of both engines ask of a pair of servers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from kvpoll.staging.servers.server import Pair, Refused, Server, Tokens


def alone(pair: Pair, prompt: Tokens, count: int) -> Tokens:
    """What a single server generates."""
    return asyncio.run(pair.single(prompt, count))


def answered(pair: Pair, prompt: Tokens, count: int, **more: Any) -> Tokens | str:
    """Tokens, or what the client was told instead."""
    try:
        return pair.tokens(asyncio.run(pair.answer(prompt, count, **more)))
    except Refused as error:
        return str(error)


def is_free(server: Server, limit_s: float = 60.0) -> bool:
    """Does no request hold any of its KV cache, now or soon?"""
    until_s = time.monotonic() + limit_s
    while server.held() and time.monotonic() < until_s:
        time.sleep(0.2)
    return server.held() == 0


@contextmanager
def counting(server: Server, expected: dict[str, int], limit_s: float = 20.0) -> Iterator[None]:
    """Assert that exactly these transfers end on a server meanwhile, by cause. Right tokens can come from recomputation."""
    before = server.transfers()
    yield
    until_s = time.monotonic() + limit_s
    while (found := dict(server.transfers() - before)) != expected and time.monotonic() < until_s:
        time.sleep(0.1)
    assert found == expected, found
