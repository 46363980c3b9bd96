"""Merges the traces of several processes on one machine, as they are written or afterwards.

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
from typing import Any, NamedTuple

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
    engine_of,
)


class Tail:
    """Follows a growing trace file.

    An incomplete last line is left for the next read; SIGKILL may have cut it.
    """

    def __init__(self, path: Path, origin: float = 0.0) -> None:
        """``origin`` is added to every time in the trace, in seconds."""
        self.path = path
        self._origin = origin
        self._offset = 0
        self._last_t = float("-inf")

    def new_events(self) -> Iterator[Any]:
        """Yield the events that were appended since the last call. Raises BadInput."""
        if self.path.stat().st_size == self._offset:
            return
        with self.path.open("rb") as file:
            file.seek(self._offset)
            for line in file_limits.TRACE_LINE.lines(file, self.path):
                if not line.endswith(b"\n"):
                    return
                self._offset += len(line)
                if b'"event":' not in line:  # The header.
                    continue
                event = decode(line.decode(), str(self.path))
                # Two threads of a server write to one trace, so its times can step back.
                self._last_t = max(self._last_t, event.t + self._origin)
                yield event._replace(t=self._last_t)


class Corrector:
    """Corrects the fields that need all traces.

    Pass each trace through ``renumber_writes``, and then every event through ``correct``, in time
    order.
    """

    def __init__(self) -> None:
        self._epochs: dict[str, int] = {}
        self._serials: dict[tuple[str, str, int], int] = {}
        self._writes: dict[tuple[Path, int], int] = {}

    def renumber_writes(self, path: Path, events: Iterable[Any]) -> Iterator[Any]:
        """Yield the events of one process instance, with write numbers that no other trace has."""
        for event in events:
            if isinstance(event, WritePosted | WriteLanded | WriteSettled):
                number = self._writes.setdefault((path, event.write), len(self._writes) + 1)
                event = event._replace(write=number)
            yield event

    def correct(self, event: Any) -> Any:
        """Return the next event of the merged trace, with its peer epoch or serial corrected."""
        if isinstance(event, NodeStarted):
            self._epochs[engine_of(event.node)] = event.epoch
        elif isinstance(event, Addressed):
            epoch = self._epochs.get(engine_of(event.peer), event.current_epoch)
            return event._replace(current_epoch=epoch)
        elif isinstance(event, Sent):
            return event._replace(serial=self._serial(event.node, event.to, event.serial))
        elif isinstance(event, Delivered | Lost):
            return event._replace(serial=self._serial(event.sender, event.node, event.serial))
        return event

    def _serial(self, sender: str, receiver: str, serial_in_channel: int) -> int:
        return self._serials.setdefault((sender, receiver, serial_in_channel), len(self._serials))


def merged(paths: Iterable[Path]) -> Iterator[Any]:
    """The events of finished traces, in time order."""
    corrector = Corrector()
    traces = (corrector.renumber_writes(path, Tail(path).new_events()) for path in paths)
    return map(corrector.correct, heapq.merge(*traces, key=lambda event: event.t))


class _Located(NamedTuple):
    """An event, with the name of its trace and its line there."""

    event: Any
    name: str
    line: int


class Traces:
    """Finished traces of several processes on one machine, merged and read like a ``Trace``.

    Event times are in seconds since the earliest trace began. ``name`` and ``line`` give the
    position of the latest event. Raises BadInput if a trace has no start time, or was recorded with
    another clock.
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
        self.header = {**traces[0].header, "part": "both"}
        self.format = "kvpoll"
        self.is_cut = False  # Only the simulator promises an end mark, and it writes one trace.
        self.name = traces[0].name
        self.line = 1
        self.lines = 0
        self.size = sum(trace.size for trace in traces)

    def read(self) -> int:
        """How many bytes of ``size`` have been read."""
        return sum(trace.read() for trace in self._traces)

    def __iter__(self) -> Iterator[Any]:
        corrector = Corrector()
        origin = min(trace.header["origin"] for trace in self._traces)
        streams = [self._located_events(trace, corrector, origin) for trace in self._traces]
        for located in heapq.merge(*streams, key=lambda located: located.event.t):
            self.name = located.name
            self.line = located.line
            self.lines += 1
            yield corrector.correct(located.event)

    def _located_events(
        self, trace: Trace, corrector: Corrector, origin: float
    ) -> Iterator[_Located]:
        """Yield a trace's events, and a final NodeStopped so that nothing more is expected."""
        offset_s = trace.header["origin"] - origin
        t = 0.0
        for event in corrector.renumber_writes(Path(trace.name), trace):
            t = event.t + offset_s
            yield _Located(event._replace(t=t), trace.name, trace.line)
        stopped = NodeStopped(t, trace.header["node"], trace.header["epoch"])
        yield _Located(stopped, trace.name, trace.line)


class LiveJudge:
    """Checks the invariants on traces that are still being written.

    Events are checked after a delay, so that those of the other processes have arrived. ``late``
    counts the events that missed that delay and were checked on arrival; ``judged`` counts all
    checked events.
    """

    def __init__(self, bounds: Bounds) -> None:
        self.stream = Stream()
        self.watch = Watch(self.stream, bounds._replace(is_real=True))
        self.late = 0
        self.judged = 0
        self._corrector = Corrector()
        self._tails: dict[Path, Tail] = {}
        self._waiting: list[tuple[float, int, Any]] = []
        self._order = itertools.count()
        self._now = float("-inf")

    def follow(self, path: Path, origin: float = 0.0) -> None:
        """Add a trace file. ``origin`` is added to its times, in seconds."""
        self._tails.setdefault(path, Tail(path, origin))

    def add(self, event: Any) -> None:
        """Queue an event for checking. It need not come from a trace file."""
        if event.t < self._now:
            self.late += 1
        heapq.heappush(self._waiting, (max(event.t, self._now), next(self._order), event))

    def look(self, until: float) -> list[Violated]:
        """Read the new lines, check the events before ``until``, and return the new violations."""
        known = len(self.watch.violations)
        for tail in self._tails.values():
            for event in self._corrector.renumber_writes(tail.path, tail.new_events()):
                self.add(event)
        while self._waiting and self._waiting[0][0] < until:
            self._now, _, event = heapq.heappop(self._waiting)
            self.watch.advance(self._now)
            self.stream.emit(self._corrector.correct(event))
            self.judged += 1
        self.watch.advance(until)
        return self.watch.violations[known:]
