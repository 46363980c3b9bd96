"""Provides the memory and the hooks that both schedulers of a run with mechanisms share."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from kvpoll.sim.hooks import Hooks, Pages
from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import ROOM_IN_USE, Job
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext, Waits
from kvpoll.sim.simulator.mechanisms.transport import SourceMemory
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import GivenUp, Pair, Released
from kvpoll.spec.vocabulary import POLL_NAMES, POLL_NUMBERS, Incarnation
from kvpoll.statemachine.agreement import FAILED, Report
from kvpoll.statemachine.ranks.host import Host, Request


class HookedMemory(SourceMemory):
    """Allocates and frees pages through the hooks ``allocate`` and ``free``."""

    hooks: Any

    def __init__(self, host: Host, node: str, size: int, epoch: int) -> None:
        super().__init__(host, node, size)
        self.epoch = epoch

    def reserve(self, incarnation: Incarnation, count: int) -> Pages | None:
        pages: Pages | None = self.hooks.allocate(incarnation.pair, count)
        return pages

    def release(self, incarnation: Incarnation) -> None:
        self.hooks.free(incarnation.pair, self.held.pop(incarnation.pair, ()))

    def allocate(self, pair: Pair, count: int) -> Pages | None:
        """Allocate pages. This is the default of the hook ``allocate``."""
        if count < 0:
            raise ValueError(f"cannot allocate {count} pages")
        return super().reserve(Incarnation(*pair, self.epoch), count)

    def give_back(self, pair: Pair, pages: Pages) -> None:
        """Free pages. This is the default of the hook ``free``."""
        held = self.held.pop(pair, ())
        remaining = tuple(page for page in held if page not in pages)
        if remaining:
            self.held[pair] = remaining
        self.free.extend(pages)
        own = Incarnation(*pair, self.epoch)
        self.host.emit(
            Released(
                t=self.host.now,
                node=self.node,
                pool=self.kind,
                incarnation=own,
                pages=tuple(pages),
                free=len(self.free),
            )
        )


class HookedScheduler(Scheduler):
    """Passes a scheduler's steps through ``hooks``.

    It comes before a plain scheduler among the base classes.

    waits: what hooks have recorded for L3 in this turn.
    """

    stage: MechanismContext
    hooks: Any
    waits: Waits
    may_index = False

    def install(
        self, stage: MechanismContext, part: type[Hooks], usual: Mapping[str, Callable[..., Any]]
    ) -> None:
        """Build the hooks, from the ``usual`` steps of this side and those that both sides have."""
        rank = self.rank
        memory = HookedMemory(self.host, self.node, self.kv.size, self.rank.epoch)
        self.stage = stage
        self.kv = memory
        self.waits = {}
        # The next base class is the prefill or decode scheduler, which a type checker cannot see.
        plain: Any = super()
        common = {
            "open": lambda request: plain.accept(("open", request)),
            "begin_turn": lambda: None,
            "end_turn": lambda: None,
            "abort": self.if_queued(plain._abort),
            "drop": self.if_queued(plain._drop),
            "finish": plain.finish,
            "release": plain.finish,
            "forget": self.if_queued(lambda job: plain._move(job, "DropAgreed")),
            "poll": lambda job: POLL_NAMES[self.usual_report(job).poll],
            "allocate": memory.allocate,
            "free": partial(self._give_back, memory),
            "jobs": lambda: list(self.jobs.values()),
            "free_pages": lambda: len(memory.free),
            "held": lambda job: memory.held.get(job.pair, ()),
            "in_transfer": lambda job: rank.held.get(job.pair, ()),
            "cause": lambda job: self.usual_report(job).cause,
            "fail": lambda job, cause: rank.abort(job.pair, cause),
            "wait": self._wait,
            "wake": self.turns.wake,
            "stop": rank.stop_loop,
        }
        self.hooks = stage.chains.build(part, self.node, rank.epoch, {**common, **usual})
        memory.hooks = self.hooks

    def accept(self, command: Command) -> None:
        match command:
            case ("open", request):
                self.hooks.open(request)
            case _:
                super().accept(command)

    def begin_turn(self) -> None:
        if not self.rank.stopped:
            self.hooks.begin_turn()
        super().begin_turn()  # type: ignore[safe-super]

    def _open(self, request: Request) -> None:
        """Refuse an attempt that the engine still has, as an endpoint does before its rank."""
        if not self.still_has(request.pair):
            super()._open(request)  # type: ignore[misc]
        elif self.node == self.group.names[0]:
            side = "prefill" if NodeName.parse(self.node).is_prefill else "decode"
            self.host.mark(self.node, "repeat_refused")
            self.host.emit(
                GivenUp(t=self.host.now, node=self.node, pair=request.pair, cause=ROOM_IN_USE)
            )
            self.host.leg_answered(self.node, request, side, ROOM_IN_USE)

    def still_has(self, pair: Pair) -> bool:
        """Return whether the engine has the request or the pages of a repeated, numbered attempt.

        All ranks of a group must answer alike, so they use only what they have agreed on.
        """
        if pair not in self.stage.repeated or not self.engine.counts_attempts:
            return False
        if not self._frees_in_group:
            return pair in self.by_pair or pair in self.kv.held
        kept = [*self.dropped.values()]
        if self.verdicts is not None:
            kept += [staged.own for staged in self.verdicts.open.values()]
        if self.blocks is not None:
            kept += self.blocks.references
        return pair in self.by_pair or any(own.pair == pair for own in kept)

    def _abort(self, job: Job, cause: str) -> None:
        self.hooks.abort(job, cause)

    def _drop(self, job: Job, cause: str) -> None:
        self.hooks.drop(job, cause)

    def finish(self, job: Job) -> None:
        self.hooks.finish(job)

    def if_queued(self, step: Callable[..., None], *queues: str) -> Callable[..., None]:
        """Wrap a step so that it does nothing once its job has left the scheduler or ``queues``.

        Hooks may call a step late.
        """

        def call(job: Job, *arguments: Any) -> None:
            if self.has(job) and (not queues or job.queue in queues):
                step(job, *arguments)

        return call

    def has(self, job: Job) -> bool:
        """Return whether this job is still queued, and the scheduler still runs."""
        return self.jobs.get(job.request.rid) is job and not self.rank.stopped

    @abstractmethod
    def usual_report(self, job: Job) -> Report:
        """Return the request's poll and cause on this rank, before hooks."""

    def report(self, job: Job) -> Report:
        """Return the request's poll and cause on this rank, after hooks."""
        poll = POLL_NUMBERS[self.hooks.poll(job)]
        usual = self.usual_report(job)
        if poll == usual.poll:
            return usual
        return Report(poll, "failed" if poll == FAILED else None)

    def give_up_here(self, job: Job, cause: str) -> None:
        """Trace that the engine itself aborts a request."""
        self.host.emit(GivenUp(t=self.host.now, node=self.node, pair=job.request.pair, cause=cause))

    def _give_back(self, memory: HookedMemory, pair: Pair, pages: Pages) -> None:
        memory.give_back(pair, pages)
        self.memory_came_back()

    def _wait(self, job: Job, resource: str, holders: Iterable[Pair]) -> None:
        self.waits[job.pair] = resource, tuple(holders)

    def end_turn(self, usual: Waits) -> None:
        """Trace the waits that the scheduler knows of, and those that hooks have recorded."""
        self.hooks.end_turn()
        waits = usual | self.waits
        self.waits = {}
        blocked = {
            pair: (resource, holders) for pair, (resource, holders) in waits.items() if holders
        }
        self.stage.report_waits(self.node, blocked)
