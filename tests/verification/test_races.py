"""Every known race is found, matches its report, and does not happen under the reference.

The first test runs each scenario under each profile that its file lists, and compares all of its
expectations. The stories after it assert what an engineer would have *seen*: which rank was
addressed, which gauge was stuck, what the client got. `sim/scenarios/` describes each race.
"""

from __future__ import annotations

import dataclasses
import functools
import random
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from builders.race_figures import FIGURES
from support import processes
from support.markers import quick
from verification.played_races import PROTOCOL, SCENARIOS, Played, expectation, play, play_changed

from kvpoll.judge import Trace, judge
from kvpoll.sim.inputs.faults import draw_faults
from kvpoll.sim.inputs.scenario import Expectation, names_available
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec import trace
from kvpoll.spec.protocol import Profile

DRAWN = "main"
"""The scenario whose faults are drawn by seed; it is ten minutes long and has tests of its own."""

EXPECTATIONS = [
    (name, expected)
    for name, scenario in SCENARIOS.items()
    if name != DRAWN
    for expected in scenario.expectations
]


@pytest.fixture(scope="module", autouse=True)
def _forget_runs() -> Iterator[None]:
    """The garbage collector would look through their events in every later test."""
    yield
    play.cache_clear()


# -------------------------------------------------------------------- the scenarios' expectations


BUSY = {"storm", "unheard-request", "sglang-21299", "sglang-34572"}
"""These scenarios have so many events that their runs take seconds."""


def as_case(name: str, expected: Expectation) -> Any:
    return pytest.param(
        name,
        expected,
        id=f"{name}: {expected.profile.name}",
        marks=[pytest.mark.slow] if name in BUSY else [],
    )


@pytest.mark.parametrize(
    "name, expected", [as_case(name, expected) for name, expected in EXPECTATIONS]
)
def test_a_race_matches_its_expectation_whether_recorded_or_not(
    name: str, expected: Expectation, tmp_path: Path
) -> None:
    path = tmp_path / "trace.jsonl"
    with path.open("w", encoding="utf-8") as file:
        outcome, events = play_changed(SCENARIOS[name], expected, trace=file)
    assert sorted(outcome.violations) == sorted(expected.violates)
    assert set(expected.shows) <= set(outcome.violations)
    assert [mark for mark in expected.marks if not outcome.marks.get(mark)] == []
    assert [cause for cause in expected.causes if not outcome.causes.get(cause)] == []
    assert outcome.unfired == []
    assert not outcome.interrupted
    admitted = {event.rid for event in events if type(event) is trace.Admitted}
    assert admitted
    assert outcome.requests == len(admitted)
    # An unrecorded run leaves events out, but none that an invariant needs (S12, R2).
    unwatched = Run(PROTOCOL, SCENARIOS[name], expected.profile)()
    for seen in ("violations", "counts", "marks", "causes", "ttft_s", "events"):
        assert getattr(unwatched, seen) == getattr(outcome, seen), seen
    if name in names_available():
        assert_validation_agrees(path, expected.profile, outcome)


def assert_validation_agrees(path: Path, profile: Profile, outcome: Outcome) -> None:
    """Its own profile explains the trace, with the same violations.

    The reference does not explain the trace of a defect.
    """
    verdict = judge(Trace(str(path)), PROTOCOL, profile)
    assert verdict.first is None, verdict.first
    assert verdict.lines == path.read_text(encoding="utf-8").count("\n")
    assert verdict.counts == outcome.counts
    validated_at = {name: broken.violated.t for name, broken in verdict.broken.items()}
    assert validated_at == {name: violated.t for name, violated in outcome.violations.items()}
    reference = PROTOCOL.profile("reference")
    if profile != reference:
        is_explained_by_reference = judge(Trace(str(path)), PROTOCOL, reference).first is None
        assert is_explained_by_reference == profile.name.startswith("reference"), (
            "dp_lookup is no rule of a room"
        )


def test_every_race_that_is_drawn_has_an_expectation_in_its_file() -> None:
    drawn = {(figure.scenario, label) for figure in FIGURES for label in figure.labels}
    assert drawn <= {(name, expected.profile.name) for name, expected in EXPECTATIONS}


