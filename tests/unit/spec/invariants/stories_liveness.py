"""Everything ends in time: L1 to L12."""

from __future__ import annotations

from typing import Any

from unit.spec.invariants.invariant_traces import (
    A_AGAIN,
    BOUNDS,
    A,
    B,
    Story,
    addressed,
    admitted,
    announced,
    cleared,
    committed,
    end,
    failed,
    forgotten,
    incarnation,
    opened,
    paused,
    released,
    resolved,
    restored,
    resulted,
    severed,
    started,
    step,
    stopped,
    succeeded,
    surveyed,
    timed_out,
    went_on,
)

from kvpoll.spec import trace
from kvpoll.spec.trace import Pair


def both(t: float) -> list[Any]:
    """Both sides open the room."""
    return [opened(t, "P0"), opened(t, "D0")]


def aborted_attempt(*nodes: str) -> list[Any]:
    """A first attempt is aborted, and these ranks have cleared it at 1."""
    ends = [cleared(1, node, A, "Failed", "Retired") for node in nodes]
    opens = [opened(0, node) for node in nodes]
    return [
        admitted(0, share=0.1),
        *opens,
        trace.GivenUp(1, "R", A, "aborted"),
        *ends,
        resulted(1, False, "aborted"),
    ]


def failing_retry(t: float, cause: str = "aborted") -> list[Any]:
    return [admitted(t, A_AGAIN, share=0.1), resulted(t + 1, False, cause, A_AGAIN)]


ONE_FAILED = [
    admitted(0, prefill=("P0", "P1")),
    opened(0, "P0"),
    opened(0, "P1"),
    opened(0, "D0"),
    failed(1, "P0"),
]
"""Of two prefill ranks one fails at 1; decode has to learn of it by 3."""

AT_SERVER = [admitted(0), opened(0, "P0"), opened(0, "D0"), severed(0, "B0")]
"""Both sides have the request, and the bootstrap server of prefill does not answer."""

REJECTED = [
    admitted(0),
    opened(0, "P0"),
    step(1, "D0", A, "RequestOpened", "Absent", "Failed", cause="rejected"),
]
"""Decode has ended the request without ever holding it."""


def gave_back(t: float, pair: Pair) -> list[Any]:
    return [released(t, node, pair, 1, free=9) for node in ("P0", "D0")]


def left(t: float) -> list[Any]:
    """Both sides have the request, and its client disconnects."""
    gone = [trace.GivenUp(t, "R", A, "client_left"), resulted(t, False, "client_left")]
    return [admitted(0), *both(0), *gone]


def computed(t: float) -> trace.Computed:
    return trace.Computed(t, "P0", incarnation(A), 0, (1,))


def lost(t: float, node: str, pair: Pair = (0, 0)) -> trace.Lost:
    """A message from P0 is lost. One without a room is a heartbeat."""
    return trace.Lost(t, node, "P0", "Status Failed" if pair[0] else "Ping", incarnation(pair), 0)


WITH_DUMMY = admitted(0, prefill=("P0/tp0", "P0/tp1"), writers=(("P0/tp0",),), share=0.1)
SERVER_FAULT = trace.FaultBegan(2, "B0", "slow", "bootstrap_slow", ("B0",))

