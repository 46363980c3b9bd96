"""Runs the commands of docs/dynamo.md: the frontend, and two workers of the engine that is
installed.

Only the model's path is replaced. The flags that a small CPU needs are added, and options with
which tests observe kvpoll.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import requests
from engines.sglang.support.legs import metric
from engines.support.guides import MODEL, commands

from kvpoll.harness.servers.server import Server, Tokens, run_python, running
from kvpoll.harness.workers.ports import free_port

IS_VLLM = find_spec("vllm") is not None
if IS_VLLM:
    from kvpoll.harness.servers.vllm import VLLM
else:
    from kvpoll.harness.servers.sglang import CPU, MODES, SGLang

PAGE = "dynamo.md"
COUNT = 8
VLLM_CPU = [
    "--dtype",
    "float32",
    "--max-model-len",
    "2048",
    "--block-size",
    "32",
    "--max-num-seqs",
    "8",
    "--enforce-eager",
]

LOOPBACK = dict.fromkeys(
    ("DYN_SYSTEM_HOST", "DYN_TCP_RPC_HOST", "DYN_TCP_RESPONSE_STREAM_HOST", "DYN_EVENT_PLANE_HOST"),
    "127.0.0.1",
)
"""Dynamo looks for a network interface, and the tests' namespace has none."""


def single_answers(model: Path, folder: Path, prompts: list[Tokens]) -> list[Tokens]:
    """What one server of the engine generates, without Dynamo and kvpoll."""
    with running(
        VLLM("single", model, folder, {}, [])
        if IS_VLLM
        else SGLang("single", model, folder, [], {})
    ) as one:
        answers = [asyncio.run(one.complete(each, COUNT)) for each in prompts]
    return [each["choices"][0]["token_ids"] if IS_VLLM else each["output_ids"] for each in answers]


def words(tokens: Tokens) -> list[str]:
    """The text of the tiny model's tokens. The first four are special, and have none."""
    return [f"w{each}" for each in tokens if each > 3]


def environment(folder: Path) -> dict[str, str | None]:
    """The variables that the guide exports, and those that keep Dynamo on loopback and its files in
    a folder.
    """
    text = (Path(__file__).parents[3] / "docs" / PAGE).read_text()
    exported = dict(
        shlex.split(each)[0].split("=", 1)
        for each in re.findall(r"^export (.*)", text, re.MULTILINE)
    )
    own = {"DYN_FILE_KV": str(folder / "discovery"), "XDG_CACHE_HOME": str(folder / "cache")}
    unset = {"SGLANG_HOST_IP": None}  # the harness sets it, and the guide does not
    return LOOPBACK | exported | own | unset


class Worker(Server):
    """kvpoll_url: of kvpoll's metrics. url: of Dynamo's health and the engine's metrics."""

    def __init__(self, side: str, model: Path, folder: Path) -> None:
        super().__init__(side, folder)
        options = {"trace": str(folder / f"{side}.jsonl"), "metrics_port": free_port()}
        self.kvpoll_url = f"http://127.0.0.1:{options['metrics_port']}"
        site = str(Path(__file__).with_name("dynamo_site"))
        variables = environment(folder) | {
            "PYTHONPATH": f"{site}{os.pathsep}{os.environ['PYTHONPATH']}",
            "DYN_SYSTEM_PORT": str(self.port),
        }
        module = "dynamo.vllm" if IS_VLLM else "kvpoll.engines.sglang.dynamo"
        (given,) = (each for each in commands(PAGE, f"python -m {module}", {}) if side in each)
        given = [str(model) if each == MODEL else each for each in given]
        if IS_VLLM:
            transfer = json.loads(given.pop())
            transfer["kv_connector_extra_config"] = (
                transfer.get("kv_connector_extra_config", {}) | options
            )
            given += [json.dumps(transfer), *VLLM_CPU]
            # vLLM 0.31 would compile its sampler within the first request that has a temperature.
            variables["TORCH_COMPILE_DISABLE"] = "1"
        else:
            variables |= {"KVPOLL_OPTIONS": json.dumps(options), "SGLANG_MODEL_ON_CPU": str(model)}
            given += [*CPU, *MODES[side][2:], "--enable-metrics"]
        self.start(run_python, ["-m", module, *given], variables)

    def ended_with(self, cause: str) -> float:
        """How many transfers have ended with this cause."""
        return metric(self.kvpoll_url, f'kvpoll_transfers_total{{cause="{cause}"')

    def cache_usage(self) -> float | None:
        """The share of its KV cache that requests hold. None before the engine's first periodic
        report.
        """
        name = "vllm:kv_cache_usage_perc{" if IS_VLLM else "sglang:token_usage{"
        return (
            metric(self.url, name)
            if name in requests.get(f"{self.url}/metrics", timeout=30).text
            else None
        )


class Frontend(Server):
    def __init__(self, model: Path, folder: Path) -> None:
        super().__init__("frontend", folder)
        self.model = str(model)
        given = commands(PAGE, "python -m dynamo.frontend", {8000: self.port})[0]
        self.start(run_python, ["-m", "dynamo.frontend", *given], environment(folder))

    def streamed(self, prompt: Tokens, **more: Any) -> list[str] | str:
        """The words of a streamed chat response, or the error that the client got."""
        message = {"role": "user", "content": " ".join(words(prompt))}
        sampling = {"temperature": 0, "max_tokens": COUNT, "ignore_eos": True} | more
        body = {"model": self.model, "messages": [message], "stream": True, **sampling}
        answer = requests.post(f"{self.url}/v1/chat/completions", json=body, timeout=60)
        events: list[Any] = [
            json.loads(line[5:]) for line in answer.text.split("\n") if line.startswith("data: {")
        ]
        if (
            not answer.ok
            or "event: error" in answer.text
            or any("error" in each for each in events)
        ):
            return f"{answer.status_code}: {answer.text}"
        return "".join(
            choice["delta"].get("content") or "" for each in events for choice in each["choices"]
        ).split()
