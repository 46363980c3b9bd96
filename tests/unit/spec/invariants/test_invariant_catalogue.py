"""The invariants as values."""

from __future__ import annotations

from dataclasses import FrozenInstanceError

import pytest

from kvpoll.spec.invariants import INVARIANTS


def test_the_catalogue_has_these_ids_in_these_classes() -> None:
    classes: dict[str, list[str]] = {}
    for ident, invariant in INVARIANTS.items():
        assert ident == invariant.id
        classes.setdefault(invariant.klass, []).append(ident)
    assert classes == {
        "safety": [f"S{number}" for number in range(1, 13)],
        "liveness": [f"L{number}" for number in range(1, 13)],
        "leak": ["R1", "R2", "R3"],
        "observability": ["O1", "O2"],
    }
    assert len(INVARIANTS) == 29


def test_the_names_are_unique() -> None:
    assert len({invariant.name for invariant in INVARIANTS.values()}) == 29


def test_each_invariant_has_a_sentence_and_a_monitor_with_its_id() -> None:
    for invariant in INVARIANTS.values():
        assert invariant.sentence.endswith(".")
        assert invariant.monitor is not None
        assert invariant.monitor.invariant == invariant.id
        assert (invariant.monitor.__doc__ or "").startswith(f"{invariant.id}. ")


def test_only_l3_declares_what_it_waits_for() -> None:
    waiting = [each.id for each in INVARIANTS.values() if each.waits_for is not None]
    assert waiting == ["L3"]


def test_an_invariant_cannot_be_changed() -> None:
    with pytest.raises(FrozenInstanceError):
        INVARIANTS["S1"].name = "other"  # type: ignore[misc]
