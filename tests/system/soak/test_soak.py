"""The soak finds what it is there to find: a wrong byte, memory that grows; and a small one comes
to a verdict.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from system.soak import soak
from system.soak.soak_engine import LAYOUT, PAGES_EACH, fate

from kvpoll.harness.workers.engine import Pages
from kvpoll.runtime import KVPool


def test_a_request_has_the_same_fate_on_both_sides_and_many_have_none() -> None:
    fates = [fate(0, room, 0) for room in range(1, 500)]
    assert (
        fates
        == [fate(0, room, 0) for room in range(1, 500)]
        != [fate(1, room, 0) for room in range(1, 500)]
    )
    assert {each.decode for each in fates} == {None, "admitted", "waiting", "given"}
    assert sum(each.is_good for each in fates) > 350


def test_decode_finds_a_wrong_byte_and_a_byte_written_to_free_pages() -> None:
    pool = KVPool.on_host(LAYOUT)
    pages = Pages(pool)
    own, free = pages.take(PAGES_EACH), pages.take(PAGES_EACH)
    pages.fill(own, (7, 0))
    assert (
        all(pages.intact(own, (7, 0)))
        and not any(pages.intact(own, (7, 1)))
        and not any(pages.intact(free, (7, 0)))
    )
    assert not any(pages.intact(own[::-1], (7, 0))) and not any(pages.intact(own, (8, 0)))
    pool.get(1, "v", own[3])[255] ^= 1
    assert pages.intact(own, (7, 0)) == [True, True, True, False]
    pages.give_back(own)
    assert pages.written(own + free) == 0
    pool.get(1, "v", own[3])[255] ^= 1
    assert pages.written(own + free) == 1


def samples(growth: float, files: int = 0) -> list[dict[str, Any]]:
    return [
        {"processes": {"prefill0": [int(1e8 * (1 + growth * i / 60)), 20 + files * i // 10, 7]}}
        for i in range(61)
    ]


def test_memory_that_grows_and_files_that_pile_up_are_told() -> None:
    assert soak.grown(samples(0.0), "prefill0", is_settled=True) == []
    assert soak.grown(samples(0.6), "prefill0", is_settled=False) == []
    (told,) = soak.grown(samples(0.6), "prefill0", is_settled=True)
    assert told.startswith("prefill0 grew by ")
    told = "prefill0 has 26 open files, and had 21 at most in the first third"
    assert soak.grown(samples(0.0, files=1), "prefill0", is_settled=True) == [told]


QUICK = {
    "bootstrap_timeout_s": 12, "waiting_timeout_s": 12, "admission_timeout_s": 6, "announced_timeout_s": 13,
    "tombstone_timeout_s": 14, "decode_tombstone_timeout_s": 2,
}  # fmt: skip


@pytest.mark.slow
def test_a_small_soak_loses_a_process_and_comes_to_a_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(soak, "NUMBERS", soak.NUMBERS | QUICK)
    made = soak.Soak(300, 0, tmp_path)

    def strike() -> None:
        """One process is killed, once, amid requests."""
        if not made.faults:
            made.faults.append({"deed": "kill", "whom": "decode1", "at_s": 0.0, "for_s": 0.0})
            made.kill(made.members["decode1"])
            made.launch(made.members["decode1"])

    monkeypatch.setattr(made, "strike", strike)
    monkeypatch.setattr(soak, "FIRST_FAULT_S", 0.0)
    try:
        made.run(lambda line: None)
    finally:
        made.close()
    found = soak.verdict(made)
    assert found["holds"], found["problems"]
    assert (
        found["lives"]["decode1"] == 2
        and found["requests"] == 300
        and found["outcomes"]["ok"] > 150
    )
    assert found["judged"] > 3000 and found["probes"] == {"ok": soak.PROBES}
    assert found["line"].endswith("nothing violated, nothing leaked, too short to judge memory")
