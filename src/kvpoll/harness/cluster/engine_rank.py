"""One rank of a test engine: a scheduler of ``sim.schedulers`` on a real endpoint.

Two threads share a rank. The engine's main thread runs the schedulers of all its ranks. Each
endpoint has its own thread, which also writes the rank's trace and exchanges messages with the
launcher. The first calls the second with ``endpoint.do``, and the second the first with
``loop.post``.
"""

from __future__ import annotations

import random
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, cast

import msgspec

from kvpoll.harness.cluster.channel import Command, Notice, Stats, decode_command, notify_launcher
from kvpoll.harness.cluster.config import LAUNCHER, RankConfig
from kvpoll.harness.cluster.endpoint_rank import EndpointRank
from kvpoll.harness.cluster.endpoints import ClusterEndpoint, open_endpoint, request_of
from kvpoll.harness.cluster.injection import HostFaults
from kvpoll.harness.cluster.lag import watch_lag
from kvpoll.harness.cluster.pattern import PatternPool
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.scheduled_rank import ScheduledReceiver, ScheduledSender
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.spec.trace import WITH_ASSIGNED, Event, GivenUp, Pair, Stepped
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.messages import AnyMessage
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines

STATS_WALL_S: Final = 0.5
"""A process reports its statistics and errors at this interval."""


@dataclass
class SharedByRanks:
    """What the ranks of one engine share.

    * loop: that of the engine's thread.
    * schedulers: by the name of their rank.
    * groups: the schedulers that step together, by (DP rank, PP stage).
    """

    loop: Loop
    secret: bytes
    token: str
    schedulers: dict[str, Scheduler] = field(default_factory=dict)
    groups: dict[tuple[int, int], LockstepGroup] = field(default_factory=dict)


