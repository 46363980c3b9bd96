"""A long chat's time to its first token through vllm-router, with and without ``tokenize_once``.

    PYTHONPATH=tests python -m tools.bench.servers.tokenize_once ROUNDS

It prints JSON: "on" or "off" -> prompt tokens -> the seconds of each request. The tokenizer and the
chat template are a real model's. Forward passes take no time, so only the difference carries over.
"""

import json
import random
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import requests
from engines.support.asking import counting
from engines.support.guides import MODEL
from engines.support.routers import start_router
from tools.bench.servers.emulated_steps import EmulatedPair
from transformers import AutoTokenizer

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import running

LENGTHS = (8000, 32000)
REQUESTS = 8
"""For each length and round."""

CONTEXT = 32768
FLAGS = ["--max-model-len", str(CONTEXT), "--max-num-batched-tokens", str(CONTEXT)]
MANUAL = Path(__file__).parents[4] / "docs"


def new_text(tokenizer, tokens, seed):
    """Return so many tokens of the manual's lines, in an order that no cache has seen."""
    pages = sorted(MANUAL.glob("*.md"))
    lines = [line for page in pages for line in page.read_text().splitlines() if line]
    random.Random(seed).shuffle(lines)
    text = "\n".join(lines)[: 5 * tokens]
    return tokenizer.decode(tokenizer.encode(text, verbose=False)[:tokens])


def first_token_s(router, text):
    body = {"model": "tiny", "messages": [{"role": "user", "content": text}], "max_tokens": 1}
    sent_s = time.monotonic()
    requests.post(f"{router.url}/v1/chat/completions", json=body, timeout=120).raise_for_status()
    return time.monotonic() - sent_s


def main(rounds):
    tokenizer = AutoTokenizer.from_pretrained(MODEL, local_files_only=True)
    count = rounds * REQUESTS
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        sizes = {"vocab_size": len(tokenizer), "max_position_embeddings": CONTEXT}
        make(folder / "model", num_hidden_layers=1, **sizes)
        tokenizer.save_pretrained(folder / "model")
        routers = {}
        for name in ("on", "off"):
            (logs := folder / name).mkdir()
            options = {"trace": None, "tokenize_once": name == "on"}
            flags = {"prefill": FLAGS, "decode": FLAGS}
            pair = EmulatedPair(folder / "model", logs, "kvpoll", options, "fail", flags)
            stack.enter_context(running(pair))
            prefills = {pair.prefill.url: None}
            routers[name] = start_router(pair, "vllm", logs, prefills, [pair.decode.url])
            first_token_s(routers[name], new_text(tokenizer, max(LENGTHS), "warm-up"))
            stack.enter_context(counting(pair.decode, {"ok": count * len(LENGTHS)}))
        found = {name: defaultdict(list) for name in routers}
        for number in range(count):
            for length in LENGTHS:
                text = new_text(tokenizer, length, f"{number} {length}")
                for name in sorted(routers, reverse=number % 2 == 1):
                    found[name][length].append(first_token_s(routers[name], text))
    print(json.dumps(found))


if __name__ == "__main__":
    main(int(sys.argv[1]))
