"""A process can be put away and taken out again in the middle of anything, and nobody notices."""

from __future__ import annotations

import random
import sys
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from simpy import Environment

from kvpoll.sim.explorer.frozen import Frozen, _fill, _Freezing, share
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.sim.simulator import cluster as sim_cluster
from kvpoll.sim.simulator.run import Run
from kvpoll.sim.simulator.world import World
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import CollectiveEntered
from kvpoll.statemachine.machine import Machine, RoomMachine

PROTOCOL = load()
SCENARIOS = ("happy", "sglang-24772", "sglang-25125", "sglang-22901", "bootstrap-double-put")
"""Their faults do not hold on to anything inside a process."""
PUSH_PROFILES = sorted(
    name for name, each in PROTOCOL.profiles.items() if each["transfer"] != "pull"
)
"""The ranks of the pull protocol are not frozen: the explorer has its own model of them."""


def renew(thing: Any) -> None:
    """Freeze a thing and thaw it in its place: each object in it gets all that it holds anew, from
    the value.
    """
    walk = _Freezing(())
    root = walk.form(thing)
    for each in walk.met:
        getattr(each, "__dict__", {}).clear()
    _fill(walk.met, root, walk.objects)


class Renewed(sim_cluster.Cluster):
    """A cluster whose processes are frozen and thawed again and again. counted: how often."""

    moments: tuple[float, ...] = ()
    counted = 0

    def __init__(self, world: World) -> None:
        super().__init__(world)
        worldly = {
            type(each)
            for each in vars(world).values()
            if type(each).__module__.startswith("kvpoll.sim.")
        }
        share([Machine, RoomMachine, World, Environment, *worldly])
        for t in self.moments:
            world.env.process(self._renew(t))

    def _renew(self, t: float) -> Any:
        yield self.world.env.timeout(t)
        for process in (*self.engines(), self.router):
            renew(process)
            type(self).counted += 1


@settings(max_examples=8, deadline=None)
@given(st.sampled_from(SCENARIOS), st.sampled_from(PUSH_PROFILES), st.integers(0, 1 << 30))
def test_a_run_whose_processes_are_frozen_and_thawed_at_random_points_is_the_same(
    name: str, profile: str, seed: int
) -> None:
    scenario = load_scenario(find(name), PROTOCOL)
    rng = random.Random(seed)

    def trace() -> list[Any]:
        events: list[Any] = []
        Run(PROTOCOL, scenario, PROTOCOL.profile(profile), collect=events)()
        return [
            event._replace(sequence=0) if type(event) is CollectiveEntered else event
            for event in events
        ]

    plain = trace()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys.modules["kvpoll.sim.simulator.run"], "Cluster", Renewed)
        patch.setattr(
            Renewed,
            "moments",
            tuple(1 + rng.random() * rng.choice((0.05, 1, 30)) for _ in range(20)),
        )
        before = Renewed.counted
        assert trace() == plain
        assert Renewed.counted >= before + 60


class Thing:
    """Of kvpoll, as far as freezing is concerned."""

    FORGETTABLE = ("seen",)
    __module__ = "kvpoll.somewhere"

    def __init__(self, rooms: dict[Any, Any], seen: dict[int, int]) -> None:
        self.rooms, self.seen = rooms, seen


def test_what_is_forgotten_is_not_compared() -> None:
    frozen = Frozen(Thing({2: "b", 1: "a"}, {1: 1}))
    assert frozen == Frozen(Thing({1: "a", 2: "b"}, {}))
    frozen.thaw()
    assert vars(frozen.thaw()) == {"rooms": {1: "a", 2: "b"}, "seen": {}}


def test_who_waits_keeps_his_place_however_often_he_is_put_away() -> None:
    """Two requests that waited for one answer went on in the order of their addresses in memory,
    which differs by run.
    """
    things = [Thing({number: None}, {}) for number in range(12)]
    for order in (things, things[::-1]):
        frozen = Frozen([things, dict.fromkeys(order)])
        for _ in range(2):
            assert [[*thing.rooms] for thing in frozen.thaw()[1]] == [
                [*thing.rooms] for thing in order
            ]
