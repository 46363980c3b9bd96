"""Small traces, written event by event, for the tests of the figures."""

from __future__ import annotations

from itertools import count, pairwise
from typing import Any

from kvpoll.spec import trace
from kvpoll.spec.vocabulary import Incarnation

QUEUE = "num_prefill_bootstrap_queue_reqs"


class Scribe:
    """Writes a trace by hand, one line a thing that happened, and keeps it in order of time."""

    def __init__(self, room: int = 77, attempt: int = 0) -> None:
        self.room, self.attempt = room, attempt
        self.events: list[Any] = []
        self._serial = count(1)
        self._write = count(1)
        self._poll: dict[str, str] = {}
        self._lease: dict[str, str] = {}

    @property
    def who(self) -> Incarnation:
        return Incarnation(self.room, self.attempt, 0)

    @property
    def pair(self) -> tuple[int, int]:
        return (self.room, self.attempt)

    def add(self, *events: Any) -> None:
        self.events += events

    def step(
        self, t: float, node: str, fact: str, poll: str | None = None, lease: str | None = None
    ) -> None:
        was, held = self._poll.get(node, "Absent"), self._lease.get(node, "Unreserved")
        self._poll[node], self._lease[node] = poll or was, lease or held
        role = "sender" if node.startswith("P") else "receiver"
        self.add(
            trace.Stepped(
                t,
                node,
                role,
                self.who,
                fact,
                self.who,
                None,
                was,
                poll or was,
                held,
                lease or held,
                None,
                (),
            )
        )

    def message(
        self, t: float, node: str, to: str, kind: str, took_s: float = 0.002, lost: bool = False
    ) -> None:
        serial = next(self._serial)
        self.add(trace.Sent(t, node, to, kind, self.who, serial))
        ending = trace.Lost if lost else trace.Delivered
        self.add(ending(t + took_s, to, node, kind, self.who, serial))

    def request(
        self, t: float, node: str, route: str, status: int | str, took_s: float = 0.004
    ) -> None:
        self.add(trace.Requested(t, node, "B0", route, 0))
        self.add(trace.Answered(t + took_s, node, "B0", route, status))

    def write(
        self, t: float, node: str, to: str, chunk: int, last: bool = False, ok: bool = True
    ) -> None:
        write, took_s = next(self._write), 0.02
        pages = (4 * chunk, 4 * chunk + 1)
        self.add(
            trace.WritePosted(
                t, node, write, self.who, to, chunk, last, pages, pages, 0 if last else None
            ),
            trace.WriteLanded(t + took_s, to, write, self.who, pages),
            trace.WriteSettled(t + took_s + 0.001, node, write, ok),
        )

    def done(self) -> list[Any]:
        return sorted(self.events, key=lambda event: event.t)


def happy(
    prefill: tuple[str, ...] = ("P0",), decode: tuple[str, ...] = ("D0",), setup: bool = True
) -> Scribe:
    """One request from admission to retirement, with nothing going wrong."""
    s = Scribe()
    nodes = (*prefill, *decode)
    s.add(*(trace.NodeStarted(0.0, node, 0) for node in ("R", "B0", *nodes)))
    if setup:
        for place, rank in enumerate(prefill):
            s.request(0.02 + place * 0.001, rank, "PUT /route", 200)
    s.add(trace.Admitted(0.100, "R", "req-1", s.pair, prefill, decode))
    for rank in prefill:
        s.step(0.104, rank, "RequestOpened", "Bootstrapping")
        s.add(trace.Queued(0.104, rank, "req-1", "", QUEUE))
    for place, rank in enumerate(decode):
        skew = place * 0.0006
        s.step(0.105 + skew, rank, "RequestOpened", "Bootstrapping")
        s.request(0.106 + skew, rank, "GET /route", 200)
        s.step(0.110 + skew, rank, "RouteResolved", "WaitingForInput")
        s.step(0.114 + skew, rank, "PagesReserved", lease="Reserved")
        s.add(trace.Reserved(0.114 + skew, rank, "kv", s.who, (0, 1, 4, 5)))
        s.step(0.116 + skew, rank, "MetadataSent", lease="Exposed")
        for peer in prefill:
            s.message(0.116 + skew, rank, peer, "Metadata")
    for place, rank in enumerate(prefill):
        skew = place * 0.05
        s.step(0.120, rank, "DestinationRegistered", "WaitingForInput", "Reserved")
        s.add(
            trace.Queued(0.122, rank, "req-1", QUEUE, ""),
            trace.Decided(0.122, rank, "pp", "req-1", "admit"),
        )
        s.add(trace.CollectiveEntered(0.121, rank, "P0", 1, "min", 1, 4))
        for chunk, begin in ((0, 0.25), (1, 0.40)):
            t = begin + skew
            s.add(trace.Computed(t, rank, s.who, chunk, ()))
            s.step(t, rank, "WritePosted", "Transferring", "Exposed")
            for peer in decode:
                s.write(t, rank, peer, chunk, last=chunk == 1)
        s.step(0.421 + skew, rank, "WriteCompleted", "Success", "Released")
        for peer in decode:
            s.message(0.422 + skew, rank, peer, "Status: Success")
        s.step(0.430 + skew, rank, "Cleared", "Retired")
    end = 0.44 + 0.05 * (len(prefill) - 1)
    for rank in decode:
        s.step(end - 0.01, rank, "StatusReceived", "Success", "Settled")
        s.add(trace.Committed(end, rank, s.who, prefill, None, s.pair))
        s.step(end + 0.001, rank, "Cleared", "Retired")
    s.add(trace.Resulted(end + 0.02, "R", "req-1", s.pair, True, None, 0.36))
    return s


STAGES = tuple(f"P0/pp{stage}" for stage in range(4))


