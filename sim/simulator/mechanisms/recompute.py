"""Lets decode compute a prompt itself, as vLLM's does if it gets no KV.

Such a request waits for a slot and for pages like any other, but its rank never hears of it. It
spends the time of the computation in the transfer queue.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from kvpoll.sim.hooks import AuxRow, Hooks
from kvpoll.sim.schedulers.messages import Commands
from kvpoll.sim.schedulers.worker import Job
from kvpoll.sim.simulator.mechanisms.decode import DetailedDecode
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext, Waits
from kvpoll.spec.trace import Computed
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import REPORTS, FreeMemory, Report, given_up
from kvpoll.statemachine.ranks.host import Request

COMPUTED_ON_DECODE: Final = "computed_on_decode"
"""The mark of a prompt that decode has begun to compute."""


class LocalJob(Job):
    """Tracks a request without a transfer. Its pages are the scheduler's own from the start."""

    was_retracted = True


class ComputingDecode(DetailedDecode):
    """Schedules a decode rank that can also compute prompts."""

    _requeued: tuple[str, ...] = ()

    def install(
        self, stage: MechanismContext, part: type[Hooks], usual: Mapping[str, Callable[..., Any]]
    ) -> None:
        own = {
            "commit": self.if_queued(super()._commit, "Transfer"),
            "compute": self.if_queued(self._compute_instead, *self.QUEUES),
            "open_without_transfer": self._accept_without_transfer,
        }
        super().install(stage, part, {**usual, **own})

    # -- the ways in

    def _accept_without_transfer(self, request: Request) -> None:
        self._require_one_stage()
        self.accept(("compute", request))

    def _apply_commands(self, commands: Commands) -> None:
        for command in commands:
            match command:
                case ("compute", request):
                    self._queue_locally(request, Incarnation(*request.pair, self.rank.epoch))
                case _:
                    super()._apply_commands((command,))

    def _drop(self, job: Job, cause: str) -> None:
        is_failed_load = not job.aborted and not isinstance(job, LocalJob)
        if is_failed_load and self.stage.model.recompute:
            self._compute_instead(job, cause)
        else:
            super()._drop(job, cause)

    def _compute_instead(self, job: Job, cause: str) -> None:
        """End a transfer, and queue its request again without one."""
        if not isinstance(job, LocalJob):
            self._require_one_stage()
            self._move(job, "DropAgreed")
            self.drop(job, cause)
            self._queue_locally(job.request, job.own)
            self._requeued += (job.request.rid,)

    def _require_one_stage(self) -> None:
        if self.engine.shape.sizes.pp > 1:
            raise ValueError("decode can compute a prompt only with pp = 1")

    def _queue_locally(self, request: Request, own: Incarnation) -> None:
        if self.pages_of(request) > self.kv.size:
            self.report_failure(request, "prompt_too_long")
        elif request.rid not in self.jobs:
            self.enqueue(LocalJob(request, own))
            self.turns.again(self.index)

    # -- the queues

    def usual_report(self, job: Job) -> Report:
        if not isinstance(job, LocalJob):
            return super().usual_report(job)
        if job.queue != "Preallocation":
            poll = "Success" if job.computed else "Transferring"
        else:
            poll = "Bootstrapping" if self._has_load(job) else "WaitingForInput"
        return given_up(job.aborted, None) if job.aborted else REPORTS[poll]

    def _has_load(self, job: Job) -> bool:
        """Return whether the failed load of a request still has pages, or is yet to free them."""
        is_pinned = self.blocks is not None and job.own in self.blocks.references
        return is_pinned or job.request.rid in self.dropped or job.pair in self.kv.held

    def take_pages(self, reports: Sequence[Any]) -> None:
        """Ask for a turn when a load ends, which it may do without freeing a page."""
        local = [job for job in self.waiting.values() if isinstance(job, LocalJob)]
        blocked = list(filter(self._has_load, local))
        super().take_pages(reports)
        if not all(map(self._has_load, blocked)):
            self.turns.again(self.index)

    def end_turn(self, usual: Waits) -> None:
        """Leave out the wait for a request's own failed load, which no other request prolongs."""
        local = [job for job in self.waiting.values() if isinstance(job, LocalJob)]
        blocked = {job.pair for job in local if self._has_load(job)}
        super().end_turn({pair: wait for pair, wait in usual.items() if pair not in blocked})

    def _admit(self, reports: dict[str, Report], memory: FreeMemory) -> None:
        """Skip what this turn has queued again, since its report is that of the ended transfer."""
        if self._requeued:
            reports = {rid: each for rid, each in reports.items() if rid not in self._requeued}
            self._requeued = ()
        super()._admit(reports, memory)

    def _grant(self, job: Job, needed: int) -> None:
        if not isinstance(job, LocalJob):
            super()._grant(job, needed)
            return
        self._move(job, "MemoryGranted")
        pages = self.kv.reserve(job.own, needed)
        if pages is None:
            self.host.mark(self.node, "allocation_failed")
            self.give_up_here(job, "allocation_failed")
            job.aborted = "allocation_failed"
            self.turns.again(self.index)
            return
        job.pages = pages
        self.host.mark(self.node, COMPUTED_ON_DECODE)
        compute_s = job.request.input_tokens / self.engine.shape.tokens_per_s
        self.host.after(compute_s * self.engine.pace(self.node), self._computed, job)

    def _computed(self, job: Job) -> None:
        if self.has(job):
            job.computed = job.request.input_tokens
            self.host.emit(
                Computed(
                    t=self.host.now, node=self.node, incarnation=job.own, chunk=0, pages=job.pages
                )
            )
            self.turns.wake()

    def _commit(self, job: Job) -> None:
        if isinstance(job, LocalJob):
            self.start_answer(job)
        else:
            self.hooks.commit(job)

    # -- what only a transfer has

    def drop(self, job: Job, cause: str) -> None:
        if isinstance(job, LocalJob):
            if job.pages:
                self._free(job.own)
        else:
            super().drop(job, cause)

    def leave_room(self, job: Job) -> None:
        if not isinstance(job, LocalJob):
            super().leave_room(job)

    def _row(self, job: Job) -> AuxRow | None:
        return None if isinstance(job, LocalJob) else super()._row(job)