STORIES: dict[str, list[Story]] = {
    "L1": [
        Story("one rank of two never ends",
            [admitted(0), *both(1), failed(2, "P0"), end(101)],
            [("L2", 4.0, "D0", A), ("L1", 100.0, "D0", A), ("L1", 100.0, "R", A)]),
        Story("a rank never gets the request, and the client never gets an answer",
            [admitted(0), opened(1, "P0"), succeeded(2, "P0"), end(100)],
            [("L1", 100.0, "D0", A), ("L1", 100.0, "R", A)]),
        Story("decode gives the pages back, and does not answer the client",
            [admitted(0), *both(1), succeeded(2, "P0"), succeeded(2, "D0"), end(101)], [("L1", 100.0, "R", A)]),
        Story("a rank that never opened the room is excused by the answer, one that did is not",
            [admitted(0, prefill=("P0", "P1")), opened(1, "D0"), opened(2, "P0"), succeeded(3, "D0"),
             resulted(4, False), end(101)],
            [("L1", 100.0, "P0", A)]),
        Story("an announcement that is forgotten is no end",
            [admitted(0, decode=()), announced(1, "P0", A), forgotten(2, "P0", A), end(101)],
            [("L1", 100.0, "P0", A), ("L1", 100.0, "R", A)]),
        Story("everybody ends at the last moment",
            [admitted(0), *both(1), succeeded(100, "P0"), succeeded(100, "D0"), resulted(100, True), end(101)], []),
        Story("the trace ends before the deadline",
            [admitted(0), opened(1, "P0"), end(99)], []),
        Story("rooms that are cleared or refused have ended too",
            [admitted(0), opened(1, "P0"), cleared(2, "P0", A, "Bootstrapping", "Absent"),
             step(2, "D0", A, "AbortRequested", "Absent", "Retired"), resulted(2, False), end(101)],
            []),
        Story("nothing is expected from ranks that are down or died meanwhile",
            [stopped(0, "P0"), admitted(1), opened(2, "D0"), stopped(3, "D0"), started(4, "D0"),
             resulted(4, False), end(102)],
            []),
        Story("a rank that is back when the request comes is expected to end",
            [stopped(0, "P0"), started(1, "P0"), admitted(2, decode=()), opened(3, "P0"), resulted(4, True), end(103)],
            [("L1", 102.0, "P0", A)]),
        Story("a restart does not excuse the new process, which gets the request",
            [admitted(0, prefill=()), stopped(1, "D0"), started(2, "D0"), opened(3, "D0"), resulted(4, False), end(101)],
            [("L1", 100.0, "D0", A)]),
    ],
    "L2": [
        Story("prefill fails and decode waits for its own timer",
            [*both(0), failed(1, "P0"), failed(3.5, "D0")], [("L2", 3.0, "D0", A)]),
        Story("decode fails and both prefill ranks go on",
            [opened(0, "P0"), opened(0, "P1"), opened(0, "D0"), failed(1, "D0"), end(3)],
            [("L2", 3.0, "P0", A), ("L2", 3.0, "P1", A)]),
        Story("decode opens the room after the failure, and is not notified",
            [opened(0, "P0"), failed(1, "P0"), opened(50, "D0"), end(53)], [("L2", 52.0, "D0", A)]),
        Story("the fault is over and still decode is not notified",
            [*both(0), severed(0.5, "D0"), failed(1, "P0"), end(4), restored(10), end(13)],
            [("L2", 12.0, "D0", A)]),
        Story("a fault that cuts off other nodes is no excuse",
            [*both(0), severed(0.5, "D01", "P1"), failed(1, "P0"), end(4)], [("L2", 3.0, "D0", A)]),
        Story("a fault that cuts off no node is no excuse",
            [*both(0), severed(0.5), failed(1, "P0"), end(4)], [("L2", 3.0, "D0", A)]),
        Story("a bootstrap server is slow, and decode has found prefill long ago",
            [*AT_SERVER, resolved(0, "D0", A), failed(1, "D0"), end(4)], [("L2", 3.0, "P0", A)]),
        Story("decode has to ask the bootstrap server which rank to notify",
            [*AT_SERVER, failed(1, "D0"), end(4), restored(10), failed(12, "P0"), end(20)], []),
        Story("decode rejects a request, and notifies prefill when the bootstrap server is back",
            [*REJECTED, severed(1, "B0"), restored(10), failed(12, "P0"), end(20)], []),
        Story("decode rejects a request, and is late although the bootstrap server is back",
            [*REJECTED, severed(1, "B0"), restored(10), failed(12.5, "P0")], [("L2", 12.0, "P0", A)]),
        Story("decode rejects a request, and another engine's bootstrap server is no excuse",
            [*REJECTED, severed(1, "B1"), end(4)], [("L2", 3.0, "P0", A)]),
        Story("decode fails before prefill has the request, and needs the bootstrap server to notify it",
            [admitted(0), severed(0, "B0"), opened(0, "D0"), failed(1, "D0"), opened(2, "P0"), restored(10), end(13)],
            [("L2", 12.0, "P0", A)]),
        Story("the other side ends at the last moment, either way",
            [*both(0), opened(0, "D1"), failed(1, "P0"), failed(3, "D0"), succeeded(3, "D1"), end(9)], []),
        Story("the other side is notified once the link is back",
            [*both(0), severed(0.5, "*"), failed(1, "P0"), end(4), restored(10), failed(12, "D0"), end(20)],
            []),
        Story("a short cut of the link starts the clock again",
            [*both(0), failed(1, "P0"), severed(2, "P0"), restored(2.5), failed(4, "D0"), end(20)], []),
        Story("a stopped rank owes nothing",
            [*both(0), failed(1, "P0"), stopped(2, "D0"), end(20)], []),
        Story("a dead rank cannot report its failure",
            [*both(0), failed(1, "P0"), stopped(2, "P0"), opened(3, "D1"), end(20)], []),
        Story("of two failed ranks one is left to report it, and has the whole bound for it",
            [opened(0, "P0"), opened(0, "P1"), opened(0, "D0"), failed(1, "P0"), failed(1, "P1"),
             stopped(2, "P0"), end(20)],
            [("L2", 4.0, "D0", A)]),
        Story("a rank of the pair dies and comes back, and still decode is not notified",
            [*ONE_FAILED, stopped(2, "P1"), started(3.5, "P1"), end(20)], [("L2", 5.5, "D0", A)]),
        Story("a rank of the pair dies and comes back, and decode is notified then",
            [*ONE_FAILED, stopped(2, "P1"), started(3.5, "P1"), failed(5.5, "D0"), end(20)], []),
        Story("the restart of another node is no excuse",
            [*ONE_FAILED, stopped(2, "P2"), started(2.5, "P2"), end(20)], [("L2", 3.0, "D0", A)]),
        Story("the notice is lost, and so is the heartbeat that would reveal that",
            [*both(0), failed(1, "P0"), lost(1, "D0", A), lost(3, "D0"), failed(7, "D0"), end(20)], []),
        Story("a lost heartbeat to another engine is no excuse",
            [*both(0), failed(1, "P0"), lost(1, "D0", A), lost(3, "D1"), failed(7, "D0")], [("L2", 5.0, "D0", A)]),
    ],
    "L4": [
        Story("a request after the faults fails",
            [trace.Healed(0, "R"), admitted(1), resulted(2, False, "poisoned")], [("L4", 2, "R", A)]),
        Story("decode computes the prompt of a request after the faults",
            [trace.Healed(0, "R"), admitted(1), computed(2)._replace(node="D0"), resulted(3, True)], [("L4", 2, "R", A)]),
        Story("decode computes the prompt of a request from before their end",
            [admitted(0), trace.Healed(1, "R"), computed(2)._replace(node="D0"), resulted(3, True)], []),
        Story("a request after the faults gets no answer in time",
            [trace.Healed(0, "R"), admitted(1), committed(2), resulted(32, True)], [("L4", 31.0, "R", A)]),
        Story("a request after the faults gets no answer at all",
            [trace.Healed(0, "R"), admitted(1), end(31)], [("L4", 31.0, "R", A)]),
        Story("a request after the faults succeeds at the last moment",
            [trace.Healed(0, "R"), admitted(1), committed(2), resulted(31, True), end(50)], []),
        Story("requests of the hostile phase may fail, and the trace may end early",
            [admitted(0), trace.Healed(1, "R"), resulted(2, False, "fault"), admitted(3, B), end(32)], []),
    ],
    "L5": [
        Story("expired entries are left",
            [surveyed(1, overdue=2)], [("L5", 1, "D0", None)]),
        Story("nothing expired is left",
            [surveyed(1, overdue=0)], []),
    ],
    "L6": [
        Story("a step waits for a hung peer",
            [trace.Stalled(1, "D0", 0.6, "P0")], [("L6", 1, "D0", None)]),
        Story("a step waits as long as it may",
            [trace.Stalled(1, "D0", 0.5, "P0")], []),
    ],
    "L7": [
        Story("decode gives up on a prefill to which it has published nothing",
            [opened(0, "D0"), resolved(1, "D0", A), timed_out(9, "D0", A, "WaitingForInput", "waiting")],
            [("L7", 9, "D0", A)]),
        Story("prefill gives up on a decode that only waits for its own memory",
            [*both(0), resolved(1, "D0", A), timed_out(9, "P0", A, "Bootstrapping", "bootstrap")],
            [("L7", 9, "P0", A)]),
        Story("decode finds prefill too late to send a keep-alive",
            [*both(0), resolved(8.9, "D0", A), timed_out(9, "P0", A, "Bootstrapping", "bootstrap")],
            []),
        Story("decode finds prefill late, but in time to send a keep-alive",
            [*both(0), resolved(7, "D0", A), timed_out(9, "P0", A, "Bootstrapping", "bootstrap")],
            [("L7", 9, "P0", A)]),
        Story("decode gives up on a prefill that knows where to write",
            [opened(0, "D0"), resolved(1, "D0", A), addressed(2),
             timed_out(9, "D0", A, "WaitingForInput", "waiting")],
            []),
        Story("prefill gives up on a decode that has published its pages",
            [*both(0), resolved(1, "D0", A), addressed(2),
             timed_out(9, "P0", A, "Bootstrapping", "bootstrap")],
            []),
        Story("prefill gives up on a decode that has not found it, that has ended, or that is dead",
            [opened(0, "D0"), timed_out(1, "P0", A, "Bootstrapping", "bootstrap"), opened(2, "D0", B),
             resolved(3, "D0", B), step(4, "D0", B, "PeerDied", "WaitingForInput", "Failed"),
             timed_out(5, "P0", B, "Bootstrapping", "bootstrap"), resolved(6, "D1", (9, 0)),
             stopped(7, "D1"), timed_out(8, "P0", (9, 0), "Bootstrapping", "bootstrap")],
            []),
        Story("a timer that changes nothing blames no peer, nor does one of another kind",
            [step(9, "D0", A, "DeadlineReached", "WaitingForInput", "WaitingForInput", detail="waiting"),
             timed_out(9, "D0", B, "Bootstrapping", "bootstrap")],
            []),
        Story("prefill gives up on a decode that is paused, or was paused meanwhile",
            [*both(0), opened(0, "D0", B), resolved(1, "D0", A), paused(2),
             timed_out(9, "P0", A, "Bootstrapping", "bootstrap"), went_on(10), resolved(11, "D0", B),
             timed_out(12, "P0", B, "Bootstrapping", "bootstrap")],
            []),
        Story("a pause that was over before, and one of another node, are no excuse",
            [paused(1), went_on(2), opened(3, "D0"), resolved(4, "D0", A), paused(5, "D1"), severed(6, "*"),
             timed_out(9, "P0", A, "Bootstrapping", "bootstrap")],
            [("L7", 9, "P0", A)]),
        Story("of two that wait for their memory one is excused",
            [opened(0, "D0/tp0"), opened(0, "D0/tp1"), resolved(1, "D0/tp0", A), resolved(1, "D0/tp1", A),
             paused(2, "D0/tp1"), timed_out(9, "P0", A, "Bootstrapping", "bootstrap")],
            [("L7", 9, "P0", A)]),
        Story("what a decode rank published before its restart does not count",
            [addressed(1), stopped(2, "D0"), opened(3, "D0"),
             timed_out(9, "D0", A, "Bootstrapping", "waiting")],
            [("L7", 9, "D0", A)]),
        Story("a short pause long before the timeout is no excuse",
            [*both(0), resolved(1, "D0", A), paused(2), went_on(3), timed_out(60, "P0", A, "Bootstrapping", "bootstrap")],
            [("L7", 60, "P0", A)]),
    ],
    "L3": [
        Story("each holds on one side what the other needs",
            [trace.Waited(0, "P0", B, "KV pages", (A,)), trace.Waited(1, "D0", A, "KV pages", (B,)), end(50)],
            [("L3", 1 + BOUNDS.propagate_s, "D0", A)]),
        Story("one of them gives way in time",
            [trace.Waited(0, "P0", B, "KV pages", (A,)), trace.Waited(1, "D0", A, "KV pages", (B,)),
             trace.Waited(1.5, "P0", B, "KV pages", ()), end(50)],
            []),
        Story("a third holder is not waiting, and will free its pages",
            [trace.Waited(0, "P0", B, "KV pages", (A, (99, 0))), trace.Waited(1, "D0", A, "KV pages", (B,)), end(50)],
            []),
        Story("the waits of a stopped node are over",
            [trace.Waited(0, "P0", B, "KV pages", (A,)), stopped(0.5, "P0"), trace.Waited(1, "D0", A, "KV pages", (B,)), end(50)],
            []),
    ],
    "L8": [
        Story("a request is refused though it was routed well (sglang 29725)",
            [admitted(0, share=0.4), admitted(0, B, share=0.6), resulted(1, False, "dp_conflict")], [("L8", 1, "R", A)]),
        Story("a request fails after a crowd has gone",
            [admitted(0, share=0.4), admitted(0, B, share=0.7), resulted(1, True), *gave_back(2, A),
             resulted(3, False, "too_many_rooms", B), *gave_back(3, B), admitted(4, share=0.4), resulted(5, False, "too_many_rooms")],
            [("L8", 5, "R", A)]),
        Story("more was asked than fits, which is no reason to fail",
            [admitted(0, share=0.4), admitted(0, B, share=0.7), resulted(1, False, "timeout")], [("L8", 1, "R", A)]),
        Story("a rank that is over capacity reports that",
            [admitted(0, share=0.4), admitted(0, B, share=0.7), resulted(1, False, "too_many_rooms")], []),
        Story("both ranks have released before the client gets the failure",
            [admitted(0, share=0.1), *gave_back(1, A), resulted(1, False, "transfer_error")], [("L8", 1, "R", A)]),
        Story("the fault is long over",
            [severed(1), restored(2), admitted(30, share=0.1), resulted(31, False, "lost")], [("L8", 31, "R", A)]),
        Story("a rank without KV fails before the success",
            [WITH_DUMMY, failed(1, "P0/tp1"), resulted(2, True)], [("L8", 2, "P0/tp1", A)]),
        Story("a rank without KV fails after the success",
            [WITH_DUMMY, resulted(2, True), failed(9, "P0/tp1")], [("L8", 9, "P0/tp1", A)]),
        Story("a rank without KV fails after a fault", [WITH_DUMMY, resulted(2, True), severed(3), failed(9, "P0/tp1")], []),
        Story("a rank without KV succeeds late", [WITH_DUMMY, resulted(2, True), succeeded(9, "P0/tp1")], []),
        Story("decode still needs the bootstrap server", [admitted(0, share=0.1), SERVER_FAULT, resulted(3, False, "lost")], []),
        Story("decode no longer needs the bootstrap server",
            [admitted(0, share=0.1), addressed(1), SERVER_FAULT, resulted(3, False, "lost")], [("L8", 3, "R", A)]),
        Story("its client left",
            [admitted(0, share=0.1), trace.GivenUp(1, "R", A, "client_left"), resulted(1, False, "client_left")],
            []),
        Story("a fault has begun",
            [admitted(0, share=0.1), severed(1), resulted(2, False, "lost"), admitted(3, B, share=0.1),
             resulted(4, False, "lost", B)],
            []),
        Story("a process died by itself",
            [admitted(0, share=0.1), stopped(1, "P0"), resulted(2, False, "lost")], []),
        Story("a retry fails soon after an abort", [*aborted_attempt("P0", "D0"), *failing_retry(10)], []),
        Story("a retry fails long after an abort", [*aborted_attempt("P0", "D0"), *failing_retry(200)], [("L8", 201, "R", A_AGAIN)]),
        Story("an overload is long over, although the ranks were never idle",
            [admitted(0, share=0.4), admitted(0, B, share=0.7), *gave_back(2, B),
             admitted(40, (9, 0), share=0.1), resulted(41, False, "too_many_rooms", (9, 0))], [("L8", 41, "R", (9, 0))]),
        Story("an engine is not ready soon after its fault, and long after it",
            [severed(1), trace.HealthReported(1, "P0", False), restored(2), admitted(20, B, share=0.1), resulted(21, False, "lost", B),
             admitted(40, share=0.1), resulted(41, False, "lost")], [("L8", 41, "R", A)]),
    ],
    "L9": [
        Story("prefill never gets the pages",
            [admitted(0), *both(0), resolved(1, "D0", A), addressed(2), end(50)], [("L9", 12, "P0", A)]),
        Story("a lost heartbeat delays the repair, and one to another engine does not",
            [admitted(0), *both(0), resolved(1, "D0", A), addressed(2), lost(4, "D0"), lost(8, "D1"), end(50)], [("L9", 14, "P0", A)]),
        Story("decode waits for memory", [admitted(0), *both(0), resolved(1, "D0", A), end(50)], []),
        Story("the clock starts when the link is back",
            [admitted(0), *both(0), severed(1, "P0"), restored(30), end(50)], [("L9", 40, "D0", A)]),
        Story("prefill has died", [admitted(0), *both(0), stopped(1, "P0"), end(50)], []),
    ],
    "L10": [
        Story("it stalls while another engine is cut off", [severed(0, "D1"), admitted(1, share=0.1), end(50)], [("L10", 11, "R", A)]),
        Story("it fails after another request was aborted",
            [admitted(0, B, share=0.1), trace.GivenUp(1, "R", B, "aborted"), admitted(2, share=0.1), resulted(3, False, "too_many_rooms")],
            [("L10", 3, "R", A)]),
        Story("it waits for a full pool", [severed(0, "D1"), admitted(1, B, share=0.7), admitted(1, share=0.7), end(50)], []),
        Story("its own link is cut", [admitted(1, share=0.1), severed(2, "P0"), end(50)], []),
    ],
    "L11": [
        Story("a retry inherits an abort", [*aborted_attempt("P0", "D0"), *failing_retry(4)], [("L11", 5, "R", A_AGAIN)]),
        Story("an idle room is refused", [*aborted_attempt("P0", "D0"), *failing_retry(4, "room_in_use")], [("L11", 5, "R", A_AGAIN)]),
        Story("the abort may still be in flight", [*aborted_attempt("P0", "D0"), *failing_retry(2)], []),
        Story("prefill has not cleared the room", [opened(0, "D0"), *aborted_attempt("D0"), opened(1, "P0"), *failing_retry(200)], []),
        Story("prefill never got the first attempt", [*aborted_attempt("D0"), *failing_retry(4)], []),
        Story("that is long ago", [*aborted_attempt("D0"), *failing_retry(200)], [("L11", 201, "R", A_AGAIN)]),
        Story("the retry meets a fault", [*aborted_attempt("P0", "D0"), severed(3, "P0"), *failing_retry(4)], []),
    ],
    "L12": [
        Story("neither side is notified", [*left(1), end(50)], [("L12", 11, "D0", A), ("L12", 11, "P0", A)]),
        Story("both end it, and a running chunk finishes", [*left(1), failed(2, "P0"), failed(2, "D0"), computed(3), end(50)], []),
        Story("both end it, and prefill computes on", [*left(1), failed(2, "P0"), failed(2, "D0"), computed(12)], [("L12", 12, "P0", A)]),
        Story("a paused prefill excuses itself, and not for ever",
            [*left(1), paused(2, "P0"), went_on(25, "P0"), computed(26), end(50)], [("L12", 11, "D0", A), ("L12", 41, "P0", A)]),
        Story("decode restarts, and cannot notify prefill", [*left(1), stopped(2, "D0"), started(3, "D0"), end(50)], []),
        Story("a dead decode does not excuse the computation", [*left(1), stopped(2, "D0"), computed(12)], [("L12", 12, "P0", A)]),
    ],
}  # fmt: skip
