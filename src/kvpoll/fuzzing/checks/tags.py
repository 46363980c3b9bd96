"""The model that both engines run under the fuzzer.

It computes nothing: it writes tags, and checks those it reads.

A token's id identifies the text up to it. Its KV is a 64-bit tag of that id, its position, the
layer and the head, in every word. So two requests have equal KV exactly where a prefix cache may
share it.

    bits 32-63: token id | 31: has a cache salt | 16-30: position | 8-15: layer | 0-7: head
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from kvpoll.fuzzing.case import ANSWER_MAX, PROMPT_MAX
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.spec.evidence.rendering import format_pair
from kvpoll.spec.trace import Pair

Words = NDArray[np.int64]
"""An array of tags."""

VOCABULARY: Final = 1024

TOKENS_MAX: Final = PROMPT_MAX + ANSWER_MAX + 8
"""The longest request, with room for speculative tokens."""

SHARED: Final = 99
"""The token of the first shared text. Further texts count down."""

OWN: Final = 100
"""Plus the number of a request: the token of the rest of its prompt."""

ANSWER: Final = 400
"""Plus a request's own token: the token of its answer."""

SHARED_ANSWER: Final = 600
"""Plus the length of a prompt that is all shared: the token of its answer."""

TOKEN_SHIFT: Final = 32
SALTED: Final = 1 << 31
POSITION_SHIFT: Final = 16
POSITION_MASK: Final = 0x7FFF
LANE_MASK: Final = 0xFFFF

FREED: Final = -1
OF_TOKEN: Final = " of token "
"""Separates the data from its position in ``Misread.what``."""

FROM_FREED: Final = "it was sent from a page that had been freed"
"""What a transfer reads from a free page, and how a violation describes that."""


def prompt(job: Job) -> list[int]:
    """Return a prompt's token ids: a shared text, the model's answer to it, and its own tokens."""
    request = job.request
    shared = min(request.shared, request.tokens)
    ids = [SHARED - request.text] * shared
    if shared:
        ids += [SHARED_ANSWER + shared] * request.answered
    original = job.retries or job
    ids += [OWN + original.number] * request.tokens
    return ids[: request.tokens]


def answer(job: Job) -> int:
    """Return the token that the model generates for a request, at every step."""
    last = prompt(job)[-1]
    if last >= ANSWER:
        # The prompt ends within an earlier answer, which the model continues.
        return last
    if last <= SHARED:
        return SHARED_ANSWER + job.request.tokens
    return ANSWER + last


def salt(job: Job) -> str | None:
    """The cache salt that was generated for a request."""
    return "generated" if "cache_salt" in job.request.fields else None


def of_tokens(job: Job) -> Words:
    """The tag of each position of a request, int64 [TOKENS_MAX], to which ``lane`` is added.

    A recurrent state has the tag of the last token that it includes.
    """
    ids = np.array(prompt(job) + [answer(job)] * (TOKENS_MAX - job.request.tokens), np.int64)
    positions = np.arange(TOKENS_MAX, dtype=np.int64)
    return ids << TOKEN_SHIFT | positions << POSITION_SHIFT | (SALTED if salt(job) else 0)


def lane(layer: int, head: Any) -> Any:
    """Return the part of a tag that names a layer, and a head of the whole model.

    Both are numbers below 256, or arrays of them.
    """
    return layer << 8 | head


def position_of(tag: int) -> int:
    """Return the position of a tag's token in its request."""
    return tag >> POSITION_SHIFT & POSITION_MASK


def difference(found: int, expected: int, pairs: dict[int, Pair]) -> str:
    """Say what a wrong tag is. pairs: of the requests, by their number."""
    token = found >> TOKEN_SHIFT
    position = position_of(found)
    if found == FREED:
        return FROM_FREED
    if not (0 < token < VOCABULARY and position < TOKENS_MAX):
        return "it holds no tag" if found else "nothing was written there"
    if token != expected >> TOKEN_SHIFT:
        owner = pairs.get(token % ANSWER - OWN)
        return f"it holds data of {format_pair(owner) if owner else 'another prompt'}"
    if (found ^ expected) & SALTED:
        return "it holds data of a request with another cache salt"
    if position != position_of(expected):
        return f"it holds that of token {position}"
    return f"it holds that of layer {found >> 8 & 0xFF}, head {found & 0xFF}"
