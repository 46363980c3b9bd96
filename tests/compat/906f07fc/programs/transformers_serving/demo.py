"""Starts a prefill and a decode server, and acts as their router and client. Exits with 1 if a
check fails.

    python demo.py [MODEL]

MODEL is a name on the Hugging Face Hub, or a folder.
"""

import asyncio
import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import aiohttp
import torch
import transformers

from kvpoll.runtime import BootstrapServer

QUESTIONS = (
    "What is the capital of France?",
    "Why is the sky blue? Answer in one sentence.",
    "Name three animals that live in the sea.",
    "Say hello in Spanish.",
)
NEW_TOKENS, LIMIT_S = 24, 300
rooms = itertools.count(1)


class Model:
    """The tokenizer, and the model in this process for comparison."""

    def __init__(self, name: str) -> None:
        library: Any = transformers
        try:
            self.tokenizer = library.AutoTokenizer.from_pretrained(name)
            self.model = library.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        except (OSError, ValueError) as error:
            sys.exit(
                f"{name} cannot be loaded; name a causal language model or its folder\n{error}"
            )

    def prompt(self, question: str) -> list[int]:
        if not self.tokenizer.chat_template:
            return list(self.tokenizer.encode(question))
        chat = [{"role": "user", "content": question}]
        return list(
            self.tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
        )

    def check(self, question: str, tokens: list[int] | str) -> None:
        require(isinstance(tokens, list), f"the request has failed: {tokens}")
        print(f"  {question}\n    {self.tokenizer.decode(tokens, skip_special_tokens=True)!r}")
        prompt = torch.tensor([self.prompt(question)])
        greedy = {"do_sample": False, "repetition_penalty": 1.0, "max_new_tokens": NEW_TOKENS}
        alone = self.model.generate(prompt, attention_mask=torch.ones_like(prompt), **greedy)[
            0, prompt.shape[1] :
        ]
        require(tokens == alone.tolist(), f"one process answers {self.tokenizer.decode(alone)!r}")


class Server:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process, self.url = process, ""

    def wait_ready(self) -> None:
        assert self.process.stdout is not None
        self.url = self.process.stdout.readline().strip()
        require(bool(self.url), "a server did not start")

    async def generate(
        self, room: int, prompt: list[int], new_tokens: int = NEW_TOKENS
    ) -> list[int] | str:
        """The tokens, or the failure cause."""
        body = {"room": room, "prompt": prompt, "new_tokens": new_tokens}
        async with aiohttp.request("POST", f"{self.url}/generate", json=body) as response:
            return list(await response.json()) if response.ok else await response.text()

    async def pages(self, are_in_use: bool) -> int:
        """Wait until some pages are in use, or none."""
        async with asyncio.timeout(LIMIT_S):
            while True:
                async with aiohttp.request("GET", f"{self.url}/health") as response:
                    count = int((await response.json())["pages_in_use"])
                if bool(count) == are_in_use:
                    return count
                await asyncio.sleep(0.02)


@contextmanager
def started(role: str, model: str, bootstrap: str) -> Iterator[Server]:
    command = [sys.executable, str(Path(__file__).with_name("server.py")), role, model, bootstrap]
    threads = {"OMP_NUM_THREADS": str(torch.get_num_threads())}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, env=os.environ | threads
    ) as process:
        try:
            yield Server(process)
        finally:
            process.terminate()


def require(holds: bool, problem: str) -> None:
    if not holds:
        sys.exit(f"FAILED: {problem}")


async def ask(model: Model, prefill: Server, decode: Server, questions: tuple[str, ...]) -> None:
    requests = [(next(rooms), model.prompt(question)) for question in questions]
    answers = await asyncio.gather(
        *(server.generate(*each) for server in (decode, prefill) for each in requests)
    )
    for question, tokens in zip(questions, answers, strict=False):
        model.check(question, tokens)
    print("  the same tokens as from one process")


async def show(
    model: Model, prefill: Server, decode: Server, spare: ExitStack, start: tuple[str, str]
) -> None:
    prompt = model.prompt(QUESTIONS[0])
    print(f"{len(QUESTIONS)} prompts at once:")
    await ask(model, prefill, decode, QUESTIONS)

    print("A client disconnects while decode waits for the KV:")
    await decode.pages(are_in_use=False)
    waiting = asyncio.create_task(decode.generate(room := next(rooms), prompt))
    held = await decode.pages(are_in_use=True)
    waiting.cancel()
    await decode.pages(are_in_use=False)
    cause = await prefill.generate(room, prompt)
    require(str(cause).startswith("aborted"), f"prefill answers {cause}")
    print(f"  decode has its {held} pages back, and prefill answers {cause!r}")

    print("Prefill is killed while decode waits for the KV:")
    waiting = asyncio.create_task(decode.generate(next(rooms), prompt))
    held = await decode.pages(are_in_use=True)
    prefill.process.kill()
    prefill = spare.enter_context(started("prefill", *start))
    cause = await waiting
    require(str(cause).startswith("prefill_lost"), f"decode answers {cause}")
    await decode.pages(are_in_use=False)
    print(f"  decode answers {cause!r}, and has its {held} pages back")

    print("A new prefill takes over:")
    prefill.wait_ready()
    await ask(model, prefill, decode, QUESTIONS[:1])
    await prefill.pages(are_in_use=False)
    await decode.pages(are_in_use=False)
    print("All pages are free.")


def main(name: str = "HuggingFaceTB/SmolLM2-135M-Instruct") -> None:
    print(f"Loading {name} ...", flush=True)
    torch.set_num_threads(max(1, torch.get_num_threads() // 2))  # the two servers share the cores
    model = Model(name)
    with ExitStack() as stack:
        bootstrap = stack.enter_context(BootstrapServer(port=0)).address
        prefill, decode = (
            stack.enter_context(started(role, name, bootstrap)) for role in ("prefill", "decode")
        )
        prefill.wait_ready()
        decode.wait_ready()
        asyncio.run(show(model, prefill, decode, stack, (name, bootstrap)))


if __name__ == "__main__":
    main(*sys.argv[1:2])
