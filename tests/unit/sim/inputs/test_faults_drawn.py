"""The faults that a seed draws."""

from __future__ import annotations

import random
from typing import Any

from support.sim_stage import scenario, shape

from kvpoll.sim.inputs.faults import Fault, draw_faults, kinds
from kvpoll.sim.inputs.topology import Topology, rank_names

# ---------------------------------------------------------------------------------- drawn by a seed

WIDE = Topology(prefill=shape(count=2, dp=2, pp=3, tp=2), decode=shape(count=2, tp=4))


def drawn(seed: int) -> list[Fault]:
    return draw_faults(random.Random(seed), WIDE, 100.0)


def test_a_seed_draws_one_fault_of_every_kind_and_always_the_same() -> None:
    assert drawn(1) == drawn(1) != drawn(2)
    assert [fault.kind.name for fault in drawn(1)] == [
        name for name in kinds() if name != "engine_call"
    ]
    direct = draw_faults(random.Random(1), Topology(scheduler="direct"), 100.0)
    assert [fault.kind.name for fault in direct] == [
        name for name in kinds() if name != "scheduler_pause"
    ]


def test_drawn_faults_lie_in_their_ranges_and_name_nodes_that_exist() -> None:
    nodes = {"R", "P0", "P1", "D0", "D1", "B0", "B1"}
    nodes |= {*rank_names("P", WIDE.prefill), *rank_names("D", WIDE.decode)}
    for seed in range(60):
        for fault in drawn(seed):
            assert fault.target in nodes
            assert 0.0 <= fault.at_s <= 95.0
            assert fault.trigger is None
            assert "required" not in fault.parameters.values()
            for name, value in fault.kind.draw.items():
                chosen = fault.for_s if name == "for_s" else fault.parameters.get(name)
                if isinstance(value, list):
                    assert value[0] <= chosen <= value[1]
            assert 0 <= fault.parameters.get("stage", 0) < 3
            if fault.kind.name == "partition":
                assert (fault.target[0], fault.parameters["peer"][0]) == ("P", "D")


def test_every_target_and_every_moment_can_be_drawn() -> None:
    crashes = [
        fault for seed in range(80) for fault in drawn(seed) if fault.kind.name == "rank_crash"
    ]
    assert {fault.target for fault in crashes} == {"P0", "P1", "D0", "D1"}
    assert min(fault.at_s for fault in crashes) < 10 and max(fault.at_s for fault in crashes) > 85
    late = [
        fault for seed in range(20) for fault in drawn(seed) if fault.kind.name == "bootstrap_late"
    ]
    assert {fault.at_s for fault in late} == {0.0}


def test_drawn_faults_are_what_a_scenario_could_say() -> None:
    """A drawn schedule can be written down and read back: that is how a shrunk one becomes a
    scenario.
    """
    for fault in drawn(5):
        lines = [
            f'kind = "{fault.kind.name}"',
            f'target = "{fault.target}"',
            f"for_s = {fault.for_s}",
        ]
        lines += [
            f"{name} = {_toml(value)}"
            for name, value in fault.parameters.items()
            if name in _writable(fault)
        ]
        text = "[topology.prefill]\ncount = 2\ndp = 2\npp = 3\ntp = 2\n[topology.decode]\ncount = 2\ntp = 4\n"
        text += '[workload]\nkind = "synthetic"\n[[fault]]\n' + "\n".join(lines) + "\n"
        (read,) = scenario(text).faults
        assert (read.kind, read.target, read.for_s, read.parameters) == (
            fault.kind,
            fault.target,
            fault.for_s,
            fault.parameters,
        )


def _writable(fault: Fault) -> set[str]:
    return set(fault.kind.parameters)


def _toml(value: Any) -> str:
    return (
        str(value).lower()
        if isinstance(value, bool)
        else f'"{value}"'
        if isinstance(value, str)
        else str(value)
    )
