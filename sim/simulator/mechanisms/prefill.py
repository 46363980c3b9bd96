"""Adds hooks, optimistic prefill, preemption and prefix trimming to prefill's scheduler."""

from __future__ import annotations

from kvpoll.sim.hooks import Chunk, Pages, PrefillHooks
from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.messages import Commands, Work
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.worker import Job, WorkerEngine
from kvpoll.sim.simulator.mechanisms.scheduler import HookedScheduler
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext
from kvpoll.spec.trace import Queued
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import FreeMemory, Report
from kvpoll.statemachine.ranks.rank import LIVE


class DetailedPrefill(HookedScheduler, PrefillScheduler):
    """Schedules a prefill rank in a run with mechanisms.

    yielded: the requests that gave their pages back, and wait for decode.
    in_forward: the requests in the running forward pass.
    """

    def __init__(
        self,
        stage: MechanismContext,
        engine: WorkerEngine,
        group: LockstepGroup,
        node: str,
        tp: int,
        cp: int,
    ) -> None:
        super().__init__(engine, group, node, tp, cp)
        self.yielded: set[str] = set()
        self.in_forward: set[Incarnation] = set()
        queued = self.if_queued
        self.install(
            stage,
            PrefillHooks,
            {
                "preempt": queued(lambda job: self._start_over(job, "Waiting"), "Waiting"),
                "reject": queued(self._reject),
                "launched": lambda chunk: None,
                "computed": self._computed,
                "send": lambda job, pages, last: self.rank.send(job.pair, tuple(pages), last),
                "give_way": queued(self._give_way),
                "cached": self._cached,
            },
        )

    # -- admission

    def refuse_too_long(self, job: Job) -> None:
        if 0 < self.stage.model.max_prompt_tokens < job.request.input_tokens:
            self.host.mark(self.node, "prompt_rejected")
            self.hooks.reject(job, "prompt_too_long")
        super().refuse_too_long(job)

    def _reject(self, job: Job, cause: str) -> None:
        self.give_up_here(job, cause)
        self.rank.abort(job.own.pair, cause)

    def usual_report(self, job: Job) -> Report:
        """Return the report of a request. One that has yielded is not computed ahead again."""
        if job.request.rid in self.yielded:
            return self.rank.report(job.entry)
        return PrefillScheduler.report(self, job)

    # -- memory

    def turn(self, commands: Commands, reports: dict[str, Report], memory: FreeMemory) -> None:
        super().turn(commands, reports, memory)
        self.yielded &= self.jobs.keys()
        queued = [
            job
            for job in self.jobs.values()
            if job.queue == "Waiting" and job.own not in self.in_forward
        ]
        starved = [job.own.pair for job in queued if self._next_need(job) > len(self.kv.free)]
        waits = {
            pair: tuple(holder for holder in self.kv.held if holder != pair) for pair in starved
        }
        self.end_turn({pair: ("KV pages", holders) for pair, holders in waits.items()})
        if self.stage.model.optimistic_prefill and starved:
            decode_is_waiting = any(
                self.rank.poll(job.entry) == "WaitingForInput" for job in queued
            )
            if decode_is_waiting:
                self._yield()

    def _next_need(self, job: Job) -> int:
        """Return how many more pages a queued request needs before it can go on."""
        tokens = job.request.input_tokens
        topology = self.host.topology
        if self.stage.model.chunked_reservation:
            tokens = min(tokens, job.computed + topology.chunk_tokens)
        return self.pages_for(tokens) - len(job.pages)

    def _yield(self) -> None:
        """Free the pages that were computed ahead of decode, for a request that decode awaits."""
        for job in list(self.jobs.values()):
            is_idle = job.queue != "Bootstrap" and job.own not in self.in_forward
            if is_idle and self.rank.poll(job.entry) == "Bootstrapping":
                self.hooks.give_way(job)

    def _give_way(self, job: Job) -> None:
        self.host.mark(self.node, "optimistic_yield")
        self.yielded.add(job.request.rid)
        self._start_over(job, "Bootstrap")

    def _start_over(self, job: Job, queue: str) -> None:
        """Take a request's pages away and put it back into an earlier queue."""
        if job.pages:
            self.kv.release(job.own)
        job.pages = ()
        job.computed = 0
        left = self.GAUGES[job.queue]
        job.state = job.state._replace(state=queue)
        if left != self.GAUGES[queue]:
            self.host.emit(
                Queued(
                    t=self.host.now,
                    node=self.node,
                    rid=job.request.rid,
                    left=left,
                    entered=self.GAUGES[queue],
                )
            )
        self.turns.wake()

    def _reserve(self, job: Job) -> None:
        if self.stage.model.optimistic_prefill and self.rank.poll(job.entry) == "Bootstrapping":
            self.host.mark(self.node, "computed_ahead")
        if not self.stage.model.chunked_reservation:
            super()._reserve(job)

    def _pick(self, free_pages: int) -> tuple[Work, ...]:
        """Pick the next batch.

        With chunked reservation a started prompt goes first, so that two cannot deadlock.
        """
        if not self.stage.model.chunked_reservation:
            return super()._pick(free_pages)
        started = {rid: job for rid, job in self.jobs.items() if job.computed}
        self.jobs = started | self.jobs
        # The plain scheduler counts whole prompts, so it is offered enough pages for all of them.
        all_pages = sum(self.pages_of(job.request) for job in self.jobs.values())
        batch = []
        for work in super()._pick(all_pages):
            free_pages -= self.pages_for(work.tokens)
            if free_pages < 0:
                break
            batch.append(work)
        return tuple(batch)

    def _reserve_chunk(self, job: Job, work: Work) -> None:
        if self.rank.poll(job.entry) not in LIVE:
            return
        self.host.mark(self.node, "chunk_reserved")
        pages = self.kv.reserve(job.own, self.pages_for(work.tokens))
        if pages is None:
            self.rank.abort(job.own.pair, "allocation_failed")
        else:
            job.pages += pages

    # -- computing and sending

    def _compute(self, batch: tuple[Work, ...]) -> None:
        chunks = [
            Chunk(job=self.jobs[work.rid], first=work.first, tokens=work.tokens, last=work.last)
            for work in batch
        ]
        self.in_forward = {chunk.job.own for chunk in chunks}
        if self.stage.model.chunked_reservation:
            for work in batch:
                self._reserve_chunk(self.jobs[work.rid], work)
        super()._compute(batch)
        for chunk in chunks:
            self.hooks.launched(chunk)

    def _send_batch(self, batch: tuple[Work, ...]) -> None:
        self.in_forward = set()
        super()._send_batch(batch)

    def _send_chunk(self, job: Job, work: Work) -> None:
        """Fill the pages of a chunk after its forward pass, whatever the hooks did meanwhile."""
        is_only_rank = self.collectives.size == 1 and self.stages == 1
        may_be_preempted = work.last and bool(job.pages) and is_only_rank
        if may_be_preempted and self._try_preempt(job):
            return
        page_tokens = self.host.topology.page_tokens
        first = work.first // page_tokens
        end = self.pages_for(work.first + work.tokens)
        super().compute(job, first, job.pages[first:end])
        self.hooks.computed(Chunk(job=job, first=work.first, tokens=work.tokens, last=work.last))

    def compute(self, job: Job, first: int, pages: Pages) -> None:
        """No-op: ``_send_chunk`` fills the pages, so that hooks can report a chunk as computed
        before it is.
        """

    def _computed(self, chunk: Chunk) -> None:
        if self.has(chunk.job) and chunk.job.computed <= chunk.first:
            super()._send_chunk(
                chunk.job,
                Work(
                    rid=chunk.job.request.rid,
                    first=chunk.first,
                    tokens=chunk.tokens,
                    last=chunk.last,
                ),
            )

    def _try_preempt(self, job: Job) -> bool:
        """Apply a preemption fault, if one is active. Return True if the request starts over."""
        is_partly_sent = job.own.pair in self.rank.held
        if is_partly_sent or job.queue != "Waiting":
            return False
        if not self.stage.fire_fault("preemption", self.node):
            return False
        self.hooks.preempt(job)
        return not job.pages

    def _cached(self, job: Job) -> int:
        """Count the pages at the start of a prompt that decode has in its cache."""
        wanted = self.rank.wanted(job.own.pair) if self.stage.model.cached_tokens else 0
        return self.pages_of(job.request) - wanted if wanted else 0

    def send(self, job: Job, first: int, pages: Pages, last: bool) -> None:
        """Leave out the pages that decode has not asked for, because it has them cached."""
        pages = pages[max(0, self._cached(job) - first) :]
        if pages or last:
            self.hooks.send(job, pages, last)