def test_every_race_is_expected_to_break_under_some_profile() -> None:
    """Otherwise the first test could pass because every file expects nothing."""
    broken = {name for name, expected in EXPECTATIONS if expected.violates}
    races = {name for name in SCENARIOS if SCENARIOS[name].race is not None}
    assert broken == races | {"bootstrap-crash", "late-start", "pp-abort"}


def test_every_scenario_expects_the_reference_to_hold() -> None:
    with_reference = set()
    for name, expected in EXPECTATIONS:
        if expected.profile.name.startswith("reference"):
            assert expected.violates == (), name
        if expected.profile.name == "reference":
            with_reference.add(name)
    assert with_reference == SCENARIOS.keys() - {DRAWN}


# ------------------------------------------------------------------------------------------- #24772


def test_24772_before_only_the_status_goes_back_as_in_sglang_0_5_11() -> None:
    run = play("sglang-24772", "before-sglang-24772")
    polls = run.polls("D0", run.admitted("r0").pair)
    assert polls[:5] == ["Absent", "Bootstrapping", "Failed", "WaitingForInput", "Failed"]
    assert list(run.outcome.violations) == ["S3"]
    assert run.left() == {}


def test_24772_a_receiver_that_polls_the_overwritten_status_stops_its_scheduler() -> None:
    """sglang#24772: the set-up returns early without routes, and stores WaitingForInput."""
    run = play("sglang-24772", "sglang-0.5.23+set-up-overwrites-failed")
    pair = run.admitted("r0").pair
    assert run.polls("D0", pair) == ["Absent", "Bootstrapping", "Failed", "WaitingForInput"]
    (revival,) = run.of_pair(trace.Stepped, pair, node="D0", fact="SetupFinished")
    assert revival.poll_before == "Failed"
    assert revival.poll_after == "WaitingForInput"
    assert revival.cause == "route_refused"
    assert run.outcome.violations["S3"].t == revival.t
    (illegal,) = run.of(trace.IllegalFactRaised)
    assert illegal.node == "D0"
    assert illegal.fact == "MetadataSent"
    assert illegal.state == "WaitingForInput"
    assert illegal.incarnation.pair == pair
    assert illegal.t > revival.t
    (stopped,) = run.of(trace.LoopStopped)
    assert stopped.node == "D0"
    assert stopped.loop == "scheduler"
    assert stopped.t == illegal.t
    assert run.of_pair(trace.Addressed, pair) == []
    of_request = {"rooms": 1, "requests": 1, "by_pair": 1, "leases": 1, "aux_rows": 1, "waiting": 1}
    # The stopped loop never reads the commands of the four probes.
    assert run.left() == {"D0": of_request | {"publications": 1, "kv_pages": 8, "commands": 4}}
    assert run.of(trace.Resulted) == []  # the client of r0 and every later one waits


def test_24772_after_the_receiver_stays_failed_and_nothing_is_left() -> None:
    """sglang#24772 as merged: a set-up that failed returns before WaitingForInput is stored."""
    run = play("sglang-24772", "after-sglang-24772")
    pair = run.admitted("r0").pair
    assert run.polls("D0", pair) == ["Absent", "Bootstrapping", "Failed", "Absent"]
    causes = {
        step.cause
        for step in run.of_pair(trace.Stepped, pair, node="D0")
        if step.poll_after == "Failed"
    }
    assert causes == {"route_refused"}
    assert run.of_pair(trace.Addressed, pair) == []
    assert run.of_pair(trace.Reserved, pair) == []
    assert run.of(trace.IllegalFactRaised) == []
    assert run.of(trace.LoopStopped) == []
    assert run.left() == {}
    assert run.outcome.succeeded == SCENARIOS["sglang-24772"].timing.probes


