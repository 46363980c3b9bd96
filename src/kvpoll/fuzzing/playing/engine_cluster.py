"""What the drivers of all engines share: virtual processes, their turns, memory and transfers.

A *turn* gives each scheduler that has work one step. Between its steps a scheduler waits in
``await_turn``, so the player can abort a request or begin a fault at any step.
"""

from __future__ import annotations

import os
import tempfile
from abc import abstractmethod
from collections.abc import Callable
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.fuzzing.case import (
    CALL_FAULTS,
    COMMANDS,
    LIBRARY_FAULTS,
    START_FAULTS,
    Case,
    Node,
    Request,
    Setup,
    Topology,
)
from kvpoll.fuzzing.checks import logs, stalls, tags
from kvpoll.fuzzing.checks.calls import Calls
from kvpoll.fuzzing.checks.evidence import Sent
from kvpoll.fuzzing.checks.hits import Promise
from kvpoll.fuzzing.checks.memory import Memory
from kvpoll.fuzzing.checks.unread import Unread
from kvpoll.fuzzing.given import merged
from kvpoll.fuzzing.guidance.scope import Scope, scope_of
from kvpoll.fuzzing.libraries.fabric import Fabric
from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.fuzzing.virtual.kernel import Kernel, Signal, current, rest
from kvpoll.fuzzing.virtual.shared_tables import SharedTables
from kvpoll.spec.invariants.catalogue import Observer, observed_by

RANK_GAP_S: Final = 0.0005
"""The time between the steps of two ranks in one turn.

It keeps their timeouts from expiring together.
"""

BUSY_STEP_S: Final = 1.2
"""The time between the steps of a busy engine.

A long answer then holds its pages while others wait for them.
"""

MISSED_TURN_CHANCE: Final = 0.1
"""In a case with an interleaving, the chance that a rank with work misses a turn."""

RunUntil = Callable[[Callable[[], bool], float], None]
"""Lets the engines run until a condition holds, for at most so many seconds."""


class _Waiting(NamedTuple):
    """A scheduler that waits for its turn."""

    has_work: Callable[[], object]
    signal: Signal


