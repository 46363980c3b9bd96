"""Runs `kvpoll doctor --pair` many times on a healthy pair with a real model in bf16.

    python -m tools.pair_gaps vllm|sglang CONNECTOR MODEL_FOLDER [RUNS]

Every second run is under the load of two clients. Prints each run, and then the totals. The status
is 1 if any run has failed.
"""

import asyncio
import json
import sys
import tempfile
import time
from collections import Counter
from importlib import import_module
from pathlib import Path

from support import processes

from kvpoll.harness.servers.server import prompt, running

CLIENTS = 2
BF16 = ["--dtype", "bfloat16"]


def start_pair(engine, connector, model, folder):
    arguments = {"prefill": BF16, "decode": BF16}
    if engine == "vllm":
        pairs = import_module("engines.pair_check.vllm_pairs")
        return pairs.CheckedPair(model, folder, connector, arguments=arguments)
    pairs = import_module("engines.pair_check.sglang_pairs")
    return pairs.CheckedPair(model, folder, connector, BF16, has_tokenizer=True)


async def checked(pair, clients):
    """Return the report of one run, and how many other requests were answered meanwhile."""
    command = processes.kvpoll("doctor", "--pair", pair.prefill.url, pair.decode.url, "--json")
    check = asyncio.create_task(asyncio.to_thread(processes.run, command, status=None))

    async def client():
        answers = 0
        while not check.done():
            await pair.answer(prompt(20 + 7 * (answers % 5), time.monotonic_ns()), 12)
            answers += 1
        return answers

    answers = await asyncio.gather(*(client() for _ in range(clients)))
    return json.loads((await check).stdout), sum(answers)


def main(engine, connector, model, runs="50"):
    verdicts = Counter()
    gaps = []
    with (
        tempfile.TemporaryDirectory() as folder,
        running(start_pair(engine, connector, Path(model), Path(folder))) as pair,
    ):
        for run in range(int(runs)):
            began_s = time.monotonic()
            report, others = asyncio.run(checked(pair, CLIENTS * (run % 2)))
            verdicts[report["verdict"]] += 1
            gaps += report["gaps"].values()
            took = f"{time.monotonic() - began_s:.0f} s beside {others} requests"
            print(run, report["verdict"], took, report["gaps"], flush=True)
            if not report["healthy"]:
                print(report["steps"], flush=True)
    print(dict(verdicts), f"largest of {len(gaps)} gaps: {max(gaps, default=0)}")
    return int("breaks" in verdicts)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