def aborted_pipeline() -> Scribe:
    """PP=4: the client aborts while everybody waits for decode, which was slow to find its way."""
    s = Scribe()
    s.add(trace.Admitted(1.0, "R", "req-1", s.pair, STAGES, ("D0",)))
    for place, stage in enumerate(STAGES):
        s.step(1.004 + place * 0.001, stage, "RequestOpened", "Bootstrapping")
        s.add(trace.Queued(1.004 + place * 0.001, stage, "req-1", "", QUEUE))
    s.step(1.005, "D0", "RequestOpened", "Bootstrapping")
    s.request(1.006, "D0", "GET /route", 404)
    s.request(1.206, "D0", "GET /route", 200)
    s.step(1.212, "D0", "RouteResolved", "WaitingForInput", "Reserved")
    s.add(
        trace.FaultBegan(1.3, "P0/pp2", "f1", "delay", ()),
        trace.FaultEnded(1.9, "P0/pp2", "f1", "delay"),
    )
    s.add(trace.FaultBegan(1.35, "R", "f2", "client_abort", ()))
    s.add(trace.FaultEnded(1.35, "R", "f2", "client_abort"))
    s.message(1.352, "R", "P0/pp0", "Abort")
    s.message(1.352, "R", "D0", "Abort")
    s.step(1.354, "P0/pp0", "AbortRequested", "Failed", "Released")
    s.step(1.354, "D0", "AbortRequested", "Failed", "Draining")
    return s


def stuck_pipeline() -> Scribe:
    """Stages 2 and 3 never hear of the abort and keep the request for ever (sglang#26912)."""
    s = aborted_pipeline()
    s.message(1.360, "P0/pp0", "P0/pp1", "Decision")
    s.step(1.362, "P0/pp1", "DecisionReceived", "Failed", "Released")
    s.add(*(trace.Decided(1.362, stage, "pp", "req-1", "drop") for stage in STAGES[:2]))
    s.message(1.364, "P0/pp1", "P0/pp2", "Decision", 0.3, lost=True)
    for stage in STAGES[:2]:
        s.add(trace.Queued(1.37, stage, "req-1", QUEUE, ""))
        s.step(1.371, stage, "Cleared", "Retired")
    s.message(1.37, "D0", "P0/pp0", "Abort")
    s.step(31.37, "D0", "DeadlineReached", lease="Quarantined")
    s.add(trace.Resulted(1.38, "R", "req-1", s.pair, False, "aborted by client", None))
    for beat in range(298):
        s.add(
            *(
                trace.CollectiveEntered(2.0 + beat, stage, "pp", beat, "min", 1, 4)
                for stage in STAGES
            )
        )
    s.add(
        trace.Violated(
            61.4, "P0/pp2", "L2", s.pair, "pp0 failed at 1.354 s, this stage still waits"
        )
    )
    s.add(trace.Healed(120.0, "R"))
    text = "1 request is left in num_prefill_bootstrap_queue_reqs, which must be 0 with no traffic"
    s.add(*(trace.Violated(301.4, stage, "R1", s.pair, text) for stage in STAGES[2:]))
    s.add(trace.Violated(301.4, "P0/pp3", "O1", None, "the gauge says 1, the model counts 0"))
    return s


def mended_pipeline() -> Scribe:
    """The same with a decision that names the request and is sent again until it is heard."""
    s = aborted_pipeline()
    for before, stage in pairwise(STAGES):
        t = 1.36 + 0.2 * STAGES.index(before)
        s.message(t, before, stage, "Decision", 0.2)
        s.step(t + 0.2, stage, "DecisionReceived", "Failed", "Released")
    for place, stage in enumerate(STAGES):
        t = 1.37 + 0.2 * place
        s.add(
            trace.Decided(t, stage, "pp", "req-1", "drop"),
            trace.Queued(t, stage, "req-1", QUEUE, ""),
        )
        s.step(t + 0.01, stage, "Cleared", "Retired")
    s.message(1.37, "D0", "P0/pp0", "Abort")
    s.message(1.39, "P0/pp0", "D0", "AbortAcknowledged")
    s.step(1.392, "D0", "PeerDrained", lease="Released")
    s.step(1.393, "D0", "Cleared", "Retired")
    s.add(trace.Resulted(1.38, "R", "req-1", s.pair, False, "aborted by client", None))
    return s


def late_write() -> Scribe:
    """Prefill dies after posting; decode gives its pages to room 78, and the write lands there
    (S1).
    """
    s = happy(setup=False)
    s.events = [
        event for event in s.events if event.t <= 0.26 and not isinstance(event, trace.WriteLanded)
    ]
    other = Incarnation(78, 0, 0)
    s.add(
        trace.NodeStopped(0.262, "P0", 0),
        trace.FaultBegan(0.262, "P0", "f1", "crash", ("D0",)),
        trace.FaultEnded(0.9, "P0", "f1", "crash"),
        trace.NodeStarted(0.9, "P0", 1),
        trace.LoopStopped(0.95, "D0", "listener", "KeyError: 77"),
        trace.WritePosted(0.3, "P1", 99, other, "D0", 0, True, (8, 9), (4, 5), None),
        trace.WriteLanded(0.31, "D0", 99, other, (4, 5)),
        trace.WriteSettled(0.312, "P1", 99, True),
    )
    s.step(0.8, "D0", "PeerDied", "Failed", "Released")
    s.step(0.8, "D0", "Cleared", "Retired")
    s.add(trace.Released(0.8, "D0", "kv", s.who, (0, 1, 4, 5), 8))
    s.add(
        trace.Violated(
            0.31, "D0", "S1", (77, 0), "pages 4 and 5 of room 77 were written by room 78"
        )
    )
    return s
