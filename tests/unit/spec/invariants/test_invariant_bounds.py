"""A fault moves a deadline of R1, L2, S6 or S9 by no more than the protocol needs."""

from __future__ import annotations

from typing import Any

import pytest
from unit.spec.invariants.invariant_traces import (
    A_AGAIN,
    BOUNDS,
    A,
    B,
    admitted,
    end,
    failed,
    found,
    incarnation,
    opened,
    posted,
    reserved,
    restored,
    resulted,
    settled,
    severed,
    started,
    step,
    stopped,
    taken,
)

from kvpoll.spec import trace
from kvpoll.spec.invariants import judge


def times(invariant: str, *events: Any) -> list[float]:
    """Return when these events violate the invariant."""
    watch = judge([*events, end(500)], BOUNDS, [invariant])
    return [violation.t for violation in watch.violations]


HELD = [admitted(0), reserved(0, "D0", A, 11)]
FAILS = resulted(2, False, "client_left")
DELAY = trace.FaultBegan(1, "P0", "cut", "message_delay", ())


@pytest.mark.parametrize(
    ("events", "due"),
    [
        pytest.param([FAILS], [12], id="plain"),
        pytest.param([severed(1, "P0"), FAILS, restored(30)], [40], id="partition"),
        pytest.param([DELAY, FAILS, restored(30)], [40], id="delay"),
        pytest.param([FAILS, severed(3, "D1"), restored(9)], [12], id="others"),
        pytest.param([stopped(1, "P0"), FAILS, started(30, "P0")], [130], id="crash"),
        pytest.param([posted(0, 1), stopped(1, "P0"), FAILS, started(30, "P0")], [130], id="crash in a write"),
        pytest.param([trace.GivenUp(1, "D0", A, "room_in_use"), FAILS], [102], id="refused room"),
        pytest.param([failed(1, "D0"), FAILS], [12], id="unfound"),
        pytest.param([severed(0, "B0"), failed(1, "D0"), FAILS, restored(30)], [40], id="no server"),
        pytest.param([severed(0, "B0"), FAILS, restored(30)], [12], id="a server that is not needed"),
        pytest.param([stopped(1, "D0"), FAILS, started(30, "D0")], [], id="the holder dies"),
    ],
)  # fmt: skip
def test_r1_counts_from_the_end_of_a_fault_and_allows_a_timeout_only_if_no_rank_can_report(
    events: Any, due: list[float]
) -> None:
    assert times("R1", *HELD, *events) == due


@pytest.mark.parametrize(
    ("source", "due"), [((1, 2), 70), ((3, 4), 12)], ids=["its pages", "other pages"]
)
def test_r1_waits_for_a_write_that_reads_the_pages_for_another_request_with_the_room(
    source: Any, due: float
) -> None:
    both = [
        admitted(0),
        reserved(0, "P0", A, 1, 2),
        admitted(0, A_AGAIN),
        reserved(0, "P0", A_AGAIN, 3, 4),
    ]
    assert times("R1", *both, posted(1, 1, A_AGAIN, source=source), FAILS, settled(60, 1)) == [due]


def lost(t: float, pair: Any = A, message: str = "Abort") -> trace.Lost:
    return trace.Lost(t, "P0", "D0", message, incarnation(pair), 1)


@pytest.mark.parametrize(
    ("losses", "due"),
    [
        ([], 3),
        ([lost(1.5)], 5.5),
        ([lost(1.5), lost(3.5, (0, 0), "Ping")], 7.5),
        ([lost(1.5, B)], 3),
        ([lost(1.5, (0, 0), "Ping")], 3),
    ],
)
def test_l2_allows_one_heartbeat_interval_for_each_loss_that_delays_the_notice(
    losses: Any, due: float
) -> None:
    decode_fails = [admitted(0), opened(0, "P0"), opened(0, "D0"), failed(1, "D0")]
    assert times("L2", *decode_fails, *losses) == [due]


@pytest.mark.parametrize(
    ("node", "cause", "then", "due"),
    [
        pytest.param("D0", "endpoint_draining", [], [6], id="decode drains"),
        pytest.param(
            "D0", "endpoint_draining", [admitted(2)], [], id="another replica takes the leg"
        ),
        pytest.param("D0", "declined", [], [3], id="decode declines"),
        pytest.param("P0", "endpoint_draining", [], [3], id="prefill drains"),
    ],
)
def test_l2_allows_the_wait_for_another_replica_only_after_a_drain_of_decode(
    node, cause, then, due
):
    events = [
        admitted(0),
        opened(0, "P0"),
        opened(0, "D0"),
        failed(1, node, cause=cause),
        *then,
        end(500),
    ]
    violations = found(judge(events, BOUNDS._replace(failover_s=3), ["L2"]))
    assert [t for _, t, *_ in violations] == due


def test_s6_is_due_as_long_after_a_partition_as_after_the_mistake() -> None:
    mistake = [admitted(0), opened(0, "D0"), taken(1, "P1", "Absent", "Announced")]
    assert times("S6", *mistake) == [3]
    assert times("S6", *mistake, severed(2, "P0"), restored(9.5)) == [11.5]


@pytest.mark.parametrize(("cause", "due"), [("client_left", []), ("allocation_failed", [3])])
def test_s9_accepts_from_a_shared_room_only_what_has_happened_to_its_other_request(
    cause: str, due: list[float]
) -> None:
    events = [
        admitted(0),
        trace.GivenUp(1, "R", A, "client_left"),
        resulted(1, False, "client_left"),
        admitted(2, A_AGAIN),
        trace.Assigned(2, "P0", incarnation(A), A_AGAIN),
        trace.GivenUp(2.5, "R", A_AGAIN, "decode_abort"),
        step(3, "P0", A, "PeerAborted", "Bootstrapping", "Failed", cause=cause),
        resulted(3, False, cause, A_AGAIN),
    ]
    assert times("S9", *events) == due
