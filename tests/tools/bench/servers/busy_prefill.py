"""The hand-over between two vLLM servers, while prefill always has another forward pass queued.

    PYTHONPATH=tests python -m tools.bench.servers.busy_prefill ROUNDS

It prints JSON: connector -> the seconds from prefill's response to decode's first token, for each
request. The servers use asynchronous scheduling. A connector that needs prefill's next step to move
the KV would show a whole forward pass in that time.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path

from support.equal_cores import require_all_cores
from support.equal_transports import require_tcp

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.vllm import VLLMPair

PASS_S = 0.5
"""What is added to each forward pass of prefill. It sleeps, as a CPU does while a GPU computes."""

PROMPT_TOKENS = 330
WARM_UP_REQUESTS = 5
REQUESTS_PER_ROUND = 7
FLAGS = ("--async-scheduling",)


async def time_hand_overs(pair: VLLMPair, count: int) -> list[float]:
    for number in range(WARM_UP_REQUESTS):
        await pair.answer(prompt(PROMPT_TOKENS, f"warm {number}"), 1)
    pair.prefill.slow_down(PASS_S)
    other_requests = asyncio.create_task(keep_prefill_busy(pair))
    hand_overs_s = []
    for number in range(count):
        tokens = prompt(PROMPT_TOKENS, number)
        params = await pair.first(tokens)
        began_s = time.monotonic()
        await pair.decode.complete(tokens, 1, params)
        hand_overs_s.append(time.monotonic() - began_s)
    assert not other_requests.done(), "prefill was not busy"
    other_requests.cancel()
    return hand_overs_s


async def keep_prefill_busy(pair: VLLMPair) -> None:
    while True:
        await pair.prefill.complete(prompt(5), 100)


def main(round_count: int) -> None:
    hand_overs_s = {}
    with tempfile.TemporaryDirectory() as folder:
        model = Path(folder, "model")
        make(model)
        # One pair runs at a time, because a busy prefill would disturb the other.
        for connector in VLLMPair.CONNECTORS:
            logs = Path(folder, connector)
            logs.mkdir()
            pair = VLLMPair(
                model,
                logs,
                connector,
                options={"trace": None},
                policy="fail",  # Decode never recomputes, so an answer proves a transfer.
                arguments={"prefill": FLAGS, "decode": FLAGS},
            )
            with running(pair):
                require_tcp(pair)
                count = round_count * REQUESTS_PER_ROUND
                hand_overs_s[connector] = asyncio.run(time_hand_overs(pair, count))
                require_all_cores(pair.servers)
    print(json.dumps(hand_overs_s))


if __name__ == "__main__":
    main(int(sys.argv[1]))
