"""A sample of ``make proof-mutants``."""

import pytest
from tools.mutation.proof_mutants import explorer_verdict, mutants, proof_verdict

SLOW = pytest.mark.slow


def mutant(role, beginning, change):
    [profile] = [
        profile
        for (its_role, row, its_change), profile in mutants().items()
        if (its_role, its_change) == (role, change) and row.startswith(beginning)
    ]
    return profile


@pytest.mark.parametrize(
    ("role", "row", "change"),
    [
        ("sender", "[WriteCompleted] Transferring if", "without was_last_write"),
        ("sender", "[RequestOpened] Announced if abort_was_asked", "also frees"),
        ("sender", "[WriteFailed] Transferring", "also frees"),
        ("receiver", "Failed with Exposed, Draining", "without all_have_drained"),
        ("receiver", "[StatusReceived] WaitingForInput if", "without response_completes"),
        pytest.param("sender", "[WriteSettled] Failed", "without uncount_write", marks=SLOW),
        pytest.param("receiver", "[AbortAcknowledged] Failed", "removed", marks=SLOW),
    ],
)
def test_the_proof_refutes_what_the_explorer_finds_broken(role, row, change):
    profile = mutant(role, row, change)
    explored, _ = explorer_verdict(profile)
    proved, _ = proof_verdict(role, profile)
    assert explored == "broken"
    assert proved == "violated"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "row", "change"),
    [
        ("sender", "Failed with Exposed -> Draining", "removed"),
        ("receiver", "[AbortRequested] Settled", "removed"),
    ],
)
def test_neither_objects_to_a_harmless_mutant(role, row, change):
    profile = mutant(role, row, change)
    assert proof_verdict(role, profile) == ("accepted", "")
    assert explorer_verdict(profile) == ("holds", "")
