"""What the steps of the check need of an engine."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple, Protocol

from kvpoll.harness.pair_check.client import Late, Server
from kvpoll.harness.pair_check.prompts import Prompts, Tokens
from kvpoll.harness.pair_check.timing import Timing

ANSWER_TOKENS: Final = 8

IMPOSSIBLE: Final = -9999.0
"""Stands for a logprob that is no finite number, as in vLLM's API."""


class Answer(NamedTuple):
    """What a server has generated for a prompt.

    decoy: the prompt that decode was given in its place, if any. The answer then fits the prompt
    only if decode has used prefill's KV.
    doubt: why it is not known whether KV has moved, or "".
    """

    prompt: Tokens
    tokens: Tokens
    logprobs: list[float]
    decoy: Tokens | None = None
    doubt: str = ""

    def gap(self, scores: Sequence[float]) -> float:
        """Return the mean distance of its logprobs from another computation's."""
        pairs = zip(self.logprobs, scores, strict=True)
        return sum(abs(own - other) for own, other in pairs) / len(scores)


class Hang(NamedTuple):
    """Why a request has got no answer.

    kind: "paused" if a server takes no requests, "idle" if both run but compute nothing, and
        "unclear" if a server does not even show that.
    """

    kind: Literal["paused", "idle", "unclear"]
    text: str


def stuck(server: Server) -> Hang:
    """Return the hang of a server that reports neither work nor that it is idle."""
    return Hang(
        "unclear",
        f"No request runs on {server.role} by its last report, so it is stuck, or its steps are "
        "very long, as for a long prompt or while it compiles kernels",
    )


class Engine(Protocol):
    """A pair of servers of one engine. Any method can raise Failed or Unproven.

    * description: the engine, its release and the model.
    * block_tokens: the tokens in a block of the KV cache.
    * context_tokens: the most tokens in a request.
    * evidence: how it is known that KV has moved, once ``serve`` has succeeded.
    """

    prefill: Server
    decode: Server
    description: str
    block_tokens: int
    context_tokens: int
    evidence: str

    def tokenize(self, text: str) -> Tokens:
        """Return the tokens of a text with the special ones, or none without a tokenizer."""

    def serve(self, prompt: Tokens, decoy: Tokens | None = None) -> Answer:
        """Send a request through both servers. Decode gets the decoy only where that is safe."""

    def score(self, prompt: Tokens, answer: Tokens) -> list[float]:
        """Return prefill's logprob for each token of an answer."""

    def timing(self) -> Timing:
        """Return how long the transfers have taken since the check began."""

    def explain_recomputation(self) -> str:
        """Return the likely cause of a prompt that decode has computed itself."""

    def explain_gap(self, answer: Answer, gap: float, gap_max: float) -> str:
        """Return the likely cause of a gap. Raises Unproven if rounding explains it."""

    def explain_hang(self, late: Late) -> Hang | None:
        """Explain a request without an answer. Return None if a server is seen to compute."""

    def route(self, router: Server, prompts: Prompts) -> str:
        """Send requests through a router, and say what they have shown."""


def read_logprobs(values: Iterable[float | None]) -> list[float]:
    """Return the logprobs of an answer's tokens. Raises ValueError or TypeError."""
    found = [IMPOSSIBLE if each is None or not math.isfinite(each) else each for each in values]
    if len(found) != ANSWER_TOKENS:
        raise ValueError(f"{len(found)} logprobs for {ANSWER_TOKENS} tokens")
    return found
