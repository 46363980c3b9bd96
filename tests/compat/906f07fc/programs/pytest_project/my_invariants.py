from kvpoll.spec.trace import Resulted
from kvpoll.testing import invariant


@invariant("Every request succeeds.")
def all_succeed(event: Resulted):
    assert event.ok, event.cause
