"""Every invariant catches its mutants, in runs in which the unchanged code breaks nothing.

The mutants are in ``tests/tools/mutation/mutants.py``.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from tools.mutation.mutants import MUTANTS, Mutant, caught_by, run

from kvpoll.spec.invariants import INVARIANTS


@pytest.fixture(scope="module", autouse=True)
def table() -> Iterator[list[str]]:
    """A line for each mutant, printed when all have run."""
    lines: list[str] = []
    yield lines
    print("", *lines, sep="\n")


def as_case(mutant: Mutant):
    """One mutant needs thousands of requests. Its invariant has a second mutant, which is quick."""
    is_slow = mutant.description == "aborted rooms keep their quota"
    return pytest.param(
        mutant,
        id=f"{mutant.invariant}: {mutant.description}",
        marks=[pytest.mark.slow] if is_slow else [],
    )


@pytest.mark.parametrize("mutant", [as_case(mutant) for mutant in MUTANTS])
def test_a_mutant_is_caught(mutant: Mutant, table: list[str]) -> None:
    sound = run(mutant.scenario)
    assert sound.violations == {}
    assert sound.unfired == []
    found = caught_by(mutant)
    assert found is not None
    table.append(
        f"{mutant.invariant:4} {mutant.description:62} {found.t:7.1f} s  {found.node}: {found.text}"
    )


def test_every_invariant_has_a_monitor_and_a_mutant() -> None:
    monitored = {each.id for each in INVARIANTS.values() if each.monitor is not None}
    assert monitored == INVARIANTS.keys()
    assert {mutant.invariant for mutant in MUTANTS} == INVARIANTS.keys()
