"""An invariant that is never called warns, and fails a test that requires it to be checked."""

import pytest

from kvpoll import sim
from kvpoll.spec.trace import Fenced
from kvpoll.testing import UncheckedWarning, assert_holds, invariant


@invariant("No request needs a fence.", forbids_event=True)
def nothing_is_fenced(event: Fenced):
    return False


def test_an_idle_invariant_is_reported():
    result = sim.run("happy", invariants=[nothing_is_fenced])
    assert "nothing_is_fenced" in result.unchecked
    assert_holds(result)
    assert_holds(result, require_checked=True)


def test_a_run_without_one_passes():
    assert_holds(sim.run("happy"), require_checked=True)
