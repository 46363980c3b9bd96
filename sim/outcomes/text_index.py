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
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, NamedTuple

import snowballstemmer

SATURATION: Final = 1.2
"""BM25's k1, at its usual value. The lower it is, the less the repetitions of a term add."""

_WORD: Final = re.compile(r"[^\W_]+")
_stem: Final = functools.lru_cache(maxsize=4096)(snowballstemmer.stemmer("english").stemWord)

Word = frozenset[str]
"""The terms that stand for one word: its stem, and one for each of its sets of synonyms."""

Phrase = tuple[str, ...]
"""The stems of consecutive words."""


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
        import bm25s  # It loads SciPy, which a search for a log's errors does not need.

        terms = [list(chain.from_iterable(words)) for words in documents]
        self._documents = [set(own) for own in terms]
        self._bm25 = bm25s.BM25(k1=SATURATION)
        self._bm25.index(terms, show_progress=False)

    def search(self, query: Iterable[Word]) -> list[Hit]:
        """Return the documents that have any of these words, best first."""
        rarities = {word: self._rarity(word) for word in query}
        if not rarities:
            return []
        # A set's order differs between processes, and the rounding of a sum depends on it.
        scores = self._bm25.get_scores(sorted(chain.from_iterable(rarities)))

        hits = []
        for document, terms in enumerate(self._documents):
            matched = [word for word in rarities if word & terms]
            if not matched:
                continue
            hit = Hit(
                document=document,
                score=float(scores[document]),
                coverage=sum(rarities[word] for word in matched) / sum(rarities.values()),
                is_complete=len(matched) == len(rarities),
            )
            hits.append(hit)
        return sorted(hits, key=lambda hit: -hit.score)

    def _rarity(self, word: Word) -> float:
        """Return the inverse document frequency of having any of a word's terms."""
        with_word = sum(1 for terms in self._documents if word & terms)
        without_word = len(self._documents) - with_word
        return math.log(1 + (without_word + 0.5) / (with_word + 0.5))
