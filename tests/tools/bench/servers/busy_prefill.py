"""The hand-over of two vLLM servers with asynchronous scheduling, while prefill always has another
forward pass queued.

    PYTHONPATH=tests python -m tools.bench.servers.busy_prefill ROUNDS

It prints JSON: connector -> the seconds from prefill's response to decode's first token, of each
request. NixlConnector listens on all interfaces, so this belongs into a network namespace that has
only loopback.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

from support.equal_cores import require_all_cores
from support.equal_transports import require_tcp

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import prompt
from kvpoll.harness.servers.vllm import VLLMPair

PASS_S = 0.5
"""What is added to each forward pass of prefill. It sleeps, as a CPU does while a GPU computes."""

TOKENS, REQUESTS = 330, 7
"""The length of a prompt, and how many are timed in a round."""


async def hand_overs(pair: VLLMPair, count: int) -> list[float]:
    """With the policy "fail", a request that is answered was transferred."""
    for number in range(5):
        await pair.answer(prompt(TOKENS, f"warm {number}"), 1)
    pair.prefill.slow_down(PASS_S)
    busy, taken_s = asyncio.create_task(keep_busy(pair)), []
    for number in range(count):
        told = await pair.first(asked := prompt(TOKENS, number))
        begun_s = time.monotonic()
        await pair.decode.complete(asked, 1, told)
        taken_s.append(time.monotonic() - begun_s)
    assert not busy.done(), "prefill was not busy"
    busy.cancel()
    return taken_s


async def keep_busy(pair: VLLMPair) -> None:
    while True:
        await pair.prefill.complete(prompt(5), 100)


def main(rounds: int) -> None:
    found, flags = {}, dict.fromkeys(("prefill", "decode"), ("--async-scheduling",))
    with tempfile.TemporaryDirectory() as folder:
        make(model := Path(folder, "model"))
        # one pair at a time, because a busy prefill would disturb the other
        for name in VLLMPair.CONNECTORS:
            (logs := Path(folder, name)).mkdir()
            with closing(VLLMPair(model, logs, name, {"trace": None}, "fail", flags)) as pair:
                pair.wait_ready()
                require_tcp(pair)
                found[name] = asyncio.run(hand_overs(pair, rounds * REQUESTS))
                require_all_cores(pair.servers)
    print(json.dumps(found))


if __name__ == "__main__":
    main(int(sys.argv[1]))
