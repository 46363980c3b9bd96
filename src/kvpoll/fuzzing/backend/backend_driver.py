"""The driver for the four classes of a backend. It calls them as SGLang's schedulers do.

Each rank is a process (``backend_rank``). This side merges the polls of a TP group by minimum,
gives all of its ranks the same orders, and turns their notes into events.
"""

from __future__ import annotations

import os
import tempfile
import time
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final

from kvpoll.fuzzing.backend.built_in import LAUNCHED, title_of
from kvpoll.fuzzing.backend.declaration import Backend
from kvpoll.fuzzing.backend.orders import (
    Action,
    Committed,
    Ended,
    Note,
    Opened,
    Order,
    Polled,
    StepReport,
    Stored,
)
from kvpoll.fuzzing.case import SIDES, Case, Node, Topology
from kvpoll.fuzzing.checks.polls import Polls
from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.fuzzing.system.processes import Processes
from kvpoll.spec import trace
from kvpoll.spec.invariants.catalogue import Observer, observed_by
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import POLL_NAMES, TERMINAL_POLLS

if TYPE_CHECKING:
    from kvpoll.harness.servers.sglang_rank import Place

PORT: Final = 8998
CHUNKS: Final = 2
"""Prefill sends each request in this many chunks."""

TRANSFER_S: Final = 0.25
"""The real seconds that a transfer gets before virtual time passes.

Native code waits on the real clock, so virtual timeouts would otherwise expire first.
"""

STALL_S: Final = 1.0
"""A step that takes at least this long is reported as a stall."""


@dataclass
class _Group:
    """The TP ranks that schedule the same requests.

    * handovers: how many times each live request has been given pages.
    * polls: the merged poll of each, from the last step.
    * arrivals: the router's orders for the next step.
    * step_began_t: when the step under way began, or None between steps.
    * has_timers: a rank has a lookup or a release pending.
    """

    side: str
    ranks: list[str]
    handovers: dict[int, int] = field(default_factory=dict)
    polls: dict[int, int] = field(default_factory=dict)
    arrivals: list[Order] = field(default_factory=list)
    step_began_t: float | None = None
    has_timers: bool = False

    @property
    def is_at_rest(self) -> bool:
        return self.step_began_t is None and not self.has_timers


