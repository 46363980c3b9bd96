from kvpoll import sim
from kvpoll.spec.trace import Resulted
from kvpoll.testing import assert_holds, invariant


@invariant("Every request gets its first token within two seconds.")
def quick_first_token(event: Resulted):
    assert event.ok and event.ttft_s < 2, f"{event.rid} took {event.ttft_s} s ({event.cause})"


def test_my_timeouts():
    assert_holds(sim.run("happy", values={"waiting_timeout_s": 30}, invariants=[quick_first_token]))
