"""A prefill scheduler with hooks, optimistic prefill, preemption and prefix trimming."""

from __future__ import annotations

from kvpoll.sim.hooks import Chunk, Pages, PrefillHooks
from kvpoll.sim.schedulers.lockstep import Group
from kvpoll.sim.schedulers.messages import Commands, Work
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.worker import Home, Job
from kvpoll.sim.simulator.mechanisms.scheduler import HookedScheduler
from kvpoll.sim.simulator.mechanisms.stage import Stage
from kvpoll.spec.trace import Queued
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import Memory, Report
from kvpoll.statemachine.ranks.rank import LIVE


class DetailedPrefill(HookedScheduler, PrefillScheduler):
    """The prefill scheduler of a run with mechanisms.

    yielded: requests that gave their pages back, and wait for decode. in_forward: those in the
    running forward pass.
    """

    def __init__(
        self, stage: Stage, engine: Home, group: Group, node: str, tp: int, cp: int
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
        """A request that has yielded is not computed ahead of decode again."""
        return (
            self.rank.report(job.entry)
            if job.request.rid in self.yielded
            else PrefillScheduler.report(self, job)
        )

    # -- memory

    def turn(self, commands: Commands, reports: dict[str, Report], memory: Memory) -> None:
        super().turn(commands, reports, memory)
        self.yielded &= self.jobs.keys()
        queued = [
            job
            for job in self.jobs.values()
            if job.state.state == "Waiting" and job.own not in self.in_forward
        ]
        starved = [job.own.pair for job in queued if self._next_need(job) > len(self.kv.free)]
        waits = {
            pair: tuple(holder for holder in self.kv.held if holder != pair) for pair in starved
        }
        self.end_turn({pair: ("KV pages", holders) for pair, holders in waits.items()})
        is_optimistic = self.stage.model.optimistic_prefill
        if (
            is_optimistic
            and starved
            and any(self.rank.poll(job.entry) == "WaitingForInput" for job in queued)
        ):
            self._yield()

    def _next_need(self, job: Job) -> int:
        """How many more pages a queued request needs before it can go on."""
        tokens, topology = job.request.input_tokens, self.host.topology
        if self.stage.model.chunked_reservation:
            tokens = min(tokens, job.computed + topology.chunk_tokens)
        return -(-tokens // topology.page_tokens) - len(job.pages)

    def _yield(self) -> None:
        """Free the pages of requests that were computed ahead of decode, for one that decode has
        memory for.
        """
        for job in list(self.jobs.values()):
            is_idle = job.state.state != "Bootstrap" and job.own not in self.in_forward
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
        job.pages, job.computed = (), 0
        left, job.state = self.GAUGES[job.state.state], job.state._replace(state=queue)
        if left != self.GAUGES[queue]:
            self.host.emit(
                Queued(self.host.now, self.node, job.request.rid, left, self.GAUGES[queue])
            )
        self.turns.wake()

    def _reserve(self, job: Job) -> None:
        if self.stage.model.optimistic_prefill and self.rank.poll(job.entry) == "Bootstrapping":
            self.host.mark(self.node, "computed_ahead")
        if not self.stage.model.chunked_reservation:
            super()._reserve(job)

    def _pick(self, free_pages: int) -> tuple[Work, ...]:
        """Pick the next batch. With chunked reservation a started prompt goes first, so that two
        cannot deadlock.
        """
        if not self.stage.model.chunked_reservation:
            return super()._pick(free_pages)
        self.jobs = dict(sorted(self.jobs.items(), key=lambda item: not item[1].computed))
        batch = []
        for work in super()._pick(sum(self.pages_of(job.request) for job in self.jobs.values())):
            free_pages -= self._need(work)
            if free_pages < 0:
                break
            batch.append(work)
        return tuple(batch)

    def _need(self, work: Work) -> int:
        return -(-work.tokens // self.host.topology.page_tokens)

    def _reserve_chunk(self, job: Job, work: Work) -> None:
        if self.rank.poll(job.entry) not in LIVE:
            return
        self.host.mark(self.node, "chunk_reserved")
        pages = self.kv.reserve(job.own, self._need(work))
        if pages is None:
            self.rank.abort(job.own.pair, "allocation_failed")
        else:
            job.pages += pages

    # -- computing and sending

    def _compute(self, batch: tuple[Work, ...]) -> None:
        chunks = [Chunk(self.jobs[work.rid], *work[1:]) for work in batch]
        self.in_forward = {chunk.job.own for chunk in chunks}
        for work in batch if self.stage.model.chunked_reservation else ():
            self._reserve_chunk(self.jobs[work.rid], work)
        super()._compute(batch)
        for chunk in chunks:
            self.hooks.launched(chunk)

    def _send_batch(self, batch: tuple[Work, ...]) -> None:
        self.in_forward = set()
        super()._send_batch(batch)

    def _send_chunk(self, job: Job, work: Work) -> None:
        """The forward pass has filled the pages of a chunk, whatever the hooks have
        done meanwhile.
        """
        if (
            work.last
            and job.pages
            and self.collectives.size == self.stages == 1
            and self._is_preempted(job)
        ):
            return
        page_tokens = self.host.topology.page_tokens
        first = work.first // page_tokens
        super().compute(
            job, first, job.pages[first : -(-(work.first + work.tokens) // page_tokens)]
        )
        self.hooks.computed(Chunk(job, *work[1:]))

    def compute(self, job: Job, first: int, pages: Pages) -> None:
        """No-op: ``_send_chunk`` fills the pages, so that hooks can report a chunk as computed
        before it is.
        """

    def _computed(self, chunk: Chunk) -> None:
        if self.has(chunk.job) and chunk.job.computed <= chunk.first:
            super()._send_chunk(chunk.job, Work(chunk.job.request.rid, *chunk[1:]))

    def _is_preempted(self, job: Job) -> bool:
        """A request whose chunks are partly sent cannot be preempted. Returns True if it starts
        over.
        """
        if (
            job.own.pair in self.rank.held
            or job.queue != "Waiting"
            or not self.stage.strikes("preemption", self.node)
        ):
            return False
        self.hooks.preempt(job)
        return not job.pages

    def _cached(self, job: Job) -> int:
        wanted = self.rank.wanted(job.own.pair) if self.stage.model.cached_tokens else 0
        return self.pages_of(job.request) - wanted if wanted else 0

    def send(self, job: Job, first: int, pages: Pages, last: bool) -> None:
        """Leave out the pages that decode has not asked for, because it has them cached."""
        pages = pages[max(0, self._cached(job) - first) :]
        if pages or last:
            self.hooks.send(job, pages, last)
