"""Latency and throughput of two servers, with kvpoll and with the engine's built-in connector.

    PYTHONPATH=tests python -m tools.bench.servers.speed ENGINE ROUNDS [EXPERIMENT ...]

It prints JSON: connector -> ``Timing`` -> the median of each round, in seconds. An EXPERIMENT is a
key of ``EXPERIMENTS``, and the default is all of them.

Each round starts both pairs of servers anew, and then lets them take turns with the same prompts. A
pair never gets a prompt twice, so its prefix cache saves nothing.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from support.equal_cores import require_all_cores
from support.equal_transports import require_tcp
from tools.bench.servers.records import LOAD_AT_ONCE, LOAD_REQUESTS, Timing

from kvpoll.harness.engine_run import pair_class
from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Pair, Server, Tokens, prompt

SHORT_TOKENS: Final = 330
LONG_TOKENS: Final = 8000
BUSY_TOKENS: Final = 2000
BUSY_PROMPTS: Final = 8
LOAD_OUTPUT_TOKENS: Final = 16

FLAGS: Final = {
    "vllm": ["--max-model-len", "8192"],
    "sglang": ["--max-total-tokens", "16384", "--chunked-prefill-size", "2048", "--enable-metrics"],
}
"""Test servers are too small for the long prompts. SGLang reports its times only with metrics."""

Times = dict[Timing, float]
Samples = dict[Timing, list[float]]


class Latency(NamedTuple):
    hand_over_s: float
    first_token_s: float


async def time_request(pair: Pair, tokens: Tokens) -> Latency:
    """Time a request for one token. It uses the wall clock, as SGLang's reports do."""
    sent_s = time.time()
    is_vllm = hasattr(pair, "first")  # Its class cannot be imported in SGLang's environment.
    if is_vllm:
        # vLLM's prefill answers when it has computed the prompt, and decode is asked after that.
        params = await pair.first(tokens)
        computed_s = time.time()
        await pair.decode.complete(tokens, 1, params)
        answered_s = time.time()
    else:
        # SGLang's servers are asked at once, and each reports its own times.
        bootstrap = pair.meeting()
        prefilled, decoded = await asyncio.gather(
            pair.prefill.complete(tokens, 1, **bootstrap),
            pair.decode.complete(tokens, 1, **bootstrap),
        )
        computed_s = prefilled["meta_info"]["prefill_finished_time"]
        answered_s = decoded["meta_info"]["response_sent_to_client_ts"]
    return Latency(hand_over_s=answered_s - computed_s, first_token_s=answered_s - sent_s)


async def short_prompt(pair: Pair, seed: str) -> Times:
    latency = await time_request(pair, prompt(SHORT_TOKENS, seed))
    return {
        Timing.SHORT_HAND_OVER: latency.hand_over_s,
        Timing.SHORT_FIRST_TOKEN: latency.first_token_s,
    }


async def long_prompt(pair: Pair, seed: str) -> Times:
    latency = await time_request(pair, prompt(LONG_TOKENS, seed))
    return {
        Timing.LONG_HAND_OVER: latency.hand_over_s,
        Timing.LONG_FIRST_TOKEN: latency.first_token_s,
    }


async def many_requests(pair: Pair, seed: str) -> Times:
    slots = asyncio.Semaphore(LOAD_AT_ONCE)

    async def request(number: int) -> None:
        async with slots:
            await pair.answer(prompt(SHORT_TOKENS, f"{seed}/{number}"), LOAD_OUTPUT_TOKENS)

    began_s = time.time()
    await asyncio.gather(*map(request, range(LOAD_REQUESTS)))
    return {Timing.LOAD: time.time() - began_s}


async def prompts_at_once(pair: Pair, seed: str) -> Times:
    """Prefill computes other prompts during each hand-over but the last."""
    prompts = [prompt(BUSY_TOKENS, f"{seed}/{number}") for number in range(BUSY_PROMPTS)]
    latencies = await asyncio.gather(*(time_request(pair, tokens) for tokens in prompts))
    hand_overs_s = [latency.hand_over_s for latency in latencies]
    return {
        Timing.BUSY_HAND_OVER: median(hand_overs_s),
        Timing.SLOWEST_BUSY_HAND_OVER: max(hand_overs_s),
    }


class Experiment(NamedTuple):
    """run: takes a pair, and the seed of the prompts. repetitions: in each round."""

    run: Callable[[Pair, str], Awaitable[Times]]
    repetitions: int


EXPERIMENTS: Final = {
    "330": Experiment(short_prompt, repetitions=40),
    "8000": Experiment(long_prompt, repetitions=10),
    "load": Experiment(many_requests, repetitions=4),
    "busy": Experiment(prompts_at_once, repetitions=5),
}


async def play_round(
    pairs: dict[str, Pair], round_index: int, experiments: list[Experiment]
) -> dict[str, Samples]:
    """Return each connector's samples. The pairs alternate in going first."""
    samples: dict[str, Samples] = {connector: defaultdict(list) for connector in pairs}
    for experiment in experiments:
        for repetition in range(experiment.repetitions):
            for connector in sorted(pairs, reverse=repetition % 2 == 1):
                times = await experiment.run(pairs[connector], f"{round_index}/{repetition}")
                for timing, seconds in times.items():
                    samples[connector][timing].append(seconds)
    return samples


def start_pairs(stack: ExitStack, engine: str, model: Path, folder: Path) -> dict[str, Pair]:
    """Start and warm up a pair with kvpoll, and one with the engine's default connector."""

    class LargePair(pair_class(engine)):
        def start(self, name: str, *more: str) -> Server:
            return super().start(name, *FLAGS[engine], *more)

    pairs = {}
    for connector in LargePair.CONNECTORS[:2]:
        logs = folder / connector
        logs.mkdir(parents=True)
        pairs[connector] = LargePair(model, logs, connector, options={"trace": None})
        stack.callback(pairs[connector].close)
    for pair in pairs.values():
        pair.wait_ready()
        asyncio.run(many_requests(pair, "warm"))
        require_all_cores(pair.servers)
        require_tcp(pair)
    return pairs


def main(engine: str, round_count: int, names: list[str]) -> None:
    experiments = [EXPERIMENTS[name] for name in names]
    medians: dict[str, Samples] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory() as folder:
        model = Path(folder, "model")
        make(model)
        for index in range(round_count):
            with ExitStack() as stack:
                pairs = start_pairs(stack, engine, model, Path(folder, str(index)))
                samples = asyncio.run(play_round(pairs, index, experiments))
            for connector in pairs:
                for timing, times_s in samples[connector].items():
                    medians[connector][timing].append(median(times_s))
    print(json.dumps(medians))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3:] or list(EXPERIMENTS))
