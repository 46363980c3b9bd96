"""Swarm testing: each seed first draws which kinds of fault exist at all.

With one fault of every kind in every run, kinds hide each other: a crash every minute leaves no
request for a lost message to affect. Groce et al. (Swarm Testing, ISSTA 2012) found more defects by
leaving features out at random. So a seed draws a probability, and with it each kind is in or out:
some seeds have two kinds, some twenty. A kind that is in gets a number of faults, and a strength,
which selects one third of every range that ``spec/faults.toml`` declares for it.

Every kind has its own random generator, so adding or removing a kind does not change the draws of
the others.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from kvpoll.sim.inputs.faults import Fault, Kind, draw_fault, drawable
from kvpoll.sim.inputs.scenario import Scenario

STRENGTHS: Final = ("weak", "middling", "strong")
"""The thirds of a range, from the end where a fault does least."""

NUMBERS: Final = (1, 2, 3)
WEIGHTS: Final = (6, 3, 1)
"""How many faults of one kind a run may have, and how often each of these numbers is drawn."""

SHARES: Final = (0.05, 0.95)
"""The range from which each seed draws the probability that a kind is included."""


@dataclass(frozen=True)
class Pick:
    """One fault kind of a run, with the number and strength of its faults."""

    kind: str
    number: int
    strength: str

    def __str__(self) -> str:
        times = f" x{self.number}" if self.number > 1 else ""
        return f"{self.kind}{times} {self.strength}"


@dataclass(frozen=True)
class Swarm:
    """What one seed has drawn.

    * picks: the kinds that are in.
    * faults: the schedule that is made of them.
    * of: how many kinds there were to pick from.
    """

    picks: tuple[Pick, ...]
    faults: tuple[Fault, ...]
    of: int

    @property
    def line(self) -> str:
        """The draw as text: ``kinds 2 of 26: abort_storm x2 strong, slow_link weak``."""
        return f"kinds {len(self.picks)} of {self.of}: {', '.join(map(str, self.picks))}"


def draw_swarm(seed: int | str, scenario: Scenario, kinds: Sequence[Kind] = ()) -> Swarm:
    """Draw the kinds, numbers, strengths and schedule of one seed. At least one kind is in.

    kinds: those to pick from, instead of all that are ``drawable``.
    """
    kinds = kinds or drawable(scenario.topology)
    rng = random.Random(f"{seed}/swarm")
    probability = rng.uniform(*SHARES)
    fallback = rng.choice(kinds)
    rng_of = {kind.name: random.Random(f"{seed}/swarm/{kind.name}") for kind in kinds}
    included = [kind for kind in kinds if rng_of[kind.name].random() < probability]

    picks = []
    faults: list[Fault] = []
    for kind in included or [fallback]:
        pick, faults_of_kind = _draw_kind(rng_of[kind.name], kind, scenario)
        picks.append(pick)
        faults += faults_of_kind
    return Swarm(tuple(picks), tuple(faults), of=len(kinds))


def _draw_kind(rng: random.Random, kind: Kind, scenario: Scenario) -> tuple[Pick, list[Fault]]:
    """Draw the strength and number of a kind's faults, and the faults."""
    third = rng.randrange(len(STRENGTHS))
    part = (third / len(STRENGTHS), (third + 1) / len(STRENGTHS))
    [number] = rng.choices(NUMBERS, WEIGHTS)
    if "at_s" in kind.draw:  # It belongs to one moment, such as the start, and so occurs once.
        number = 1
    faults = []
    for ordinal in range(1, number + 1):
        fault = draw_fault(rng, kind, scenario.topology, scenario.timing.hostile_s, part)
        if ordinal > 1:
            fault = dataclasses.replace(fault, id=f"{kind.name}-{ordinal}")
        faults.append(fault)
    return Pick(kind.name, number, STRENGTHS[third]), faults
