"""The model that both engines run under the fuzzer. It computes nothing: it writes tags, and checks
those it reads.

A token's id identifies the text up to it. Its KV is a 64-bit tag of that id, its position, the
layer and the head, in every word. So two requests have equal KV exactly where a prefix cache may
share it.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from kvpoll.fuzzing.case import ANSWER_MAX, PROMPT_MAX
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.spec.invariants.monitor import format_pair
from kvpoll.spec.trace import Pair

VOCABULARY: Final = 1024
TOKENS_MAX: Final = PROMPT_MAX + ANSWER_MAX + 8
SHARED, OWN, AFTER_SHARED, ANSWER = 99, 100, 200, 400
"""The token id of the first shared text, and the first ids of the other kinds."""

SALTED, POSITION = 1 << 31, 0x7FFF
"""The bit in the tags of a request with a cache salt, which shares no KV with others; the mask of a
position.
"""

FREED, FROM_FREED = -1, "it was sent from a page that had been freed"
"""What a transfer reads from a free page, and how a violation describes that."""


def prompt(job: Job) -> list[int]:
    """The token ids of a request's prompt."""
    request = job.request
    shared = min(request.shared, request.tokens)
    known = [SHARED - request.text] * shared + [
        ANSWER + AFTER_SHARED + shared
    ] * request.answered * bool(shared)
    return (known + [OWN + (job.retries or job).number] * request.tokens)[: request.tokens]


def answer(job: Job) -> int:
    """The token that the model generates for a request, at every step."""
    last = prompt(job)[-1]
    return (
        last
        if last >= ANSWER
        else ANSWER + (AFTER_SHARED + job.request.tokens if last <= SHARED else last)
    )


def salt(job: Job) -> str | None:
    """The cache salt that was generated for a request."""
    return "generated" if "cache_salt" in job.request.fields else None


def of_tokens(job: Job) -> Any:
    """The tag of each position of a request, int64 [TOKENS_MAX], to which ``lane`` is added.

    A recurrent state has the tag of the last token that it includes.
    """
    ids = np.array(prompt(job) + [answer(job)] * (TOKENS_MAX - job.request.tokens), np.int64)
    return ids << 32 | np.arange(TOKENS_MAX) << 16 | SALTED * bool(salt(job))


def lane(layer: int, head: Any) -> Any:
    """The part of a tag that names a layer, and a head of the whole model. Both are below 256, or
    arrays of such.
    """
    return layer << 8 | head


def difference(found: int, expected: int, pairs: dict[int, Pair]) -> str:
    """Say what a wrong tag is. pairs: of the requests, by their number."""
    token, position = found >> 32, found >> 16 & POSITION
    if found == FREED:
        return FROM_FREED
    if not (0 < token < VOCABULARY and position < TOKENS_MAX):
        return "it holds no tag" if found else "nothing was written there"
    if token != expected >> 32:
        owner = pairs.get(token % ANSWER - OWN)
        return f"it holds data of {format_pair(owner) if owner else 'another prompt'}"
    if (found ^ expected) & SALTED:
        return "it holds data of a request with another cache salt"
    if position != expected >> 16 & POSITION:
        return f"it holds that of token {position}"
    return f"it holds that of layer {found >> 8 & 0xFF}, head {found & 0xFF}"
