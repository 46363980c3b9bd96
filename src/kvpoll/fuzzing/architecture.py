"""The layers of the stub model, as a ``config.json`` lists them. The engine derives its cache
groups from these.

They come from a case's options, or from the flag with which the user overrides a model's
configuration.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from kvpoll.fuzzing.case import PROMPT_MAX, SIDES, WINDOW_TOKENS, Case, Data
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
    """The keys of a model's configuration that the stub follows. layer_types: those of one pipeline
    stage.
    """

    layer_types: Annotated[tuple[Kind, ...], Meta(max_length=16)] = ()
    sliding_window: Tokens = WINDOW_TOKENS
    attention_chunk_size: Tokens = WINDOW_TOKENS


def overridden(given: Given) -> Architecture:
    """What the user's flags set. Raises BadInput."""
    found = set()
    for side in SIDES:
        flags = {
            name: values for name, values in given.flags(side).items() if name.startswith(FLAGS)
        }
        name, values = next(iter(flags.items()), ("", ["{}"]))
        try:
            found.add(msgspec.json.decode(" ".join(values), type=Architecture))
        except msgspec.DecodeError as error:
            keys = ", ".join(Architecture.__struct_fields__)
            raise BadInput(
                f"the fuzzer's model cannot follow {name}: {error}; give a JSON object with {keys}"
            ) from None
    if len(found) > 1:
        raise BadInput(
            "prefill and decode would have different models; override the configuration in --flags"
        )
    return found.pop()


def chosen(case: Case) -> Architecture:
    """The architecture of a case. Without ``layer_types``, the driver's usual layers apply."""
    found, options = overridden(case.given), case.setup.options
    varied = next(
        (kinds for name, kinds in WINDOWED.items() if name in options and "window" in options), ()
    )
    return msgspec.structs.replace(found, layer_types=found.layer_types or varied)


def agrees(given: Given, options: Collection[str], offered: Collection[Collection[str]]) -> bool:
    """Whether generated options describe the layers that the user has listed. offered:
    ``Cluster.options``.
    """
    kinds = overridden(given).layer_types
    needed = {OPTIONS.get(kind) for kind in kinds} & {each for group in offered for each in group}
    varied = {*OPTIONS.values(), *WINDOWED, *["mla"] * ({*kinds} != {FULL})}
    return not kinds or varied.intersection(options) == needed
