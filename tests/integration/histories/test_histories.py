"""A second attempt in a room fares no worse than in any release, except where two conflict.

``history_player`` explains the letters of an outcome.
"""

import csv
import random
from itertools import takewhile
from pathlib import Path

import pytest
from integration.histories.history_player import play
from support.histories import (
    DEPLOYMENTS,
    FAILOVER_STEPS,
    STEP_S,
    histories,
    is_in_order,
    overlaps,
    schedule,
)

HERE = Path(__file__).parent
REUSE_WAIT_S = 1

ALWAYS_PLAYED = [
    "prefill drain failover",
    "prefill drain timeout failover",
    "prefill drain decode2 prefill2",
    "prefill drain prefill2 decode2",
    "prefill drain prefill2 failover decode2",
    "prefill drain cancel prefill2 pause decode2",
    "prefill drain timeout failover decode2 prefill2",
    "prefill cancel prefill2 drain pause failover decode2",
]

each_deployment = pytest.mark.parametrize("deployment", DEPLOYMENTS, ids="/".join)


def read(path, deployment):
    with path.open(encoding="utf-8") as lines:
        rows = {tuple(row["history"].split()): row for row in csv.DictReader(lines)}
    assert list(rows) == histories(), f"run record_histories.py for {path.name}"
    return {
        history: rows[history]["/".join(deployment)] for history in filter(deployment.allows, rows)
    }


def merit(outcome):
    """Right KV counts most, then the second attempt, then the first, then a prompt end."""
    return (-outcome.count("w"), outcome[2:] == "ss", outcome[1] == "s", -outcome.count("h"))


def is_conflict(history, outcome, best):
    """Return whether a row of "Rooms after a drain" in docs/compatibility.md allows an outcome."""
    if "drain" not in history:
        return False
    if outcome.count("w") > best.count("w"):
        return is_in_order(history, "drain", "cancel", "prefill2", "failover") and outcome[3] != "w"
    if overlaps(history):
        return True
    ticks = schedule(history)
    prefill_lag_s = (ticks.get("prefill2", 0) - ticks.get("decode2", 0)) * STEP_S
    cancels_failover = (
        is_in_order(history, "failover", "cancel")
        and ticks["cancel"] - max(ticks["failover"], ticks["prefill"]) < FAILOVER_STEPS
    )
    return "a" in outcome or prefill_lag_s > REUSE_WAIT_S or cancels_failover


@each_deployment
@pytest.mark.parametrize(
    "count", [12, pytest.param(400, marks=[pytest.mark.slow, pytest.mark.long])]
)
def test_a_sample_has_its_pinned_outcomes(deployment, count):
    pinned = read(HERE / "pinned.csv", deployment)
    repeatable = [history for history in pinned if not deployment.has_race(history)]
    random.Random("/".join(deployment)).shuffle(repeatable)
    sample = repeatable[:count] + [
        history for history in repeatable if " ".join(history) in ALWAYS_PLAYED
    ]
    outcomes = dict(zip(sample, play(deployment, sample), strict=True))
    assert outcomes == {history: pinned[history] for history in sample}


@each_deployment
def test_no_pinned_outcome_is_worse_than_that_of_a_release(deployment):
    releases = [read(path, deployment) for path in (HERE / "released").iterdir()]
    worse = {}
    for history, outcome in read(HERE / "pinned.csv", deployment).items():
        best = max((release[history] for release in releases), key=merit)
        is_excused = deployment.identity != "numbers" and is_conflict(history, outcome, best)
        if merit(outcome) < merit(best) and not is_excused and not deployment.has_race(history):
            worse[" ".join(history)] = f"{outcome}, was {best}"
    assert not worse


def first_new_leg(history):
    """Return the steps before a failover or second decode leg, and whether that is a failover."""
    before = tuple(takewhile(lambda step: step not in ("failover", "decode2"), history))
    return before, "failover" in history


@each_deployment
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
def test_a_release_that_does_better_does_worse_if_the_same_leg_is_the_other_requests(
    deployment, release
):
    today = read(HERE / "pinned.csv", deployment)
    then = read(HERE / "released" / f"{release}.csv", deployment)
    repeatable = [history for history in today if not deployment.has_race(history)]
    gains = {first_new_leg(each) for each in repeatable if merit(today[each]) > merit(then[each])}
    for history in repeatable:
        before, is_failover = first_new_leg(history)
        if merit(today[history]) < merit(then[history]) and (before, not is_failover) not in gains:
            # Here the release has served only a request that was cancelled, or none.
            assert "cancel" in history
            assert then[history].endswith("ff")
            assert "w" not in today[history]


@each_deployment
def test_a_number_or_a_digest_prevents_wrong_kv_and_lets_a_failover_succeed(deployment):
    pinned = read(HERE / "pinned.csv", deployment)
    has_identity = deployment.identity != "neither"
    assert any("w" in outcome for outcome in pinned.values()) != has_identity
    is_certain = has_identity or deployment.routing == "prefill-first"
    assert pinned["prefill", "drain", "failover"] == ("ss--" if is_certain else "sa--")
    assert pinned["prefill", "drain", "timeout", "failover"] == "dd--"
    assert pinned["prefill", "drain", "cancel", "prefill2", "decode2"].endswith("ss")
