"""Swarm testing: each seed first draws which kinds of fault exist at all, and how many and how
strong they are.

With one fault of every kind in every run, kinds hide each other: a crash every minute leaves no
request for a lost message to affect. Groce et al. (Swarm Testing, ISSTA 2012) found more defects by
leaving features out at random. So a seed draws a probability, and with it each kind is in or out:
some seeds have two kinds, some twenty. A kind that is in gets a strength, one third of every range
that ``spec/faults.toml`` declares for it, and a number.

Every kind has its own random generator, so adding or removing a kind does not change the draws of
the others.
"""

from __future__ import annotations

import dataclasses
import random
from dataclasses import dataclass

from kvpoll.sim.inputs.faults import Fault, Kind, draw_fault, drawable
from kvpoll.sim.inputs.scenario import Scenario

STRENGTHS = ("weak", "middling", "strong")
"""Thirds of a range, from the end where a fault does least."""

NUMBERS, WEIGHTS = (1, 2, 3), (6, 3, 1)
"""How many faults of a kind, and how often each number is drawn."""

SHARES = (0.05, 0.95)
"""The range from which each seed draws the probability that a kind is included."""


@dataclass(frozen=True)
class Pick:
    """One fault kind of a run, with the number and strength of its faults."""

    kind: str
    number: int
    strength: str

    def __str__(self) -> str:
        many = f" x{self.number}" if self.number > 1 else ""
        return f"{self.kind}{many} {self.strength}"


@dataclass(frozen=True)
class Swarm:
    """What one seed drew: the kinds, and the fault schedule made of them. ``of`` is how many kinds
    there are.
    """

    picks: tuple[Pick, ...]
    faults: tuple[Fault, ...]
    of: int

    @property
    def line(self) -> str:
        """The draw as text: ``kinds 2 of 26: abort_storm x2 strong, slow_link weak``."""
        return f"kinds {len(self.picks)} of {self.of}: {', '.join(map(str, self.picks))}"


def draw_swarm(seed: int | str, scenario: Scenario) -> Swarm:
    """The kinds, numbers, strengths and schedule of one seed. At least one kind is in."""
    kinds = drawable(scenario.topology)
    rng = random.Random(f"{seed}/swarm")
    share, fallback = rng.uniform(*SHARES), rng.choice(kinds).name
    own = {kind.name: random.Random(f"{seed}/swarm/{kind.name}") for kind in kinds}
    chosen = [kind for kind in kinds if own[kind.name].random() < share]
    chosen = chosen or [kind for kind in kinds if kind.name == fallback]
    drawn = [_draw_kind(own[kind.name], kind, scenario) for kind in chosen]
    picks = tuple(pick for pick, _ in drawn)
    return Swarm(picks, tuple(fault for _, faults in drawn for fault in faults), len(kinds))


def _draw_kind(rng: random.Random, kind: Kind, scenario: Scenario) -> tuple[Pick, list[Fault]]:
    """Draw the strength and number of a kind's faults, and the faults. A kind with its own ``at_s``
    occurs once.
    """
    third = rng.randrange(len(STRENGTHS))
    [number] = rng.choices(NUMBERS, WEIGHTS)
    number = 1 if "at_s" in kind.draw else number
    part = third / len(STRENGTHS), (third + 1) / len(STRENGTHS)
    faults = []
    for count in range(1, number + 1):
        fault = draw_fault(rng, kind, scenario.topology, scenario.timing.hostile_s, part)
        faults.append(
            dataclasses.replace(fault, id=kind.name if count == 1 else f"{kind.name}-{count}")
        )
    return Pick(kind.name, number, STRENGTHS[third]), faults