def test_24772_reference_answers_the_client_at_once() -> None:
    """The router sees the crash for itself and cancels decode's leg before its set-up is over."""
    run = play("sglang-24772", "reference")
    pair = run.admitted("r0").pair
    assert run.polls("D0", pair)[:3] == ["Absent", "Bootstrapping", "Failed"]
    assert "WaitingForInput" not in run.polls("D0", pair)
    assert run.of_pair(trace.Addressed, pair) == []
    assert run.left() == {}
    assert not run.resulted("r0").ok
    assert run.resulted("r0").t - run.admitted("r0").t < 0.1


# -------------------------------------------------------------------------------- #26912 and #34572

BOOTSTRAP_QUEUE = "num_prefill_bootstrap_queue_reqs"
STAGES = [f"P0/pp{stage}" for stage in range(4)]


def test_26912_before_the_gauge_of_later_stages_never_comes_back() -> None:
    """sglang#26912: aborted requests stay in the later stages' bootstrap queues until a restart."""
    run = play("sglang-26912", "before-sglang-27028")
    kept = run.gauge(BOOTSTRAP_QUEUE)
    assert kept["P0/pp0"] == 0
    assert kept["P0/pp1"] > 0
    assert kept["P0/pp1"] <= kept["P0/pp2"] <= kept["P0/pp3"]
    last = max(event.t for event in run.of(trace.Queued))
    (survey, *_) = run.of(trace.Surveyed)
    assert survey.t - last > 400  # no traffic for minutes, and still there
    assert run.outcome.causes == {"decode_abort": 5}
    reported = {
        event.node: dict(event.gauges)[BOOTSTRAP_QUEUE]
        for event in run.of(trace.Surveyed)
        if event.gauges and event.node in STAGES
    }
    assert reported == kept


def test_26912_before_an_abort_that_reaches_the_stages_in_step_orphans_nothing() -> None:
    """As in SGLang 0.5.12."""
    scenario = SCENARIOS["sglang-26912"]
    outcome = Run(
        PROTOCOL, scenario, PROTOCOL.profile("before-sglang-27028"), faults=scenario.faults[:1]
    )()
    assert outcome.causes == {"decode_abort": 5}
    assert outcome.violations == {}


@pytest.mark.parametrize("label", ["after-sglang-27028", "reference"])
def test_26912_after_every_stage_is_back_at_zero(label: str) -> None:
    """sglang#27028: each stage drops its own failures. The reference drops those of stage 0."""
    run = play("sglang-26912", label)
    assert run.gauge(BOOTSTRAP_QUEUE) == dict.fromkeys(STAGES, 0)
    assert run.outcome.causes == {"decode_abort": 5}
    assert run.left() == {}


def test_34572_after_the_pipeline_splits_before_anything_hangs() -> None:
    """sglang#31030, #34572: after #27028, a stage can drop what stage 0 goes on to compute."""
    run = play("sglang-34572", "after-sglang-27028")
    first = {name: violated.t for name, violated in run.outcome.violations.items()}
    assert "L1" in first
    assert first["S7"] < min(t for name, t in first.items() if name != "S7")
    mismatch = run.of(trace.Marked, mark="pipeline_mismatch")[0]
    here = run.of(trace.CollectiveEntered, kind="forward", node=mismatch.node)[-1]
    assert here.t == mismatch.t
    rids = {event.pair: event.rid for event in run.of(trace.Admitted)}
    computed = next(each for each in run.of(trace.Computed, node="P0/pp0") if each.t > mismatch.t)
    missed = rids[computed.incarnation.pair]
    assert missed not in here.shape
    (dropped,) = run.of(trace.Decided, node=mismatch.node, rid=missed)
    assert dropped.outcome == "drop"  # what stage 0 has admitted and computes
    assert dropped.t <= mismatch.t
    assert run.of(trace.Decided, node="P0/pp0", rid=missed)[0].outcome == "admit"
    later = [event for event in run.of(trace.Resulted) if event.t > mismatch.t + 1]
    assert later != []
    assert not any(event.ok for event in later)


