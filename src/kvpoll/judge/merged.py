"""The traces that several processes write, as one: while they grow, and all of them in the end.

All clocks are the machine's monotonic one, so the lines are merged by time. Three things only the whole can say are put
right on the way: the process epoch that a peer really had when metadata was addressed to it, one serial for each
message, which its sender and its receiver numbered by channel, and one number for each write, of which every life of
every writer has its own first (S1 would take the second for a repeat of the first, and settle it).
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from kvpoll.judge.trace import Trace
from kvpoll.spec.invariants import Bounds, Watch
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import (
    Addressed,
    Delivered,
    Lost,
    NodeStarted,
    NodeStopped,
    Sent,
    Stream,
    Violated,
    WriteLanded,
    WritePosted,
    WriteSettled,
    decode,
)
from kvpoll.statemachine.ranks.host import engine_of


class Tail:
    """One trace that grows. A line that is not complete yet is left for the next look, or was cut by SIGKILL."""

    def __init__(self, path: Path, origin: float = 0.0) -> None:
        """origin: what is added to every time of this trace."""
        self.path = path
        self._origin = origin
        self._read = 0
        self._last = float("-inf")

    def news(self) -> Iterator[Any]:
        """Events whose lines are complete; the header is passed over. Raises BadInput for a line that is none."""
        if self.path.stat().st_size == self._read:
            return
        with self.path.open("rb") as file:
            file.seek(self._read)
            for line in file:
                if not line.endswith(b"\n"):
                    return
                self._read += len(line)
                if b'"event":' in line:
                    event = decode(line.decode(), str(self.path))
                    self._last = max(self._last, event.t + self._origin)  # two threads of a server write to one trace
                    yield event._replace(t=self._last)


class Whole:
    """What only the whole can say, put right event by event: ``numbered`` as each trace is read, ``right`` in order."""

    def __init__(self) -> None:
        self._lives: dict[str, int] = {}
        self._serials: dict[tuple[str, str, int], int] = {}
        self._writes: dict[tuple[Path, int], int] = {}

    def numbered(self, path: Path, events: Iterable[Any]) -> Iterator[Any]:
        """Events of one life of one process, whose writes get numbers that no other life has used."""
        for event in events:
            if isinstance(event, WritePosted | WriteLanded | WriteSettled):
                number = self._writes.setdefault((path, event.write), len(self._writes) + 1)
                event = event._replace(write=number)
            yield event

    def right(self, event: Any) -> Any:
        """The next event of all."""
        if isinstance(event, NodeStarted):
            self._lives[engine_of(event.node)] = event.epoch
        elif isinstance(event, Addressed):
            return event._replace(current_epoch=self._lives.get(engine_of(event.peer), event.current_epoch))
        elif isinstance(event, Sent | Delivered | Lost):
            ends = (event.node, event.to) if isinstance(event, Sent) else (event.sender, event.node)
            return event._replace(serial=self._serials.setdefault((*ends, event.serial), len(self._serials)))
        return event


def merged(paths: Iterable[Path]) -> Iterator[Any]:
    """The events of traces that are over, in order of time."""
    whole = Whole()
    traces = (whole.numbered(path, Tail(path).news()) for path in paths)
    return map(whole.right, heapq.merge(*traces, key=lambda event: event.t))


class Traces:
    """Finished traces of several processes of one machine, read as one ``Trace``. Raises BadInput where they cannot be.

    name, line: where the latest event stands.
    """

    def __init__(self, traces: Sequence[Trace]) -> None:
        self._traces = traces
        for trace in traces:
            if "origin" not in trace.header:
                raise BadInput(
                    f"{trace.name}:1: has no start time, so it cannot be merged with others; validate it alone"
                )
            if trace.header["clock"] != traces[0].header["clock"]:
                raise BadInput(
                    f"{trace.name}:1: was recorded on another machine, with another clock; validate it alone"
                )
        self.header, self.format = {**traces[0].header, "part": "both"}, "kvpoll"
        self.name, self.line, self.lines = traces[0].name, 1, 0
        self.size = sum(trace.size for trace in traces)

    def read(self) -> int:
        """How many bytes of ``size`` have been read."""
        return sum(trace.read() for trace in self._traces)

    def __iter__(self) -> Iterator[Any]:
        whole, began = Whole(), min(trace.header["origin"] for trace in self._traces)
        places = heapq.merge(*(self._of(trace, whole, began) for trace in self._traces), key=lambda place: place[0].t)
        for event, name, line in places:
            self.name, self.line, self.lines = name, line, self.lines + 1
            yield whole.right(event)

    def _of(self, trace: Trace, whole: Whole, began: float) -> Iterator[tuple[Any, str, int]]:
        """A process that writes nothing more has ended, or has nothing to say: nothing is expected of it."""
        later_s, last = trace.header["origin"] - began, 0.0
        for event in whole.numbered(Path(trace.name), trace):
            last = event.t + later_s
            yield event._replace(t=last), trace.name, trace.line
        yield NodeStopped(last, trace.header["node"], trace.header["epoch"]), trace.name, trace.line


class LiveJudge:
    """The invariants' monitors on traces that grow. Events are judged a while after their time, when those of the other
    processes have come too; ``late`` counts lines that came later still, and were judged as they came.
    """

    def __init__(self, bounds: Bounds) -> None:
        self.stream = Stream()
        self.watch = Watch(self.stream, bounds)
        self.late = self.judged = 0
        self._whole = Whole()
        self._tails: dict[Path, Tail] = {}
        self._waiting: list[tuple[float, int, Any]] = []
        self._order = itertools.count()
        self._now = float("-inf")

    def follow(self, path: Path, origin: float = 0.0) -> None:
        """Read this trace too."""
        self._tails.setdefault(path, Tail(path, origin))

    def add(self, event: Any) -> None:
        """An event that stands in no trace."""
        self.late += event.t < self._now
        heapq.heappush(self._waiting, (max(event.t, self._now), next(self._order), event))

    def look(self, until: float) -> list[Violated]:
        """Read what is new, judge what happened before ``until``, and return what was found by that."""
        known = len(self.watch.violations)
        for tail in self._tails.values():
            for event in self._whole.numbered(tail.path, tail.news()):
                self.add(event)
        while self._waiting and self._waiting[0][0] < until:
            self._now, _, event = heapq.heappop(self._waiting)
            self.watch.advance(self._now)
            self.stream.emit(self._whole.right(event))
            self.judged += 1
        self.watch.advance(until)
        return self.watch.violations[known:]
