"""How many steps a busy vLLM decode takes to a request's first and second token.

    PYTHONPATH=tests python -m tools.bench.servers.first_token_steps ROUNDS [FLAG ...]

It prints JSON: connector -> emulated step time in ms -> the measured ``step_s``, and each request's
``first`` and ``second``, in steps from when it is sent to decode. The flags replace
``--async-scheduling``. Run it in a network namespace that has only loopback.
"""

import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path

import aiohttp
from support.equal_cores import require_all_cores
from support.equal_transports import require_tcp
from tools.bench.servers.emulated_steps import EmulatedPair

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import prompt, running

STEPS_MS = (30, 60, 120)
TOKENS = 330
REQUESTS = 10
"""For each step time and round."""

CONTEXT = 16384


async def token_times(server, tokens, count, params=None):
    """Yield the time at which each token of a streamed answer arrives."""
    body = {"prompt": tokens, "max_tokens": count, "temperature": 0, "ignore_eos": True}
    body |= {"stream": True, "return_token_ids": True, "kv_transfer_params": params}
    async with aiohttp.request("POST", f"{server.url}/v1/completions", json=body) as response:
        async for line in response.content:
            if line.startswith(b"data: {"):
                for _ in json.loads(line.removeprefix(b"data:"))["choices"][0]["token_ids"]:
                    yield time.monotonic()


class BusyRequest:
    """Keeps decode stepping. Its tokens show when each step ends."""

    def __init__(self, decode):
        self.step_ends_s = []
        self._has_stepped = asyncio.Event()
        self.task = asyncio.create_task(self._stream(decode))

    async def _stream(self, decode):
        async for arrival_s in token_times(decode, prompt(5), CONTEXT - 5):
            self.step_ends_s.append(arrival_s)
            self._has_stepped.set()

    async def next_step(self):
        self._has_stepped.clear()
        await asyncio.wait_for(self._has_stepped.wait(), 60)


async def measure(pair, step_ms, count):
    """Time requests whose arrivals are spread evenly over a step."""
    pair.decode.slow_down(step_ms / 1000)
    busy = BusyRequest(pair.decode)
    waits_s = []
    for number in range(count):
        tokens = prompt(TOKENS, f"{step_ms} {number}")
        params = await pair.first(tokens)
        await busy.next_step()
        await asyncio.sleep((number + 0.5) / count * step_ms / 1000)
        sent_s = time.monotonic()
        arrivals = token_times(pair.decode, tokens, 2, params)
        waits_s.append([arrival_s - sent_s async for arrival_s in arrivals])
    busy.task.cancel()
    step_s = (busy.step_ends_s[-1] - busy.step_ends_s[0]) / (len(busy.step_ends_s) - 1)
    return {
        "step_s": step_s,
        "first": [first_s / step_s for first_s, _ in waits_s],
        "second": [second_s / step_s for _, second_s in waits_s],
    }


def main(rounds, flags):
    arguments = dict.fromkeys(("prefill", "decode"), ("--max-model-len", str(CONTEXT), *flags))
    found = {}
    with tempfile.TemporaryDirectory() as folder:
        make(model := Path(folder, "model"), num_hidden_layers=1)
        for name in EmulatedPair.CONNECTORS:
            (logs := Path(folder, name)).mkdir()
            pair = EmulatedPair(model, logs, name, {"trace": None}, "fail", arguments)
            with running(pair):
                asyncio.run(measure(pair, 10, 5))  # This warms up, and connects the servers.
                require_tcp(pair)
                found[name] = {
                    step_ms: asyncio.run(measure(pair, step_ms, rounds * REQUESTS))
                    for step_ms in STEPS_MS
                }
                require_all_cores(pair.servers)
    print(json.dumps(found))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:] or ["--async-scheduling"])
