"""What the drivers of vLLM and SGLang share: ranks as virtual processes, their turns, memory and
transfer library.
"""

from __future__ import annotations

import functools
import logging
import os
import tempfile
import traceback
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any, ClassVar, Final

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
from kvpoll.fuzzing.checks import sources, tags
from kvpoll.fuzzing.checks.calls import Calls
from kvpoll.fuzzing.checks.evidence import Sent
from kvpoll.fuzzing.checks.hits import Promise
from kvpoll.fuzzing.checks.memory import Memory
from kvpoll.fuzzing.checks.unread import Unread
from kvpoll.fuzzing.given import merged
from kvpoll.fuzzing.guidance.scope import Scope, scope_of
from kvpoll.fuzzing.libraries.fabric import Fabric
from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.fuzzing.virtual.kernel import Kernel, Signal, Task, current, rest, running
from kvpoll.spec import trace
from kvpoll.spec.node_name import NodeName

RANK_GAP_S: Final = 0.0005
"""The time between the steps of two ranks in one turn, so that their timeouts do not expire
together.
"""

TRANSPORTS: Final = ("nixl", "mooncake", "tcp")
"""Those of kvpoll's adapters. The first is the default."""

BUSY_STEP_S: Final = 1.2
"""The time between the steps of a busy engine. A long answer then holds its pages while others wait
for them.
"""

SKIP: Final = 0.1
"""In a case with an interleaving, the chance that a busy rank misses a turn."""


class EngineCluster(Cluster):
    """An engine's real schedulers, allocators and connectors, in the processes of a ``Kernel``.

    ``make`` returns a rank's loop, which calls ``await_turn`` before each step. The cluster is
    started once for many cases, so ``make`` may read only the ``deployment`` of its case.

    warm_up: cases that run before any fork, so that lazy imports and caches are shared. batch: how
    many generated cases use one start of two ranks. has_rooms: the router chooses rooms, and may
    reuse one.
    has_limits: it sets ``token_limit``, so a pool may be smaller than a request.
    traced: the modules and packages whose branches guide a search, besides the driver's own.
    """

    invariants: ClassVar[tuple[str, ...]] = ("S1", "S5", "S10", "L1", "L4", "L8", "L10", "R1")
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
    has_rooms: ClassVar[bool] = True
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
        self.unread = Unread(self, self.calls)
        self.is_active = False
        self.busy: dict[str, float] = {}  # by rank: when its next step is due
        self._waiting: dict[str, tuple[Callable[[], Any], Signal]] = {}
        # first, last seen, where
        self._blocked: dict[tuple[Task, int], tuple[float, float, Counter[str]]] = {}
        _Log.install(self)

    @classmethod
    def accepts_setup(cls, topology: Topology, setup: Setup) -> bool:
        return True

    @classmethod
    def traced_files(cls) -> Scope:
        """The files whose branches guide a search, after ``prepare``."""
        return scope_of([cls], cls.traced)

    def make(self, node: Node) -> Any:
        # for kvpoll's epochs; cases share the disk
        os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp(dir=self.folder)
        return self.start(node)

    @abstractmethod
    def start(self, node: Node) -> Callable[[], Any] | None:
        """Start a node, in its process's main thread. Returns the loop that this thread then runs,
        if it has one.
        """

    @abstractmethod
    def command(self, side: str, kind: str, begins: bool) -> None:
        """Begin or end one of ``COMMANDS`` on the first engine of a side, which is up."""

    def reset(self, side: str, preempts: bool) -> None:
        """Perform a ``Reset`` on the first engine of a side, which is up. Only a driver with a
        cache gets one.
        """

    def promises(self) -> list[Promise]:
        """What its caches must store and load when the engines are idle."""
        return []

    def body(self, job: Job) -> dict[str, Any]:
        """The fields of a request besides its prompt and length: the user's, and the generated
        ones.
        """
        found = merged(self.case.given.body(), *(self.fields[name] for name in job.request.fields))
        found |= (
            {"stop_token_ids": [tags.answer(job)]} if "stop_token" in job.request.fields else {}
        )
        return found | ({"cache_salt": tags.salt(job)} if tags.salt(job) else {})

    def as_sent(self, job: Job) -> Sent:
        """A request as its client has sent it."""
        request = job.request
        return Sent(
            job.incarnation.room,
            tags.prompt(job),
            request.answer,
            self.body(job),
            request.route == "local",
        )

    @abstractmethod
    def held(self) -> dict[str, dict[str, int]]:
        """By rank: the size of each pool, queue and table that must be empty when no request is
        left.
        """

    def survey_caches(self, run: Callable[[Callable[[], bool], float], None]) -> None:
        """Report what the host caches cannot evict. This ends a case, so it may empty them.

        run: lets the engines run until a condition holds, for at most so many seconds.
        """

    def name_message(self, frames: tuple[bytes, ...]) -> str | None:
        """The name of a ZeroMQ message in a trace, if the driver knows it. An empty one leaves the
        message out.
        """
        return None

    def await_turn(self, has_work: Callable[[], Any] = lambda: True) -> None:
        """Block the calling scheduler until its next step. has_work: called outside its process, at
        each turn.

        A step that has made progress without an event should set ``is_active``, so that time keeps
        moving slowly.
        """
        name, signal = current().name, Signal()
        self._waiting[name] = has_work, signal
        rest(lambda: name not in self._waiting, signal)

    def turn_order(self) -> list[str]:
        """The processes in the order in which they step, in a case without an interleaving."""
        return list(self.kernel)

    def turn(self) -> None:
        kernel, names = self.kernel, self.turn_order()
        self._note_stalls()
        if kernel.order:
            kernel.order.shuffle(names)
        held = {name for name, due_t in self.busy.items() if due_t > kernel.clock.now}
        self.busy |= dict.fromkeys(self.busy.keys() - held, kernel.clock.now + BUSY_STEP_S)
        for name in names:
            if (
                name in held
                or name not in self._waiting
                or kernel[name].is_paused
                or not self._waiting[name][0]()
            ):
                continue
            if (
                kernel.order
                and kernel.is_busy
                and name not in self.busy
                and kernel.order.random() < SKIP
            ):
                continue
            self._waiting.pop(name)[1].notify()
            kernel.settle()
            kernel.clock.advance(RANK_GAP_S)

    def _note_stalls(self) -> None:
        """Report a scheduler or worker that has waited for something other than its turn or its own
        ranks.
        """
        now, before, self._blocked = self.kernel.clock.now, self._blocked, {}
        for process in self.kernel.values():
            for task in (
                process.tasks
                if process.is_ready and not (process.is_paused or process.is_starved)
                else ()
            ):
                if task.is_main and not task.is_resting:
                    step = task, task.rests
                    first_t, last_t, places = before.pop(step, (now, now, Counter[str]()))
                    # a brief wait may come before the long one
                    places[_waits_in(task)] += round(1000 * (now - last_t))
                    self._blocked[step] = first_t, now, places
        for (task, _), (first_t, last_t, places) in before.items():
            if last_t - first_t >= 1:
                self.emit(
                    trace.Stalled,
                    task.process.name,
                    round(last_t - first_t, 1),
                    places.most_common(1)[0][0],
                )

    def forget(self, side: str) -> None:
        self._waiting = {name: each for name, each in self._waiting.items() if name in self.kernel}

    def waits_in(self, name: str) -> str:
        """The source line at which a process's main thread waits."""
        return _waits_in(self.kernel[name].main)

    def holds_anything(self) -> bool:
        """Whether a survey would find something now."""
        return any(any(tables.values()) for tables in self.held().values())

    def survey(self) -> None:
        for name, tables in self.held().items():
            self.surveyed(name, tables)

    def step(
        self, node: str, job: Job, fact: str, before: str, after: str, cause: str | None = None
    ) -> None:
        """Record that a request's poll has changed on a rank."""
        role, own = "sender" if NodeName.parse(node).is_prefill else "receiver", job.incarnation
        self.emit(
            trace.Stepped,
            node,
            role,
            own,
            fact,
            own,
            None,
            before,
            after,
            "Unreserved",
            "Unreserved",
            cause,
            (),
        )


