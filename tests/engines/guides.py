"""Runs the commands of a guide: two prefill and two decode servers with a real model, behind the engine's real router.

The commands are taken from the page. Only their ports are replaced, and the flags that a small CPU needs are added.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import requests
from huggingface_hub import try_to_load_from_cache
from page_probe import recorded, rooms_in

from kvpoll.staging.harness.ports import free_port
from kvpoll.staging.servers.server import Server

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUESTIONS = [
    "What is the capital of France?", "Name three colors.", "Why is the sky blue?", "Count from one to five.",
    "What is a cat?", "Say hello in Spanish.", "What is two plus two?", "Name a large ocean.",
]  # fmt: skip


def download() -> None:
    """In another process, because this one is offline. Like the engines, it fetches only a part of the repository."""
    if not isinstance(try_to_load_from_cache(MODEL, "model.safetensors"), str):
        code = f"import huggingface_hub as h; h.snapshot_download({MODEL!r}, allow_patterns=['*.json', '*.safetensors', '*.txt'])"
        subprocess.run([sys.executable, "-c", code], env=os.environ | {"HF_HUB_OFFLINE": "0"}, check=True)


def commands(page: str, begin: str, ports: dict[int, int]) -> list[list[str]]:
    """The arguments of the commands in a guide that begin so, with these ports replaced."""
    text = (Path(__file__).parents[2] / "docs" / page).read_text().replace("MODEL", MODEL)
    text = re.sub(r"\b\d{4,5}\b", lambda found: str(ports.get(int(found[0]), found[0])), text)
    return [shlex.split(each) for each in re.findall(rf"^{begin} ((?:[^'\n]|'[^']*')*)", text, re.MULTILINE)]


def equal_transfers(folder: Path) -> int:
    """In how many rooms decode has received pages, and these had the bytes that prefill sent."""
    pieces = [recorded(folder, room) for room in rooms_in(folder)]
    return sum(sent == received != {} for sent, received in pieces)


class Command(Server):
    """A server or router that runs ``main(arguments, *more)``."""

    def __init__(self, name: str, folder: Path, main: Any, arguments: list[str], *more: str) -> None:
        super().__init__(name, folder)
        self.url = f"http://127.0.0.1:{arguments[arguments.index('--port') + 1]}"
        self.start(main, arguments, {}, *more)

    def read_held(self, text: str) -> int:
        raise AssertionError("not asked")

    def chat(self, question: str, **more: Any) -> requests.Response:
        body = {"model": MODEL, "messages": [{"role": "user", "content": question}], "temperature": 0, "max_tokens": 12}
        return requests.post(f"{self.url}/v1/chat/completions", json=body | more, timeout=120)

    def streamed(self, question: str) -> str:
        answer = self.chat(question, stream=True)
        assert answer.ok, answer.text
        events = [json.loads(line[5:]) for line in answer.content.decode().split("\n") if line.startswith("data: {")]
        return "".join(choice["delta"].get("content") or "" for each in events for choice in each["choices"])

    def answers(self) -> list[str]:
        with ThreadPoolExecutor(4) as pool:
            return list(pool.map(self.streamed, QUESTIONS))

    def metric(self, name: str) -> float:
        """The sum of the series that begin so in its /metrics."""
        lines = requests.get(f"{self.url}/metrics", timeout=30).text.splitlines()
        return sum(float(line.rpartition(" ")[2]) for line in lines if re.match(name, line))


def run_router(arguments: list[str], module: str) -> None:
    more = ["--host", "127.0.0.1", "--policy", "round_robin", "--prometheus-host", "127.0.0.1"]
    # SGLang's router would import all of SGLang, only to see whether it can trace.
    code = f"import runpy, sys; sys.modules['sglang'] = None; runpy.run_module({module!r}, run_name='__main__')"
    os.execv(sys.executable, [sys.executable, "-c", code, *arguments, *more, "--prometheus-port", str(free_port())])


@contextmanager
def running(*servers: Command) -> Iterator[tuple[Command, ...]]:
    with ExitStack() as stack:
        for server in servers:
            stack.callback(server.close)
        for server in servers:
            server.wait_ready()
        yield servers
