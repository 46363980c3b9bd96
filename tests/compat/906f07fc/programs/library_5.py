from hypothesis import given, settings
from kvpoll import sim
from kvpoll.testing import assert_holds, strategies


@settings(max_examples=20, deadline=None, derandomize=True)
@given(strategies.scenarios(kinds=["rank_crash", "client_abort"]))
def test_crashes_and_aborts(scenario):
    assert_holds(sim.run(scenario))