class BackendCluster(Cluster):
    """The ranks of one case. suite: gives the backend's classes."""

    invariants = observed_by(Observer.FUZZED_BACKEND)
    suite: ClassVar[Backend]

    @classmethod
    def prepare(cls) -> None:
        import_module("kvpoll.fuzzing.backend.backend_rank")
        if not hasattr(cls.suite.classes().receiver, "send_metadata"):
            raise BadInput(
                "the receiver has no send_metadata, as before SGLang 0.5.10; "
                "run it with --schedulers"
            )
        cls.title = f"{title_of(cls.suite)}, without schedulers"

    @classmethod
    def accepts(cls, topology: Topology) -> bool:
        has_equal_tp = topology.prefill.tp == topology.decode.tp
        return super().accepts(topology) and (cls.suite.mixed_tp or has_equal_tp)

    def __init__(self, case: Case, processes: Processes) -> None:
        from kvpoll.harness.servers import sglang_rank

        super().__init__(case, processes)
        self._folder = Path(tempfile.gettempdir())
        self._state_folder = tempfile.TemporaryDirectory()
        self._began_us = time.time_ns() // 1000
        self._groups: dict[tuple[str, int], _Group] = {}  # By side and DP rank.
        self._jobs: dict[int, Job] = {}
        self._polls: dict[str, Polls] = {}  # By rank.
        self._events_seen = 0
        # By request whose last chunk has been sent: the real time that its transfer still gets.
        self._transfer_left_s: dict[int, float] = {}
        for side in SIDES:
            # This is slow, and its result is cached. So do it before the ranks are forked.
            sglang_rank.server_arguments(side, PORT, self._folder, self._place(Node("", side)))
            self.forget(side)

    def make(self, node: Node) -> object:
        from kvpoll.fuzzing.backend import backend_rank
        from kvpoll.harness.servers import sglang_rank

        for name in ("BOOTSTRAP", "WAITING"):
            os.environ[f"SGLANG_DISAGGREGATION_{name}_TIMEOUT"] = str(self.case.timeout_s)
        # kvpoll keeps its epochs there. The clock is virtual, so the folder must not be the user's.
        os.environ["XDG_STATE_HOME"] = self._state_folder.name
        stops = [event for event in self.events if isinstance(event, trace.NodeStopped)]
        restarts = [stop.node for stop in stops].count(node.name)
        os.environ[LAUNCHED] = str(self._began_us + restarts)
        node_class = sglang_rank.Server if node.side == "bootstrap" else backend_rank.Rank
        return node_class(self.suite, node.side, PORT, self._folder, self._place(node))

    def _place(self, node: Node) -> Place:
        from kvpoll.harness.servers.sglang_rank import Place

        engine = self.case.topology.engine(node.side)
        return Place(node.tp, engine.tp, node.dp, engine.dp, self.case.topology.balance)

    def forget(self, side: str) -> None:
        topology = self.case.topology
        for dp in range(topology.engine(side).dp):
            names = [node.name for node in topology.ranks(side, dp)]
            self._groups[side, dp] = _Group(side, names)
            self._polls |= {name: Polls(self, name, self._jobs) for name in names}

    def submit(self, side: str, job: Job) -> None:
        self._jobs[job.number] = job
        self._group_of(side, job).arrivals.append(Order(Action.OPEN, job.number, room=job.room))

    def abort(self, side: str, job: Job) -> None:
        self._group_of(side, job).arrivals.append(Order(Action.ABORT, job.number))

    def _group_of(self, side: str, job: Job) -> _Group:
        return self._groups[side, job.dp(side)]

    def turn(self) -> None:
        """Prefill steps first, so that the operating system does not decide the order."""
        has_new_events = len(self.events) > self._events_seen
        self._events_seen = len(self.events)
        for side in SIDES:
            groups = [group for group in self._groups.values() if group.side == side]
            stepping = [group for group in groups if self._should_step(group, has_new_events)]
            for group in stepping:
                self._begin_step(group)
            if stepping:
                self.processes.settle()
            for group in groups:
                self._end_step(group)
        self._let_transfers_run()
        self.is_only_polling = all(group.is_at_rest for group in self._groups.values())

    def survey(self) -> None:
        if not all(group.is_at_rest for group in self._groups.values()):
            return
        for name in self._polls:
            self.processes[name].call("survey")
        self.processes.settle()
        for name in self._polls:
            if tables := self.processes[name].answer:
                self.surveyed(name, tables)

    # -- the scheduler

    def _should_step(self, group: _Group, has_new_events: bool) -> bool:
        if group.step_began_t is not None:
            return False
        # A group without requests steps only after an event, which may have sent it a message.
        if not (has_new_events or group.handovers or group.arrivals or group.has_timers):
            return False
        processes = [self.processes.get(name) for name in group.ranks]
        return all(process and process.is_ready and not process.is_paused for process in processes)

    def _begin_step(self, group: _Group) -> None:
        orders = []
        for number, poll in group.polls.items():
            if order := self._order_for(group, number, POLL_NAMES[poll]):
                orders.append(order)
        for order in group.arrivals:
            if order.action is Action.OPEN:
                group.handovers[order.number] = 0
            if order.number in group.handovers:  # An abort may come after the request's end.
                orders.append(order)
        group.arrivals = []
        group.step_began_t = self.processes.clock.now
        for name in group.ranks:
            self.processes[name].call("turn", orders)

    def _order_for(self, group: _Group, number: int, poll: str) -> Order | None:
        """Decide what the scheduler does about the merged poll of a request."""
        if poll in TERMINAL_POLLS:
            del group.handovers[number]
            return Order(Action.SUCCEED if poll == "Success" else Action.FAIL, number)
        done = group.handovers[number]
        needed = CHUNKS if group.side == "prefill" else 1
        if poll == "Bootstrapping" or done == needed:
            return None
        group.handovers[number] += 1
        if group.side == "decode":
            self.emit(trace.Marked, group.ranks[0], f"publish:r{number}")
            return Order(Action.PUBLISH, number)
        self.emit(trace.Marked, group.ranks[0], f"send:r{number}")
        if done == CHUNKS - 1:
            self._transfer_left_s[number] = TRANSFER_S
        return Order(Action.SEND, number, chunk=done)

    def _end_step(self, group: _Group) -> None:
        """Take the reports of a group's step, if all of its ranks have finished that."""
        if group.step_began_t is None:
            return
        now = self.processes.clock.now
        processes = [self.processes[name] for name in group.ranks]
        if any(process.is_paused for process in processes):
            group.step_began_t = now  # A pause is not the backend's stall.
        if any(process.is_busy for process in processes):
            return
        blocked_s = round(now - group.step_began_t, 1)
        if blocked_s >= STALL_S:
            self.emit(trace.Stalled, group.ranks[0], blocked_s, "the backend")
        group.step_began_t = None

        reports: list[StepReport] = [process.answer for process in processes]
        group.has_timers = any(report.has_timers for report in reports)
        group.polls = {
            number: min(report.polls[number] for report in reports) for number in reports[0].polls
        }
        for name, report in zip(group.ranks, reports, strict=True):
            for note in report.notes:
                self._trace(name, note)
        # The first rank answers the router.
        for note in reports[0].notes:
            if isinstance(note, Ended):
                self.ended.append((group.side, self._jobs[note.number], note.cause))

    def _let_transfers_run(self) -> None:
        """Pass a little real time while a request has been sent, and has not arrived."""
        for number, left_s in list(self._transfer_left_s.items()):
            if left_s <= 0 or self._has_ended_on_both_sides(number):
                del self._transfer_left_s[number]
                continue
            # Each pause doubles the time waited so far.
            pause_s = max(1e-3, TRANSFER_S - left_s)
            time.sleep(min(pause_s, left_s))
            self._transfer_left_s[number] -= pause_s

    def _has_ended_on_both_sides(self, number: int) -> bool:
        groups = [self._group_of(side, self._jobs[number]) for side in SIDES]
        polls = [POLL_NAMES[group.polls[number]] for group in groups if number in group.polls]
        return all(poll in TERMINAL_POLLS for poll in polls)

    # -- events

    def _trace(self, rank: str, note: Note) -> None:
        polls = self._polls[rank]
        match note:
            case Stored(room, poll):
                polls.stored(room, poll)
            case Opened(number):
                polls.opened(number)
            case Polled(number, poll):
                polls.polled(number, poll)
            case Committed(number, has_pages, has_token):
                job = self._jobs[number]
                page = trace.PageTag(job.pair, "prefill", 0, 0) if has_pages else None
                token = job.pair if has_token else None
                contents = {"prefill": (page,)}
                self.emit(trace.Committed, rank, job.incarnation, ("prefill",), contents, token)
            case Ended(number, cause):
                self.emit(trace.Released, rank, "kv", self._jobs[number].incarnation, (), 0)
                if cause is not None:
                    polls.dropped(number, cause)
                polls.cleared(number, cause)
