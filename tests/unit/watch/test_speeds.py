"""How long the transfers of each pair take, and since when one is slow."""

import pytest
from support.played import PAGE_BYTES, SglangPlay, VllmPlay
from support.recordings import STARTED

BOTH = pytest.mark.parametrize("kind", [SglangPlay, VllmPlay])


@BOTH
def test_a_long_queue_is_no_slow_transfer(kind, tmp_path):
    play = kind(tmp_path)
    play.requests(1.0, 1.0, 6, play.request, compute_s=0.1, transfer_s=0.02)
    play.requests(7.0, 1.0, 10, play.request, compute_s=2.0, transfer_s=0.02)
    report = play.report(30).as_json()
    [pair] = report["transfers"]
    assert pair["transfer_s"]["max"] == pytest.approx(0.02)
    assert pair["queue_s"]["median"] == pytest.approx(2.0, abs=0.01)
    assert (pair["count"], pair["size_bytes"]["median"], report["slow"]) == (16, PAGE_BYTES, [])
    buckets = {it.labels["le"]: it.value for it in play.samples("transfer_seconds_bucket")}
    assert (buckets["0.015625"], buckets["0.03125"], buckets["+Inf"]) == (0, 16, 16)
    assert [it.value for it in play.samples("transfer_bytes_total")] == [16 * PAGE_BYTES]


@BOTH
@pytest.mark.parametrize("recovers", [False, True])
def test_a_pair_that_becomes_slow_is_named_with_the_time(kind, recovers, tmp_path):
    play = kind(tmp_path)
    play.requests(1.0, 1.0, 9, play.request, transfer_s=0.02)
    play.requests(10.0, 1.0, 8, play.request, transfer_s=0.5)
    play.requests(20.0, 1.0, 5 * recovers, play.request, transfer_s=0.02)
    report = play.report(35)
    [slow] = report.slowdowns
    assert slow.first.ended.wall_s == pytest.approx(STARTED + 10.5, abs=0.1)
    assert (slow.usual_s, slow.times_s.count) == (pytest.approx(0.02), 8)
    assert (slow.is_ongoing, report.verdict) == (not recovers, "holds")
    assert len(play.samples("slow_seconds")) == (not recovers)


def test_a_pair_that_was_always_slower_than_another_is_named(tmp_path):
    play = VllmPlay(tmp_path)
    play.requests(1.0, 1.0, 12, play.request, transfer_s=0.02)
    play.requests(1.0, 1.0, 12, play.request, transfer_s=0.5, decode=1)
    assert [slow.first.decode.name for slow in play.report(25).slowdowns] == ["D1"]


@pytest.mark.parametrize(
    ("count", "options", "is_slow"),
    [
        (8, {"transfer_s": 0.2}, False),
        (4, {"transfer_s": 2.0}, False),
        (8, {"transfer_s": 2.0, "step_s": 1.0}, False),
        (8, {"transfer_s": 2.0, "step_s": 0.1}, True),
    ],
    ids=["still quick", "only a few", "decode's steps are long", "its steps are short"],
)
def test_what_makes_a_pair_slow(count, options, is_slow, tmp_path):
    play = VllmPlay(tmp_path)
    play.requests(1.0, 1.0, 6, play.request, transfer_s=0.01)
    play.requests(8.0, 1.0, count, play.request, **options)
    assert bool(play.report(25).slowdowns) == is_slow