class EngineCluster(Cluster):
    """The base of drivers that run an engine's real schedulers, allocators and connectors.

    Each rank is a virtual process. ``start`` returns the rank's loop, which calls ``await_turn``
    before each step. A *turn* gives one step to each scheduler that has work.

    The cluster is started once for many cases, so ``start`` may read only the ``deployment`` of its
    case.

    * warm_up: cases that run before any fork, so that lazy imports and caches are shared.
    * batch: how many random cases share one start of a cluster with two ranks.
    * has_limits: the driver sets ``token_limit``, so a pool may be smaller than a request.
    * traced: the modules and packages whose branches are counted, besides the driver's own.
    """

    invariants: ClassVar[tuple[str, ...]] = observed_by(Observer.FUZZED_ENGINES)
    faults: ClassVar[tuple[str, ...]] = (
        *Cluster.faults,
        "starve",
        "busy",
        *COMMANDS,
        *LIBRARY_FAULTS,
        *START_FAULTS,
        *CALL_FAULTS,
    )
    warm_up: ClassVar[tuple[Case, ...]] = (Case(steps=(Request(),)),)
    batch: ClassVar[int] = 12
    has_limits: ClassVar[bool] = False
    traced: ClassVar[tuple[str, ...]] = ()
    has_loaded = False

    def __init__(self, case: Case, processes: Any) -> None:
        super().__init__(case, processes)
        self.kernel: Kernel = processes
        self.memory = Memory(self)
        self.fabric = Fabric(self.kernel, self.memory)
        self.evidence.hit_calls = self.fabric.hit_calls
        self.evidence.made_calls = self.fabric.made_calls
        self.folder = tempfile.mkdtemp()
        self.calls = Calls(self)
        self.tables = SharedTables()
        self.unread = Unread(self, self.calls)
        # The ranks that the fault "busy" slows down, and when each may step again.
        self.busy: dict[str, float] = {}
        self._waiting: dict[str, _Waiting] = {}
        self._stalls = stalls.Stalls(self, self.kernel)
        logs.watch(self)

    @classmethod
    def accepts_setup(cls, topology: Topology, setup: Setup) -> bool:
        return True

    @classmethod
    def traced_files(cls) -> Scope:
        """The files whose branches guide a search, after ``prepare``."""
        return scope_of([cls], cls.traced)

    def make(self, node: Node) -> Any:
        # kvpoll keeps a host's epochs there, and each process counts as a host of its own.
        os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp(dir=self.folder)
        return self.start(node)

    @abstractmethod
    def start(self, node: Node) -> Callable[[], Any] | None:
        """Start a node, in its process's main thread.

        Returns the loop that this thread then runs, if it has one.
        """

    @abstractmethod
    def command(self, side: str, kind: str, begins: bool) -> None:
        """Begin or end one of ``COMMANDS`` on the first engine of a side, which is up."""

    def reset(self, side: str, preempts: bool) -> None:
        """Perform a ``Reset`` on the first engine of a side, which is up.

        Only a driver with a cache gets one.
        """

    def promises(self) -> list[Promise]:
        """What its caches must store and load when the engines are idle."""
        return []

    def body(self, job: Job) -> dict[str, Any]:
        """Return a request's fields besides its prompt and length: the user's, and its step's."""
        body = merged(self.case.given.body(), *(self.fields[name] for name in job.request.fields))
        if "stop_token" in job.request.fields:
            body["stop_token_ids"] = [tags.answer(job)]
        if salt := tags.salt(job):
            body["cache_salt"] = salt
        return body

    def as_sent(self, job: Job) -> Sent:
        """Return a request as its client has sent it."""
        return Sent(
            room=job.room,
            prompt=tags.prompt(job),
            answer=job.request.answer,
            fields=self.body(job),
            is_local=job.request.route == "local",
        )

    @abstractmethod
    def held(self) -> dict[str, dict[str, int]]:
        """Return the size of each pool, queue and table, by rank.

        List only those that must be empty when no request is left.
        """

    def survey_caches(self, run: RunUntil) -> None:
        """Report what the host caches cannot evict. This ends a case, so it may empty them."""

    def name_message(self, frames: tuple[bytes, ...]) -> str | None:
        """Return the name of a ZeroMQ message in a trace, if the driver knows it.

        An empty name leaves the message out.
        """
        return None

    def await_turn(self, has_work: Callable[[], Any] = lambda: True) -> None:
        """Block the calling scheduler until its next step.

        has_work: called outside its process, at each turn.

        A step that has made progress without an event should set ``is_active``, so that time keeps
        moving slowly.
        """
        name = current().name
        signal = Signal()
        self._waiting[name] = _Waiting(has_work=has_work, signal=signal)
        rest(lambda: name not in self._waiting, signal)

    def turn_order(self) -> list[str]:
        """The processes in the order in which they step, in a case without an interleaving."""
        return list(self.kernel)

    def turn(self) -> None:
        clock = self.kernel.clock
        names = self.turn_order()
        self._stalls.check()
        if self.kernel.order:
            self.kernel.order.shuffle(names)
        still_busy = {name for name, due_t in self.busy.items() if due_t > clock.now}
        for name in self.busy.keys() - still_busy:
            self.busy[name] = clock.now + BUSY_STEP_S
        for name in names:
            if name not in still_busy and self._can_step(name) and not self._misses_turn(name):
                self._give_turn(name)
                clock.advance(RANK_GAP_S)

    def _can_step(self, name: str) -> bool:
        if name not in self._waiting or self.kernel[name].is_paused:
            return False
        return bool(self._waiting[name].has_work())

    def _misses_turn(self, name: str) -> bool:
        """Draw whether a rank falls behind. When turns are far apart, that would be a fault."""
        order = self.kernel.order
        if order is None or not self.kernel.is_busy or name in self.busy:
            return False
        return order.random() < MISSED_TURN_CHANCE

    def _give_turn(self, name: str) -> None:
        self._waiting.pop(name).signal.notify()
        self.kernel.settle()

    def forget(self, side: str) -> None:
        for name in self._waiting.keys() - self.kernel.keys():
            del self._waiting[name]

    def waits_in(self, name: str) -> str:
        """Return the source line at which a process's main thread waits."""
        return stalls.waits_in(self.kernel[name].main)

    def holds_anything(self) -> bool:
        """Return whether any pool, queue or table in ``held`` is not empty."""
        return any(any(tables.values()) for tables in self.held().values())

    def survey(self) -> None:
        for name, tables in self.held().items():
            self.surveyed(name, tables)
