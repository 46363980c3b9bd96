"""A full-text index for a few dozen short documents, ranked by BM25.

It needs only the standard library's core. SQLite's FTS5 is missing from some builds of Python.
"""

from __future__ import annotations

import functools
import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, NamedTuple

SATURATION: Final = 1.2
LENGTH_WEIGHT: Final = 0.75
"""BM25's k1 and b, at their usual values."""

_WORD: Final = re.compile(r"[^\W_]+")
_SUFFIX_RULES: Final = (
    (re.compile(r"(?<=..)ie[sd]$"), "y"),
    (re.compile(r"(?<=..[^su])s$"), ""),
    (re.compile(r"(?<=...[^p])ly$"), ""),
    (re.compile(r"(?<=...)(?:ing|(?<!e)ed)$"), ""),
    (re.compile(r"(?<=....[st])ion$"), ""),
    (re.compile(r"(?<=.....)(?:ment|ate?|err?|or|enc[ey]|ent)$"), ""),
    (re.compile(r"(?<=..[^e])(?<!^don)e$"), ""),
    (re.compile(r"(?<=..)([glmnprt])\1$"), r"\1"),
)
"""The rules of the stemmer. In this order, "cancellations" and "cancelled" become "cancel"."""

Word = frozenset[str]
"""The terms that stand for one word: its stem, and one for each of its lines of synonyms."""


@functools.lru_cache(maxsize=4096)
def _stem(word: str) -> str:
    for suffix, replacement in _SUFFIX_RULES:
        word = suffix.sub(replacement, word)
    return word


def _stems(text: str) -> tuple[str, ...]:
    return tuple(map(_stem, _WORD.findall(text.lower())))


class Vocabulary:
    """Turns a text into words.

    A word has its stem and its lines of synonyms as terms. So a synonym of a query's word matches,
    and the same word matches better.

    synonyms: lines of words and phrases, with commas between them.
    """

    def __init__(self, stop_words: str, synonyms: Iterable[str]) -> None:
        self._stop_words = set(_stems(stop_words))
        self._synonyms: dict[tuple[str, ...], set[str]] = {}
        for number, line in enumerate(synonyms):
            for phrase in line.split(","):
                self._synonyms.setdefault(_stems(phrase), set()).add(f"synonym {number}")
        self._phrase_words_max = max(map(len, self._synonyms))

    def words(self, text: str) -> list[Word]:
        """Return the words of a text, without the stop words."""
        stems = _stems(text)
        terms = [{stem} for stem in stems]
        # Each word of a phrase such as "out of memory" gets the synonyms of the whole phrase.
        for length in range(1, self._phrase_words_max + 1):
            for start in range(len(stems) - length + 1):
                phrase = slice(start, start + length)
                for word in terms[phrase]:
                    word.update(self._synonyms.get(stems[phrase], ()))
        return [frozenset(word) for word in terms if word.isdisjoint(self._stop_words)]


class Hit(NamedTuple):
    """A document that has some of a query's words.

    * document: its index.
    * score: its BM25 score.
    * coverage: the share of the query's words that it has. Rare words weigh more.
    * is_complete: it has all of them.
    """

    document: int
    score: float
    coverage: float
    is_complete: bool


class TextIndex:
    """Ranks documents, each of which is a list of words."""

    def __init__(self, documents: Sequence[Sequence[Word]]) -> None:
        self._counts = [Counter(chain.from_iterable(words)) for words in documents]
        total_length = sum(counts.total() for counts in self._counts)
        self._mean_length = total_length / max(1, len(documents))

    def search(self, query: Iterable[Word]) -> list[Hit]:
        """Return the documents that have any of these words, best first."""
        weights = {word: self._rarity(word) for word in query}
        rarities = {term: self._rarity([term]) for word in weights for term in word}
        hits = []
        for document, counts in enumerate(self._counts):
            present = [word for word in weights if not counts.keys().isdisjoint(word)]
            if not present:
                continue
            length_factor = 1 - LENGTH_WEIGHT + LENGTH_WEIGHT * counts.total() / self._mean_length
            score = math.fsum(
                rarities[term] * counts[term] / (counts[term] + SATURATION * length_factor)
                for word in present
                for term in word
            )
            hit = Hit(
                document=document,
                score=score,
                coverage=sum(weights[word] for word in present) / sum(weights.values()),
                is_complete=len(present) == len(weights),
            )
            hits.append(hit)
        return sorted(hits, key=lambda hit: -hit.score)

    def _rarity(self, terms: Iterable[str]) -> float:
        """Return the inverse document frequency of having any of these terms."""
        having = sum(1 for counts in self._counts if not counts.keys().isdisjoint(terms))
        return math.log(1 + (len(self._counts) - having + 0.5) / (having + 0.5))
