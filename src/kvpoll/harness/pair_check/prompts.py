"""Draws the prompts of the check. They are random, so that no cache has them."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

Tokens = list[int]

WORDS: Final = """
    river stone market winter garden doctor window letter island engine forest silver morning paper
    bridge music yellow mountain kitchen horse travel village summer camera bottle teacher ocean
    table green history station animal coffee museum number orange pocket rabbit school ticket
    valley water castle dinner family glass hotel iron jacket king lemon metal night office plant
    queen radio sugar train uncle voice wheel apple bread cloud dream earth fire gold heart light
    money north people rain salt tower wind runs finds keeps opens builds carries writes sings
    old small quiet bright cold heavy round early under over near behind with from and the
""".split()  # noqa: SIM905
"""Ordinary words. A range of ids could be all special tokens, on which a model is erratic."""

FALLBACK_TOKENS: Final = range(10, 1000)
"""For a server without a tokenizer. Every vocabulary has these ids."""

BLOCK_MIN: Final = 16
BLOCK_MAX: Final = 64
"""Scoring takes a row of logits for each token, so a long prompt could exhaust prefill's memory."""

SHARED_END: Final = 4
"""A decoy ends like its prompt, because with some models decode computes the last few tokens."""


class Prompts:
    """Draws prompts for a model, given its tokenizer."""

    def __init__(self, tokenize: Callable[[str], Tokens]) -> None:
        self._random = random.SystemRandom()
        text = tokenize(" ".join(WORDS))
        # Some models need their first token. Without one, this is just the first word.
        self._start = text[:1]
        self._vocabulary = sorted(set(text[1:-1]))
        if len(self._vocabulary) < len(WORDS) / 2:
            self._start = []
            self._vocabulary = list(FALLBACK_TOKENS)

    def draw(self, length: int) -> Tokens:
        """Return a new prompt of this many tokens."""
        return self._start + self._random.choices(self._vocabulary, k=length - len(self._start))

    def decoy_of(self, prompt: Tokens) -> Tokens:
        """Return another prompt of the same length."""
        return self.draw(len(prompt) - SHARED_END) + prompt[-SHARED_END:]

    def text(self, words: int) -> str:
        """Return a new prompt as text, of at least this many tokens."""
        return " ".join(self._random.choices(WORDS, k=words))


def lengths_for(block_tokens: int, longest: int) -> list[int]:
    """Return prompt lengths that end before, at and after the end of a block."""
    block = min(max(block_tokens, BLOCK_MIN), BLOCK_MAX)
    lengths = (2 * block - 1, 2 * block, 2 * block + 1, 4 * block, 5 * block - 7)
    return sorted({min(length, longest) for length in lengths})
