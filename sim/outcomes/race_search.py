"""Ranks the known races by a description in plain words.

Two searches are combined. The literal one finds identifiers and parts of words. The ranked one
(``text_index``) also finds other forms of a word, and the synonyms in ``race_search.toml``.

Some race always shares a few words with a description. So the races compete with the ``guides``,
and none is likely if a guide fits about as well. Nor is one that lacks a word of the description:
for real reports, such a race was wrong more often than right.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvpoll.sim.outcomes.catalogue import Race
from kvpoll.sim.outcomes.guides import Guide, known_guides
from kvpoll.sim.outcomes.symptoms import in_words
from kvpoll.sim.outcomes.text_index import Hit, TextIndex, Vocabulary, Word
from kvpoll.spec.invariants import INVARIANTS

ANSWERS_MIN: Final = 5
"""If fewer races match, the nearest ones fill the answer up to this number."""

TITLE_WEIGHT: Final = 3
"""How often the words of a race's title and keywords count."""

CLOSE_STRENGTH: Final = 4.0
CLOSE_SHARE: Final = 0.6
"""A close race has this strength at least, and this share of the best race's strength.

The strength of a hit is its score times its coverage.
"""

GUIDE_STRENGTH: Final = 0.4
"""A guide is shown from this strength on, if it also has ``CLOSE_SHARE`` of the best one."""

_REPORT: Final = re.compile(r"\S*\d{4,}\S*")
"""A word with the number of an issue or pull request."""


class Ranking(NamedTuple):
    """The answer to a search, best first.

    * matches: the races that have every word, in some form or as a synonym.
    * nearest: races that have only some of the words.
    * close: those of both kinds that have enough of the description's rarer words.
    * guides: what else the description may be about.
    * is_no_race: the first guide fits better than any race.
    """

    matches: list[Race]
    nearest: list[Race]
    close: Sequence[Race] = ()
    guides: Sequence[Guide] = ()
    is_no_race: bool = False

    @property
    def likely(self) -> list[Race]:
        """The close races that have every word."""
        return [race for race in self.close if race in self.matches]


def literal_matches(races: Sequence[Race], words: Sequence[str]) -> list[Race]:
    """Return the races that contain every word as it is, or that log the message of this name."""
    message_name = " ".join(words)
    return [race for race in races if race.matches(words) or message_name in race.logs]


def search(races: Sequence[Race], words: Sequence[str]) -> Ranking:
    """Rank the races by these words. Quoting and punctuation have no special meaning."""
    description = " ".join(words)
    single_words = description.split()  # A quoted argument has several.
    literal = literal_matches(races, single_words)
    if all(_is_identifier(word, races) for word in single_words):
        # A race with a similar name or number is of no use to someone who asks for this one.
        return Ranking(matches=literal, nearest=[])

    lexicon = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    vocabulary = Vocabulary(lexicon["stop_words"], lexicon["synonyms"])
    documents = [_document_of(race, vocabulary, lexicon["keywords"]) for race in races]
    hits = TextIndex(documents).search(vocabulary.words(description))
    matches = []
    partial_matches = []
    for hit in hits:
        race = races[hit.document]
        if hit.is_complete or race in literal:
            matches.append(race)
        else:
            partial_matches.append(race)
    # A part of a word matches literally, but is not in the index. Such races come last.
    matches += [race for race in literal if race not in matches]

    free_places = max(0, ANSWERS_MIN - len(matches))
    nearest = partial_matches[:free_places]

    first_answers = (matches + nearest)[:ANSWERS_MIN]
    strong_races = [races[hit.document] for hit in _strong_hits(hits, CLOSE_STRENGTH)]
    guides, is_no_race = _guides(documents, vocabulary, description)
    close = [] if guides else [race for race in first_answers if race in strong_races]
    return Ranking(matches, nearest, close, guides, is_no_race)


def _guides(
    races: list[list[Word]], vocabulary: Vocabulary, description: str
) -> tuple[list[Guide], bool]:
    """Return the guides that fit about as well as any race, and whether one fits best.

    This has its own index, so that a new guide cannot change the order of the races.
    """
    guides = known_guides()
    texts = [vocabulary.words(f"{each.symptom} {each.keywords}") * TITLE_WEIGHT for each in guides]
    hits = TextIndex([*texts, *races]).search(vocabulary.words(description))
    best = [hit.document for hit in _strong_hits(hits, GUIDE_STRENGTH)]
    fitting = [guides[document] for document in best if document < len(guides)]
    return fitting, bool(fitting) and best[0] < len(guides)


def _strong_hits(hits: list[Hit], strength_min: float) -> list[Hit]:
    """Return the hits that have this strength and are near the best, strongest first."""
    strengths = {hit: hit.score * hit.coverage for hit in hits}
    best_strength = max(strengths.values(), default=0.0)
    threshold = max(strength_min, CLOSE_SHARE * best_strength)
    strong = [hit for hit in hits if strengths[hit] >= threshold]
    return sorted(strong, key=lambda hit: -strengths[hit])


def _is_identifier(word: str, races: Sequence[Race]) -> bool:
    """Return whether a word names an invariant, a report, a race or a log message exactly."""
    if word.upper() in INVARIANTS or _REPORT.fullmatch(word):
        return True
    if "-" not in word:
        return False  # A name such as that of the message `aborted` is also a plain word.
    return any(word == race.name or word in race.logs for race in races)


def _document_of(race: Race, vocabulary: Vocabulary, keywords: Mapping[str, str]) -> list[Word]:
    """Return the words by which a race is found.

    keywords: further words, by the name of a race or the id of an invariant.
    """
    own_keywords = [keywords.get(key, "") for key in (race.name, *race.invariants)]
    title = vocabulary.words(" ".join([race.symptom, *own_keywords]))

    invariants_in_words = [in_words(invariant) for invariant in race.invariants]
    effects = [*race.invariants, *invariants_in_words, *race.logs]
    origins = [race.name, race.upstream, race.cause, race.analogue]
    body = vocabulary.words(" ".join(effects + origins))
    return title * TITLE_WEIGHT + body
