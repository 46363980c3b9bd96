"""Turns the fields of a request to /generate into the scheduler's input.

In a real server, the tokenizer manager does this.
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
    # A case decides these.
    "rid|input_.*|bootstrap_.*|.*dp_rank|logprob_start_len|max_new_tokens|n"
    # These need a tokenizer or a real model.
    "|mm_.*|lora_.*|session_.*|return_(hidden|routed|indexer).*|stop|stop_regex"
    "|json_schema|regex|ebnf|structural_tag|logit_bias|custom_logit_processor"
)
"""The fields that a user may not give in ``--fields``, also within ``sampling_params``."""

DEFAULTS: Final = {
    "return_logprob": False,
    "logprob_start_len": -1,
    "top_logprobs_num": 0,
    "stream": False,
}


def tokenized(body: dict[str, Any], new_tokens: int) -> dict[str, Any]:
    """Return the arguments of ``TokenizedGenerateReqInput`` for a request's JSON body."""
    # Older releases take the salt as ``extra_key``.
    has_salt = "cache_salt" in host.parameters_of(TokenizedGenerateReqInput)
    return {
        "extra_key": None if has_salt else body.get("cache_salt"),
        **DEFAULTS,
        **body,
        "sampling_params": _sampling_params(body, new_tokens),
    }


def _sampling_params(body: dict[str, Any], new_tokens: int) -> SamplingParams:
    values = {"temperature": 0, "ignore_eos": True, "stop_token_ids": body.get("stop_token_ids")}
    values |= body.get("sampling_params", {})
    values["min_new_tokens"] = min(values.get("min_new_tokens") or 0, new_tokens)
    sampling = SamplingParams(max_new_tokens=new_tokens, **values)
    sampling.normalize(None)
    return sampling


def check(body: dict[str, Any]) -> None:
    """Raise BadInput for fields that SGLang or the fuzzer would not accept."""
    _check_names(body)
    parameters = host.parameters_of(TokenizedGenerateReqInput)
    for key in body.keys() & (parameters.keys() - {"sampling_params"}):
        # A rough check by name, such as "int" in "optional[int]". Annotations may be strings.
        annotation = str(parameters[key].annotation).lower()
        if type(body[key]).__name__ not in annotation:
            raise BadInput(
                f"the request field {key!r} is {body[key]!r}; give a value of type {annotation}"
            )
    try:
        _sampling_params(body, new_tokens=1).verify(tags.VOCABULARY)
    except Exception as error:
        raise BadInput(f"SGLang rejects the request's sampling_params: {error}") from None


def _check_names(body: dict[str, Any]) -> None:
    keys = list(body)
    if isinstance(body.get("sampling_params"), dict):
        keys += body["sampling_params"]
    for key in keys:
        if REFUSED.fullmatch(key):
            raise BadInput(
                f"the request field {key!r} is generated, or needs a tokenizer or a model; "
                "leave it out"
            )
    parameters = host.parameters_of(TokenizedGenerateReqInput)
    unknown_keys = body.keys() - {*parameters, "cache_salt"}
    if unknown_keys:
        key = next(iter(unknown_keys))
        is_sampling = key in host.parameters_of(SamplingParams)
        hint = "; put it into sampling_params" if is_sampling else nearest(key, parameters)
        raise BadInput(f"the request field {key!r} does not reach SGLang's scheduler{hint}")
