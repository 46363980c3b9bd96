"""Decode gets a prompt's tokens without its image. It uses prefill's KV, and fails where it would
have to compute.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import requests
import torch
from engines.support.asking import counting, is_free
from engines.support.images import chat, make_seeing
from engines.vllm.support.dropped_keys import drops, without
from support.waiting import until

from kvpoll.engines.vllm import prompts
from kvpoll.engines.vllm.params import MediaItem
from kvpoll.harness.servers.server import WORDS, Refused, Tokens, prompt, running
from kvpoll.harness.servers.vllm import VLLMPair

COUNT = 8
THERE = {"do_remote_decode": True}
SAMPLES = {"n": 3, "temperature": 1, "min_p": 1}


@pytest.fixture(scope="module", params=["recompute", "fail"])
def pair(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[VLLMPair]:
    folder = tmp_path_factory.mktemp(request.param)
    make_seeing(folder / "model")
    (folder / "model" / "chat_template.jinja").write_text("w7 w8 w9")
    with running(
        VLLMPair(
            folder / "model",
            folder,
            "engines.vllm.injected.gated_connector:GatedConnector",
            policy=request.param,
        )
    ) as found:
        yield found


def wanted(pair: VLLMPair, colour: str) -> Tokens:
    return pair.tokens(chat(pair.prefill, colour, COUNT, cache_salt="alone", ignore_eos=True))


def first(pair: VLLMPair, colour: str, **more: Any) -> tuple[Tokens, dict[str, Any]]:
    """The expanded prompt, and prefill's parameters."""
    answer = chat(pair.prefill, colour, 1, kv_transfer_params=THERE, **more)
    return answer["prompt_token_ids"], answer["kv_transfer_params"]


def second(
    pair: VLLMPair, asked: Tokens, told: Any, count: int = COUNT, **more: Any
) -> list[Tokens]:
    return [
        each["token_ids"]
        for each in asyncio.run(pair.decode.complete(asked, count, told, **more))["choices"]
    ]


@contextmanager
def refused(pair: VLLMPair, cause: str = "inputs_missing") -> Iterator[None]:
    before = pair.decode.log.read_text().count(f"has failed: {cause}")
    with pytest.raises(Refused):
        yield
    assert pair.decode.log.read_text().count(f"has failed: {cause}") == before + 1
    assert is_free(pair.decode)


def test_each_image_gives_its_own_tokens_although_decode_sees_equal_prompts(pair: VLLMPair) -> None:
    colours = ("red", "blue", "green", "red")
    with counting(pair.decode, {"ok": len(colours)}):
        got = [second(pair, *first(pair, each))[0] for each in colours]
    assert got == [wanted(pair, each) for each in colours] and got[0] != got[1]


def test_every_sample_gets_the_kv(pair: VLLMPair) -> None:
    assert (
        second(pair, *first(pair, "yellow", **SAMPLES), **SAMPLES) == [wanted(pair, "yellow")] * 3
    )
    assert is_free(pair.prefill, 10)


def test_a_failed_load_is_not_computed(pair: VLLMPair) -> None:
    (asked, told), (_, other) = first(pair, "navy"), first(pair, "pink")
    mixed_up = told | {"room_id": other["room_id"]}
    with refused(pair) if pair.policy == "recompute" else pytest.raises(Refused):
        second(pair, asked, mixed_up)
    assert (
        "its KV did not arrive: prefill has computed another prompt" in pair.decode.log.read_text()
    )
    assert second(pair, asked, told) == [wanted(pair, "navy")]


@pytest.mark.parametrize(
    "why", ["prompt_logprobs", "used twice", "no room", "no parameters", "no description"]
)
def test_a_request_that_would_get_no_load_is_not_computed(pair: VLLMPair, why: str) -> None:
    (asked, told), more = first(pair, "teal"), {"cache_salt": why}
    changed = {
        "no room": {"do_remote_prefill": True, "kv_media": told["kv_media"]},
        "no parameters": None,
        "no description": {key: value for key, value in told.items() if not key.startswith("kv_")},
    }
    if why == "used twice":
        second(pair, asked, told)
    if why == "no description" and pair.policy == "fail":
        with pytest.raises(Refused):
            second(pair, asked, changed[why], **more)
        return
    with refused(pair):
        second(
            pair,
            asked,
            changed.get(why, told),
            **more,
            prompt_logprobs=1 if why == "prompt_logprobs" else None,
        )
    assert (
        why != "no description" or "pass on all that prefill returns" in pair.decode.log.read_text()
    )


