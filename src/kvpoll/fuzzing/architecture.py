"""The layers of the stub model, as a ``config.json`` lists them.

The engine derives its cache groups from these. They come from a case's options, or from the flag
with which the user overrides a model's configuration.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from kvpoll.fuzzing.case import PROMPT_MAX, WINDOW_TOKENS, Case, Data
from kvpoll.fuzzing.given import Given
from kvpoll.spec.source import BadInput

Kind = Literal["full_attention", "sliding_attention", "chunked_attention", "linear_attention"]
Tokens = Annotated[int, Meta(ge=2, le=PROMPT_MAX)]

FULL: Final = "full_attention"
SLIDING: Final = "sliding_attention"
CHUNKED: Final = "chunked_attention"
LINEAR: Final = "linear_attention"

FLAGS: Final = ("--hf-overrides", "--json-model-override-args")
OPTIONS: Final = {SLIDING: "window", CHUNKED: "window", LINEAR: "mamba"}
"""The option by which a declaration knows that a model has such layers."""

WINDOWED: Final[dict[str, tuple[Kind, ...]]] = {
    "local_chunks": (FULL, CHUNKED),
    "more_windows": (SLIDING, SLIDING, FULL),
    "only_windows": (SLIDING, SLIDING),
}
"""The options that vary a model with "window", after Llama 4, Gemma 3 and Mistral."""


class Architecture(Data, frozen=True):
    """The keys of a model's configuration that the stub follows.

    layer_types: those of one pipeline stage.
    """

    layer_types: Annotated[tuple[Kind, ...], Meta(max_length=16)] = ()
    sliding_window: Tokens = WINDOW_TOKENS
    attention_chunk_size: Tokens = WINDOW_TOKENS


def overridden(given: Given) -> Architecture:
    """Return what the user's flags set. Raises BadInput."""
    prefill = _overridden_on("prefill", given)
    decode = _overridden_on("decode", given)
    if prefill != decode:
        raise BadInput(
            "prefill and decode would have different models; override the configuration in --flags"
        )
    return prefill


def _overridden_on(side: str, given: Given) -> Architecture:
    """Read the first of a side's flags that overrides the configuration. Raises BadInput."""
    for name, values in given.flags(side).items():
        if not name.startswith(FLAGS):
            continue
        try:
            return msgspec.json.decode(" ".join(values), type=Architecture)
        except msgspec.DecodeError as error:
            keys = ", ".join(Architecture.__struct_fields__)
            raise BadInput(
                f"the fuzzer's model cannot follow {name}: {error}; give a JSON object with {keys}"
            ) from None
    return Architecture()


def chosen(case: Case) -> Architecture:
    """The architecture of a case. Without ``layer_types``, the driver's usual layers apply."""
    architecture = overridden(case.given)
    options = case.setup.options
    if architecture.layer_types or "window" not in options:
        return architecture
    for option, layer_types in WINDOWED.items():
        if option in options:
            return msgspec.structs.replace(architecture, layer_types=layer_types)
    return architecture


def agrees(given: Given, options: Collection[str], offered: Collection[Collection[str]]) -> bool:
    """Return whether generated options describe the layers that the user has listed, if any.

    offered: ``Cluster.options``.
    """
    kinds = set(overridden(given).layer_types)
    if not kinds:
        return True
    all_offered = {option for group in offered for option in group}
    needed = {OPTIONS.get(kind) for kind in kinds} & all_offered
    about_layers = {*OPTIONS.values(), *WINDOWED}
    if kinds != {FULL}:
        about_layers.add("mla")  # It goes only with full attention.
    return about_layers.intersection(options) == needed
