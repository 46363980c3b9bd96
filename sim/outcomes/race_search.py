"""Ranks the known races by a description in plain words."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvpoll.sim.outcomes.catalogue import Race
from kvpoll.sim.outcomes.symptoms import in_words
from kvpoll.sim.outcomes.text_index import Hit, TextIndex, Vocabulary
from kvpoll.spec.invariants import INVARIANTS

ANSWERS_MIN: Final = 5
"""If fewer races match, the nearest ones fill the answer up to this number."""

TITLE_WEIGHT: Final = 3
"""How often the words of a race's title and keywords count."""

LIKELY_STRENGTH: Final = 4.0
LIKELY_SHARE: Final = 0.6
"""A likely race has this strength at least, and this share of the best race's strength.

The strength of a hit is its score times its coverage. reports/results/diagnosis.md says how they
were chosen.
"""

_REPORT: Final = re.compile(r"\S*\d{4,}\S*")
"""A word with the number of an issue or pull request."""


class Ranking(NamedTuple):
    """The answer to a search, best first.

    matches: the races that have every word, in some form or as a synonym.
    nearest: races that have only some of the words.
    likely: those of both kinds that have enough of the description's rarer words.
    """

    matches: list[Race]
    nearest: list[Race]
    likely: Sequence[Race] = ()


def literal_matches(races: Sequence[Race], words: Sequence[str]) -> list[Race]:
    """Return the races that contain every word as it is, or that log the message of this name."""
    return [race for race in races if race.matches(words) or " ".join(words) in race.logs]


def search(races: Sequence[Race], words: Sequence[str]) -> Ranking:
    """Rank the races by these words. Quoting and punctuation have no special meaning."""
    description = " ".join(words)
    literal = literal_matches(races, description.split())
    if all(_is_identifier(word, races) for word in description.split()):
        return Ranking(matches=literal, nearest=[])

    hits = _hits(races, description)
    ranked = [races[hit.document] for hit in hits]
    complete = [races[hit.document] for hit in hits if hit.is_complete]
    matches = [race for race in ranked if race in complete or race in literal]
    # A part of a word matches literally, but has no rank.
    matches += [race for race in literal if race not in matches]
    others = [race for race in ranked if race not in matches]
    nearest = others[: max(0, ANSWERS_MIN - len(matches))]
    strong = [races[hit.document] for hit in _strong(hits)]
    likely = [race for race in (matches + nearest)[:ANSWERS_MIN] if race in strong]
    return Ranking(matches=matches, nearest=nearest, likely=likely)


def _strong(hits: list[Hit]) -> list[Hit]:
    """Return the hits that are strong enough for a likely race."""
    strengths = {hit: hit.score * hit.coverage for hit in hits}
    needed = max(LIKELY_STRENGTH, LIKELY_SHARE * max(strengths.values(), default=0.0))
    return [hit for hit in hits if strengths[hit] >= needed]


def _is_identifier(word: str, races: Sequence[Race]) -> bool:
    """Return whether a word names an invariant, a report, a race or a log message exactly."""
    if word.upper() in INVARIANTS or _REPORT.fullmatch(word):
        return True
    # The message `aborted` is also a plain word.
    return "-" in word and any(word == race.name or word in race.logs for race in races)


def _hits(races: Sequence[Race], description: str) -> list[Hit]:
    """Search the races' texts. The number of a hit's document is the index of its race."""
    lexicon = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    vocabulary = Vocabulary(lexicon["stop_words"], lexicon["synonyms"])
    documents = []
    for race in races:
        keywords = [lexicon["keywords"].get(key, "") for key in (race.name, *race.invariants)]
        symptoms = [*race.invariants, *map(in_words, race.invariants), *race.logs]
        cause = [race.name, race.upstream, race.cause, race.analogue]
        title = vocabulary.words(" ".join([race.symptom, *keywords]))
        body = vocabulary.words(" ".join(symptoms + cause))
        documents.append(title * TITLE_WEIGHT + body)
    return TextIndex(documents).search(vocabulary.words(description))
