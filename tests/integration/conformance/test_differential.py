"""The simulator and real endpoints agree on generated scenarios.

`make differential` plays many more.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from support.markers import quick
from tools.differential import SETTINGS, compare, generate

from kvpoll.harness import real_run
from kvpoll.harness.cluster import launcher, process
from kvpoll.runtime.api.rank_client import RankClient
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import KVPoll

EPISODES = {
    "reference": ("write_partial", "burst"),
    "vllm": ("client_abort", "rival"),
    "sglang": ("rival", "decode_abort"),
}


@pytest.mark.parametrize("settings", quick(SETTINGS, "reference"))
def test_requests_end_as_in_the_simulator(settings: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # This speed applies once every request has ended.
    monkeypatch.setattr(real_run, "REST_SPEED", real_run.SPEED_MAX)
    found = compare(generate(SETTINGS.index(settings), EPISODES[settings]), settings)
    assert found.differences == []
    results = {value for key, value in found.compared.items() if key.endswith("result")}
    assert results > {"ok"}, "both a success and a failure were compared"
    assert found.compared["violations"] == []
    assert found.compared["unfired faults"] == []


def test_a_seed_decides_its_scenario() -> None:
    assert generate(1) == generate(1)
    assert generate(1) != generate(2)


def keep_pages_of_failed_requests() -> None:
    give_back = Transfer.give_back

    def give_back_after_success(own: Transfer, count: int) -> Any:
        return give_back(own, count if own.pending.poll == KVPoll.Success else 0)

    Transfer.give_back = give_back_after_success


def lose_the_cause() -> None:
    move = Transfer.move
    Transfer.move = lambda own, poll, cause: move(own, poll, "aborted" if cause else cause)


def never_count_attempts() -> None:
    RankClient._choose_pair = lambda own, transfer: own.rank.pair_of(transfer.room, 0)


def run_wrong_engine(plant_bug: Any, configs: Any) -> None:
    """The main function of an engine's process, with a bug planted first."""
    plant_bug()
    process.run_engine(configs)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant_bug", "episodes", "difference"),
    [
        (keep_pages_of_failed_requests, ["write_partial"], "r0 pages kept: [] simulated, ['D0"),
        (lose_the_cause, ["write_partial"], "r0 result: transfer_error simulated, aborted real"),
        (never_count_attempts, ["burst", "burst", "burst"], "ok simulated, room_in_use real"),
    ],
)
def test_the_comparison_notices_a_bug_in_the_runtime(
    monkeypatch: pytest.MonkeyPatch, plant_bug: Any, episodes: list[str], difference: str
) -> None:
    monkeypatch.setattr(launcher, "run_engine", partial(run_wrong_engine, plant_bug))
    monkeypatch.setattr("tools.differential.SPEEDS", (10.0,))
    # Each difference shows long before the adapter's timeouts of many minutes.
    monkeypatch.setattr(real_run, "quiet_time_s", lambda timing, protocol, profile: timing.quiet_s)
    monkeypatch.setattr(real_run, "expiry_s", lambda profile: 0.0)
    found = compare(generate(1, episodes), "sglang")
    assert difference in "\n".join(found.differences)
