"""Runs the commands of a guide: two prefill and two decode servers with a real model, behind the
engine's real router.

The commands are taken from the page. Only their ports are replaced, and the flags that a small CPU
needs are added.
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
    """In another process, because this one is offline. Like the engines, it fetches only a part of
    the repository.
    """
    if not isinstance(try_to_load_from_cache(MODEL, "model.safetensors"), str):
        code = f"import huggingface_hub as h; h.snapshot_download({MODEL!r}, allow_patterns=['*.json', '*.safetensors', '*.txt'])"
        subprocess.run(
            [sys.executable, "-c", code], env=os.environ | {"HF_HUB_OFFLINE": "0"}, check=True
        )


def commands(page: str, begin: str, ports: dict[int, int]) -> list[list[str]]:
    """The arguments of the commands in a guide that begin so, with these ports replaced."""
    text = (Path(__file__).parents[3] / "docs" / page).read_text().replace("MODEL", MODEL)
    text = re.sub(r"\b\d{4,5}\b", lambda found: str(ports.get(int(found[0]), found[0])), text)
    return [
        shlex.split(each)
        for each in re.findall(rf"^{begin} ((?:[^'\n]|'[^']*')*)", text, re.MULTILINE)
    ]


def equal_transfers(folder: Path) -> int:
    """In how many rooms decode has received pages, and these had the bytes that prefill sent."""
    pieces = [recorded(folder, room) for room in rooms_in(folder)]
    return sum(sent == received != {} for sent, received in pieces)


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
        events = [
            json.loads(line[5:])
            for line in answer.content.decode().split("\n")
            if line.startswith("data: {")
        ]
        return "".join(
            choice["delta"].get("content") or "" for each in events for choice in each["choices"]
        )

    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(streamed, QUESTIONS))
