"""Turns the fields of a request to /generate into those of the scheduler's input, as the tokenizer
manager does.
"""

from __future__ import annotations

import re
from typing import Any, Final

from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.sglang import host
from kvpoll.spec.source import BadInput, nearest

# isort: split
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.sampling.sampling_params import SamplingParams

REFUSED: Final = re.compile(
    "rid|input_.*|mm_.*|bootstrap_.*|.*dp_rank|lora_.*|session_.*|logprob_start_len|return_(hidden|routed|indexer).*|max_new_tokens|n|stop|stop_regex|json_schema|regex|ebnf|structural_tag|logit_bias|custom_logit_processor"
)
"""A case decides these, or they need a tokenizer or a real model."""


def tokenized(body: dict[str, Any], count: int) -> dict[str, Any]:
    """Arguments of ``TokenizedGenerateReqInput``. count: the tokens to generate."""
    given = {"temperature": 0, "ignore_eos": True, "stop_token_ids": body.get("stop_token_ids")}
    given |= body.get("sampling_params", {})
    given["min_new_tokens"] = min(given.get("min_new_tokens") or 0, count)
    sampling = SamplingParams(max_new_tokens=count, **given)
    sampling.normalize(None)
    found = {
        "return_logprob": False,
        "logprob_start_len": -1,
        "top_logprobs_num": 0,
        "stream": False,
    }
    has_salt = "cache_salt" in host.parameters_of(TokenizedGenerateReqInput)
    return {
        "extra_key": None if has_salt else body.get("cache_salt"),
        **found,
        **body,
        "sampling_params": sampling,
    }


def check(body: dict[str, Any]) -> None:
    """Raises BadInput for fields that SGLang or the fuzzer would not accept."""
    parameters, sampling = (
        host.parameters_of(TokenizedGenerateReqInput),
        body.get("sampling_params", {}),
    )
    for key in filter(
        REFUSED.fullmatch, (*body, *(sampling if isinstance(sampling, dict) else ()))
    ):
        raise BadInput(
            f"the request field {key!r} is generated, or needs a tokenizer or a model; leave it out"
        )
    for key in body.keys() - {*parameters, "cache_salt"}:
        is_sampling = key in host.parameters_of(SamplingParams)
        hint = "; put it into sampling_params" if is_sampling else nearest(key, parameters)
        raise BadInput(f"the request field {key!r} does not reach SGLang's scheduler{hint}")
    for key in body.keys() & parameters.keys() - {"sampling_params"}:
        if type(body[key]).__name__ not in (kind := str(parameters[key].annotation).lower()):
            raise BadInput(
                f"the request field {key!r} is {body[key]!r}; give a value of type {kind}"
            )
    try:
        tokenized(body, 1)["sampling_params"].verify(tags.VOCABULARY)
    except Exception as error:
        raise BadInput(f"SGLang rejects the request's sampling_params: {error}") from None
