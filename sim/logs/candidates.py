"""Ranks the known races by how well their messages fit those in some logs.

Each race lists the messages that it can produce, its most typical one first (``Race.logs``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvpoll.sim.logs.consequences import errors_before
from kvpoll.sim.logs.scan import LogScan
from kvpoll.sim.outcomes.catalogue import Race
from kvpoll.spec.messages import known_messages

RIVALS_MAX: Final = 2
"""Evidence that fits the races of more upstream reports than this is specific to none of them."""

TYPICAL_WEIGHT: Final = 2
"""How much more a race's most typical message counts than each of its others."""


class Candidate(NamedTuple):
    """A race that can produce some of the messages in the logs.

    * evidence: the names of those messages.
    * missing: its other messages, except the general ones.
    * score: higher for more messages, and for those that few other races produce.
    """

    race: Race
    evidence: list[str]
    missing: list[str]
    score: float


def rank_races(races: Sequence[Race], scan: LogScan) -> list[Candidate]:
    """Return the races that the logs point to, the best match first.

    A race needs a specific message that no earlier crash or set-up fault explains. It is left out
    if its errors in the logs fit the races of several other reports as well. Of two races with the
    same score, the one with fewer messages that did not appear comes first.
    """
    unexplained = _unexplained_messages(scan)
    races_per_message = Counter(name for race in races for name in race.logs)
    candidates = []
    for race in races:
        evidence = [name for name in race.logs if name in scan.groups]
        if unexplained.isdisjoint(evidence):
            continue
        if _count_fitting_reports(evidence, races) > RIVALS_MAX:
            continue
        candidate = Candidate(
            race=race,
            evidence=evidence,
            missing=_missing_messages(race, evidence),
            score=_score(race, evidence, races_per_message),
        )
        candidates.append(candidate)
    return sorted(candidates, key=lambda candidate: (-candidate.score, len(candidate.missing)))


def _unexplained_messages(scan: LogScan) -> set[str]:
    """Return the names of the specific messages that follow no crash and no set-up fault."""
    names = set()
    for name, group in scan.groups.items():
        if not group.message.is_specific:
            continue
        earlier = errors_before(group, scan.logs.values())
        if not any(error.is_conclusive for error in earlier):
            names.add(name)
    return names


def _count_fitting_reports(evidence: list[str], races: Sequence[Race]) -> int:
    """Count the upstream reports that have a race which can produce all of these messages."""
    messages = known_messages()
    # Timeouts and aborts do not tell races apart.
    errors = {name for name in evidence if messages[name].is_error or messages[name].has_traceback}
    reports = {race.upstream for race in races if errors.issubset(race.logs)}
    return len(reports)


def _missing_messages(race: Race, evidence: list[str]) -> list[str]:
    messages = known_messages()
    return [name for name in race.logs if name not in evidence and not messages[name].is_general]


def _score(race: Race, evidence: list[str], races_per_message: Counter[str]) -> float:
    """Add up the evidence. A message's weight is shared among all races that can produce it."""
    shares = []
    for name in evidence:
        weight = TYPICAL_WEIGHT if name == race.logs[0] else 1
        shares.append(weight / races_per_message[name])
    return sum(shares)