def test_no_key_that_a_proxy_drops_gives_wrong_tokens(pair: VLLMPair) -> None:
    right = [wanted(pair, "orange")] * SAMPLES["n"]
    needed = {"do_remote_prefill", "bootstrap", "kv_media"}
    _, told = first(pair, "orange", **SAMPLES)
    for keys in drops(told):
        asked, told = first(pair, "orange", **SAMPLES)
        try:
            got = second(pair, asked, without(keys, told), cache_salt=str(keys), **SAMPLES)
        except Refused:
            assert keys & {*needed, "more_room_ids"}
        else:
            assert got == right, keys
            assert not keys & needed


def test_text_that_looks_like_an_image_is_served(pair: VLLMPair) -> None:
    asked = [*prompt(40), *[WORDS] * prompts.EXPANDED_MIN]
    right = pair.tokens(asyncio.run(pair.prefill.complete(asked, COUNT, None)))
    assert second(pair, asked, asyncio.run(pair.first(asked))) == [right]


def test_a_prompt_that_ends_in_the_image_is_not_computed(pair: VLLMPair) -> None:
    """Decode always computes the last token."""
    asked, told = first(pair, "gray")
    [(offset, length, _)] = [each.split(":", 2) for each in told["kv_media"]]
    with refused(pair):
        second(pair, asked[: int(offset) + int(length)], told)


def test_a_description_that_cannot_be_read_fails_the_request(pair: VLLMPair) -> None:
    asked, told = first(pair, "olive")
    with refused(pair, "bad_params: kv_media"):
        second(pair, asked, told | {"kv_media": [7]})


def test_a_preempted_request_is_not_computed(pair: VLLMPair) -> None:
    asked, told = first(pair, "purple")
    pair.decode.slow_down(0.1)
    with ThreadPoolExecutor(1) as pool, refused(pair):
        with counting(pair.decode, {"ok": 1}):
            answer = pool.submit(second, pair, asked, told, 300)
        until(pair.decode.slowed_passes)
        requests.post(
            f"{pair.decode.url}/reset_prefix_cache?reset_running_requests=true", timeout=60
        ).raise_for_status()
        pair.decode.slow_down(0)
        answer.result()


def with_embeddings(*values: torch.Tensor) -> Any:
    def feature(at: int, value: torch.Tensor) -> Any:
        place, data = (
            SimpleNamespace(offset=10 * at, length=4),
            {"image_embeds": SimpleNamespace(data=value)},
        )
        return SimpleNamespace(mm_position=place, mm_hash=f"own {at}", data=data)

    features = [feature(at, each) for at, each in enumerate(values)]
    return SimpleNamespace(mm_features=features, prompt_embeds=None, prompt_token_ids=[5] * 30)


def decode_config(uses_mrope: bool) -> Any:
    transfer = SimpleNamespace(is_kv_consumer=True)
    return SimpleNamespace(
        model_config=SimpleNamespace(uses_mrope=uses_mrope), kv_transfer_config=transfer
    )


ON_PREFILL = [MediaItem(0, 4, "first"), MediaItem(10, 4, "second")]
REAL, CONSTANT = torch.arange(8.0).view(4, 2), torch.full((4, 2), 3.0)


@pytest.mark.parametrize(
    ("embeddings", "uses_mrope", "hashes", "missing_end"),
    [
        ((CONSTANT, CONSTANT), True, ["first", "second"], 14),
        ((CONSTANT, REAL), True, ["first", "own 1"], 4),
        ((REAL, REAL), True, ["own 0", "own 1"], 0),
        ((REAL,), False, ["own 0", "second"], 14),
        ((REAL,), True, ["own 0"], math.inf),
    ],
)
def test_constant_embeddings_stand_for_prefills_images_and_give_their_positions(
    embeddings: Any, uses_mrope: bool, hashes: list[str], missing_end: float
) -> None:
    """Dynamo gives such embeddings to the decode of a Qwen-VL model."""
    found = prompts.inputs(with_embeddings(*embeddings), ON_PREFILL, decode_config(uses_mrope))
    assert ([each.hash for each in found.items], found.missing_end) == (hashes, missing_end)
