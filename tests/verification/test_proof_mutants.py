"""A sample of ``make proof-mutants``."""

import pytest
from tools.mutation.proof_mutants import explorer_verdict, is_accepted, mutants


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
    ],
)
def test_the_proof_rejects_what_the_explorer_finds_unsafe(role, row, change):
    profile = mutant(role, row, change)
    verdict, _ = explorer_verdict(profile)
    assert verdict == "unsafe"
    assert not is_accepted(role, profile)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "row", "change"),
    [
        ("sender", "[WriteSettled] Failed", "without uncount_write"),
        ("receiver", "[AbortAcknowledged] Failed", "removed"),
    ],
)
def test_neither_objects_to_a_mutant_that_only_leaks(role, row, change):
    profile = mutant(role, row, change)
    assert is_accepted(role, profile)
    assert explorer_verdict(profile) == ("safe", "")
