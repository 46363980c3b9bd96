"""The explorer's host for the pull protocol. It has a clock, since a lease depends on time.

The clock counts whole seconds, as one more entry of ``Members``. A delay of a second or more is a
timer. A shorter one takes no time, and ends in any order with everything else.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from kvpoll.sim.explorer.host import Host
from kvpoll.sim.explorer.process import Process, Write
from kvpoll.sim.simulator.call_names import name_of
from kvpoll.sim.simulator.engines import Engine
from kvpoll.sim.simulator.mechanisms.pull_engines import HolderEngine, ReaderEngine
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext
from kvpoll.sim.simulator.mechanisms.transport import Copied, paste
from kvpoll.spec.trace import WriteLanded, WriteSettled
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Writer
from kvpoll.statemachine.ranks.messages import Destination

CLOCK: Final = "clock"
"""The name of the entry of ``Members`` whose epoch holds the elapsed seconds."""


class PullProcess(Process):
    """A process with timers and reads.

    due: (when, call), earliest first.
    reads: (reader, source pages) of each read, by its number.
    """

    def forget(self) -> None:
        super().forget()
        self.due: list[tuple[float, Callable[[], None]]] = []
        self.reads: dict[int, tuple[Writer, tuple[int, ...]]] = {}

    def normalize(self) -> None:
        super().normalize()
        self.due.sort(key=lambda each: (each[0], name_of(each[1])))


class PullHost(Host):
    """The host, and the transport of the readers."""

    PROCESS = PullProcess
    process: PullProcess

    def after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        if delay_s < 1:
            super().after(delay_s, function, *arguments)
        else:
            due_s = self.now + math.ceil(round(delay_s, 3))
            self.process.due.append((due_s, partial(function, *arguments)))

    def post(
        self,
        rank: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        pages: Sequence[int],
        last: bool,
        aux: Any = None,
    ) -> None:
        """Start a read."""
        source_pages = tuple(pages)
        read = Write(
            source=rank.node,
            own=own,
            destination=destination,
            chunk=chunk,
            first=first,
            pages=tuple(destination.pages),
            last=last,
        )
        number = self.start_transfer(destination.node, read, source_pages)
        self.process.reads[number] = (rank, source_pages)


class CalmStage(MechanismContext):
    """The profile's decisions, without active faults: in the explorer, faults are moves."""

    SHARED = True

    def active(self, kind: str, node: str) -> Iterator[Any]:
        return iter(())


class Unwatched(Engine):
    """An engine without registration and heartbeats, on which no read depends."""

    def ready(self) -> None:
        """No-op."""


class ExploredHolder(Unwatched, HolderEngine):
    """A prefill server."""


class ExploredReader(Unwatched, ReaderEngine):
    """A decode server."""


# -- what can happen to such a process, as in ``acts.py``


def wake(process: PullProcess, index: int) -> None:
    """Fire a timer."""
    _, call = process.due.pop(index)
    call()


def fail_read(process: PullProcess, number: int) -> None:
    """Report a read as failed. A later move settles it."""
    read = process.writes[number]._replace(state="over")
    process.writes[number] = read
    reader, _ = process.reads[number]
    reader.write_ended(read.own, "failed")


def end_read(process: PullProcess, number: int, copied: Copied | None) -> None:
    """Complete a read with the data that it has copied. Without any, settle a failed one."""
    read = process.writes[number]
    host = process.body.host
    target = read.destination
    reader, _ = process.reads[number]
    drop_read(process, number)
    if copied is not None:
        memory = process.body.workers[target.node].kv
        paste(memory, read.source, read.chunk, read.pages, copied)
        memory.place_row(target.row, target.incarnation.pair, read.source)
        host.emit(WriteLanded(host.now, target.node, number, target.incarnation, read.pages))
    host.emit(WriteSettled(host.now, read.source, number, copied is not None))
    reader.write_ended(read.own, "settled" if copied is None else "completed")


def drop_read(process: PullProcess, number: int) -> None:
    """Remove a read without reporting it. If its holder has died, the reader learns that at its
    next heartbeat.
    """
    del process.writes[number]
    del process.reads[number]
