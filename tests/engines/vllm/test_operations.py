"""Real vLLM servers behind a proxy, with injected exceptions, and during an update. Needs
``make test-adapter ENGINE=vllm``.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import requests
from engines.support.asking import alone, answered, counting, is_free, settled_transfers
from engines.support.guides import commands
from engines.vllm.support.sidecar import NUMBERS, sidecar
from support.release_source import LAST_COMMIT, unpacked
from support.waiting import until

from kvpoll.harness.servers.server import Launch, Server, Tokens, prompt, running
from kvpoll.harness.servers.vllm import VLLM, VLLMPair

COUNT = 8
HOLD_S = 10
CHECKOUT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def pair(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[VLLMPair]:
    options = {"numbers": {"bootstrap_timeout_s": HOLD_S}}
    with running(
        VLLMPair(
            model,
            tmp_path_factory.mktemp("pair"),
            "engines.vllm.injected.faulty_connector:KvpollConnector",
            options,
        )
    ) as found:
        yield found


def through_proxy(
    prefill: Server, decode: Server, numbers: str, asked: Tokens, stream: bool = False
) -> Tokens:
    body = {
        "prompt": asked,
        "max_tokens": COUNT,
        "temperature": 0,
        "ignore_eos": True,
        "return_token_ids": True,
    }
    body |= {"stream": True, "stream_options": {"include_usage": True}} if stream else {}
    with sidecar(prefill.url, decode.url, numbers) as url:
        answer = requests.post(f"{url}/v1/completions", json=body, timeout=120)
    assert answer.ok, answer.text
    parts = (
        [line[5:] for line in answer.text.splitlines() if line.startswith("data: {")]
        if stream
        else [answer.text]
    )
    return [
        token
        for part in parts
        for choice in json.loads(part)["choices"]
        for token in choice["token_ids"]
    ]


@pytest.mark.parametrize("numbers", NUMBERS)
def test_every_request_is_transferred_behind_a_proxy(pair: VLLMPair, numbers: str) -> None:
    prompts = [prompt(70, f"{numbers}{at}") for at in range(5)]
    with counting(pair.decode, {"ok": len(prompts)}):
        got = [
            through_proxy(pair.prefill, pair.decode, numbers, each, at % 2 == 1)
            for at, each in enumerate(prompts)
        ]
    assert got == [alone(pair, each, COUNT) for each in prompts]


FAILING = [
    "prefill.read", "prefill.digest", "prefill.for_decode", "prefill.admit", "prefill.computed", "prefill.pages",
    "prefill.send", "decode.read", "decode.awaits_blocks", "decode.digest", "decode.admit", "decode.pages",
    "decode.publish", "decode.commit",
]  # fmt: skip
AFTER_THE_TRANSFER = ["prefill.release", "decode.progressed", "decode.snapshot", "decode.apply"]


@pytest.mark.parametrize("fault", FAILING + AFTER_THE_TRANSFER)
def test_an_exception_costs_one_transfer_at_most(pair: VLLMPair, fault: str) -> None:
    server, asked = getattr(pair, fault.partition(".")[0]), prompt(70, fault)
    wanted, before = alone(pair, asked, COUNT), settled_transfers(server)
    (pair.folder / fault).touch()
    assert answered(pair, asked, COUNT) == wanted
    assert is_free(pair.decode, 10)
    # prefill learns nothing, and waits for its timeout
    is_unclaimed = fault in ("decode.read", "decode.admit")
    assert is_free(pair.prefill, HOLD_S + 5 if is_unclaimed else HOLD_S / 2)
    until(lambda: not (pair.folder / fault).exists(), "the fault fires", 10)
    with counting(pair.decode, {"ok": 1}):
        assert answered(pair, asked, COUNT, cache_salt="next") == wanted
    assert f"MemoryError: injected into {fault.partition('.')[2]}" in server.log.read_text()
    assert fault not in FAILING or (server.transfers() - before)["internal_error"] == 1


def test_the_last_release_works_beside_this_one(pair: VLLMPair, tmp_path: Path) -> None:
    launch = Launch(source=str(unpacked(LAST_COMMIT, tmp_path) / "src"))
    transfer = {
        "kv_connector": "KvpollConnector",
        "kv_connector_module_path": "kvpoll.engines.vllm",
        "kv_role": "kv_both",
    }
    with running(VLLM("released", pair.model, tmp_path, transfer, [], launch)) as released:
        for prefill, decode, numbers in (
            (pair.prefill, released, "go"),
            (released, pair.decode, "exact"),
        ):
            prompts = [prompt(70, f"released{numbers}{at}") for at in range(3)]
            with counting(decode, {"ok": len(prompts)}):
                got = [through_proxy(prefill, decode, numbers, each) for each in prompts]
            assert got == [alone(pair, each, COUNT) for each in prompts]


def test_sigterm_to_prefill_loses_no_admitted_request(model: Path, tmp_path: Path) -> None:
    """With the guide's flag. Requests are in decode's queue, between the two servers, being
    computed, and queued.
    """
    [guide] = [each for each in commands("serve.md", "vllm serve", {}) if "kv_producer" in each[-1]]
    flag = guide[guide.index("--shutdown-timeout") :][:2]
    arguments = {
        "prefill": [*flag, "--max-num-batched-tokens", "64", "--max-num-seqs", "1"],
        "decode": ["--max-num-seqs", "1"],
    }
    prompts = [prompt(length, "term") for length in (100, 101, 400, 102)]

    async def update(pair: Any) -> list[Tokens]:
        queued, between = [await pair.first(each) for each in prompts[:2]]
        for server in pair.servers:
            server.slow_down(0.5)
        busy = asyncio.create_task(pair.decode.complete(prompt(20), 16))
        await asyncio.sleep(0.5)
        jobs = [asyncio.create_task(pair.decode.complete(prompts[0], COUNT, queued))]
        jobs += [asyncio.create_task(pair.answer(each, COUNT)) for each in prompts[2:]]
        await asyncio.sleep(1.5)
        assert not any(each.done() for each in (busy, *jobs))
        os.kill(pair.prefill.pid, signal.SIGTERM)
        await busy
        pair.decode.slow_down(0)
        done = await asyncio.gather(*jobs)
        assert not pair.prefill.has_ended(), "it still holds the KV of one request"
        done.insert(1, await pair.decode.complete(prompts[1], COUNT, between))
        return [pair.tokens(each) for each in done]

    with running(VLLMPair(model, tmp_path, policy="fail", arguments=arguments)) as pair:
        wanted = [alone(pair, each, COUNT) for each in prompts]
        with counting(pair.decode, {"ok": len(prompts)}):
            assert asyncio.run(update(pair)) == wanted
        pair.prefill.process.join(60)
        assert pair.prefill.has_ended(), "it waits for the whole timeout"
        pair.prefill.close()
        pair.prefill = pair.start("prefill")
        pair.prefill.wait_ready()
        with counting(pair.decode, {"ok": 1}):
            assert answered(pair, prompts[0], COUNT, cache_salt="replaced") == wanted[0]