def test_34572_reference_satisfies_both_at_once() -> None:
    """A fix for R1 and O1 can break S7, so the reference must hold all three in both scenarios."""
    storm = play("sglang-34572", "reference")
    aborts = play("sglang-26912", "reference")
    for run in (storm, aborts):
        assert run.outcome.violations == {}
        assert run.gauge(BOOTSTRAP_QUEUE) == dict.fromkeys(STAGES, 0)
        assert run.left() == {}
    assert "pipeline_mismatch" not in storm.outcome.marks
    assert storm.outcome.marks["fault:abort_storm"] > 20  # it really was a storm
    assert storm.outcome.succeeded > 50


# ------------------------------------------------------------------------------------------- #22901


def test_22901_before_decode_addresses_a_rank_that_has_no_request() -> None:
    """sglang#22901: the router chooses DP 2, decode derives room mod 4, and both sides time out."""
    run = play("sglang-22901", "before-sglang-22901")
    admitted = run.admitted("r1")
    pair = admitted.pair
    (right,) = admitted.prefill
    (addressed,) = run.of_pair(trace.Addressed, pair)
    assert addressed.peer == f"P0/dp{pair[0] % 4}"
    assert addressed.peer != right
    ends = [
        (step.node, step.fact, step.detail, round(step.t - admitted.t, 1))
        for step in run.of_pair(trace.Stepped, pair)
        if step.poll_after == "Failed" and step.poll_before != "Failed"
    ]
    # the right rank's own timeout; the router then cancels decode, and decode the wrong rank
    assert ends == [
        (right, "DeadlineReached", "bootstrap", 300.0),
        ("D0", "AbortRequested", "bootstrap_timeout", 300.0),
        (addressed.peer, "PeerAborted", (0, "bootstrap_timeout"), 300.0),
    ]
    assert not run.resulted("r1").ok
    assert run.resulted("r1").t - admitted.t > 300
    left = {"rooms": 1, "rooms_by_peer": 1, "destinations": 1, "askers": 1}
    assert run.left() == {addressed.peer: left}


@pytest.mark.parametrize("label", ["after-sglang-22901", "reference"])
def test_22901_after_the_clients_error_names_both_ranks_and_the_switch(label: str) -> None:
    """sglang#22901 as merged: the rank that decode will not find fails the request at once."""
    run = play("sglang-22901", label)
    admitted = run.admitted("r1")
    resulted = run.resulted("r1")
    assert not resulted.ok
    assert resulted.t - admitted.t < 0.1
    ran = admitted.prefill[0].removeprefix("P0/dp")
    derived = admitted.pair[0] % 4
    assert resulted.cause == (
        f"dp_conflict: runs on dp {ran}, decode will look on dp {derived}; route by room or set dp_lookup = query"
    )
    assert run.resulted("r0").ok
    assert run.resulted("r2").ok
    assert run.left() == {}


@pytest.mark.parametrize(
    "label", ["after-sglang-22901+dp_lookup=query", "reference+dp_lookup=query"]
)
def test_22901_query_pays_a_round_trip_and_succeeds(label: str) -> None:
    """The switch of sglang#22901: decode asks the bootstrap server, which adds a round trip."""
    # With one request, no other decode step hides the round trip.
    name = "sglang-22901"
    alone = [Arrival(1.0, 4000, 16)]
    asking = play_changed(SCENARIOS[name], expectation(name, label), arrivals=alone)
    deriving = play_changed(
        SCENARIOS[name], expectation(name, "reference"), arrivals=alone, faults=()
    )
    (addressed,) = asking.of_pair(trace.Addressed, asking.admitted("r0").pair)
    assert (addressed.peer,) == asking.admitted("r0").prefill
    # the router overrode the room
    assert asking.admitted("r0").prefill != deriving.admitted("r0").prefill
    http_s = SCENARIOS[name].topology.http_latency_s
    assert http_s <= asking.ttft_s("r0") - deriving.ttft_s("r0") < 0.05
    assert deriving.of(trace.Requested, route="POST /query_dp_ranks") == []
    assert asking.of(trace.Requested, route="POST /query_dp_ranks") != []
    assert play(name, label).outcome.succeeded == play(name, label).outcome.requests


