"""Merges the traces of several processes on one machine, while they are being written or
afterwards.

All processes use the machine's monotonic clock, so events are merged by time. Three fields that no
single process can know are corrected on the way: the actual epoch of the peer that metadata was
addressed to; the serial of a message, which processes count per channel; and the number of a write,
which each process instance counts from its own start (S1 would take two writes with the same number
for one, and settle it).
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from kvpoll.judge.trace import Trace
from kvpoll.spec import file_limits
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
    """Follows a growing trace file. An incomplete last line is left for the next read; SIGKILL may
    have cut it.
    """

    def __init__(self, path: Path, origin: float = 0.0) -> None:
        """origin: seconds to add to every time in this trace."""
        self.path = path
        self._origin = origin
        self._read = 0
        self._last = float("-inf")

    def news(self) -> Iterator[Any]:
        """The events appended since the last call, without the header. Raises BadInput for an
        invalid line.
        """
        if self.path.stat().st_size == self._read:
            return
        with self.path.open("rb") as file:
            file.seek(self._read)
            for line in file_limits.TRACE_LINE.lines(file, self.path):
                if not line.endswith(b"\n"):
                    return
                self._read += len(line)
                if b'"event":' in line:
                    event = decode(line.decode(), str(self.path))
                    # two threads of a server write to one trace
                    self._last = max(self._last, event.t + self._origin)
                    yield event._replace(t=self._last)


class Whole:
    """Corrects the fields that need all traces: apply ``numbered`` to each trace, then ``right`` in
    time order.
    """

    def __init__(self) -> None:
        self._lives: dict[str, int] = {}
        self._serials: dict[tuple[str, str, int], int] = {}
        self._writes: dict[tuple[Path, int], int] = {}

    def numbered(self, path: Path, events: Iterable[Any]) -> Iterator[Any]:
        """The events of one process instance, with write numbers that are unique across
        all traces.
        """
        for event in events:
            if isinstance(event, WritePosted | WriteLanded | WriteSettled):
                number = self._writes.setdefault((path, event.write), len(self._writes) + 1)
                event = event._replace(write=number)
            yield event

    def right(self, event: Any) -> Any:
        """The next event of the merged trace, with its peer epoch or message serial corrected."""
        if isinstance(event, NodeStarted):
            self._lives[engine_of(event.node)] = event.epoch
        elif isinstance(event, Addressed):
            return event._replace(
                current_epoch=self._lives.get(engine_of(event.peer), event.current_epoch)
            )
        elif isinstance(event, Sent | Delivered | Lost):
            ends = (event.node, event.to) if isinstance(event, Sent) else (event.sender, event.node)
            return event._replace(
                serial=self._serials.setdefault((*ends, event.serial), len(self._serials))
            )
        return event


def merged(paths: Iterable[Path]) -> Iterator[Any]:
    """The events of finished traces, in time order."""
    whole = Whole()
    traces = (whole.numbered(path, Tail(path).news()) for path in paths)
    return map(whole.right, heapq.merge(*traces, key=lambda event: event.t))


class Traces:
    """Finished traces of several processes on one machine, merged by time and read like one
    ``Trace``.

    traces: the open traces. Event times are in seconds since the earliest one began. ``name`` and
    ``line`` give the position of the latest event. Raises BadInput if a trace has no start time or
    was recorded with another clock.
    """

    def __init__(self, traces: Sequence[Trace]) -> None:
        self._traces = traces
        for trace in traces:
            if "origin" not in trace.header:
                raise BadInput(
                    f"{trace.name}:1: has no start time, so it cannot be merged with others; "
                    "validate it alone"
                )
            if trace.header["clock"] != traces[0].header["clock"]:
                raise BadInput(
                    f"{trace.name}:1: was recorded on another machine, with another clock; "
                    "validate it alone"
                )
        self.header, self.format = {**traces[0].header, "part": "both"}, "kvpoll"
        self.name, self.line, self.lines = traces[0].name, 1, 0
        self.size = sum(trace.size for trace in traces)

    def read(self) -> int:
        """How many bytes of ``size`` have been read."""
        return sum(trace.read() for trace in self._traces)

    def __iter__(self) -> Iterator[Any]:
        whole, began = Whole(), min(trace.header["origin"] for trace in self._traces)
        places = heapq.merge(
            *(self._of(trace, whole, began) for trace in self._traces), key=lambda place: place[0].t
        )
        for event, name, line in places:
            self.name, self.line, self.lines = name, line, self.lines + 1
            yield whole.right(event)

    def _of(self, trace: Trace, whole: Whole, began: float) -> Iterator[tuple[Any, str, int]]:
        """The events of one trace with their positions, and a final NodeStopped so that nothing
        more is expected.
        """
        later_s, last = trace.header["origin"] - began, 0.0
        for event in whole.numbered(Path(trace.name), trace):
            last = event.t + later_s
            yield event._replace(t=last), trace.name, trace.line
        yield NodeStopped(last, trace.header["node"], trace.header["epoch"]), trace.name, trace.line


class LiveJudge:
    """Checks the invariants on traces that are still being written.

    Events are checked after a delay, so that those of the other processes have arrived. ``late``
    counts the events that missed that delay and were checked on arrival; ``judged`` counts all
    checked events.
    """

    def __init__(self, bounds: Bounds) -> None:
        self.stream = Stream()
        self.watch = Watch(self.stream, bounds._replace(is_real=True))
        self.late = self.judged = 0
        self._whole = Whole()
        self._tails: dict[Path, Tail] = {}
        self._waiting: list[tuple[float, int, Any]] = []
        self._order = itertools.count()
        self._now = float("-inf")

    def follow(self, path: Path, origin: float = 0.0) -> None:
        """Add a trace file. origin: seconds to add to its times."""
        self._tails.setdefault(path, Tail(path, origin))

    def add(self, event: Any) -> None:
        """Queue an event for checking. It need not come from a trace file."""
        self.late += event.t < self._now
        heapq.heappush(self._waiting, (max(event.t, self._now), next(self._order), event))

    def look(self, until: float) -> list[Violated]:
        """Read new lines, check the events before the time ``until``, and return the new
        violations.
        """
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
