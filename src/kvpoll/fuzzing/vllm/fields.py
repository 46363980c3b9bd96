"""Turns the fields of an HTTP request into a request of vLLM's core, as its API server does."""

from __future__ import annotations

from typing import Final

from vllm import SamplingParams
from vllm.v1.engine import EngineCoreRequest

from kvpoll.fuzzing.vllm.declaration import Config
from kvpoll.spec.source import BadInput, nearest

CORE_FIELDS: Final[dict[str, type]] = {"cache_salt": str, "priority": int, "session_id": str}
"""The fields that go into ``EngineCoreRequest`` itself, with their types."""

EXTRA_FIELDS: Final[dict[str, type]] = {"kv_transfer_params": dict, "vllm_xargs": dict}
"""Those that go into ``SamplingParams.extra_args``. All others are ``SamplingParams``' own."""

REFUSED: Final = ("max_tokens", "n", "stop", "structured_outputs", "bad_words", "extra_args")
"""A case decides the lengths, and there is no tokenizer."""


def core_request(
    rid: str, prompt: list[int], new_tokens: int, arrival_t: float, body: Config, **defaults: object
) -> EngineCoreRequest:
    """Return the core's request. defaults: its further fields, unless the body has them."""
    core_fields = {"cache_salt": None, "data_parallel_rank": None, **defaults}
    core_fields |= {key: body[key] for key in CORE_FIELDS if key in body}
    sampling = _sampling_params(body, new_tokens)
    return EngineCoreRequest(rid, prompt, None, sampling, None, arrival_t, None, **core_fields)


def _sampling_params(body: Config, new_tokens: int) -> SamplingParams:
    extra_args = dict(body.get("vllm_xargs", {}))
    if body.get("kv_transfer_params"):
        extra_args["kv_transfer_params"] = body["kv_transfer_params"]
    values = {key: value for key, value in body.items() if key not in CORE_FIELDS | EXTRA_FIELDS}
    values["min_tokens"] = min(values.get("min_tokens", 0), new_tokens)
    return SamplingParams(max_tokens=new_tokens, extra_args=extra_args or None, **values)


def check(body: Config) -> None:
    """Raise BadInput for fields that vLLM or the fuzzer would not accept."""
    types = CORE_FIELDS | EXTRA_FIELDS
    names = (*types, *SamplingParams.__struct_fields__)
    known = [name for name in names if name not in REFUSED and not name.startswith("_")]
    for key, value in body.items():
        if key in REFUSED:
            raise BadInput(
                f"the request field {key!r} needs a tokenizer or is generated; leave it out"
            )
        if key not in known:
            raise BadInput(
                f"the request field {key!r} does not reach vLLM's core{nearest(key, known)}"
            )
        if key in types and not isinstance(value, types[key]):
            raise BadInput(
                f"the request field {key!r} is {value!r}; "
                f"give a value of type {types[key].__name__}"
            )
    try:
        core_request(rid="", prompt=[0], new_tokens=1, arrival_t=0.0, body=body)
    except Exception as error:
        raise BadInput(f"vLLM rejects the request fields: {error}") from None
