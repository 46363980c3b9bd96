"""The catalogue of known races, read from their scenario files."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.campaigns.races import race_names
from kvpoll.sim.inputs.race_numbers import numbered
from kvpoll.sim.inputs.scenario import Expectation, Scenario, find, load_scenario
from kvpoll.sim.outcomes.symptoms import in_words
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol


class Race(NamedTuple):
    """One known race. upstream: "owner/repository#number". analogue: how it differs from its
    report, or "".

    logs: the messages of ``sim/logs`` that it can produce, the most typical first. fixed_in: a
    release, or "".
    """

    name: str
    upstream: str
    symptom: str
    cause: str
    invariants: tuple[str, ...]
    analogue: str
    logs: tuple[str, ...] = ()
    fixed_in: str = ""

    @property
    def command(self) -> str:
        """The command that runs the race with and without its defect."""
        return f"kvpoll reproduce {self.name}"

    def as_json(self) -> dict[str, object]:
        """Its fields, the link to its report, and its command."""
        return {**self._asdict(), "link": link(self.upstream), "command": self.command}

    def matches(self, words: Sequence[str]) -> bool:
        """Does every word occur in its texts, or in what its invariants mean? Case does
        not matter.
        """
        texts = [
            self.name,
            self.upstream,
            self.symptom,
            self.cause,
            *map(in_words, self.invariants),
        ]
        text = " ".join(texts).casefold()
        return all(
            word.upper() in self.invariants
            or word.casefold() in text
            or numbered(word, [self.name])
            for word in words
        )


def link(upstream: str) -> str:
    """The address of a report. GitHub redirects it if the report is a pull request."""
    return f"https://github.com/{upstream.replace('#', '/issues/')}"


def known_races(protocol: Protocol) -> list[Race]:
    """All races, by name."""
    return sorted(_race(load_scenario(find(name), protocol)) for name in race_names(protocol))


def races_of(profile: Profile, protocol: Protocol) -> list[Race]:
    """The known races that a profile still has, by name."""
    scenarios = (load_scenario(find(name), protocol) for name in race_names(protocol))
    return sorted(
        _race(scenario)
        for scenario in scenarios
        if any(
            _has(profile, scenario, expected, protocol)
            for expected in scenario.expectations
            if expected.shows
        )
    )


def _has(profile: Profile, scenario: Scenario, expected: Expectation, protocol: Protocol) -> bool:
    """Whether the profile has the defects with which an expectation shows its race.

    A release can fix one of them in part, and an expectation for a whole release does not say which
    of its defects matter. So if the profile lacks some that its base has, the scenario is run with
    what the profile has instead.
    """
    had, shown = _defects(profile), _defects(expected.profile)
    base = _defects(protocol.profiles[profile.base or REFERENCE])
    if shown <= had or not shown <= had | base:
        return shown <= had
    defects = [
        defect.name for defect in profile.defects if defect.name in shown or defect.name not in base
    ]
    changes = [f"{name}={value}" for name, value in expected.profile.chosen.items()]
    outcome = prepare(Plan(scenario.name, REFERENCE, changes, defects, faults="scenario")).run(0)()
    return set(expected.shows) <= outcome.violations.keys()


def _defects(profile: Profile) -> set[str]:
    return {defect.name for defect in profile.defects}


def _race(scenario: Scenario) -> Race:
    shown = dict.fromkeys(name for expected in scenario.expectations for name in expected.shows)
    cause = " ".join(scenario.story.split())
    known = (scenario.analogue, scenario.logs, scenario.fixed_in)
    return Race(scenario.name, scenario.upstream or "", scenario.title, cause, tuple(shown), *known)
