"""The driver for a user's own engine.

Such an engine serves requests as coroutines, and has one rank on each side.
"""

from __future__ import annotations

import asyncio
import threading
from abc import abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, Protocol

from kvpoll.fuzzing.case import COMMANDS, SIDES, Case, Engine, Node, Route, Topology
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.spec import trace


class Server(Protocol):
    """One engine of an ``OwnEngine``. An exception in one of its coroutines is a finding."""

    async def run(self) -> None:
        """The scheduler's loop."""

    async def generate(self, job: Job) -> str | None:
        """Serve one leg of a request, and return why it has failed, or None.

        An abort cancels this.
        """

    def held(self) -> dict[str, int]:
        """Return the size of each pool and table that must be empty when no request is left.

        This must not block.
        """


class OwnEngine(EngineCluster):
    """The driver for an engine of your own, with one rank on each side.

    Derive from it and define ``create``, then give the class to ``fuzz``. Threads, clocks, sockets
    and ZeroMQ are virtual, and NIXL and Mooncake are stand-ins. You may set these class attributes:

    * libraries: further stand-ins, as for ``Connector``. Import the code that uses them in
      ``prepare``.
    * is_prefill_first: decode gets a request when prefill has answered it; by default both get it
      at once.
    * options: groups of option names. A case picks at most one name of each group, and lists them
      in ``case.setup.options``.
    """

    targets: ClassVar[tuple[str, ...]] = SIDES
    routes: ClassVar[tuple[Route, ...]] = ("decode_lost",)
    faults = tuple(
        kind for kind in EngineCluster.faults if kind not in (*COMMANDS, "busy", "late_start")
    )

    def __init__(self, case: Case, processes: Any) -> None:
        super().__init__(case, processes)
        self._ranks: dict[tuple[str, int], _Rank] = {}

    @abstractmethod
    def create(self, node: Node) -> Server:
        """Start the engine of ``node.side``, in its process. It is started again after a crash.

        Give it ``case.setup.pages(node.side)`` pages and timeouts of ``case.timeout_s``. Register
        its pool with ``memory.watch``, and call ``memory.attend`` in the place of its model.
        """

    @classmethod
    def accepts(cls, topology: Topology) -> bool:
        return topology.prefill == topology.decode == Engine() and topology.second is None

    def start(self, node: Node) -> Callable[[], None]:
        rank = _Rank(self, node, self.create(node))
        self._ranks[node.side, node.engine] = rank
        return lambda: asyncio.run(rank.run())

    def submit(self, side: str, job: Job) -> None:
        rank = self._ranks[side, job.engine(side)]
        rank.inbox.append(partial(rank.begin, job))

    def abort(self, side: str, job: Job) -> None:
        if rank := self._ranks.get((side, job.engine(side))):
            rank.inbox.append(partial(rank.cancel, job))

    def command(self, side: str, kind: str, begins: bool) -> None:
        """No-op: the cases of an ``OwnEngine`` contain no engine commands."""

    def forget(self, side: str) -> None:
        super().forget(side)
        self._ranks.pop((side, 0), None)

    def held(self) -> dict[str, dict[str, int]]:
        return {rank.node.name: rank.server.held() for rank in self._ranks.values()}


class _Rank:
    """Takes the place of a server's HTTP front end.

    * inbox: what the router has sent. It is outside the process, so a thread here hands it over.
    * legs: the running requests.
    """

    def __init__(self, cluster: OwnEngine, node: Node, server: Server) -> None:
        self._cluster = cluster
        self.node = node
        self.server = server
        self.inbox: deque[Callable[[], object]] = deque()
        self.legs: dict[Job, asyncio.Task[str | None]] = {}

    async def run(self) -> None:
        self._loop = asyncio.get_running_loop()
        # An exception in a request ends the whole loop through this, and so becomes a finding.
        self._crash = self._loop.create_future()
        threading.Thread(target=self._receive).start()
        await asyncio.gather(self.server.run(), self._crash)

    def _receive(self) -> None:
        while True:
            self._cluster.await_turn(lambda: self.inbox)
            while self.inbox:
                self._loop.call_soon_threadsafe(self.inbox.popleft())

    def begin(self, job: Job) -> None:
        self._cluster.step(self.node.name, job, "RequestOpened", "Absent", "Bootstrapping")
        self.legs[job] = asyncio.create_task(self.server.generate(job))
        self.legs[job].add_done_callback(partial(self._end, job))

    def cancel(self, job: Job) -> None:
        if job in self.legs:
            self.legs[job].cancel()

    def _end(self, job: Job, leg: asyncio.Task[str | None]) -> None:
        del self.legs[job]
        if not leg.cancelled() and (error := leg.exception()):
            if not self._crash.done():
                self._crash.set_exception(error)
            return
        cause = "aborted" if leg.cancelled() else leg.result()
        poll = "Failed" if cause else "Success"
        self._cluster.step(self.node.name, job, "Answered", "Bootstrapping", poll, cause)
        self._cluster.emit(trace.Released, self.node.name, "kv", job.incarnation, (), 0)
        self._cluster.ended.append((self.node.side, job, cause))
