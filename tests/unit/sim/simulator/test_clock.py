"""The clock runs plain calls between the events of SimPy."""

import pytest

from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.simulator.clock import SOON_S
from kvpoll.sim.simulator.world import World
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import Stream


@pytest.mark.parametrize("delay_s", [SOON_S / 2, SOON_S * 2], ids=["soon", "late"])
def test_calls_and_simpy_events_run_by_time_and_then_in_the_order_of_scheduling(delay_s):
    world = World(load(), load().profile("reference"), Topology(), 0, Stream(), check=False)
    ran = []

    def note(name):
        ran.append((name, world.now))

    world.after(delay_s, note, "first call")
    world.env.timeout(delay_s).callbacks.append(lambda _: note("event"))
    world.after(delay_s, note, "second call")
    world.env.timeout(delay_s / 2).callbacks.append(lambda _: note("earlier event"))
    world.after(10, note, "too late")
    world.env.run(until=5)
    assert ran == [
        ("earlier event", delay_s / 2),
        ("first call", delay_s),
        ("event", delay_s),
        ("second call", delay_s),
    ]
    assert world.now == world.env.now == 5
