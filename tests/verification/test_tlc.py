"""TLC and the explorer reach the same verdicts from the same tables."""

from __future__ import annotations

from pathlib import Path

import pytest
from tools.tlc.tlc import by_explorer, by_tlc, missing

from kvpoll.spec.protocol import load

FAULTS = ("slow_rank", "decode_abort", "bootstrap_error", "write_partial")

BROKEN = {
    "reference": set(),
    "sglang-0.5.23+set-up-overwrites-failed": {"S1", "S3", "S4", "S10"},
    "before-sglang-21299": {"S1", "S3", "S4"},
}


@pytest.mark.skipif(bool(missing()), reason=missing())
@pytest.mark.parametrize("label", BROKEN)
@pytest.mark.slow
def test_tlc_and_the_explorer_find_the_same_violations(label: str, tmp_path: Path) -> None:
    protocol = load()
    profile = protocol.profile(label)
    found = by_tlc(profile, FAULTS, tmp_path)
    assert found.broken.keys() == BROKEN[label]
    assert by_explorer(protocol, profile, FAULTS).broken.keys() == BROKEN[label]
    assert found.states > 100, "the model must not be blocked from the start"
