"""The simulator can follow any path of the explorer: under some defect, it is a counterexample."""

import random
from pathlib import Path

import pytest

from kvpoll import sim
from kvpoll.sim.explorer import counterexample
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.explorer.search import Broken, Search
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.evidence.rendering import Remark
from kvpoll.spec.protocol import load

HARMFUL = Path(__file__).parents[1] / "unit" / "proof" / "harmful"


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param("clock-tombstones", id="a partition refuses no connection"),
        pytest.param("prefill-first", id="a message is sent to an engine that is down"),
        pytest.param("tp-small", id="two ranks of a group have the same timer"),
        pytest.param("sglang-36033", id="two ranks of a group have the same write"),
    ],
)
def test_paths_that_break_nothing_replay_too(name, monkeypatch):
    searches = []
    search = Search.run

    def remembered(self, *arguments, **options):
        searches.append(self)
        search(self, *arguments, **options)

    monkeypatch.setattr(Search, "run", remembered)
    protocol = load()
    scenario = load_scenario(find(name), protocol)
    profile = protocol.profile(scenario.profile, scenario.topology.adapter)
    limits = Limits(6000, liveness=False, breadth_first=10**9)
    explored = explore(scenario, protocol, profile, limits)
    count = searches[0].visited.count
    for state in random.Random(0).sample(range(count // 2, count), 80):
        path = Broken("S1", Remark(""), searches[0].path_to(state))
        ordered = counterexample.ordered(explored, path, as_explored=True)
        # A step that the simulator cannot take raises.
        assert not Run(protocol, ordered, explored.profile)().violations


@pytest.mark.slow
def test_a_counterexample_with_merged_keep_alives_replays_from_its_file(tmp_path):
    defect = HARMFUL / "keep-alive-renews-the-wrong-timer.toml"
    result = sim.explore("clock-renewals", defects=[str(defect)], states=40_000, first=True)
    saved = result.save("L8", tmp_path)
    assert "as_explored = true" in saved.read_text()
    assert "L8" in sim.run(saved).outcome.violations
