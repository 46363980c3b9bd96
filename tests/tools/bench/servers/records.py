"""What the scripts print. This module needs no engine, so the parts can import it too."""

from collections.abc import Sequence
from enum import StrEnum
from typing import Final, NamedTuple

LOAD_REQUESTS: Final = 200
LOAD_AT_ONCE: Final = 8


class Timing(StrEnum):
    """The times that ``speed`` measures, for prompts of 330 (short) and 8,000 (long) tokens.

    A hand-over begins when prefill has computed the last chunk, and a first token's time when the
    client sends the request. Both end with decode's first token.
    """

    SHORT_HAND_OVER = "330"
    SHORT_FIRST_TOKEN = "whole 330"
    LONG_HAND_OVER = "8000"
    LONG_FIRST_TOKEN = "whole 8000"
    BUSY_HAND_OVER = "busy"
    """The median of 8 prompts of 2,000 tokens that are sent at once."""
    SLOWEST_BUSY_HAND_OVER = "busy slowest"
    LOAD = "load"
    """The whole time of ``LOAD_REQUESTS`` requests, ``LOAD_AT_ONCE`` at a time."""


class TokenSteps(NamedTuple):
    """What ``first_token_steps`` measures at one step time.

    * step_s: how long decode's steps really took.
    * first, second: for each request, the steps from sending it to decode until that token arrives.
    """

    step_s: float
    first: list[float]
    second: list[float]


class ServingRun(NamedTuple):
    """One run of an engine's serving benchmark. The first four fields have the engines' names.

    * completed: the number of requests.
    * ttft_ms, itl_ms: every sample of the time to the first token, and of that between two tokens.
    """

    completed: int
    median_ttft_ms: float
    median_itl_ms: float
    output_throughput: float
    ttft_ms: Sequence[float]
    itl_ms: Sequence[float]
