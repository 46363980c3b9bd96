"""A second attempt in a room fares no worse than in any release, except where two conflict.

``history_player`` explains the letters of an outcome.
"""

import csv
import functools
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


@functools.cache
def read(path, deployment):
    """Return a file's outcome of each history that the deployment allows."""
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
    """Return whether a row of the manual allows an outcome.

    See "Rooms after a drain" in docs/embedding.md, and "Failover without a digest" in
    docs/api/runtime.md.
    """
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
    always_played = [history for history in repeatable if " ".join(history) in ALWAYS_PLAYED]
    sample = repeatable[:count] + always_played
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
def test_each_loss_against_a_release_is_the_price_of_a_gain(deployment, release):
    """A new decode leg may be a failover or a second request, and both look the same.

    So where a release does better for one, it must do worse for the other.
    """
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
def test_wrong_kv_is_possible_exactly_without_a_number_or_a_digest(deployment):
    pinned = read(HERE / "pinned.csv", deployment)
    with_wrong_kv = [history for history, outcome in pinned.items() if "w" in outcome]
    if deployment.identity == "neither":
        assert with_wrong_kv != []
    else:
        assert with_wrong_kv == []


@each_deployment
def test_a_failover_after_a_drain_succeeds_unless_its_room_is_ambiguous(deployment):
    outcome = read(HERE / "pinned.csv", deployment)["prefill", "drain", "failover"]
    if deployment.identity == "neither" and deployment.routing != "prefill-first":
        assert outcome == "sa--"
    else:
        assert outcome == "ss--"


@each_deployment
def test_a_failover_after_the_timeout_fails_on_both_sides_with_the_drain_as_its_cause(deployment):
    pinned = read(HERE / "pinned.csv", deployment)
    assert pinned["prefill", "drain", "timeout", "failover"] == "dd--"


@each_deployment
def test_a_second_attempt_succeeds_once_the_drained_one_is_cancelled(deployment):
    pinned = read(HERE / "pinned.csv", deployment)
    assert pinned["prefill", "drain", "cancel", "prefill2", "decode2"].endswith("ss")
