"""A full-text index for a few dozen short documents, ranked by BM25.

``Vocabulary`` turns a text into words, and ``TextIndex`` ranks documents by the words of a query.
The index does not count words but *terms*. A word has its stem as one term, and one more for each
set of synonyms that it is in. If "hang" and "freeze" are synonyms, then "hangs" shares one term
with "freezes" and two with "hanging". So a synonym matches, and the same word matches better.

SQLite's FTS5 could rank too, but it is missing from some builds of Python.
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
"""BM25's k1, at its usual value. The lower it is, the less the repetitions of a term add."""

LENGTH_WEIGHT: Final = 0.75
"""BM25's b, at its usual value. The higher it is, the less a term counts in a long document."""

_WORD: Final = re.compile(r"[^\W_]+")
_SUFFIX_RULES: Final = (
    (re.compile(r"(?<=..)ie[sd]$"), "y"),  # retries, retried -> retry
    (re.compile(r"(?<=..[^su])s$"), ""),  # hangs -> hang, but not loss or status
    (re.compile(r"(?<=...[^p])ly$"), ""),  # slowly -> slow, but not multiply
    (re.compile(r"(?<=...)(?:ing|(?<!e)ed)$"), ""),  # failing, failed -> fail, but not exceed
    (re.compile(r"(?<=....[st])ion$"), ""),  # corruption -> corrupt
    (re.compile(r"(?<=.....)(?:ment|ate?|err?|or|enc[ey]|ent)$"), ""),  # scheduler -> schedul
    (re.compile(r"(?<=..[^e])(?<!^don)e$"), ""),  # schedule -> schedul, but not free or done
    (re.compile(r"(?<=..)([glmnprt])\1$"), r"\1"),  # dropp -> drop
)
"""The stemmer: each suffix and its replacement. The lookbehinds keep short words whole.

All rules apply, in this order, so that "cancellations" and "cancelled" both become "cancel".
"""

Word = frozenset[str]
"""The terms that stand for one word: its stem, and one for each of its sets of synonyms."""

Phrase = tuple[str, ...]
"""The stems of consecutive words."""


@functools.lru_cache(maxsize=4096)
def _stem(word: str) -> str:
    for suffix, replacement in _SUFFIX_RULES:
        word = suffix.sub(replacement, word)
    return word


def _stems(text: str) -> Phrase:
    return tuple(_stem(word) for word in _WORD.findall(text.lower()))


class Vocabulary:
    """Turns a text into words.

    * stop_words: the words to leave out, with spaces between them.
    * synonyms: for each set of synonyms, its words and phrases with commas between them.
    """

    def __init__(self, stop_words: str, synonyms: Iterable[str]) -> None:
        self._stop_stems = set(_stems(stop_words))
        self._terms_by_phrase: dict[Phrase, set[str]] = {}
        for number, line in enumerate(synonyms):
            shared_term = f"synonym {number}"  # No stem has a space, so none equals this.
            for phrase in line.split(","):
                self._terms_by_phrase.setdefault(_stems(phrase), set()).add(shared_term)
        self._phrase_length_max = max(len(phrase) for phrase in self._terms_by_phrase)

    def words(self, text: str) -> list[Word]:
        """Return the words of a text, without the stop words."""
        stems = _stems(text)
        words = [{stem} for stem in stems]
        # Each word of a phrase such as "out of memory" gets the terms of the whole phrase. The
        # stop words go only afterwards, because a phrase may contain one.
        for length in range(1, self._phrase_length_max + 1):
            for start in range(len(stems) - length + 1):
                end = start + length
                shared_terms = self._terms_by_phrase.get(stems[start:end], ())
                for word in words[start:end]:
                    word.update(shared_terms)
        return [frozenset(word) for word in words if word.isdisjoint(self._stop_stems)]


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
        self._term_counts = [Counter(chain.from_iterable(words)) for words in documents]
        total_length = sum(counts.total() for counts in self._term_counts)
        self._mean_length = total_length / max(1, len(documents))

    def search(self, query: Iterable[Word]) -> list[Hit]:
        """Return the documents that have any of these words, best first."""
        word_rarities = {word: self._rarity(word) for word in query}
        query_terms = chain.from_iterable(word_rarities)
        term_rarities = {term: self._rarity([term]) for term in query_terms}
        query_rarity = sum(word_rarities.values())

        hits = []
        for document, counts in enumerate(self._term_counts):
            matched = [word for word in word_rarities if _has_any(counts, word)]
            if not matched:
                continue
            matched_rarity = sum(word_rarities[word] for word in matched)
            hit = Hit(
                document=document,
                score=self._score(counts, matched, term_rarities),
                coverage=matched_rarity / query_rarity,
                is_complete=len(matched) == len(word_rarities),
            )
            hits.append(hit)
        return sorted(hits, key=lambda hit: -hit.score)

    def _score(self, counts: Counter[str], words: list[Word], rarities: dict[str, float]) -> float:
        """Return the BM25 score of the document with these counts, for these words of a query."""
        length_factor = 1 - LENGTH_WEIGHT + LENGTH_WEIGHT * counts.total() / self._mean_length
        term_scores = []
        for term in chain.from_iterable(words):
            count = counts[term]
            term_scores.append(rarities[term] * count / (count + SATURATION * length_factor))
        # A set's order differs between processes. The result of ``fsum`` does not depend on it.
        return math.fsum(term_scores)

    def _rarity(self, terms: Iterable[str]) -> float:
        """Return the inverse document frequency of having any of these terms."""
        with_term = sum(1 for counts in self._term_counts if _has_any(counts, terms))
        without_term = len(self._term_counts) - with_term
        return math.log(1 + (without_term + 0.5) / (with_term + 0.5))


def _has_any(counts: Counter[str], terms: Iterable[str]) -> bool:
    return any(term in counts for term in terms)