def test_29725_plain_replicas_were_refused_although_decode_finds_them() -> None:
    """sglang#29725: the check of #22901 compares room mod dp with the attention rank, here 0."""
    run = play("sglang-29725", "sglang-0.5.23")
    refused = {event.rid for event in run.of(trace.Resulted) if not event.ok}
    assert refused == {
        event.rid for event in run.of(trace.Admitted) if event.prefill == ("P0/dp1",)
    }
    assert len(refused) == 4
    for rid in refused:
        cause = run.resulted(rid).cause
        assert str(cause).startswith("dp_conflict: runs on dp 0, decode will look on dp 1;")
        addressed = run.of_pair(trace.Addressed, run.admitted(rid).pair)
        assert {step.peer for step in addressed} == {"P0/dp1"}


def test_29725_the_switch_that_the_error_names_makes_it_worse() -> None:
    """With that switch every replica registers as rank 0, so decode finds the wrong one."""
    run = play("sglang-29725", "sglang-0.5.23+dp_lookup=query")
    misled = [event for event in run.of(trace.Admitted) if event.prefill == ("P0/dp1",)]
    assert len(misled) == 4
    for admitted in misled:
        assert {step.peer for step in run.of_pair(trace.Addressed, admitted.pair)} == {"P0/dp0"}
        assert run.resulted(admitted.rid).cause == "bootstrap_timeout"


@pytest.mark.parametrize("label", ["reference", "reference+dp_lookup=query"])
def test_29725_reference_has_one_notion_of_rank(label: str) -> None:
    """One definition for check, registration and lookup: every request finds its replica."""
    run = play("sglang-29725", label)
    assert run.outcome.succeeded == run.outcome.requests
    for admitted in run.of(trace.Admitted):
        addressed = run.of_pair(trace.Addressed, admitted.pair)
        assert {step.peer for step in addressed} == set(admitted.prefill)


# ------------------------------------------------------------------------------------------- #25125


def late(label: str, lateness_s: float) -> Played:
    """Run sglang-25125 with a server that listens after ``lateness_s``, and only the probes."""
    scenario = SCENARIOS["sglang-25125"]
    (fault,) = scenario.faults
    scenario = dataclasses.replace(
        scenario,
        faults=(dataclasses.replace(fault, for_s=lateness_s),),
        timing=dataclasses.replace(scenario.timing, hostile_s=lateness_s + 90.0),
        workload=lambda rng, until_s: [],
    )
    return play_changed(scenario, expectation("sglang-25125", label))


def registrations(run: Played, node: str) -> list[float]:
    return [event.t for event in run.of(trace.Requested, node=node, route="PUT /route")]


@pytest.mark.parametrize("lateness_s", [0.1, 3.0, 8.0, 60.0])
def test_25125_before_one_refusal_is_for_ever(lateness_s: float) -> None:
    """sglang#25125: a refused rank never registers, the server returns 503, and health is OK."""
    run = late("before-sglang-25125", lateness_s)
    assert {"L1", "L4", "O2"} <= run.outcome.violations.keys()
    assert [len(registrations(run, f"P0/tp{tp}")) for tp in (0, 1)] == [1, 1]
    assert {event.status for event in run.of(trace.Answered, route="GET /route")} == {503}
    assert run.outcome.succeeded == 0
    assert {event.healthy for event in run.of(trace.HealthReported, node="P0")} == {True}


@pytest.mark.parametrize("label", ["after-sglang-25125", "reference"])
@pytest.mark.parametrize("lateness_s", [0.1, 3.0, 8.0, 11.0])
def test_25125_after_a_late_server_is_met_by_the_back_off(label: str, lateness_s: float) -> None:
    """sglang#25125 as merged: five attempts, 1, 2, 4 and 8 s apart, less a jitter of a quarter."""
    run = late(label, lateness_s)
    assert run.outcome.violations == {}
    assert run.outcome.requests == 4
    assert run.outcome.succeeded == 4
    for node in ("P0/tp0", "P0/tp1"):
        times = registrations(run, node)
        assert times[-2] < lateness_s <= times[-1]
        refused_s = 0.0015  # the answer that starts the wait takes this long at most
        waits = [later - earlier for earlier, later in pairwise(times)]
        for wait, nominal in zip(waits, (1.0, 2.0, 4.0, 8.0), strict=False):
            assert 0.75 * nominal <= wait <= nominal + refused_s


