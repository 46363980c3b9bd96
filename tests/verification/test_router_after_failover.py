"""The simulated router follows a decode leg to the replica that has taken it over."""

import pytest
from support.generated_runs import run_drawn
from tools.generated import swarm_with_failovers


def violations(seed, fault):
    result = run_drawn(swarm_with_failovers(seed), adapter="sglang")
    assert result.outcome.marks["failed_over"]
    assert result.outcome.marks[f"fault:{fault}"]
    return [each.text for each in result.violations]


@pytest.mark.parametrize("seed", [977, 1437])
def test_an_abort_reaches_the_second_replica(seed):
    assert violations(seed, fault="decode_abort") == []


@pytest.mark.parametrize("seed", [695, 1907])
def test_the_exit_of_a_drained_prefill_spares_a_request_that_it_has_served(seed):
    assert violations(seed, fault="drain") == []


def test_a_leg_whose_abort_has_crossed_its_rejection_does_not_fail_over():
    assert violations(950077, fault="decode_abort") == []
