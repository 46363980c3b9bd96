"""Turns the fields of an HTTP request into a request of vLLM's core, as its API server does."""

from __future__ import annotations

from typing import Any, Final

from vllm import SamplingParams
from vllm.v1.engine import EngineCoreRequest

from kvpoll.fuzzing.vllm.declaration import Config
from kvpoll.spec.source import BadInput, nearest

OF_THE_CORE: Final = {"cache_salt": str, "priority": int, "session_id": str}
EXTRAS: Final = {"kv_transfer_params": dict, "vllm_xargs": dict}
REFUSED: Final = ("max_tokens", "n", "stop", "structured_outputs", "bad_words", "extra_args")
"""A case decides the lengths, and there is no tokenizer."""


def core_request(
    rid: str, prompt: list[int], count: int, arrival_t: float, body: Config, **more: Any
) -> Any:
    """count: the tokens to generate. more: other fields of ``EngineCoreRequest``."""
    extra = body.get("vllm_xargs", {}) | {
        key: body[key] for key in ("kv_transfer_params",) if body.get(key)
    }
    given = {key: value for key, value in body.items() if key not in OF_THE_CORE | EXTRAS}
    given["min_tokens"] = min(given.get("min_tokens", 0), count)
    sampling = SamplingParams(max_tokens=count, extra_args=extra or None, **given)
    more = (
        {"cache_salt": None, "data_parallel_rank": None}
        | more
        | {key: body[key] for key in body.keys() & OF_THE_CORE}
    )
    return EngineCoreRequest(rid, prompt, None, sampling, None, arrival_t, None, **more)


def check(body: Config) -> None:
    """Raises BadInput for fields that vLLM or the fuzzer would not accept."""
    kinds = OF_THE_CORE | EXTRAS
    known = [
        each
        for each in (*kinds, *SamplingParams.__struct_fields__)
        if each not in REFUSED and each[0] != "_"
    ]
    for key, value in body.items():
        if key in REFUSED:
            raise BadInput(
                f"the request field {key!r} needs a tokenizer or is generated; leave it out"
            )
        if key not in known:
            raise BadInput(
                f"the request field {key!r} does not reach vLLM's core{nearest(key, known)}"
            )
        if not isinstance(value, kinds.get(key, object)):
            raise BadInput(
                f"the request field {key!r} is {value!r}; "
                f"give a value of type {kinds[key].__name__}"
            )
    try:
        core_request("", [0], 1, 0.0, body)
    except Exception as error:
        raise BadInput(f"vLLM rejects the request fields: {error}") from None
