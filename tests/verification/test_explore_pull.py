"""The pull protocol in the explorer. Every counterexample must also happen in the simulator."""

import tomllib

import pytest
from support.markers import quick

from kvpoll import sim
from kvpoll.sim.inputs.scenario import find

PULL = {"transfer": "pull"}


def broken(scenario, folder, **options):
    result = sim.explore(scenario, **options)
    assert not result.explored.stopped
    assert not result.explored.unfired
    names = {each.invariant for each in result.violations}
    assert [name for name in names if result.save(name, folder) is None] == []
    return names


def with_faults(**budget):
    scenario = tomllib.loads(find("pull-faults").read_text(encoding="utf-8"))
    return scenario | {"faults": {"total": 1, **budget}}


@pytest.mark.parametrize("name", quick(sim.names_available("pull"), "pull-lease"))
def test_the_reference_decisions_hold_in_every_interleaving(name, tmp_path):
    assert broken(name, tmp_path, profile="reference", values=PULL) == set()


@pytest.mark.slow
def test_vllm_reads_recycled_blocks_after_three_lost_heartbeats(tmp_path):
    assert broken("pull-lease", tmp_path) == {"S1", "S5"}


def test_a_reaper_that_waits_for_traffic_keeps_the_lease_of_a_restarted_reader(tmp_path):
    scenario = with_faults(quick_restart=1, partition=1)
    values = PULL | {"lease_reaper": "on_traffic"}
    assert broken(scenario, tmp_path, profile="reference", values=values) == {"L1", "R1"}


@pytest.mark.slow
def test_a_read_that_outlasts_its_lease_is_discarded(tmp_path):
    """No lease stops the reuse of pages under a stalled read (S1), but decode must not use them."""
    assert broken(with_faults(pause=1), tmp_path, profile="reference", values=PULL) == {"S1"}
    assert "S5" in broken(with_faults(pause=1), tmp_path, profile="vllm-0.32")
