"""A long chat's time to its first token through vllm-router, with and without ``tokenize_once``.

    PYTHONPATH=tests python -m tools.bench.servers.tokenize_once ROUNDS

It prints JSON: "on" or "off" -> prompt tokens -> the seconds of each request. Both pairs get the
same chats, and alternate in going first.

The tokenizer and the chat template are a real model's. Forward passes take no time, so the
difference carries over to a real model, and the ratio does not.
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
from engines.support.routers import Router, start_router
from tools.bench.children import ROOT
from tools.bench.servers.emulated_steps import EmulatedPair
from transformers import AutoTokenizer, PreTrainedTokenizerBase

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import running

PROMPT_LENGTHS = (8000, 32000)

CHATS_PER_ROUND = 8
"""Of each length."""

CONTEXT_TOKENS = 32768
FLAGS = ["--max-model-len", str(CONTEXT_TOKENS), "--max-num-batched-tokens", str(CONTEXT_TOKENS)]
"""An emulated server needs the whole prompt in one step."""

CHARACTERS_PER_TOKEN_MAX = 5


def new_text(tokenizer: PreTrainedTokenizerBase, tokens: int, seed: str) -> str:
    """Return so many tokens of the manual's lines, in an order that no cache has seen."""
    lines = []
    for page in sorted((ROOT / "docs").glob("*.md")):
        lines += [line for line in page.read_text().splitlines() if line]
    random.Random(seed).shuffle(lines)
    text = "\n".join(lines)[: CHARACTERS_PER_TOKEN_MAX * tokens]
    return tokenizer.decode(tokenizer.encode(text, verbose=False)[:tokens])


def first_token_s(router: Router, text: str) -> float:
    body = {"model": "tiny", "messages": [{"role": "user", "content": text}], "max_tokens": 1}
    sent_s = time.monotonic()
    requests.post(f"{router.url}/v1/chat/completions", json=body, timeout=120).raise_for_status()
    return time.monotonic() - sent_s


def make_model(folder: Path, tokenizer: PreTrainedTokenizerBase) -> None:
    """Write a model of one layer that has this tokenizer."""
    make(
        folder,
        num_hidden_layers=1,
        vocab_size=len(tokenizer),
        max_position_embeddings=CONTEXT_TOKENS,
    )
    tokenizer.save_pretrained(folder)


def start_pair(stack: ExitStack, model: Path, logs: Path, tokenizes_once: bool) -> EmulatedPair:
    logs.mkdir()
    pair = EmulatedPair(
        model,
        logs,
        "kvpoll",
        options={"trace": None, "tokenize_once": tokenizes_once},
        policy="fail",
        arguments={"prefill": FLAGS, "decode": FLAGS},
    )
    return stack.enter_context(running(pair))


def main(round_count: int) -> None:
    tokenizer = AutoTokenizer.from_pretrained(MODEL, local_files_only=True)
    chat_count = round_count * CHATS_PER_ROUND
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        model = folder / "model"
        make_model(model, tokenizer)
        routers = {}
        for setting in ("on", "off"):
            logs = folder / setting
            pair = start_pair(stack, model, logs, tokenizes_once=setting == "on")
            router = start_router(pair, "vllm", logs, {pair.prefill.url: None}, [pair.decode.url])
            routers[setting] = router
            first_token_s(router, new_text(tokenizer, max(PROMPT_LENGTHS), "warm-up"))
            # At the end, this checks that the KV of every timed chat was transferred.
            stack.enter_context(counting(pair.decode, {"ok": chat_count * len(PROMPT_LENGTHS)}))

        times_s = {setting: defaultdict(list) for setting in routers}
        for number in range(chat_count):
            for length in PROMPT_LENGTHS:
                text = new_text(tokenizer, length, f"{number} {length}")
                for setting in sorted(routers, reverse=number % 2 == 1):
                    times_s[setting][length].append(first_token_s(routers[setting], text))
    print(json.dumps(times_s))


if __name__ == "__main__":
    main(int(sys.argv[1]))
