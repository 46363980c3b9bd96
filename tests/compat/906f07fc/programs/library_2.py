from kvpoll import sim
from kvpoll.spec.trace import Fenced
from kvpoll.testing import assert_holds, invariant


@invariant("No request needs a fence.", forbids_event=True)
def nothing_is_fenced(event: Fenced):
    return False


def test_some_seeds():
    assert_holds(sim.run("happy", seed=seed, invariants=[nothing_is_fenced]) for seed in range(3))
