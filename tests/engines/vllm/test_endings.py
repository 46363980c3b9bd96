"""Wherever vLLM's decode ends a request, prefill frees its blocks. Prefill has answered by then, so
no router can cancel it.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import requests
from engines.support.asking import counting, is_free
from support.waiting import until

from kvpoll.harness.servers.server import prompt

pytestmark = pytest.mark.ci

SOON_S = 2.0
ASKED = prompt(40)

PLACES = {
    "schema": {"max_tokens": "many"},
    "validator": {"stream_options": {"include_usage": True}},
    "model": {"model": "unknown"},
    "context length": {"max_tokens": 4000},
    "sampling": {"temperature": -1},
    "input processor": {"logprobs": 500},
    "input processor, stream": {"logprobs": 500, "stream": True},
    "grammar, stream": {"structured_outputs": {"regex": "("}, "stream": True},
    "chat": {"route": "v1/chat/completions", "messages": "none"},
    "responses": {"route": "v1/responses", "input": 5},
    "messages": {"route": "v1/messages", "messages": "none"},
}
"""What makes decode reject a request in each place."""


def post(server: Any, params: Any, fields: dict[str, Any]) -> requests.Response:
    body = {
        "model": "tiny",
        "prompt": ASKED,
        "max_tokens": 2,
        "kv_transfer_params": params,
        **fields,
    }
    return requests.post(
        f"{server.url}/{body.pop('route', 'v1/completions')}", json=body, timeout=60
    )


def computed(pair: Any) -> dict[str, Any]:
    params: dict[str, Any] = asyncio.run(pair.first(ASKED))
    until(pair.prefill.held, "prefill holds the blocks", 20)
    return params


@pytest.mark.parametrize("place", PLACES)
def test_a_rejection_on_decode_frees_prefills_blocks(pair: Any, place: str) -> None:
    answer = post(pair.decode, computed(pair), PLACES[place])
    assert '"error"' in answer.text
    assert is_free(pair.prefill, SOON_S)


@pytest.mark.parametrize("stream", [False, True])
def test_a_served_request_is_not_declined(pair: Any, stream: bool) -> None:
    with counting(pair.prefill, {"ok": 1}), counting(pair.decode, {"ok": 1}):
        assert '"choices"' in post(pair.decode, computed(pair), {"stream": stream}).text


def test_a_call_that_cannot_generate_frees_nothing(pair: Any) -> None:
    """Such routes need no API key."""
    params = computed(pair)
    with counting(pair.decode, {"ok": 1}):
        for route in ("tokenize", "health/generate", "metrics/generate"):
            post(pair.decode, params, {"route": route})
        assert not is_free(pair.prefill, 0.5) and post(pair.decode, params, {}).ok


def test_a_rejection_on_prefill_holds_nothing(pair: Any) -> None:
    assert post(pair.prefill, {"do_remote_decode": True}, {"logprobs": 500}).status_code == 400
    assert is_free(pair.prefill, SOON_S)
