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
from typing import TYPE_CHECKING, Any, ClassVar, Final

from kvpoll.fuzzing.case import SIDES, Case, Node, Topology
from kvpoll.fuzzing.checks.polls import Polls
from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.fuzzing.system.processes import Processes
from kvpoll.spec import trace
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import TERMINAL_POLLS
from kvpoll.testing.backend import BackendConformance
from kvpoll.testing.backend_cluster import NAMES
from kvpoll.testing.sglang_backends import LAUNCHED, title_of

if TYPE_CHECKING:
    from kvpoll.fuzzing.backend.backend_rank import Order

PORT: Final = 8998
TRANSFER_S: Final = 0.25
"""The real seconds that a transfer is given before virtual time passes. Native code waits on the
real clock.
"""


@dataclass
class _Group:
    """The TP ranks that schedule the same requests.

    calls: how many times each live request has been given pages. arrivals: orders from the router
        for the next step.
    called_t: when the step under way began. has_timers: it has a lookup or a release pending.
    """

    side: str
    ranks: list[str]
    calls: dict[int, int] = field(default_factory=dict)
    polls: dict[int, int] = field(default_factory=dict)
    arrivals: list[Order] = field(default_factory=list)
    called_t: float | None = None
    has_timers: bool = False


class BackendCluster(Cluster):
    """The ranks of one case. suite: gives the backend's classes."""

    invariants = ("S3", "S4", "S5", "S6", "S10", "S12", "L1", "L2", "L4", "L6", "L8", "R1")
    suite: ClassVar[BackendConformance]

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
        return super().accepts(topology) and (
            cls.suite.mixed_tp or topology.prefill.tp == topology.decode.tp
        )

    def __init__(self, case: Case, processes: Processes) -> None:
        super().__init__(case, processes)
        self._ranks, self._folder = (
            import_module("kvpoll.testing.sglang_rank"),
            Path(tempfile.gettempdir()),
        )
        self._state = tempfile.TemporaryDirectory()
        self._began_us = time.time_ns() // 1000
        self._groups: dict[tuple[str, int], _Group] = {}
        self._jobs: dict[int, Job] = {}
        self._polls: dict[str, Polls] = {}
        self._seen = 0
        self._patience_s: dict[int, float] = {}
        for side in SIDES:
            self._ranks.server_arguments(side, PORT, self._folder, self._place(Node("", side)))
            self.forget(side)

    def make(self, node: Node) -> Any:
        for name in ("BOOTSTRAP", "WAITING"):
            os.environ[f"SGLANG_DISAGGREGATION_{name}_TIMEOUT"] = str(self.case.timeout_s)
        lives = sum(
            isinstance(event, trace.NodeStopped) and event.node == node.name
            for event in self.events
        )
        # kvpoll keeps epochs there, and the clock is not the host's
        os.environ["XDG_STATE_HOME"] = self._state.name
        os.environ[LAUNCHED] = str(self._began_us + lives)
        kind = (
            self._ranks.Server
            if node.side == "bootstrap"
            else import_module("kvpoll.fuzzing.backend.backend_rank").Rank
        )
        return kind(self.suite, node.side, PORT, self._folder, self._place(node))

    def _place(self, node: Node) -> Any:
        engine = self.case.topology.engine(node.side)
        return self._ranks.Place(node.tp, engine.tp, node.dp, engine.dp, self.case.topology.balance)

    def forget(self, side: str) -> None:
        topology = self.case.topology
        for dp in range(topology.engine(side).dp):
            names = [node.name for node in topology.ranks(side, dp)]
            self._groups[side, dp] = _Group(side, names)
            self._polls |= {name: Polls(self, name, self._jobs) for name in names}

    def submit(self, side: str, job: Job) -> None:
        self._jobs[job.number] = job
        self._groups[side, job.dp(side)].arrivals.append(("open", job.number, job.room))

    def abort(self, side: str, job: Job) -> None:
        self._groups[side, job.dp(side)].arrivals.append(("abort", job.number))

    def turn(self) -> None:
        """Prefill goes first, so that the order of the two sides does not depend on the operating
        system.
        """
        has_news, self._seen = len(self.events) > self._seen, len(self.events)
        for side in SIDES:
            groups = [group for group in self._groups.values() if group.side == side]
            if sum(self._begin_step(group, has_news) for group in groups):
                self.processes.settle()
            for group in groups:
                self._end_step(group)
        self._let_transfers_run()
        self.is_only_polling = not any(
            each.has_timers or each.called_t is not None for each in self._groups.values()
        )

    def survey(self) -> None:
        for group in self._groups.values():
            if group.called_t is not None or group.has_timers:
                return
        for name in self._polls:
            self.processes[name].call("survey")
        self.processes.settle()
        for name in self._polls:
            if tables := self.processes[name].answer:
                self.surveyed(name, tables)

    # -- the scheduler

    def _begin_step(self, group: _Group, has_news: bool) -> bool:
        """A group without requests takes a step only after something has happened: it may have got
        a message.
        """
        if group.called_t is not None or not (
            has_news or group.calls or group.arrivals or group.has_timers
        ):
            return False
        processes = [self.processes.get(name) for name in group.ranks]
        if not all(process and process.is_ready and not process.is_paused for process in processes):
            return False
        orders = [
            order
            for number, poll in group.polls.items()
            if (order := self._next(group, number, NAMES[poll]))
        ]
        for order in group.arrivals:
            if order[0] == "open":
                group.calls[order[1]] = 0
            orders += [order] * (order[1] in group.calls)
        group.arrivals, group.called_t = [], self.processes.clock.now
        for name in group.ranks:
            self.processes[name].call("turn", orders)
        return True

    def _next(self, group: _Group, number: int, poll: str) -> Order | None:
        """What the scheduler does about the merged poll of a request."""
        calls = group.calls[number]
        if poll in TERMINAL_POLLS:
            del group.calls[number]
            return "succeed" if poll == "Success" else "fail", number
        if poll == "Bootstrapping" or calls == (2 if group.side == "prefill" else 1):
            return None
        group.calls[number] += 1
        self.emit(
            trace.Marked,
            group.ranks[0],
            f"{'send' if group.side == 'prefill' else 'publish'}:r{number}",
        )
        if calls:
            self._patience_s[number] = TRANSFER_S
        return ("send", number, calls) if group.side == "prefill" else ("publish", number)

    def _end_step(self, group: _Group) -> None:
        if group.called_t is None:
            return
        processes = [self.processes[name] for name in group.ranks]
        if any(process.is_paused for process in processes):
            group.called_t = self.processes.clock.now
        if any(process.is_busy for process in processes):
            return
        if (blocked_s := round(self.processes.clock.now - group.called_t, 1)) >= 1:
            self.emit(trace.Stalled, group.ranks[0], blocked_s, "the backend")
        notes, polls, timers = zip(*(process.answer for process in processes), strict=True)
        group.called_t, group.has_timers = None, any(timers)
        group.polls = {number: min(each[number] for each in polls) for number in polls[0]}
        for name, own in zip(group.ranks, notes, strict=True):
            for note in own:
                self._take(name, *note)
        for what, number, cause in notes[0]:
            if what == "ended":
                self.ended.append((group.side, self._jobs[number], cause))

    def _let_transfers_run(self) -> None:
        """Pass a little real time while a request has been sent, and has not arrived."""
        for number, left_s in list(self._patience_s.items()):
            groups = [self._groups[side, self._jobs[number].dp(side)] for side in SIDES]
            if left_s <= 0 or not any(
                NAMES[each.polls.get(number, 0)] not in TERMINAL_POLLS for each in groups
            ):
                del self._patience_s[number]
            else:
                pause_s = max(1e-3, TRANSFER_S - left_s)
                time.sleep(min(pause_s, left_s))
                self._patience_s[number] -= pause_s

    # -- events

    def _take(self, name: str, what: str, number: int, value: Any) -> None:
        polls = self._polls[name]
        if what == "stored":
            polls.stored(number, value)
        elif what == "opened":
            polls.opened(number)
        elif what == "polled":
            polls.polled(number, value)
        elif what == "committed":
            job, (has_pages, has_token) = self._jobs[number], value
            contents = {
                "prefill": (trace.PageTag(job.pair, "prefill", 0, 0) if has_pages else None,)
            }
            self.emit(
                trace.Committed,
                name,
                job.incarnation,
                ("prefill",),
                contents,
                job.pair if has_token else None,
            )
        else:
            self.emit(trace.Released, name, "kv", self._jobs[number].incarnation, (), 0)
            if value is not None:
                polls.dropped(number, value)
            polls.cleared(number, value)
