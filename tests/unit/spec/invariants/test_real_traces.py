"""What S1 and S9 excuse in a trace of real processes, and nowhere else."""

import pytest
from unit.spec.invariants.invariant_traces import (
    BOUNDS,
    A,
    admitted,
    fenced,
    landed,
    posted,
    released,
    reserved,
    resulted,
    stopped,
)

from kvpoll.spec.invariants import judge

REAL = BOUNDS._replace(is_real=True)
PUBLISHED = reserved(0, "D0", A, 11, 12)
FREED = released(2, "D0", A, 11, 12, free=9)
LAST_WRITE = posted(1, 1)._replace(last=True)
FALSE_SUCCESS = [stopped(2, "D0"), resulted(3, True)]


@pytest.mark.parametrize(
    ("invariant", "events", "is_excused"),
    [
        ("S1", [PUBLISHED, LAST_WRITE, fenced(2, "D0", A), FREED, landed(3, 1, A, 11)], True),
        ("S1", [PUBLISHED, FREED, landed(3, 1, A, 11)], False),
        ("S9", [admitted(0), LAST_WRITE, *FALSE_SUCCESS], True),
        ("S9", [admitted(0), *FALSE_SUCCESS], False),
        ("S9", [admitted(0), LAST_WRITE._replace(last=False), *FALSE_SUCCESS], False),
        ("S9", [admitted(0, writers=(("P0", "P1"),)), LAST_WRITE, *FALSE_SUCCESS], False),
    ],
)
def test_only_a_late_or_lost_event_is_excused(invariant, events, is_excused):
    assert judge(events, BOUNDS, only=[invariant]).violations
    holds_if_real = not judge(events, REAL, only=[invariant]).violations
    assert holds_if_real == is_excused
