"""Leaks, gauges and health: R1 to R3, O1, O2."""

from __future__ import annotations

from unit.spec.invariants.invariant_traces import (
    A_AGAIN,
    A,
    B,
    Story,
    admitted,
    announced,
    end,
    entered,
    forgotten,
    incarnation,
    opened,
    paused,
    queued,
    repeated,
    restored,
    resulted,
    severed,
    step,
    stopped,
    surveyed,
    went_on,
)

from kvpoll.spec import trace


def healthy(t: float, node: str, is_healthy: bool = True) -> trace.HealthReported:
    return trace.HealthReported(t, node, is_healthy)


def sent(t: float, message: str = "Abort", pair: trace.Pair = A, to: str = "P0") -> trace.Sent:
    return trace.Sent(t, "D0", to, message, incarnation(pair), 0)


def failures(*times: float, cause: str = "transfer_error", prefill: str = "P0") -> list[object]:
    """Requests of D0 that fail as they are admitted."""
    return [
        event
        for t in times
        for event in (admitted(t, prefill=(prefill,)), resulted(t, False, cause))
    ]


def named(t: float, peer: str) -> trace.Marked:
    return trace.Marked(t, "D0", f"failing_peer:{peer}")


UP = [healthy(0, "P0"), healthy(0, "P1"), healthy(0, "D0")]
FIVE = (10, 14, 18, 22, 26)


def asked(t: float, status: int, route: str = "GET /route") -> trace.Answered:
    return trace.Answered(t, "D0", "B0", route, status)


