"""Ranks the known races by a description in plain words.

SQLite's FTS5 does the stemming and the ranking (BM25). Each line of synonyms in
``race_search.toml`` becomes one extra term, in the races and in the description. A synonym
therefore counts, and the user's own word counts more.
"""

from __future__ import annotations

import contextlib
import re
import sqlite3
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvpoll.sim.outcomes.catalogue import Race
from kvpoll.sim.outcomes.symptoms import in_words
from kvpoll.spec.invariants import INVARIANTS

ANSWERS_MIN: Final = 5
"""If fewer races match, the nearest ones fill the answer up to this number."""

_WORD: Final = re.compile(r"[^\W_]+")
_REPORT: Final = re.compile(r"\S*\d{4,}\S*")


class Ranking(NamedTuple):
    """The answer to a search, best first.

    matches: the races that have every word, in some form or as a synonym.
    nearest: races that have only some of the words.
    """

    matches: list[Race]
    nearest: list[Race]


def literal_matches(races: Sequence[Race], words: Sequence[str]) -> list[Race]:
    """Return the races that contain every word as it is, or that log the message of this name."""
    return [race for race in races if race.matches(words) or " ".join(words) in race.logs]


def search(races: Sequence[Race], words: Sequence[str]) -> Ranking:
    """Rank the races by these words. Quoting and punctuation have no special meaning."""
    description = " ".join(words)
    literal = literal_matches(races, description.split())
    if all(_is_identifier(word, races) for word in description.split()):
        return Ranking(matches=literal, nearest=[])

    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        if ("ENABLE_FTS5",) not in database.execute("PRAGMA compile_options"):
            return Ranking(matches=literal, nearest=[])
        index = _Index(database, races)
        clauses = index.clauses(description)
        ranked = index.ranked(" OR ".join(clauses))
        complete = index.ranked(" AND ".join(clauses))

    matches = [race for race in ranked if race in complete or race in literal]
    # A part of a word matches literally, but has no rank.
    matches += [race for race in literal if race not in matches]
    others = [race for race in ranked if race not in matches]
    return Ranking(matches=matches, nearest=others[: max(0, ANSWERS_MIN - len(matches))])


def _is_identifier(word: str, races: Sequence[Race]) -> bool:
    """Whether a word names an invariant, a report, a race or a log message exactly."""
    if word.upper() in INVARIANTS or _REPORT.fullmatch(word):
        return True
    # The message `aborted` is also a plain word.
    return "-" in word and any(word == race.name or word in race.logs for race in races)


class _Index:
    """A full-text index of some races, in an empty database."""

    def __init__(self, database: sqlite3.Connection, races: Sequence[Race]) -> None:
        self._database = database
        self._races = races
        database.executescript("""
            CREATE VIRTUAL TABLE races USING fts5(title, symptoms, cause);
            CREATE VIRTUAL TABLE scratch USING fts5(text, tokenize = 'porter ascii');
            CREATE VIRTUAL TABLE stems USING fts5vocab(scratch, instance);
        """)
        vocabulary = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
        self._stop_words = set(self._stems(vocabulary["stop_words"]))
        self._synonyms: dict[tuple[str, ...], set[str]] = {}
        for number, line in enumerate(vocabulary["synonyms"]):
            for phrase in line.split(","):
                self._synonyms.setdefault(self._stems(phrase), set()).add(f"synonym{number}")
        self._phrase_words_max = max(map(len, self._synonyms))

        for number, race in enumerate(races):
            keys = (race.name, *race.invariants)
            title = [race.symptom, *(vocabulary["keywords"].get(key, "") for key in keys)]
            symptoms = [*race.invariants, *map(in_words, race.invariants), *race.logs]
            cause = [race.name, race.upstream, race.cause, race.analogue]
            columns = map(" ".join, (title, symptoms, cause))
            database.execute(
                "INSERT INTO races (rowid, title, symptoms, cause) VALUES (?, ?, ?, ?)",
                (number, *map(self._indexed, columns)),
            )

    def clauses(self, description: str) -> list[str]:
        """Return one FTS5 expression for each word that says something."""
        # Terms hold only letters and digits, so the quotes make them plain text.
        quoted = ([f'"{term}"' for term in sorted(terms)] for terms in self._terms(description))
        return sorted({f"({' OR '.join(terms)})" for terms in quoted})

    def ranked(self, expression: str) -> list[Race]:
        """Return the races that satisfy an expression, best first. A title counts three times."""
        if not expression:
            return []
        rows = self._database.execute(
            "SELECT rowid FROM races WHERE races MATCH ? ORDER BY bm25(races, 3, 1, 1), rowid",
            (expression,),
        )
        return [self._races[number] for (number,) in rows]

    def _indexed(self, text: str) -> str:
        return " ".join(term for terms in self._terms(text) for term in terms)

    def _terms(self, text: str) -> list[set[str]]:
        """Return, for each word but the stop words, its stem and its lines of synonyms."""
        stems = self._stems(text)
        terms = [{stem} for stem in stems]
        for length in range(1, self._phrase_words_max + 1):
            for start in range(len(stems) - length + 1):
                phrase = slice(start, start + length)
                for word in terms[phrase]:
                    word.update(self._synonyms.get(stems[phrase], ()))
        return [each for each in terms if each.isdisjoint(self._stop_words)]

    def _stems(self, text: str) -> tuple[str, ...]:
        """Stem a text. SQL reaches FTS5's stemmer only through a table."""
        words = " ".join(_WORD.findall(text))
        self._database.execute("SAVEPOINT stemming")
        self._database.execute("INSERT INTO scratch VALUES (?)", (words,))
        rows = self._database.execute("SELECT term FROM stems ORDER BY offset").fetchall()
        self._database.execute("ROLLBACK TO stemming")
        self._database.execute("RELEASE stemming")
        return tuple(stem for (stem,) in rows)