def test_25125_after_five_refusals_it_serves_unregistered() -> None:
    """After the merged retries, the rank logs an error and can serve no request (O2, L4)."""
    run = late("after-sglang-25125", 60.0)
    assert {"L1", "L4", "O2"} <= run.outcome.violations.keys()
    assert [len(registrations(run, f"P0/tp{tp}")) for tp in (0, 1)] == [5, 5]
    assert {event.healthy for event in run.of(trace.HealthReported, node="P0")} == {True}
    assert run.outcome.succeeded == 0


def test_25125_reference_reports_unhealthy_and_recovers() -> None:
    """After its last quick attempt, a rank tries every thirty seconds until it is registered."""
    run = late("reference", 60.0)
    assert run.outcome.violations == {}
    assert run.outcome.succeeded == 4
    health = [event.healthy for event in run.of(trace.HealthReported, node="P0")]
    assert health[0] is False
    assert health[-1] is True
    recovered = next(event.t for event in run.of(trace.HealthReported, node="P0") if event.healthy)
    assert 60.0 < recovered <= 60.0 + 30.1
    for node in ("P0/tp0", "P0/tp1"):
        times = registrations(run, node)
        assert [round(later - earlier) for earlier, later in pairwise(times[5:])] == [30]


def test_sglang_a_repeated_put_is_counted_twice() -> None:
    """Readiness counts PUTs, so a retry of sglang#25125 makes the server ready without tp1."""
    run = play("bootstrap-double-put", "sglang-0.5.23")
    asked = run.of(trace.Answered, route="GET /route")
    ready_s = next(event.t for event in asked if event.status == 200)
    # it registers only later
    assert run.of(trace.Answered, node="P0/tp1", status=200)[0].t > ready_s
    assert {event.node for event in asked if event.status == 404} == {"D0/tp1"}
    assert not run.resulted("r0").ok


def test_the_reference_server_is_ready_when_every_rank_is_there() -> None:
    """Ready is a set of ranks: decode waits on 503 until tp1 is in it, and the request succeeds."""
    run = play("bootstrap-double-put", "reference")
    statuses = {event.status for event in run.of(trace.Answered, route="GET /route")}
    assert statuses == {200, 503}
    assert run.resulted("r0").ok


# ------------------------------------------------------------------------------------------- #21299


PREALLOCATION = "num_decode_prealloc_queue_reqs"
TRANSFER = "num_decode_transfer_queue_reqs"
DECODE_RANKS = [f"D0/tp{tp}" for tp in range(4)]


def shapes(run: Played, group: str) -> dict[int, set[tuple[str, Any]]]:
    """What the ranks of a group brought to each of their collectives."""
    brought: dict[int, set[tuple[str, Any]]] = {}
    for event in run.of(trace.CollectiveEntered, group=group):
        brought.setdefault(event.sequence, set()).add((event.kind, event.shape))
    return brought


def test_21299_before_the_queues_of_the_ranks_differ_and_the_group_hangs() -> None:
    """sglang#21299 (#21297, #21680): each rank queues a request when it learns the DP rank."""
    run = play("sglang-21299", "before-sglang-21299")
    (mismatch,) = run.of(trace.Marked, mark="collective_mismatch")
    assert run.outcome.violations["S7"].t == mismatch.t
    brought = shapes(run, "D0/dp0")
    differing = [sequence for sequence, seen in brought.items() if len(seen) > 1]
    assert differing == [max(brought)]  # no collective of the group completes after it
    last = run.of(trace.CollectiveEntered, group="D0/dp0", sequence=max(brought) - 1)
    assert {event.node for event in last} == set(DECODE_RANKS)
    lengths = {event.node: run.length(event.node, PREALLOCATION, event.t) for event in last}
    assert len(set(lengths.values())) > 1
    assert not any(event.ok for event in run.of(trace.Resulted) if event.t > mismatch.t + 1)
    assert run.outcome.violations["L1"].t > mismatch.t


