"""A user's invariant cannot pass by returning something that only looks true."""

import numpy
import pytest

from kvpoll import sim
from kvpoll.spec.invariants import Monitor
from kvpoll.spec.trace import Resulted
from kvpoll.testing import invariant


def holds(result):
    @invariant("It returns the result.")
    def check(event: Resulted):
        return result

    return sim.run("happy", invariants=[check]).holds


@pytest.mark.parametrize("library", ["numpy", pytest.param("torch", marks=pytest.mark.slow)])
def test_a_false_boolean_of_a_library_fails(library):
    times = pytest.importorskip(library).asarray([1.0, 3.0])
    assert holds(times[0] < 2)
    assert holds(times < 4)
    assert not holds(times[1] < 2)
    assert not holds(times < 2)


def test_a_result_that_is_no_boolean_still_passes():
    assert holds(0)
    assert holds(numpy.float64(0))


async def coroutine(event: Resulted):
    assert event.ok


def generator(event: Resulted):
    yield event.ok


class AsyncMonitor(Monitor):
    async def on_resulted(self, event):
        assert event.ok


@pytest.mark.parametrize("check", [coroutine, generator, AsyncMonitor])
def test_a_check_that_cannot_run_is_refused(check):
    with pytest.raises(TypeError, match="would never run; write a plain function"):
        invariant("Every request succeeds.")(check)


def test_so_is_one_that_a_decorator_hides():
    with pytest.raises(TypeError, match="returned a generator"):
        holds(generator(None))
