"""`make watch-vllm`: two stock vLLM servers give a wrong answer, and the watcher names it."""

import asyncio
import shutil
import subprocess
import sys
import time
from pathlib import Path

from engines.watch.stock_vllm import StockPair

# isort: split
from tools.confirm.on_vllm import DEPLOYMENTS, TITLE

from kvpoll.commands.screen import VIOLATED
from kvpoll.engines.watch.recorder.recorder import FLUSH_S
from kvpoll.harness.servers.server import prompt, running

PROMPTS = {"healthy": 50, "unlucky": 63}
"""The second ends one token before a block of 32 does."""


def ask(pair, name, tokens):
    answer = pair.tokens(asyncio.run(pair.answer(tokens, 8, request_id=name)))
    expected = asyncio.run(pair.single(tokens, 8))
    print(f"\nRequest {name!r}, {len(tokens)} tokens, HTTP 200:")
    print(f"  prefill and decode: {answer}")
    print(f"  a single server:    {expected}{'' if answer == expected else '   <- they differ'}")


def main(folder):
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    recordings = folder / "recordings"
    print(f"Starting two servers of {TITLE} with NixlConnector and KVPOLL_WATCH={recordings}.")
    print("The model is tiny, and has a sliding window. This takes about a minute.", flush=True)
    DEPLOYMENTS["window"].make(folder / "model")
    with running(StockPair(folder / "model", folder, recordings=recordings.absolute())) as pair:
        for name, length in PROMPTS.items():
            ask(pair, name, prompt(length))
        time.sleep(3 * FLUSH_S)
        lines = pair.decode.log.read_text().splitlines()
    print("\nIn decode's log:")
    print(*(f"  {line}" for line in lines if "kvpoll watch: request" in line), sep="\n")
    print(f"\n$ kvpoll validate {recordings}", flush=True)
    done = subprocess.run(
        [sys.executable, "-P", "-m", "kvpoll", "validate", recordings], check=False
    )
    return int(done.returncode != VIOLATED)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
