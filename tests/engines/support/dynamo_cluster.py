"""Runs the commands of docs/dynamo.md: the frontend, and two workers of the installed engine.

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
from engines.support.guides import MODEL, commands, stream_events, streamed_text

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
    """Return what one server of the engine generates, without Dynamo and kvpoll."""
    if IS_VLLM:
        single = VLLM("single", model, folder, {}, [])
    else:
        single = SGLang("single", model, folder, [], {})
    with running(single) as server:
        answers = [asyncio.run(server.complete(prompt, COUNT)) for prompt in prompts]
    if IS_VLLM:
        return [answer["choices"][0]["token_ids"] for answer in answers]
    return [answer["output_ids"] for answer in answers]


def words(tokens: Tokens) -> list[str]:
    """The text of the tiny model's tokens. The first four are special, and have none."""
    return [f"w{each}" for each in tokens if each > 3]


def environment(folder: Path) -> dict[str, str | None]:
    """Return the guide's variables, and those that confine Dynamo to loopback and to a folder."""
    text = (Path(__file__).parents[3] / "docs" / PAGE).read_text()
    exported = {}
    for line in re.findall(r"^export (.*)", text, re.MULTILINE):
        assignment = shlex.split(line)[0]
        name, value = assignment.split("=", 1)
        exported[name] = value
    own = {"DYN_FILE_KV": str(folder / "discovery"), "XDG_CACHE_HOME": str(folder / "cache")}
    unset = {"SGLANG_HOST_IP": None}  # the harness sets it, and the guide does not
    return LOOPBACK | exported | own | unset


class Worker(Server):
    """A Dynamo worker for "prefill" or "decode".

    url: serves Dynamo's health and the engine's metrics.
    kvpoll_url: serves kvpoll's metrics.
    built_in: replaces the guide's ``--kv-transfer-config`` of vLLM.
    more: further variables.
    """

    def __init__(
        self,
        side: str,
        model: Path,
        folder: Path,
        built_in: dict[str, Any] | None = None,
        **more: str,
    ) -> None:
        super().__init__(side, folder)
        options = {"trace": str(folder / f"{side}.jsonl"), "metrics_port": free_port()}
        self.kvpoll_url = f"http://127.0.0.1:{options['metrics_port']}"
        site = str(Path(__file__).with_name("dynamo_site"))
        variables = environment(folder) | {
            "PYTHONPATH": f"{site}{os.pathsep}{os.environ['PYTHONPATH']}",
            "DYN_SYSTEM_PORT": str(self.port),
            **more,
        }
        module = "dynamo.vllm" if IS_VLLM else "kvpoll.engines.sglang.dynamo"
        (arguments,) = (each for each in commands(PAGE, f"python -m {module}", {}) if side in each)
        arguments = [str(model) if each == MODEL else each for each in arguments]
        if IS_VLLM:
            transfer = json.loads(arguments.pop())
            transfer.setdefault("kv_connector_extra_config", {}).update(options)
            arguments += [json.dumps(built_in or transfer), *VLLM_CPU]
            # vLLM 0.31 would compile its sampler within the first request that has a temperature.
            variables["TORCH_COMPILE_DISABLE"] = "1"
        else:
            variables |= {"KVPOLL_OPTIONS": json.dumps(options), "SGLANG_MODEL_ON_CPU": str(model)}
            arguments += [*CPU, *MODES[side][2:], "--enable-metrics"]
        self.start(run_python, ["-m", module, *arguments], variables)

    def ended_with(self, cause: str) -> float:
        """How many transfers have ended with this cause."""
        return metric(self.kvpoll_url, f'kvpoll_transfers_total{{cause="{cause}"')

    def cache_usage(self) -> float | None:
        """Return the share of the KV cache in use, or None before the engine's first report."""
        name = "vllm:kv_cache_usage_perc{" if IS_VLLM else "sglang:token_usage{"
        if name not in requests.get(f"{self.url}/metrics", timeout=30).text:
            return None
        return metric(self.url, name)


class Frontend(Server):
    """Dynamo's HTTP frontend, which routes to the workers."""

    def __init__(self, model: Path, folder: Path) -> None:
        super().__init__("frontend", folder)
        self.model = str(model)
        arguments = commands(PAGE, "python -m dynamo.frontend", {8000: self.port})[0]
        self.start(run_python, ["-m", "dynamo.frontend", *arguments], environment(folder))

    def streamed(self, prompt: Tokens, **more: Any) -> list[str] | str:
        """The words of a streamed chat response, or the error that the client got."""
        message = {"role": "user", "content": " ".join(words(prompt))}
        sampling = {"temperature": 0, "max_tokens": COUNT, "ignore_eos": True} | more
        body = {"model": self.model, "messages": [message], "stream": True, **sampling}
        answer = requests.post(f"{self.url}/v1/chat/completions", json=body, timeout=60)
        events = stream_events(answer.text)
        has_error_event = "event: error" in answer.text or any("error" in event for event in events)
        if not answer.ok or has_error_event:
            return f"{answer.status_code}: {answer.text}"
        return streamed_text(events).split()
