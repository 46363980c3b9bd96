"""The catalogue of known races, read from their scenario files."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvpoll.sim.races import race_names
from kvpoll.sim.scenario import Scenario, find, load_scenario
from kvpoll.sim.symptoms import in_words
from kvpoll.spec.protocol import Protocol


class Race(NamedTuple):
    """One known race. upstream: "owner/repository#number". analogue: how it differs from its report, or ""."""

    name: str
    upstream: str
    symptom: str
    cause: str
    invariants: tuple[str, ...]
    analogue: str

    @property
    def command(self) -> str:
        """What runs it, with and without its defect."""
        return f"kvpoll reproduce {self.name}"

    def matches(self, words: Sequence[str]) -> bool:
        """Does every word occur in its texts, or in what its invariants mean? Case does not matter."""
        texts = [self.name, self.upstream, self.symptom, self.cause, *map(in_words, self.invariants)]
        text = " ".join(texts).casefold()
        return all(word.upper() in self.invariants or word.casefold() in text for word in words)


def link(upstream: str) -> str:
    """The address of a report. GitHub redirects it if the report is a pull request."""
    return f"https://github.com/{upstream.replace('#', '/issues/')}"


def known_races(protocol: Protocol) -> list[Race]:
    """All races, by name."""
    return sorted(_race(load_scenario(find(name), protocol)) for name in race_names(protocol))


def _race(scenario: Scenario) -> Race:
    shown = dict.fromkeys(name for said in scenario.expectations for name in said.shows)
    cause = " ".join(scenario.story.split())
    return Race(scenario.name, scenario.upstream or "", scenario.title, cause, tuple(shown), scenario.analogue)