def _waits_in(task: Task) -> str:
    return sources.innermost(traceback.walk_stack(task.greenlet.gr_frame))


@functools.cache
def _secret_file() -> str:
    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write("only-for-virtual-processes-" * 2)
    return file.name


def kvpoll_paths(given: dict[str, Any]) -> tuple[str, ...]:
    """The group of options for the transport of kvpoll's adapters and its direction, unless the
    user fixes them.
    """
    is_open = isinstance(own := given.get("options", {}), dict) and not own.keys() & {
        "reads",
        "fence",
    }
    if "transport" in given:
        return ("reads",) * (is_open and given["transport"] in TRANSPORTS[:2])
    return TRANSPORTS[1:] + ("reads", "mooncake+reads") * is_open


def kvpoll_options(options: Collection[str], given: dict[str, Any]) -> dict[str, Any]:
    """The options of kvpoll's adapters. Each process counts as a host of its own, so default
    secrets would differ.
    """
    transport = next((each for each in TRANSPORTS if each in options), TRANSPORTS[0])
    secrets = dict.fromkeys(("secret_file", "token_file"), _secret_file())
    reads = {"options": {"reads": True}} if "reads" in options else {}
    return merged({"transport": transport, "model": "tags"}, reads, given, secrets)


class _Log:
    """Notes the warnings of the tested code. kvpoll only logs its unexpected exceptions, so those
    count as crashes.
    """

    cluster: ClassVar[EngineCluster | None] = None

    @classmethod
    def install(cls, cluster: EngineCluster) -> None:
        """Watch all loggers, also those that do not propagate."""
        make = logging.getLogRecordFactory()
        if cls.cluster is None:
            logging.setLogRecordFactory(
                lambda *arguments, **more: cls._note(make(*arguments, **more))
            )
        cls.cluster = cluster

    @classmethod
    def _note(cls, record: logging.LogRecord) -> logging.LogRecord:
        cluster, task = cls.cluster, running.task
        is_callback = record.name == "asyncio" and str(record.msg).startswith(
            "Exception in callback"
        )
        # its rest never ran
        if task and (is_callback or record.name == "concurrent.futures") and record.exc_info:
            task.process.errors.append(("background", sources.describe_error(record.exc_info[1])))
        elif (
            cluster
            and task
            and record.levelno >= logging.WARNING
            and sources.is_tested(record.pathname)
        ):
            if record.name.startswith("kvpoll") and record.exc_info:
                task.process.errors.append(("adapter", sources.describe_error(record.exc_info[1])))
            elif task.process.is_ready:
                where = sources.place(record.pathname, record.lineno, record.funcName)
                if record.exc_info and record.exc_info[1] and where not in cluster.logged:
                    cluster.evidence.logged_errors.append(
                        sources.describe_error(record.exc_info[1])
                    )
                cluster.logged.setdefault(where, f"{task.process.name}: {_first_line(record)}")
        return record


def _first_line(record: logging.LogRecord) -> str:
    try:
        return record.getMessage().partition("\n")[0][:200]
    except (TypeError, ValueError):  # the arguments do not fit the format, which logging tolerates
        return str(record.msg)
