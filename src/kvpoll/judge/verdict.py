"""A trace read once from beginning to end, judged by a profile's machines and by the invariants."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvpoll.judge.merged import Traces
from kvpoll.judge.rooms import Finding, RoomJudge
from kvpoll.judge.trace import Trace
from kvpoll.spec.invariants import Watch
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Stream, Violated

ONE_RANK: Final = frozenset({"S2", "S3", "S4", "S8", "S10", "S12", "L5", "L6", "R1", "R2", "R3", "O1", "O2"})
"""Invariants that the events of one rank decide. The others compare ranks, and need the trace of all of them."""

BOTH_SIDES: Final = ONE_RANK | {"S1", "L2"}
"""Those that the events of prefill and decode decide together, without those of a router."""

SEEN: Final[dict[Any, frozenset[str] | None]] = {False: None, True: ONE_RANK, "both": BOTH_SIDES}
"""What can be judged, by the ``part`` of all ranks that a trace says it is."""

UNSEEN: Final[dict[Any, str]] = {
    True: "the trace covers only some ranks: invariants that compare ranks were not checked",
    "both": "there is no router trace: invariants that follow a request from its client were not checked",
}

TICK: Final = 1 << 16
"""Lines between two calls of ``progress``."""


class Broken(NamedTuple):
    """The first violation of an invariant, and the line at which it was found, of this trace."""

    line: int
    violated: Violated
    trace: str


@dataclass
class Verdict:
    """What came of it.

    first: the first event that the profile does not explain, at ``line`` of ``trace``; there are ``unexplained``.
    steps: of room machines, that were judged. broken: by invariant; counts: how often. notes: what the reader should
    know of how the trace was judged.
    """

    profile: str
    lines: int = 0
    steps: int = 0
    line: int = 0
    trace: str = ""
    first: Finding | None = None
    unexplained: int = 0
    broken: dict[str, Broken] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    interrupted: bool = False

    @property
    def holds(self) -> bool:
        """Is everything explained and nothing broken?"""
        return self.first is None and not self.broken


def judge(
    trace: Trace | Traces, protocol: Protocol, profile: Profile,
    progress: Callable[[int, int], None] = lambda done, whole: None, collect: Callable[[Any], None] | None = None,
) -> Verdict:  # fmt: skip
    """Read a trace to its end. Raises BadInput at a line that is no event; an interrupt ends it early.

    collect: receives every event, and each violation that is found, in order.
    """
    verdict, stream = Verdict(profile.name), Stream()
    if collect is not None:
        stream.subscribe_all(collect)
    part = trace.header.get("part", False)
    watch = Watch(stream, protocol.bounds_of(profile), SEEN[part])
    t = 0.0

    def violated(event: Violated) -> None:
        verdict.broken.setdefault(event.invariant, Broken(trace.line, event, trace.name))

    stream.subscribe(Violated, violated)
    judged = RoomJudge(protocol, profile)
    try:
        for event in trace:
            t = event.t
            if t > watch.due:
                watch.advance(t)
            if type(event) is not Violated:  # what a recorded run said of itself is no evidence
                stream.emit(event)
            found = judged(event)
            if found is not None:
                verdict.unexplained += 1
                if verdict.first is None:
                    verdict.first, verdict.line, verdict.trace = found, trace.line, trace.name
            if not trace.lines % TICK:
                progress(trace.read(), trace.size)
        watch.finish(t)
    except KeyboardInterrupt:
        verdict.interrupted = True
        verdict.notes.append(f"interrupted at line {trace.line:,}")
    verdict.lines, verdict.steps, verdict.counts = trace.lines, judged.steps, dict(watch.counts)
    if judged.older:
        verdict.notes.append(f"{judged.older:,} rooms are older than the trace; their steps were not checked")
    if part:
        verdict.notes.append(UNSEEN[part])
    if trace.header.get("spec", profile.digest) != profile.digest:
        verdict.notes.append("the trace was recorded with different state machines, decisions or timeouts")
    return verdict