class EngineRank:
    """Joins the endpoint, the scheduler and the memory of one rank, and obeys the launcher.

    It is the scheduler's ``WorkerEngine`` and the endpoint's ``Observer``. What is true of the
    engine as a whole, such as its health, is put together by the launcher.
    """

    def __init__(self, config: RankConfig, shared: SharedByRanks) -> None:
        plan = config.plan
        self.config = config
        self.loop = shared.loop

        # The scheduler reads these.
        self.name = config.engine
        self.epoch = config.epoch
        self.shape = config.shape
        self.dp_attention = plan.lengths.dp_attention
        self.follows_room = plan.lengths.follows_room
        self.prefill_first = plan.lengths.prefill_first
        self.counts_attempts = plan.lengths.counts_attempts
        self.has_digest = True
        self.answers_take_pages = False
        self.cache_groups = plan.groups

        self.endpoint = open_endpoint(config, self, shared.secret, shared.token)
        self.host: Any = SchedulerHost(self.endpoint, shared)
        self.scheduler = self._make_scheduler(shared)
        shared.schedulers[config.node] = self.scheduler

        # The scheduler has built a simulated memory and rank. Real ones take their place.
        self.rank = EndpointRank(self.endpoint, self.scheduler, self.loop)
        self.memory = PatternPool(
            self.host, config.node, self.endpoint.pool, plan.sources(), self._request_of
        )
        self.memory.cache = self.scheduler.kv.cache
        self.scheduler.kv = self.memory
        self.scheduler.replace_rank(self.rank)
        self.endpoint.do(self._join, self.endpoint.host)

    def _make_scheduler(self, shared: SharedByRanks) -> _Prefill | _Decode:
        config = self.config
        new_group = LockstepGroup(self, config.dp, config.pp)
        group = shared.groups.setdefault((config.dp, config.pp), new_group)
        if config.is_prefill:
            return _Prefill(self, group, config.node, config.tp, 0)
        return _Decode(self, group, config.node, config.tp)

    # -- in the engine's thread

    def _request_of(self, pair: Pair) -> Pair:
        return request_of(self.rank.transfers[pair])

    def pace(self, node: str) -> float:
        """Return the slowdown factor of a rank, which is always 1 here."""
        return 1.0

    def report_health(self) -> None:
        """Send the launcher this rank's part of the engine's health."""
        self.endpoint.do(partial(self._notify, Notice.HEALTH, **self._health()))

    def _health(self) -> Stats:
        return Stats(registered=self.rank.can_serve(), running=self.scheduler.is_running)

    def _update_health(self, is_able: bool, has_stopped: bool) -> None:
        self.rank.is_able = is_able
        self.rank.has_stopped |= has_stopped
        self.report_health()

    def send_stats(self) -> None:
        """Send the launcher this rank's statistics, now and every ``STATS_WALL_S``."""
        self.loop.after(STATS_WALL_S * self.loop.speed, self.send_stats)
        stats = self._health()
        stats["free"] = len(self.memory.free)
        stats["size"] = self.memory.size
        stats["queues"] = self.scheduler.gauges
        stats["failed"] = list(self.loop.failed)
        self.endpoint.do(self._complete_and_send, stats)

    def watch_lag(self) -> None:
        """Report to the launcher when the engine's thread or the endpoint's falls behind."""
        report = partial(self._notify, Notice.LATE)
        self.endpoint.do(watch_lag, self.endpoint.host.loop, report)
        watch_lag(self.loop, lambda **lag: self.endpoint.do(partial(report, **lag)))

    def _abort_room(self, pair: Pair, cause: str, within_s: float) -> None:
        """Abort a request on this rank. If it has not arrived, retry for ``within_s``.

        At a high speed a turn takes longer than ``idle_s``, so the abort may overtake its request.
        """
        for transfer in self.rank.transfers.values():
            if request_of(transfer) == pair and not transfer.is_released:
                self.host.mark(self.config.node, f"staged:{cause}")
                self.host.emit(GivenUp(self.loop.now, self.config.node, pair, cause))
                transfer.abort(cause)
                return
        idle_s = self.shape.idle_s
        if within_s > idle_s:
            self.loop.after(idle_s, self._abort_room, pair, cause, within_s - idle_s)

    def _survey(self, tables: dict[str, int], late_timers: int) -> None:
        self.rank.tables = tables
        self.rank.late_timers = late_timers
        self.host.emit(self.scheduler.survey())
        self.endpoint.do(self._notify, Notice.SURVEYED)

    # -- in the endpoint's thread

    def _join(self, host: Host) -> None:
        """Open the trace, accept commands, and report to the launcher."""
        version = {} if self.counts_attempts else {"kvpoll_trace": WITH_ASSIGNED}
        host.stream.subscribe_all(self.config.open_trace(host.profile, **version))
        host.on_command = self._execute
        self._faults = HostFaults(host, self._notify, self.config.plan.awaits)
        host.stream.subscribe(Stepped, self._report_stage_abort)
        self.loop.post(self._update_health, host.rank.can_serve(), False)
        (region,) = host.pool.regions()
        self._notify(Notice.HELLO, memory=(region.address, region.nbytes))

    def _notify(self, kind: Notice, **content: object) -> None:
        notify_launcher(self.endpoint.host.plane, self.config.launcher, kind, **content)

    def _execute(self, envelope: Envelope, message: wire.Command) -> None:
        host = self.endpoint.host
        kind, content = decode_command(envelope, message)
        match kind:
            case Command.SPEED:
                host.loop.change_speed(**content)
                self.loop.post(setattr, self.loop, "clock", host.loop.clock)
            case Command.WORK:
                self.loop.post(self.scheduler.accept, _router_command(*content["command"]))
            case Command.ABORT_ROOM:
                pair = tuple(content["pair"])
                self.loop.post(self._abort_room, pair, content["cause"], content["within_s"])
            case Command.SURVEY:
                # As a timer, it runs after every timer that is due, however late this process is.
                host.after(0.0, self._count_tables)
            case _:
                self._faults.execute(kind, content)

    def _report_stage_abort(self, step: Stepped) -> None:
        is_abort = step.fact == "AbortRequested" and step.detail == "stage_abort"
        if is_abort and step.poll_after != step.poll_before:
            self._notify(Notice.HIT, key=("stage_abort", step.node))

    def _count_tables(self) -> None:
        rank = self.endpoint.rank
        tables = rank.kept() | {
            "writes": len(self.endpoint.host.writes),
            "transfers": len(self.endpoint.transfers),
        }
        self.loop.post(self.loop.after, 0.0, self._survey, tables, rank.timers.overdue())

    def _complete_and_send(self, stats: Stats) -> None:
        """Add the endpoint's statistics to those of the engine's thread, and send them."""
        host = self.endpoint.host
        rank = self.endpoint.rank
        overdue = rank.quarantine.overdue.values() if rank.quarantine else ()
        stats["quarantined"] = sum(sum(counts) for counts in overdue)
        stats["polls"] = Counter(room.local.poll for room in rank.rooms.values())
        stats["bytes"] = host.writes.bytes_done
        stats["verified"] = self.memory.bytes_verified
        stats["failed"] = [*stats["failed"], *host.loop.failed][-3:]
        self._notify(Notice.STATS, **stats)

    def committed(self, entry: Entry, request: Pair) -> None:
        """Trace what the pages of a request hold."""
        self.memory.committing = (entry.incarnation.pair, request)
        self.scheduler.read_pages(cast(Receiver, self.endpoint.rank), entry)

    def setup_finished(self, entry: Entry) -> None:
        """Under a defect, the scheduler queues a request only now."""
        self.loop.post(self.scheduler.setup_finished, entry)

    def health_changed(self) -> None:
        """Pass the rank's health on to the engine's thread."""
        rank = self.endpoint.rank
        self.loop.post(self._update_health, rank.can_serve(), rank.stopped)


