from kvpoll import sim
from kvpoll.spec.invariants import Monitor
from kvpoll.testing import assert_holds, invariant


@invariant("At most eight requests are in flight.")
class few_in_flight(Monitor):
    def begin(self):
        self.open = set()

    def on_admitted(self, event):
        self.open.add(event.rid)
        if len(self.open) > 8:
            self.violate(event.t, event.node, event.pair, f"{len(self.open)} are in flight")

    def on_resulted(self, event):
        self.open.discard(event.rid)


def test_admission():
    assert_holds(sim.run("happy", invariants=[few_in_flight]))
