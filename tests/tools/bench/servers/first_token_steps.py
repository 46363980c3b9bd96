"""How many steps a busy vLLM decode takes to a request's first and second token.

    PYTHONPATH=tests python -m tools.bench.servers.first_token_steps ROUNDS [FLAG ...]

It prints JSON: connector -> emulated step time in ms -> ``TokenSteps``. The flags replace
``--async-scheduling``.

The unit is a step, so that the figure carries over to a GPU with any step time. The model has one
layer, so that its KV moves in a small part of a step.
"""

import asyncio
import json
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
from support.equal_cores import require_all_cores
from support.equal_transports import require_tcp
from tools.bench.servers.emulated_steps import EmulatedPair
from tools.bench.servers.records import TokenSteps

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Server, Tokens, prompt, running

STEP_TIMES_MS = (30, 60, 120)
PROMPT_TOKENS = 330
CONTEXT_TOKENS = 16384

REQUESTS_PER_ROUND = 10
"""At each step time."""


async def token_arrivals_s(
    server: Server, tokens: Tokens, count: int, params: dict[str, Any] | None = None
) -> AsyncIterator[float]:
    """Request ``count`` tokens as a stream, and yield the time at which each one arrives."""
    body = {
        "prompt": tokens,
        "max_tokens": count,
        "temperature": 0,
        "ignore_eos": True,
        "stream": True,
        "return_token_ids": True,
        "kv_transfer_params": params,
    }
    async with aiohttp.request("POST", f"{server.url}/v1/completions", json=body) as response:
        async for line in response.content:
            if not line.startswith(b"data: {"):
                continue
            chunk = json.loads(line.removeprefix(b"data:"))
            for _ in chunk["choices"][0]["token_ids"]:
                yield time.monotonic()


class BusyRequest:
    """A long local request that keeps decode stepping. Its tokens show when each step ends."""

    def __init__(self, decode: Server) -> None:
        self._step_ends_s: list[float] = []
        self._has_stepped = asyncio.Event()
        self._task = asyncio.create_task(self._stream(decode))

    async def wait_for_step(self) -> None:
        self._has_stepped.clear()
        await asyncio.wait_for(self._has_stepped.wait(), 60)

    def cancel(self) -> None:
        self._task.cancel()

    def mean_step_s(self) -> float:
        return (self._step_ends_s[-1] - self._step_ends_s[0]) / (len(self._step_ends_s) - 1)

    async def _stream(self, decode: Server) -> None:
        tokens = prompt(5)
        async for arrival_s in token_arrivals_s(decode, tokens, CONTEXT_TOKENS - len(tokens)):
            self._step_ends_s.append(arrival_s)
            self._has_stepped.set()


async def measure(pair: EmulatedPair, step_ms: int, count: int) -> TokenSteps:
    """Time so many requests, one after the other.

    A request's wait depends on when in a step it arrives. So the arrivals are spread evenly over a
    step, which gives the mean of random arrivals with few requests.
    """
    pair.decode.slow_down(step_ms / 1000)
    busy = BusyRequest(pair.decode)
    first_waits_s = []
    second_waits_s = []
    for number in range(count):
        tokens = prompt(PROMPT_TOKENS, f"{step_ms} {number}")
        params = await pair.first(tokens)
        await busy.wait_for_step()
        share_of_step = (number + 0.5) / count
        await asyncio.sleep(share_of_step * step_ms / 1000)
        sent_s = time.monotonic()
        arrivals = token_arrivals_s(pair.decode, tokens, 2, params)
        first_s, second_s = [arrival_s async for arrival_s in arrivals]
        first_waits_s.append(first_s - sent_s)
        second_waits_s.append(second_s - sent_s)
    busy.cancel()
    step_s = busy.mean_step_s()
    return TokenSteps(
        step_s,
        first=[wait_s / step_s for wait_s in first_waits_s],
        second=[wait_s / step_s for wait_s in second_waits_s],
    )


def measure_step_times(pair: EmulatedPair, round_count: int) -> dict[int, dict[str, Any]]:
    """Return the fields of ``TokenSteps``, by step time."""
    asyncio.run(measure(pair, step_ms=10, count=5))  # This warms up, and connects the servers.
    require_tcp(pair)
    results = {}
    for step_ms in STEP_TIMES_MS:
        steps = asyncio.run(measure(pair, step_ms, round_count * REQUESTS_PER_ROUND))
        results[step_ms] = steps._asdict()
    require_all_cores(pair.servers)
    return results


def main(round_count: int, more_flags: list[str]) -> None:
    flags = ("--max-model-len", str(CONTEXT_TOKENS), *more_flags)
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        model = Path(folder, "model")
        make(model, num_hidden_layers=1)
        for connector in EmulatedPair.CONNECTORS:
            logs = Path(folder, connector)
            logs.mkdir()
            pair = EmulatedPair(
                model,
                logs,
                connector,
                options={"trace": None},
                policy="fail",  # Decode never recomputes, so an answer proves a transfer.
                arguments={"prefill": flags, "decode": flags},
            )
            with running(pair):
                results[connector] = measure_step_times(pair, round_count)
    print(json.dumps(results))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:] or ["--async-scheduling"])