STORIES: dict[str, list[Story]] = {
    "R1": [
        Story("a room is left in a table",
            [surveyed(1, tables=(("rooms", 1), ("kv", 0)))], [("R1", 1, "D0", None)]),
        Story("nothing is left in any table",
            [surveyed(1, tables=(("rooms", 0), ("kv", 0)))], []),
    ],
    "R2": [
        Story("orphans pile up",
            [announced(t, "P0", (t, 0)) for t in range(1, 5)], [("R2", 3, "P0", (3, 0))]),
        Story("an orphan stays too long, though a message moves it on",
            [announced(1, "P0", A), step(2, "P0", A, "PeerFailed", "Announced", "Failed"), end(12)],
            [("R2", 11.0, "P0", A)]),
        Story("orphans are opened, forgotten, or die with their node in time",
            [announced(1, "P0", A), announced(1, "P0", B), opened(2, "P0", before="Announced"),
             forgotten(11, "P0", B), announced(11, "P0", (9, 0)), stopped(12, "P0"), end(50)],
            []),
        Story("a request adopts the room without a change of its poll",
            [step(1, "P0", A, "DestinationRegistered", "Absent", "WaitingForInput"),
             step(2, "P0", A, "RequestOpened", "WaitingForInput", "WaitingForInput"), end(50)],
            []),
        Story("a request of another attempt does not adopt the room",
            [announced(1, "P0", A),
             step(2, "P0", A, "RequestOpened", "Announced", "Announced", meant=incarnation(A_AGAIN)),
             end(12)],
            [("R2", 11.0, "P0", A)]),
        Story("a second announcement of a room has its own time",
            [announced(1, "P0", A), forgotten(9, "P0", A), announced(10, "P0", A), end(19)], []),
    ],
    "R3": [
        Story("a node asks again and again",
            [repeated(t) for t in (1.0, 1.2, 1.4, 1.6, 1.8)], [("R3", 1.6, "D0", None)]),
        Story("as many repeats as allowed, in windows and nodes of their own",
            [repeated(t) for t in (1.1, 1.2, 1.3, 2.1, 2.2, 2.3)] + [repeated(2.3, "D1")], []),
        Story("first tries are no repeats",
            [repeated(1.0, repeat=0) for _ in range(9)], []),
        Story("a storm of messages about one request",
            [sent(t) for t in (1.0, 1.2, 1.4, 1.6, 1.8)], [("R3", 1.6, "D0", A)]),
        Story("as many messages as allowed, for each second, request and peer",
            [sent(1.1), sent(1.2), sent(1.3), sent(1.4, pair=B), sent(1.5, to="P1"), sent(2.0)], []),
        Story("the steps of a pipeline are its work", [sent(1, f"Step {n}") for n in range(9)], []),
        Story("the backlog of a pause is answered at once",
            [paused(1), sent(1), sent(2), went_on(3), *[sent(3)] * 8], []),
        Story("a pause excuses no more than the messages that it has held",
            [paused(1), sent(1), sent(2), went_on(3), *[sent(3)] * 9], [("R3", 3, "D0", A)]),
        Story("a storm that begins late in a long pause",
            [paused(1), *[sent(900)] * 7], [("R3", 900, "D0", A)]),
        Story("a pause excuses nothing later, and nothing between other nodes",
            [paused(1), went_on(3), paused(4, "D1"), *[sent(9)] * 4], [("R3", 9, "D0", A)]),
    ],
    "O1": [
        Story("an idle gauge is not zero",
            [surveyed(1, gauges=(("num_running", 2.0),))], [("O1", 1, "D0", None)]),
        Story("an idle gauge reports zero while a request is in the queue",
            [queued(0, 1), surveyed(1, gauges=(("num_prealloc", 0.0),))], [("O1", 1, "D0", None)]),
        Story("a request is in a queue without gauge",
            [queued(0, 1), surveyed(1)], [("O1", 1, "D0", None)]),
        Story("every request that entered has left",
            [queued(0, 1), queued(0, -1), surveyed(1, gauges=(("num_prealloc", 0.0),))], []),
        Story("a queue of another node, or of a process that has ended",
            [queued(0, 1, "D1"), queued(0, 1), stopped(1, "D0"),
             surveyed(2, gauges=(("num_prealloc", 0.0),))],
            []),
    ],
    "O2": [
        Story("decode fails every request of a healthy prefill",
            [*UP, *failures(*FIVE)], [("O2", 26, "D0", None)]),
        Story("it serves another prefill meanwhile, and names that one",
            [*UP, *failures(10, 14), admitted(15, prefill=("P1",)), resulted(15, True), named(16, "P1"),
             *failures(18, 22, 26)],
            [("O2", 26, "D0", None)]),
        Story("it names the prefill", [*UP, *failures(*FIVE[:4]), named(22, "P0"), *failures(26)], []),
        Story("it names an address", [*UP, *failures(*FIVE[:4]), named(22, "p:8998"), *failures(26)], []),
        Story("it reports unhealthy", [*UP, healthy(9, "D0", False), *failures(*FIVE)], []),
        Story("prefill reports unhealthy", [*UP, healthy(9, "P0", False), *failures(*FIVE)], []),
        Story("one request succeeds",
            [*UP, *failures(10, 14), admitted(15), resulted(15, True), *failures(18, 22, 26, 30)], []),
        Story("too few failures", [*UP, *failures(10, 20, 30, 40)], []),
        Story("one burst of failures", [*UP, *failures(*range(10, 20))], []),
        Story("a partition", [*UP, severed(9, "D0"), *failures(*FIVE)], []),
        Story("a partition that has ended",
            [*UP, severed(1, "D0"), restored(2), *failures(*FIVE)], [("O2", 26, "D0", None)]),
        Story("refusals for a mismatch", [*UP, *failures(*FIVE, cause="layout_mismatch: dtype")], []),
        Story("a client leaves",
            [*UP, *failures(*FIVE[:4]), admitted(26), trace.GivenUp(26, "R", A, "client_left"),
             resulted(26, False, "client_left")],
            []),
        Story("a loop stops, and the engine still reports healthy",
            [healthy(0, "P0"), trace.LoopStopped(1, "P0/tp1", "listener", "bad frame"), end(4)],
            [("O2", 3, "P0", None)]),
        Story("ranks hang in a collective, and the engine reports healthy long afterwards",
            [entered(1, "D0/tp0", 0), entered(1, "D0/tp1", 0, "gather"), healthy(99, "D0")], [("O2", 99, "D0", None)]),
        Story("the bootstrap server has forgotten a rank, which does not register again",
            [healthy(0, "P0"), asked(1, 503), asked(2, 503), end(4)], [("O2", 3, "P0", None)]),
        Story("the server is ready without a rank",
            [asked(1, 200), asked(2, 404)], [("O2", 2, "B0", None)]),
        Story("the decode with the same number stops meanwhile",
            [healthy(0, "P0"), asked(1, 503), stopped(2, "D0"), end(4)], [("O2", 3, "P0", None)]),
        Story("the server that gave the answer stops", [healthy(0, "P0"), asked(1, 503), stopped(2, "B0"), end(4)], []),
        Story("a registration does not revive a stopped loop",
            [healthy(0, "P0"), asked(1, 503), trace.LoopStopped(2, "P0", "listener", "x"), asked(2, 200), end(9)],
            [("O2", 4, "P0", None)]),
        Story("a stuck engine reports unhealthy",
            [healthy(0, "D0"), trace.LoopStopped(1, "D0", "scheduler", "x"), healthy(1, "D0", False), end(9)], []),
        Story("a rank registers again in time, an engine restarts, a server only returns errors",
            [healthy(0, "P0"), asked(1, 503), asked(2, 200, "PUT /route"), asked(5, 500), end(9),
             trace.LoopStopped(10, "P0", "scheduler", "x"), stopped(11, "P0"), healthy(12, "P0"), end(20)],
            []),
    ],
}  # fmt: skip