@pytest.mark.parametrize("label", ["after-sglang-21299", "reference"])
def test_21299_after_every_rank_queues_the_same_requests_in_the_same_order(label: str) -> None:
    """sglang#21299 as merged: every rank queues a request at once, and sets it up later."""
    run = play("sglang-21299", label)
    assert all(len(seen) == 1 for seen in shapes(run, "D0/dp0").values())
    moves = {
        node: [(event.rid, event.left, event.entered) for event in run.of(trace.Queued, node=node)]
        for node in DECODE_RANKS
    }
    assert len(moves["D0/tp0"]) >= 4 * run.outcome.requests

    def transfer_moves(node: str) -> list[tuple[str, str, str]]:
        return [
            (rid, left, entered)
            for rid, left, entered in moves[node]
            if {left, entered} & {PREALLOCATION, TRANSFER}
        ]

    for node in DECODE_RANKS[1:]:
        assert transfer_moves(node) == transfer_moves("D0/tp0")
    resolved = [
        len(run.of(trace.Stepped, node=node, fact="SetupFinished")) for node in DECODE_RANKS
    ]
    assert resolved == [run.outcome.requests] * 4
    assert run.outcome.requests == 40
    assert run.outcome.succeeded == 40


# --------------------------------------------------------------------------- faults drawn by a seed


@functools.cache
def minute(profile: str, seed: int) -> Outcome:
    """A minute of `main` with one fault of every kind."""
    scenario = SCENARIOS[DRAWN]
    scenario = dataclasses.replace(
        scenario, timing=dataclasses.replace(scenario.timing, hostile_s=60.0)
    )
    faults = tuple(draw_faults(random.Random(f"{seed}/draw"), scenario.topology, 60.0))
    return Run(PROTOCOL, scenario, PROTOCOL.profile(profile), seed, faults=faults)()


@pytest.mark.parametrize("seed", quick([0, 1], 1))
def test_reference_holds_under_one_fault_of_every_kind(seed: int) -> None:
    outcome = minute("reference", seed)
    assert outcome.violations == {}
    assert outcome.requests > 100
    assert outcome.succeeded > 10
    assert len(outcome.faults) - len(outcome.unfired) >= 20


@pytest.mark.parametrize("seed", quick([0, 1], 1))
def test_the_same_faults_break_what_sglang_ships(seed: int) -> None:
    """On the same seeds, the invariants find safety violations in SGLang's protocol."""
    outcome = minute("sglang-0.5.23", seed)
    assert [name for name in outcome.violations if name.startswith("S")] != []
    assert "L1" in outcome.violations


# -------------------------------------------------------------------------------------- determinism

REPEATED: Sequence[tuple[str, str]] = [
    ("sglang-34572", "after-sglang-27028"),
    ("sglang-21299", "reference"),
    ("sglang-25125", "reference"),
]

IN_A_FRESH_PROCESS = """
import sys
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import load
scenario = load_scenario(find(sys.argv[1]), load())
print(Run(load(), scenario, scenario.expectation(sys.argv[2]).profile, 0, record=True)().digest)
"""


def digest(name: str, label: str, seed: int = 0) -> str:
    """sha256 of every byte of a run's trace."""
    profile = expectation(name, label).profile
    found = Run(PROTOCOL, SCENARIOS[name], profile, seed, record=True)().digest
    assert found is not None
    return found


@pytest.mark.parametrize("name, label", quick(REPEATED, *REPEATED[1:]))
def test_a_repeat_is_byte_identical(name: str, label: str) -> None:
    first = digest(name, label)
    assert digest(name, label) == first
    assert digest(name, label, seed=1) != first


@pytest.mark.parametrize("hash_seed", quick(["1", "4242"], "1"))
def test_a_fresh_process_with_other_hashes_writes_the_same_bytes(hash_seed: str) -> None:
    name, label = REPEATED[0]
    done = processes.run(
        processes.python("-c", IN_A_FRESH_PROCESS, name, label),
        variables={"PYTHONHASHSEED": hash_seed},
    )
    assert done.stdout.strip() == digest(name, label)
