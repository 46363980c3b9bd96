"""Real steps satisfy the proof's assumptions, invariant and timers, and equal its symbolic steps."""

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from unit.proof.checks import check_list_of_ranks, check_merges, check_run
from unit.proof.concrete import checked_step, induction_of

from kvpoll.proof.claims.group import VERDICTS
from kvpoll.proof.claims.lookup import LookupClaim
from kvpoll.proof.claims.receiver import ReceiverClaim
from kvpoll.proof.claims.receiver_progress import ReceiverProgressClaim
from kvpoll.proof.claims.registration import RegistrationClaim
from kvpoll.proof.claims.rooms import INDEX, REQUIRED
from kvpoll.proof.claims.sender import SenderClaim
from kvpoll.proof.claims.sender_progress import SenderProgressClaim
from kvpoll.proof.symbolic.templates import filled
from kvpoll.proof.symbolic.values import Count, Mask
from kvpoll.statemachine.words import GUARDS

TOPOLOGIES = {
    "four-writers": {"prefill": {"tp": 4}, "decode": {"tp": 2}, "transport": "nixl"},
    "dummy-ranks": {"prefill": {"tp": 2}, "mla": True, "transport": "nvlink"},
    "pipeline": {"prefill": {"pp": 2}, "decode": {"tp": 2}, "adapter": "sglang"},
    "context-parallel": {"prefill": {"cp": 2, "dp": 2}},
    "four-destinations": {"decode": {"tp": 4}, "adapter": "vllm"},
}


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_simulated_ranks_under_faults_stay_within_the_proof(topology):
    workload = {"kind": "poisson", "rate_per_s": 2, "input_tokens": 20_000, "output_tokens": 4}
    scenario = {
        "title": "faults",
        "format": 3,
        "topology": TOPOLOGIES[topology],
        "workload": workload,
    }
    states = set()
    for seed in range(3):
        states |= check_run(scenario, seed=seed, faults="all", minutes=1)
    assert states >= {"Success", "Failed", "Retired", "Absent"}


@pytest.mark.parametrize(
    "scenario", ["retry-reaches-decode-first", "decode-failover", "shared-room", "pp-abort"]
)
def test_retries_and_rivals_stay_within_the_proof(scenario):
    assert "Retired" in check_run(scenario)


@pytest.mark.parametrize("scenario", ["bootstrap-crash", "late-start", "bootstrap-double-put"])
def test_a_simulated_bootstrap_server_and_its_ranks_stay_within_the_proof(scenario):
    assert check_run(scenario) >= {"Ready", "Registered"}


def test_a_long_list_of_ranks_acts_like_the_set_in_the_proof():
    assert max(check_list_of_ranks(ranks=24)) == 24


def test_a_merge_of_many_ranks_adds_them_one_by_one():
    assert check_merges() == set(VERDICTS)


def test_a_guard_that_recognizes_symbolic_values_is_exposed(monkeypatch):
    start = induction_of(SenderClaim).claim.first_situation(ranks=0)
    monkeypatch.setitem(GUARDS, "needs_no_destination", lambda _, count, __: type(count) is int)
    with pytest.raises(AssertionError, match="the symbolic step differs"):
        checked_step.__wrapped__(SenderClaim, start, "RequestOpened", 0)


@pytest.mark.parametrize(
    "kind",
    [
        SenderClaim,
        SenderProgressClaim,
        ReceiverClaim,
        ReceiverProgressClaim,
        RegistrationClaim,
        LookupClaim,
    ],
)
@settings(max_examples=30, deadline=None, phases=[Phase.generate])  # A seed does not shrink.
@given(
    ranks=st.sets(st.integers(0, 200), min_size=1, max_size=3), rng=st.randoms(use_true_random=True)
)
def test_drawn_facts_stay_within_the_proof(kind, ranks, rng):
    """Tries every fact in each situation of a walk, which mostly avoids an early failure."""
    claim = induction_of(kind).claim
    peers = sum(1 << rank for rank in ranks)

    def draw(variable):
        rank = rng.choice([*sorted(ranks), 201])
        if variable == INDEX:
            return rank
        if variable == REQUIRED:
            return len(ranks)
        if variable.kind is Mask:
            return rng.choice([1 << rank, peers | 1 << rank])
        return rng.randrange(4) if variable.kind is Count else "aborted"

    situation = filled(claim.start, lambda _: peers)
    for _ in range(14):
        successors = []
        for fact in claim.facts():
            detail = filled(rng.choice(claim.details(fact)), draw)
            if claim.can_happen(situation, fact, detail):
                successors.append(checked_step(kind, situation, fact, detail).situation)
        changed = [after for after in successors if after and after.state != situation.state]
        healthy = [after for after in changed if getattr(after.state, "cause", None) is None]
        situation = rng.choice([situation, *changed, *healthy * 30])
    assert claim.template_of(situation) in induction_of(kind).invariant
