"""Runs a guide's commands: two prefill and two decode servers behind the engine's real router.

The servers have a real model. The commands are taken from the page. Only their ports are replaced,
and the flags that a small CPU needs are added.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import requests
from engines.support.page_probe import recorded, rooms_in
from huggingface_hub import try_to_load_from_cache

from kvpoll.harness.servers.server import Server

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUESTIONS = [
    "What is the capital of France?", "Name three colors.", "Why is the sky blue?", "Count from one to five.",
    "What is a cat?", "Say hello in Spanish.", "What is two plus two?", "Name a large ocean.",
]  # fmt: skip


def download() -> None:
    """Download the model unless it is cached. Like the engines, fetch only the files it needs.

    This takes another process, because this one is offline.
    """
    if not isinstance(try_to_load_from_cache(MODEL, "model.safetensors"), str):
        code = f"import huggingface_hub as h; h.snapshot_download({MODEL!r}, allow_patterns=['*.json', '*.safetensors', '*.txt'])"
        subprocess.run(
            [sys.executable, "-c", code], env=os.environ | {"HF_HUB_OFFLINE": "0"}, check=True
        )


def commands(page: str, begin: str, ports: dict[int, int]) -> list[list[str]]:
    """Return the arguments of a guide's commands that begin so, with these ports replaced."""

    def replace_port(number: re.Match[str]) -> str:
        return str(ports.get(int(number[0]), number[0]))

    text = (Path(__file__).parents[3] / "docs" / page).read_text().replace("MODEL", MODEL)
    text = re.sub(r"\b\d{4,5}\b", replace_port, text)
    # A command ends at the first newline outside single quotes.
    argument_lines = re.findall(rf"^{begin} ((?:[^'\n]|'[^']*')*)", text, re.MULTILINE)
    return [shlex.split(line) for line in argument_lines]


def equal_transfers(folder: Path) -> int:
    """Count the rooms in which decode has received pages, with the bytes that prefill sent."""
    count = 0
    for room in rooms_in(folder):
        sent, received = recorded(folder, room)
        if received and sent == received:
            count += 1
    return count


def stream_events(body: str) -> list[dict[str, Any]]:
    """Return the JSON events in the body of a streamed response."""
    lines = [line for line in body.split("\n") if line.startswith("data: {")]
    return [json.loads(line.removeprefix("data:")) for line in lines]


def streamed_text(events: list[dict[str, Any]]) -> str:
    """Join the pieces of text in the events of a streamed chat response."""
    choices = [choice for event in events for choice in event["choices"]]
    return "".join(choice["delta"].get("content") or "" for choice in choices)


def chat(server: Server, question: str, **more: Any) -> requests.Response:
    body = {
        "model": MODEL,
        "messages": [{"role": "user", "content": question}],
        "temperature": 0,
        "max_tokens": 12,
    }
    return requests.post(f"{server.url}/v1/chat/completions", json=body | more, timeout=120)


def answers(server: Server) -> list[str]:
    """The streamed answers of a server or router to all questions."""

    def streamed(question: str) -> str:
        answer = chat(server, question, stream=True)
        assert answer.ok, answer.text
        return streamed_text(stream_events(answer.content.decode()))

    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(streamed, QUESTIONS))
