"""The catalogue of known races, read from their scenario files."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.campaigns.races import race_names
from kvpoll.sim.inputs.race_numbers import numbered
from kvpoll.sim.inputs.scenario import Expectation, Scenario, find, load_scenario
from kvpoll.sim.outcomes.symptoms import in_words
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol

SINGLE_FAULTS: Final = ("bootstrap-crash", "late-start", "pp-abort")
"""The scenarios of one basic fault each. They have no upstream report, so they are no races."""


class Race(NamedTuple):
    """One known race.

    * upstream: its report, as "owner/repository#number".
    * symptom, cause: the title and the story of its scenario.
    * invariants: those that it violates.
    * analogue: how it differs from its report, or "".
    * logs: the messages of ``sim/logs`` that it can produce, the most typical first.
    * fixed_in: the engine release that has fixed it, or "".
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
        """Return its fields, the link to its report, and its command."""
        address = link(self.upstream) if self.upstream else None
        return {**self._asdict(), "link": address, "command": self.command}

    def matches(self, words: Sequence[str]) -> bool:
        """Return whether each word is in its texts, or names one of its invariants or issues."""
        meanings = map(in_words, self.invariants)
        text = " ".join([self.name, self.upstream, self.symptom, self.cause, *meanings]).casefold()

        def has(word: str) -> bool:
            is_issue = bool(numbered(word, [self.name]))
            return word.casefold() in text or word.upper() in self.invariants or is_issue

        return all(map(has, words))


def link(upstream: str) -> str:
    """Return the address of a report. GitHub redirects it if the report is a pull request."""
    return f"https://github.com/{upstream.replace('#', '/issues/')}"


def known_races(protocol: Protocol) -> list[Race]:
    """Return all races, sorted by name."""
    return sorted(map(_race_of, _scenarios(protocol)))


def races_of(profile: Profile, protocol: Protocol) -> list[Race]:
    """Return the known races that a profile still has, sorted by name."""
    return _shown_by(profile, _scenarios(protocol), protocol)


def single_faults(profile: Profile, protocol: Protocol) -> list[Race]:
    """Return the scenarios of ``SINGLE_FAULTS`` that a profile breaks; all for the reference."""
    scenarios = [load_scenario(find(name), protocol) for name in SINGLE_FAULTS]
    if profile.name == REFERENCE:
        return sorted(map(_race_of, scenarios))
    return _shown_by(profile, scenarios, protocol)


def _shown_by(profile: Profile, scenarios: Sequence[Scenario], protocol: Protocol) -> list[Race]:
    races = []
    for scenario in scenarios:
        showing = [expected for expected in scenario.expectations if expected.shows]
        if any(_has_race(profile, scenario, expected, protocol) for expected in showing):
            races.append(_race_of(scenario))
    return sorted(races)


def _scenarios(protocol: Protocol) -> list[Scenario]:
    return [load_scenario(find(name), protocol) for name in race_names(protocol)]


def _has_race(
    profile: Profile, scenario: Scenario, expected: Expectation, protocol: Protocol
) -> bool:
    """Return whether the profile has the defects with which an expectation shows its race."""
    present = _defect_names(profile)
    needed = _defect_names(expected.profile)
    if needed <= present:
        return True
    of_base = _defect_names(protocol.profiles[profile.base or REFERENCE])
    if not needed <= present | of_base:
        return False

    # The profile has fixed a defect of the release that it is based on. But it may have done so
    # only in part, and an expectation for a whole release does not say which of its defects matter.
    # So the scenario is run with the needed defects that are left, and with the profile's new ones.
    defects = [
        defect.name
        for defect in profile.defects
        if defect.name in needed or defect.name not in of_base
    ]
    changes = [f"{name}={value}" for name, value in expected.profile.chosen.items()]
    plan = Plan(scenario.name, REFERENCE, changes, defects, faults="scenario")
    run = prepare(plan).run(seed=0)
    return set(expected.shows) <= run().violations.keys()


def _defect_names(profile: Profile) -> set[str]:
    return {defect.name for defect in profile.defects}


def _race_of(scenario: Scenario) -> Race:
    shown = [name for expected in scenario.expectations for name in expected.shows]
    return Race(
        name=scenario.name,
        upstream=scenario.upstream or "",
        symptom=scenario.title,
        cause=" ".join(scenario.story.split()),
        invariants=tuple(dict.fromkeys(shown)),
        analogue=scenario.analogue,
        logs=scenario.logs,
        fixed_in=scenario.fixed_in,
    )
