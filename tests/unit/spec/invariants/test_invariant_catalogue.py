"""The invariants as values."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from dataclasses import FrozenInstanceError

import pytest

from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.invariants.catalogue import Observer, observed_by


def test_the_ids_of_a_class_are_numbered_from_one() -> None:
    letters = {"safety": "S", "liveness": "L", "leak": "R", "observability": "O"}
    counts: Counter[str] = Counter()
    for ident, invariant in INVARIANTS.items():
        counts[invariant.klass] += 1
        assert ident == f"{letters[invariant.klass]}{counts[invariant.klass]}"


@pytest.mark.parametrize("field", ["name", "symptom"])
def test_each_invariant_has_its_own_words(field: str) -> None:
    words = {getattr(invariant, field) for invariant in INVARIANTS.values()}
    assert len(words - {""}) == len(INVARIANTS)


def test_exactly_those_that_the_fuzzer_can_find_have_a_title() -> None:
    fuzzers = [each for each in Observer if each.name.startswith("FUZZED")]
    assert observed_by(*fuzzers) == tuple(each.id for each in INVARIANTS.values() if each.title)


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


NEW_INVARIANT = """
from kvpoll.spec.invariants import INVARIANTS, Monitor
from kvpoll.spec.invariants.catalogue import Observer, Severity, TimeTrait, built_in

class Trial(Monitor):
    invariant = "S99"

INVARIANTS["S99"] = built_in(
    id="S99", name="trial", klass="safety", monitor=Trial, sentence="It holds.",
    symptom="its symptom", title="its title", severity=Severity.CRASH, needs_clock="it is slow",
    observers=[Observer.SERVING_RANK, Observer.FUZZED_ENGINES], time_traits=[TimeTrait.BOUNDED],
)

from kvpoll.fuzzing.findings import causes, titles
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.runtime.hosting.live_watch import LiveWatch
from kvpoll.sim.explorer import gaps, judges
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import Stream, Violated

bounds = load().bounds
assert "S99" in LiveWatch(Stream(), bounds, print).monitors
assert "S99" in EngineCluster.invariants and "S99" not in Cluster.invariants
assert "S99" in causes.SEVERE
assert "S99" in gaps.TIMED and "S99" not in gaps.OF_TOMBSTONES
assert "S99" not in [judge.invariant for judge in judges.judges(bounds)]
assert symptom("S99") == "its symptom (S99)"
assert titles.title_of(Violated(0.0, "D0", "S99", None, "")) == "its title"
"""


def test_the_tools_learn_of_a_new_invariant_from_its_declaration() -> None:
    """Some derive their lists when they are imported, so this needs a new process."""
    done = subprocess.run(
        [sys.executable, "-P", "-c", NEW_INVARIANT], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
