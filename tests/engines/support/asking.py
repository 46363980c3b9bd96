"""Requests to a pair of servers, and readings of their metrics, for the tests of both engines."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import requests
from support.waiting import until

from kvpoll.engines.vllm.snapshots import INTERVAL_S
from kvpoll.harness.servers.server import Pair, Refused, Server, Tokens


def alone(pair: Pair, prompt: Tokens, count: int) -> Tokens:
    """Return the tokens that a single server generates."""
    return asyncio.run(pair.single(prompt, count))


def answered(pair: Pair, prompt: Tokens, count: int, **more: Any) -> Tokens | str:
    """Return the tokens that the pair generates, or the error that the client gets."""
    try:
        return pair.tokens(asyncio.run(pair.answer(prompt, count, **more)))
    except Refused as error:
        return str(error)


def is_free(server: Server, limit_s: float = 60.0) -> bool:
    """Return whether all of a server's KV cache is free, now or within the limit."""
    with suppress(TimeoutError):
        until(lambda: not server.held(), limit_s=limit_s)
    return server.held() == 0


def first_tokens(server: Server) -> Counter[str]:
    """Return the first tokens of a vLLM decode so far, by the reason for their source."""
    text = requests.get(f"{server.url}/metrics", timeout=30).text
    series = r'^(?:vllm:)?kvpoll_first_tokens_total\{.*reason="(\w+)".* (\S+)'
    found = re.findall(series, text, re.MULTILINE)
    return Counter({reason: round(float(count)) for reason, count in found})


Read = Callable[[Server], Counter[str]]


def settled_transfers(server: Server, read: Read = Server.transfers) -> Counter[str]:
    """Wait for a server's /metrics to catch up, and return its transfers so far.

    The metrics lag by one interval, and do not show whether more is to come.
    """
    time.sleep(1.5 * INTERVAL_S)
    return read(server)


@contextmanager
def counting(
    server: Server, expected: dict[str, int], limit_s: float = 20.0, read: Read = Server.transfers
) -> Iterator[None]:
    """Assert that exactly these transfers, by cause, end on a server during the block.

    Right tokens do not prove a transfer, because they can come from recomputation.

    read: another counter in place of the transfers.
    """
    before = settled_transfers(server, read)
    yield

    def ended() -> dict[str, int]:
        return dict(read(server) - before)

    until(
        lambda: ended() == expected, lambda: f"the transfers {expected}, and not {ended()}", limit_s
    )


def metric(server: Server, name: str) -> float:
    """Return the sum of one of vLLM's counters."""
    lines = requests.get(f"{server.url}/metrics", timeout=30).text.splitlines()
    return sum(
        float(line.rpartition(" ")[2]) for line in lines if line.startswith(f"vllm:{name}_total")
    )
