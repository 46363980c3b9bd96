"""The violations that our own searches accept as known limits, and the bound of each.

A waiver takes the events of a run, and returns a sentence for everything beyond its bound. So a new
hang or leak fails, also in a run that breaks the same invariant for a known reason.
"""

import math
from functools import cache
from pathlib import Path

from kvpoll.spec import trace
from kvpoll.spec.evidence.liveness import ProbeFailed
from kvpoll.spec.evidence.upkeep import Leftovers, PagesHeld
from kvpoll.spec.protocol import REFERENCE, load
from support.histories import DEPLOYMENTS
from support.history_scenarios import ROOM, known_limits

WAITS = {"L2", "L9", "L12", "R1"}
"""What a leg breaks that waits for its timeout."""

WAITS_PATH = Path(__file__).with_name("history_waits.txt")
WAITS_HEAD = """\
# The histories in which a leg is known to wait for its timeout. Each column is one of
# histories.DEPLOYMENTS. `make generated ARGS=--pin-waits` writes this file.
"""

LAST_LEG_S = 15
"""Every leg of a history has arrived by then."""

SGLANG_TIMEOUT_S = 300
"""The longest that an adapter's prefill waits for decode's pages."""

ONE_FOR_EACH_ROOM = {"rooms", "requests", "leases", "aux_rows", "dropped", "room_numbers"}
BOOKKEEPING = {"timers", "rooms_by_peer", "peers", "publications", "untold", "endings", "pins"}
"""The tables in which a quarantined room stays."""


def of_type(kind, events):
    return [event for event in events if isinstance(event, kind)]


def described(violations):
    return [f"{each.invariant} on {each.node}: {each.text}" for each in violations]


# -- histories of two attempts in a room


@cache
def pinned_waits():
    """Return the pairs of a history and a deployment that ``WAITS_PATH`` lists."""
    rows = [line.split() for line in WAITS_PATH.read_text().splitlines() if line[0] != "#"]
    return {
        (tuple(history), deployment)
        for marks, *history in rows
        for mark, deployment in zip(marks, DEPLOYMENTS, strict=True)
        if mark == "x"
    }


def pin_waits(cases):
    """Write these pairs of a history and a deployment to ``WAITS_PATH``."""
    lines = [
        " ".join(["".join(".x"[(history, each) in cases] for each in DEPLOYMENTS), *history])
        for history in sorted({history for history, _ in cases})
    ]
    WAITS_PATH.write_text(WAITS_HEAD + "\n".join(lines) + "\n")


def beyond_history_limits(history, deployment, events, may_wait=False):
    """Waive the ``known_limits`` in the reused room, if it is over after one timeout.

    may_wait: whether a leg may wait for that timeout. By default, only where one is known to.
    """
    limits = known_limits(history, deployment)
    if not (may_wait or (history, deployment) in pinned_waits()):
        limits -= WAITS
    problems = described(
        each
        for each in of_type(trace.Violated, events)
        if each.invariant not in limits or each.pair is None or each.pair[0] != ROOM
    )
    due_s = LAST_LEG_S + load().profile(REFERENCE).number("bootstrap_timeout_s")
    for event in of_type(trace.Resulted | trace.Released, events):
        if event.t > due_s:
            problems.append(f"{type(event).__name__} on {event.node} came only at {event.t:.0f} s")
    return problems


# -- a room that is reused among prefill's DP ranks


def is_reused_room_misled(scenario, adapter, events):
    """Return whether all that broke is a stall or a failure in one reused room, which then ended.

    Without attempt numbers, a request can take what an earlier one left on another DP rank.
    """
    topology = scenario.get("topology", {})
    has_numbers = not (adapter or topology.get("adapter"))
    violations = of_type(trace.Violated, events)
    if has_numbers or topology.get("prefill", {}).get("dp", 1) == 1 or len(violations) != 1:
        return False
    (violation,) = violations
    if violation.invariant not in ("L9", "L11") or violation.pair is None:
        return False
    results = of_type(trace.Resulted, events)
    ends_s = {each.pair: each.t for each in results if each.pair[0] == violation.pair[0]}
    due_s = violation.t + SGLANG_TIMEOUT_S
    return len(ends_s) > 1 and ends_s.get(violation.pair, math.inf) <= due_s


# -- a transport without a fence


def beyond_quarantines(scenario, events):
    """Waive what the quarantined rooms of a transport without a fence keep on their decode.

    They also keep a drain from ending, and may leave no memory for a probe.
    """
    violations = of_type(trace.Violated, events)
    if scenario.get("topology", {}).get("transport") != "unfenced":
        return described(violations)
    return described(each for each in violations if not _is_of_quarantine(each, events))


def _is_of_quarantine(violation, events):
    evidence = violation.evidence
    steps = [step for step in of_type(trace.Stepped, events) if step.lease_after == "Quarantined"]
    if isinstance(evidence, ProbeFailed):
        return bool(steps) and evidence.cause in ("endpoint_draining", "memory_quarantined")
    # The other ranks of a group keep their pages of such a room too.
    engine = trace.engine_of(violation.node)
    owners = {step.incarnation for step in steps if trace.engine_of(step.node) == engine}
    if isinstance(evidence, PagesHeld):
        return any(owner.room == violation.pair[0] for owner in owners)
    if not isinstance(evidence, Leftovers) or not owners:
        return False
    pages = sum(
        len(event.pages)
        for event in of_type(trace.Reserved, events)
        if (event.node, event.pool) == (violation.node, "kv") and event.incarnation in owners
    )
    most = dict.fromkeys(ONE_FOR_EACH_ROOM, len(owners)) | {"kv_pages": pages}
    return all(
        left.table in BOOKKEEPING or left.count <= most.get(left.table, 0)
        for left in evidence.tables
    )
