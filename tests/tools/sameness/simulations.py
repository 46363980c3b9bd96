"""What ``make sameness`` counts as simulated: the reference protocol in every shipped scenario, a
few swarm seeds, and the beginning of some explorations, each with the scenario's own settings and
as both adapters; a sample of the scripted simulations; and the explorations of path checks and of
single parts. No unit test is run.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterator

from support import part_models, path_check_model, scripted
from support.scripted.cases import problems
from tools.mutation import mutants

from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario, names_available
from kvpoll.sim.inputs.topology import TRANSPORTS
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import REFERENCE, load

PROTOCOL = load()
PROFILE = PROTOCOL.profile(REFERENCE)

SIMULATED = ("", "engines", "field", "pairing", "small")
"""The folders of scenarios. The others have large fleets, the pull protocol, or no end."""

SWARM, SWARM_SEEDS, HOSTILE_S = "main", 3, 40.0
"""The scenario that gets drawn faults. It is cut short, and stands for no result here."""

EXPLORED = (
    "one-room-small",
    "shared-room-small",
    "any-call",
    "aux-rows",
    "drain",
    "peer-restart-small",
    "pipeline-small",
)
LIMITS = Limits(states=1_000, liveness=False)

SCRIPT_STRIDE = 21
"""One in so many scripted simulations runs. Neighbours differ little."""


def variants(name: str) -> Iterator[Scenario]:
    scenario = load_scenario(find(name), PROTOCOL)
    if name == SWARM:
        scenario = dataclasses.replace(
            scenario, timing=dataclasses.replace(scenario.timing, hostile_s=HOSTILE_S)
        )
    yield scenario
    yield from () if scenario.order else map(scenario.as_adapter, ADAPTERS)


def with_lookups_and_reads(scenario: Scenario) -> Scenario:
    """Decode asks for each request's DP rank, and reads from all of that replica's ranks."""
    settings = TRANSPORTS["nvlink"] | {"load_balance": "total_requests"}
    return dataclasses.replace(
        scenario, topology=dataclasses.replace(scenario.topology, **settings)
    )


def main() -> None:
    runs = [
        (each, 0)
        for folder in SIMULATED
        for name in names_available(folder)
        if name != SWARM
        for each in variants(name)
    ]
    runs += [(mutants.scenario(name), 0) for name in mutants.SMALL]  # without their mistakes
    # its calls come in a drawn order
    runs += [(each, seed) for each in variants("any-call") for seed in range(1, 6)]
    for each in (*variants(SWARM), with_lookups_and_reads(next(variants(SWARM)))):
        runs += [
            (dataclasses.replace(each, faults=draw_swarm(seed, each).faults), seed)
            for seed in range(SWARM_SEEDS)
        ]
    for scenario, seed in runs:
        Run(PROTOCOL, scenario, PROFILE, seed)()
    explored = [each for name in EXPLORED for each in variants(name)]
    for scenario in explored:
        explore(scenario, PROTOCOL, PROFILE, LIMITS)
    for name in path_check_model.SETUPS:
        path_check_model.marks_of(name)
    for model in part_models.MODELS:
        assert not set(model())
    cases = [case for family in scripted.FAMILIES for case in list(family())[::SCRIPT_STRIDE]]
    for case in cases:
        assert not problems(case), case.name
    explorations = len(explored) + len(path_check_model.SETUPS) + len(part_models.MODELS)
    sys.stdout.write(f"{len(runs) + len(cases)} simulations, {explorations} explorations\n")


if __name__ == "__main__":
    main()
