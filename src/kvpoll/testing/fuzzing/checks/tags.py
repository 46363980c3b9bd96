"""The model that both engines run under the fuzzer. It computes nothing: it writes tags, and checks those it reads.

A token's id identifies the text up to it. Its KV is a 64-bit tag of that id, its position, the layer and the head, in
every word. So two requests have equal KV exactly where a prefix cache may share it.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from kvpoll.spec.invariants.monitor import said
from kvpoll.spec.trace import Pair
from kvpoll.testing.fuzzing.case import ANSWER_MAX, PROMPT_MAX
from kvpoll.testing.fuzzing.playing.cluster import Job

VOCABULARY: Final = 1024
TOKENS_MAX: Final = PROMPT_MAX + ANSWER_MAX + 8
SHARED, OWN, AFTER_SHARED, ANSWER = 99, 100, 200, 400
"""The token id of the shared text, and the first ids of the other kinds."""

FREED, FROM_FREED = -1, "it was sent from a page that had been freed"
"""What a transfer reads from a free page, and how a violation describes that."""


def prompt(job: Job) -> list[int]:
    """The token ids of a request's prompt."""
    shared = min(job.request.shared, job.request.tokens)
    return [SHARED] * shared + [OWN + (job.retries or job).number] * (job.request.tokens - shared)


def answer(job: Job) -> int:
    """The token that the model generates for a request, at every step."""
    last = prompt(job)[-1]
    return ANSWER + (AFTER_SHARED + job.request.tokens if last == SHARED else last)


def of_tokens(job: Job) -> Any:
    """The tag of each position of a request, int64 [TOKENS_MAX], to which ``lane`` is added.

    A recurrent state has the tag of the last token that it includes.
    """
    ids = np.array(prompt(job) + [answer(job)] * (TOKENS_MAX - job.request.tokens), np.int64)
    return ids << 32 | np.arange(TOKENS_MAX) << 16


def lane(layer: int, head: Any) -> Any:
    """The part of a tag that names a layer, and a head of the whole model. Both are below 256, or arrays of such."""
    return layer << 8 | head


def difference(found: int, expected: int, pairs: dict[int, Pair]) -> str:
    """Say what a wrong tag is. pairs: of the requests, by their number."""
    token, position = found >> 32, found >> 16 & 0xFFFF
    if found == FREED:
        return FROM_FREED
    if not (0 < token < VOCABULARY and position < TOKENS_MAX):
        return "it holds no tag" if found else "nothing was written there"
    if token != expected >> 32:
        owner = pairs.get(token % ANSWER - OWN)
        return f"it holds data of {said(owner) if owner else 'another prompt'}"
    if position != expected >> 16 & 0xFFFF:
        return f"it holds that of token {position}"
    return f"it holds that of layer {found >> 8 & 0xFF}, head {found & 0xFF}"
