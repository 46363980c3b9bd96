"""The simulator and real endpoints agree on generated scenarios. `make differential` plays many
more.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from tools.differential import SETTINGS, compare, generate

from kvpoll.harness import real_run
from kvpoll.harness.cluster import launcher, process
from kvpoll.runtime.api.rank_client import RankClient
from kvpoll.runtime.api.transfer import KVPoll, Transfer

EPISODES = {
    "reference": ("write_partial", "burst"),
    "vllm": ("client_abort", "rival"),
    "sglang": ("rival", "decode_abort"),
}


@pytest.mark.parametrize(
    "settings",
    [pytest.param(each, marks=[pytest.mark.slow] * (each != "reference")) for each in SETTINGS],
)
def test_requests_end_as_in_the_simulator(settings: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # it applies once every request has ended
    monkeypatch.setattr(real_run, "REST_SPEED", real_run.SPEED_MAX)
    found = compare(generate(SETTINGS.index(settings), EPISODES[settings]), settings)
    assert found.differences == []
    results = {value for key, value in found.compared.items() if key.endswith("result")}
    assert results > {"ok"}, "both a success and a failure were compared"
    assert found.compared["violations"] == found.compared["unfired faults"] == []


def test_a_seed_decides_its_scenario() -> None:
    assert generate(1) == generate(1) != generate(2)


def keep_pages_of_failed_requests() -> None:
    give_back = Transfer.give_back
    Transfer.give_back = lambda own, count: give_back(
        own, count * (own.pending.poll == KVPoll.Success)
    )


def lose_the_cause() -> None:
    move = Transfer.move
    Transfer.move = lambda own, poll, cause: move(own, poll, cause and "aborted")


def never_count_attempts() -> None:
    RankClient._choose_pair = lambda own, transfer: own.rank.pair_of(transfer.room, 0)


def run_wrong_engine(spoil: Any, configs: Any) -> None:
    """In an engine's process."""
    spoil()
    process.run_engine(configs)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spoil", "episodes", "difference"),
    [
        (keep_pages_of_failed_requests, ["write_partial"], "r0 pages kept: [] simulated, ['D0"),
        (lose_the_cause, ["write_partial"], "r0 result: transfer_error simulated, aborted real"),
        (never_count_attempts, ["burst", "burst", "burst"], "ok simulated, room_in_use real"),
    ],
)
def test_it_notices_a_wrong_runtime(
    monkeypatch: pytest.MonkeyPatch, spoil: Any, episodes: list[str], difference: str
) -> None:
    monkeypatch.setattr(launcher, "run_engine", partial(run_wrong_engine, spoil))
    monkeypatch.setattr("tools.differential.SPEEDS", (10.0,))
    # Each difference shows long before the adapter's timeouts of many minutes.
    monkeypatch.setattr(real_run, "quiet_time_s", lambda timing, protocol, profile: timing.quiet_s)
    monkeypatch.setattr(real_run, "expiry_s", lambda profile: 0.0)
    assert difference in "\n".join(compare(generate(1, episodes), "sglang").differences)
