"""How fast two servers of an engine are with kvpoll between them, and with what the engine has
built in.

    PYTHONPATH=tests python -m tools.bench.servers.speed ENGINE ROUNDS [FIGURE ...]

It prints JSON: connector -> figure -> a value for each round, in seconds. "330", "8000": from
prefill's last chunk to decode's first token, of a prompt of so many tokens that nobody has seen
before, the median of many; "whole 330", "whole 8000": from the question to that token. "load": 200
requests, 8 at once. "busy", "busy slowest": as the first, for 8 prompts of 2,000 tokens at once.
Built-in connectors listen on all interfaces, so this belongs into a network namespace that has only
loopback.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from support.equal_cores import require_all_cores
from support.equal_transports import require_tcp

from kvpoll.commands.engine import pair_class
from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Pair, Server, prompt

ROOMY = {
    "vllm": ["--max-model-len", "8192"],
    "sglang": ["--max-total-tokens", "16384", "--chunked-prefill-size", "2048", "--enable-metrics"],
}
"""What servers need for the longer ones, and to say when they have computed; elsewhere they are
smaller, and soon full.
"""

LOAD, AT_ONCE, COUNT = 200, 8, 16

LONG = {330: 40, 8000: 10}
"""Tokens of a prompt, and how many are asked in a round."""


async def load(pair: Pair, seed: str) -> dict[str, float]:
    """Seconds for all of them."""
    turns = asyncio.Semaphore(AT_ONCE)

    async def ask(number: int) -> None:
        async with turns:
            await pair.answer(prompt(330, f"{seed}/{number}"), COUNT)

    begun = time.time()
    await asyncio.gather(*map(ask, range(LOAD)))
    return {"load": time.time() - begun}


async def first_token(length: int, pair: Any, seed: str) -> dict[str, float]:
    """SGLang says when it had computed the last chunk; vLLM answers then, and its decode is asked
    after that.
    """
    words, begun = prompt(length, seed), time.time()
    if hasattr(pair, "first"):
        told, computed = await pair.first(words), time.time()
        await pair.decode.complete(words, 1, told)
        ended = time.time()
    else:
        meeting = pair.meeting()
        sides = [side.complete(words, 1, **meeting) for side in (pair.prefill, pair.decode)]
        prefilled, decoded = (each["meta_info"] for each in await asyncio.gather(*sides))
        computed, ended = prefilled["prefill_finished_time"], decoded["response_sent_to_client_ts"]
    return {f"{length}": ended - computed, f"whole {length}": ended - begun}


async def busy(pair: Any, seed: str) -> dict[str, float]:
    """Prefill computes other prompts during each hand-over but the last."""
    found = await asyncio.gather(
        *(first_token(2000, pair, f"{seed}/{number}") for number in range(AT_ONCE))
    )
    taken_s = [each["2000"] for each in found]
    return {"busy": median(taken_s), "busy slowest": max(taken_s)}


FIGURES: dict[str, tuple[int, Callable[[Pair, str], Awaitable[dict[str, float]]]]] = {
    **{str(length): (times, partial(first_token, length)) for length, times in LONG.items()},
    "load": (4, load),
    "busy": (5, busy),
}
"""How often each is measured in a round, and how."""


async def measured(
    pairs: dict[str, Pair], number: int, figures: list[str]
) -> dict[str, dict[str, float]]:
    """The median of each figure; the pairs take turns, and take turns in being first."""
    taken_s: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in pairs}
    for times, measure in (FIGURES[name] for name in figures):
        for each in range(times):
            for name in sorted(pairs, reverse=each % 2 == 1):
                for figure, value in (await measure(pairs[name], f"{number}/{each}")).items():
                    taken_s[name][figure].append(value)
    return {
        name: {figure: median(values) for figure, values in each.items()}
        for name, each in taken_s.items()
    }


def main(engine: str, rounds: int, wanted: list[str]) -> None:
    class Roomy(pair_class(engine)):  # type: ignore[misc]
        def start(self, name: str, *more: str) -> Server:
            return super().start(name, *ROOMY[engine], *more)

    connectors, found = (
        Roomy.CONNECTORS[:2],
        defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list)),
    )
    with tempfile.TemporaryDirectory() as folder:
        make(Path(folder) / "model")
        for number in range(rounds):
            with contextlib.ExitStack() as stack:
                pairs: dict[str, Pair] = {}
                for name in connectors:
                    (logs := Path(folder, f"{number}-{name}")).mkdir()
                    pairs[name] = Roomy(Path(folder) / "model", logs, name, {"trace": None})
                    stack.callback(pairs[name].close)
                for pair in pairs.values():
                    pair.wait_ready()
                    asyncio.run(load(pair, "warm"))
                    require_all_cores(pair.servers)
                    require_tcp(pair)
                for name, figures in asyncio.run(measured(pairs, number, wanted)).items():
                    for figure, taken_s in figures.items():
                        found[name][figure].append(taken_s)
    print(json.dumps(found))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3:] or list(FIGURES))