def _router_command(kind: str, *arguments: object) -> tuple[Any, ...]:
    """Rebuild a command of the router from its JSON values."""
    if kind == "open":
        return kind, msgspec.convert(arguments[0], Request)
    return kind, *arguments


class SchedulerHost:
    """The host of one rank's scheduler, in the engine's thread.

    What it traces or sends is posted to the endpoint's thread, and so stays in order with the
    scheduler's calls on the endpoint.
    """

    write_guard = ""

    def __init__(self, endpoint: ClusterEndpoint, shared: SharedByRanks) -> None:
        config = endpoint.config
        self._endpoint = endpoint
        self._host = endpoint.host
        self._loop = shared.loop
        self._schedulers = shared.schedulers
        self._rng = random.Random(f"{config.plan.seed}/{config.node}/{config.epoch}/scheduler")

        self.profile = self._host.profile
        self.topology = config.plan.lengths
        self.wants = self._host.wants
        self.machines = Machines(self._host.protocol, self.profile)
        self.after = shared.loop.after
        self.later = shared.loop.after

    @property
    def now(self) -> float:
        """Seconds since the start of the trace."""
        return self._loop.now

    def emit(self, event: Event) -> None:
        """Trace an event. Either thread may call this."""
        if threading.current_thread() is threading.main_thread():
            self._endpoint.do(self._host.emit, event)
        else:
            self._host.emit(event)

    def mark(self, node: str, mark: str) -> None:
        """Record a notable event."""
        self._endpoint.do(self._host.mark, node, mark)

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        """Return ``delay_s`` times a random factor between ``low`` and ``high``."""
        return delay_s * self._rng.uniform(low, high)

    def timers(
        self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> Timers:
        """Return timers for the scheduler's own simulated rank, which ``EngineRank`` replaces."""
        return Timers(self, durations_s, fire)

    def send(self, node: str, to: str, message: AnyMessage) -> None:
        """Send a message to the scheduler of another pipeline stage."""
        self._loop.soon(self._schedulers[to].receive, message)

    def leg_answered(self, node: str, request: Request, side: Any, cause: str | None) -> None:
        """Answer the router, once the replica's other ranks have traced what led to the answer."""
        for name in self._schedulers[node].group.names:
            if name != node:
                sibling = cast(EndpointRank, self._schedulers[name].rank)
                sibling.endpoint.wait_for_posted_calls()
        self._endpoint.do(self._answer, request, side, cause)

    def _answer(self, request: Request, side: Any, cause: str | None) -> None:
        plane = self._host.plane
        launcher = self._endpoint.config.launcher
        if request.handover is not None and side == "prefill" and cause is None:
            notify_launcher(
                plane, launcher, Notice.HANDOVER, rid=request.rid, handover=request.handover
            )
        is_sent = plane.send(launcher, LAUNCHER, None, wire.Reply(request.rid, side, cause))
        message = "FirstToken" if cause is None else "Error"
        self._host.trace_sent(LAUNCHER, launcher, message, Incarnation(*request.pair, 0), is_sent)


class _OnEndpoint(Worker):
    """A scheduler on an ``EndpointRank``, where the endpoint chooses the attempt at admission."""

    may_index = False

    def pair_of(self, request: Request) -> Pair:
        return cast(EndpointRank, self.rank).open(request)


class _Prefill(_OnEndpoint, PrefillScheduler):
    """Prefill's scheduler on an endpoint."""

    def replace_rank(self, rank: ScheduledSender) -> ScheduledSender:
        """Install a rank and return the former one, so that mypy checks both for the protocol."""
        former = self.rank
        self.rank = cast("Sender", rank)
        return former


class _Decode(_OnEndpoint, DecodeScheduler):
    """Decode's scheduler on an endpoint."""

    def replace_rank(self, rank: ScheduledReceiver) -> ScheduledReceiver:
        """Install a rank and return the former one, so that mypy checks both for the protocol."""
        former = self.rank
        self.rank = cast("Receiver", rank)
        return former
