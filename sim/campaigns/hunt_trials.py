"""Draws the runs of a hunt (``kvpoll run --swarm --first``): their traffic, duration and faults.

Most races need a few requests and the right fault, and a run costs what its requests cost. So most
trials are short and thin. Some races need load, so every fourth trial has four times the requests,
every sixteenth sixteen times, and so on up to the file's whole workload. Each of these levels gets
about the same CPU time.

A trial depends only on its seed and the scenario. Seeds can therefore run anywhere and in any
order, and the same trial can be repeated under another profile.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.inputs.faults import Fault, Kind, hunted, prolonged
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import engine_of

GROWTH: Final = 4
"""Each level has this many times the requests of the one below, and as many times fewer trials."""

REQUESTS_MIN: Final = 12
"""The lowest level has between this many requests and ``GROWTH`` times as many."""

SHORT_S: Final = 10.0
"""The duration of the lowest level. It doubles with each level, up to the scenario's."""

STRETCHES: Final = (1, 4, 16)
"""How many consecutive requests of the workload a thin trial may keep together, with their gaps."""

LONG_SHARE: Final = 0.25
LONGEST_S: Final = 600.0
"""In this share of the thin trials, one fault may last until that time, to outlast a timeout."""


@dataclass(frozen=True)
class Trial:
    """One run of a hunt.

    * hostile_s: the duration of its faults.
    * has_whole_load: its requests are all those of the scenario.
    """

    arrivals: list[Arrival]
    faults: tuple[Fault, ...]
    hostile_s: float
    has_whole_load: bool


def top_level(requests: int) -> int:
    """Return the level whose trials have all of so many requests. The lowest is 0."""
    level = 0
    while requests >= REQUESTS_MIN * GROWTH ** (level + 1):
        level += 1
    return level


def level_of(seed: int, top: int) -> int:
    """Return a seed's level: 0, 0, 0, 1, 0, 0, 0, 1, and so on, with a 2 at seed 15."""
    level = 0
    while level < top and (seed + 1) % GROWTH ** (level + 1) == 0:
        level += 1
    return level


def draw_trial(seed: int, scenario: Scenario, load: Sequence[Arrival]) -> Trial:
    """Draw the trial of one seed. ``load`` is the scenario's whole workload."""
    rng = random.Random(f"{scenario.seed + seed}/hunt")
    top = top_level(len(load))
    level = level_of(seed, top)
    # Even a workload of a few requests is played as it stands only in some trials.
    has_whole_load = level_of(seed, top + 1) >= max(top, 1)
    if has_whole_load:
        arrivals = list(load)
        duration_s = scenario.timing.hostile_s
    else:
        duration_s = min(scenario.timing.hostile_s, SHORT_S * 2**level)
        arrivals = _thinned(rng, load, len(load) // GROWTH ** (top - level), duration_s)

    shortened = replace(scenario, timing=replace(scenario.timing, hostile_s=duration_s))
    faults = list(draw_swarm(seed, shortened, _kinds_for(scenario)).faults)
    if not has_whole_load:
        faults = [_widened(rng, fault) for fault in faults]
        if rng.random() < LONG_SHARE:
            index = rng.randrange(len(faults))
            faults[index] = prolonged(rng, faults[index], LONGEST_S)
            duration_s = max(duration_s, math.ceil(faults[index].at_s + faults[index].for_s))
    if scenario.topology.prefill_first:
        faults = [fault for fault in faults if not _delays_handover(fault)]
    return Trial(arrivals, tuple(faults), duration_s, has_whole_load)


def _kinds_for(scenario: Scenario) -> list[Kind]:
    has_mechanisms = scenario.model.problem_with(scenario.topology) is None
    return hunted(scenario.topology, has_mechanisms)


def _delays_handover(fault: Fault) -> bool:
    """Return whether a fault holds decode's leg back after prefill has answered.

    If the client leaves meanwhile, nobody can tell prefill, whatever the protocol.
    """
    return fault.kind.name == "leg_delay" and NodeName.parse(fault.target).is_decode


def _thinned(
    rng: random.Random, load: Sequence[Arrival], count: int, duration_s: float
) -> list[Arrival]:
    """Draw ``count`` requests of a workload, in stretches that begin anywhere in the duration."""
    length = rng.choice(STRETCHES)
    arrivals: list[Arrival] = []
    while len(arrivals) < count:
        first = rng.randrange(len(load))
        shift_s = rng.uniform(0.0, duration_s) - load[first].t
        stretch = load[first : first + min(length, count - len(arrivals))]
        arrivals += [_shifted(each, shift_s) for each in stretch if each.t + shift_s <= duration_s]
    return sorted(arrivals, key=lambda arrival: arrival.t)


def _shifted(arrival: Arrival, shift_s: float) -> Arrival:
    """Move a request in time. A later turn of a session becomes a request of its own."""
    t = round(arrival.t + shift_s, 4)
    leaves_at_s = arrival.leaves_at_s
    if leaves_at_s is not None:
        leaves_at_s = t + (leaves_at_s - arrival.t)
    return Arrival(t, arrival.input_tokens, arrival.output_tokens, arrival.room, leaves_at_s)


def _widened(rng: random.Random, fault: Fault) -> Fault:
    """Sometimes let a fault of one rank act on its engine, since few requests meet that rank."""
    if rng.random() < 0.5:
        return replace(fault, target=engine_of(fault.target))
    return fault
