"""Requests that an SGLang server rejects, and what the other server then makes of its leg."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import requests
from engines.sglang.support.legs import has_traced
from support.waiting import until

from kvpoll.harness.servers.server import prompt

SOON_S = 2.0
BAD_REQUEST = (400, "bad_request")
NOT_SERVED = (500, "not_served")
KEY = {"Authorization": "Bearer sesame"}
ASKED = prompt(40)
SAMPLING = {"temperature": 0, "max_new_tokens": 2}
TOO_LONG = [1] * 20_000

IN_THE_API = {
    "schema": {"sampling_params": "none"},
    "normalizing": {"input_ids": None},
    "dp rank": {"routed_dp_rank": 5},
    "openai": {"route": "v1/completions", "model": "tiny", "prompt": ""},
    "lora": {"lora_path": "unknown"},
    "context length": {"input_ids": TOO_LONG},
    "sampling": {"sampling_params": {"temperature": -1}},
    "stream, early": {"routed_dp_rank": 5, "stream": True},
    "stream, late": {"input_ids": TOO_LONG, "stream": True},
}
IN_THE_SCHEDULER = {
    "pool": {"input_ids": [1] * 5000},
    "session": {"session_params": {"id": "unknown"}},
    "logprob start": {"return_logprob": True, "logprob_start_len": 99},
    "sampling mask": {"return_sampling_mask": True},
    "grammar": {"sampling_params": SAMPLING | {"regex": "a+"}},
    "priority": {"priority": 1},
    "top logprobs": {"return_logprob": True, "top_logprobs_num": 129},
}
"""What makes a server reject a request in each place."""


def post(server: Any, fields: dict[str, Any], headers: dict[str, str] = KEY) -> requests.Response:
    """Send a small request with these changes. The field "route" selects another API."""
    body = {"input_ids": ASKED, "sampling_params": SAMPLING, **fields}
    route = body.pop("route", "generate")
    return requests.post(f"{server.url}/{route}", json=body, headers=headers, timeout=20)


def statuses(pair: Any, fields: dict[str, Any]) -> list[int]:
    """Send a request to prefill and decode at once, and return their HTTP statuses."""
    with ThreadPoolExecutor(2) as pool:
        responses = pool.map(lambda server: post(server, fields), (pair.prefill, pair.decode))
        return [response.status_code for response in responses]


def held(server: Any) -> int:
    """Return how much of its KV cache requests hold, on a server that needs the API key."""
    loads = requests.get(server.url + server.LOADS, headers=KEY, timeout=20)
    return int(server.read_held(loads.text))


def other_leg(
    pair: Any, side: str, wrong: dict[str, Any], room: int | None = None
) -> tuple[int, str]:
    """Make ``side`` reject its leg, and return the status and cause of the other side's answer.

    Decode must free its pages soon. Without DP, it has pages by then, and the room is used again.
    """
    other = "decode" if side == "prefill" else "prefill"
    meeting = pair.meeting(room)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(post, getattr(pair, other), meeting)
        until(lambda: has_traced(pair.folder, other, meeting["bootstrap_room"]))
        if other == "decode" and room is None:
            until(lambda: held(pair.decode))
        post(getattr(pair, side), meeting | wrong)
        end_s = time.monotonic() + SOON_S
        answer = waiting.result(SOON_S)
    until(lambda: not held(pair.decode), limit_s=end_s - time.monotonic())
    if room is None:
        assert statuses(pair, meeting) == [200, 200]
    for cause in ("bad_request", "not_served"):
        if cause in answer.text:
            return answer.status_code, cause
    return answer.status_code, answer.text
