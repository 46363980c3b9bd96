"""A prefill scheduler with optimistic prefill, preemption, prefix trimming, and engines' mistakes in them."""

from __future__ import annotations

from kvpoll.sim.mechanisms.stage import Stage
from kvpoll.sim.mechanisms.transport import SourceMemory
from kvpoll.sim.schedulers.lockstep import Group
from kvpoll.sim.schedulers.prefill import PrefillScheduler, Work
from kvpoll.sim.schedulers.scheduler import Commands
from kvpoll.sim.schedulers.worker import Home, Job
from kvpoll.spec.trace import GivenUp, Queued
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import Memory, Report
from kvpoll.statemachine.ranks.rank import LIVE


class DetailedPrefill(PrefillScheduler):
    """The prefill scheduler of a run with mechanisms.

    yielded: requests that gave their pages back, and wait for decode. unpinned: those whose pages may be evicted.
    in_forward: those in the running forward pass. launch_s: its duration, if its chunks are sent at its launch.
    """

    def __init__(self, stage: Stage, engine: Home, group: Group, node: str, tp: int, cp: int) -> None:
        super().__init__(engine, group, node, tp, cp)
        self.stage = stage
        self.kv = SourceMemory(self.host, node, self.kv.size)
        self.yielded: set[str] = set()
        self.unpinned: set[Incarnation] = set()
        self.in_forward: set[Incarnation] = set()
        self.launch_s: float | None = None
        self._ends_forward = False

    # -- admission

    def refuse_too_long(self, job: Job) -> None:
        if 0 < self.stage.model.max_prompt_tokens < job.request.input_tokens:
            self.host.mark(self.node, "prompt_rejected")
            if self.stage.chooses("rejected_prompt", "fails"):
                self.host.emit(GivenUp(self.host.now, self.node, job.request.pair, "prompt_too_long"))
                self.rank.abort(job.own.pair, "prompt_too_long")
            else:
                job.request = job.request._replace(input_tokens=1)
        super().refuse_too_long(job)

    def report(self, job: Job) -> Report:
        """A request that has yielded is not computed ahead of decode again."""
        return self.rank.report(job.entry) if job.request.rid in self.yielded else super().report(job)

    # -- memory

    def turn(self, commands: Commands, reports: dict[str, Report], memory: Memory) -> None:
        super().turn(commands, reports, memory)
        self.yielded &= self.jobs.keys()
        queued = [job for job in self.jobs.values() if job.state.state == "Waiting" and job.own not in self.in_forward]
        starved = [job.own.pair for job in queued if self._next_need(job) > len(self.kv.free)]
        waits = {pair: tuple(holder for holder in self.kv.held if holder != pair) for pair in starved}
        self.stage.report_waits(self.node, {pair: ("KV pages", holders) for pair, holders in waits.items() if holders})
        is_optimistic = self.stage.model.optimistic_prefill and self.stage.chooses("optimistic_holder", "yields")
        if is_optimistic and starved and any(self.rank.poll(job.entry) == "WaitingForInput" for job in queued):
            self._yield()

    def _next_need(self, job: Job) -> int:
        """How many more pages a queued request needs before it can go on."""
        tokens, topology = job.request.input_tokens, self.host.topology
        if self.stage.model.chunked_reservation:
            tokens = min(tokens, job.computed + topology.chunk_tokens)
        return -(-tokens // topology.page_tokens) - len(job.pages)

    def _yield(self) -> None:
        """Decode has memory for a request that cannot go on here, so those that decode has none for give way."""
        for job in self.jobs.values():
            is_idle = job.state.state != "Bootstrap" and job.own not in self.in_forward
            if is_idle and self.rank.poll(job.entry) == "Bootstrapping":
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
            self.host.emit(Queued(self.host.now, self.node, job.request.rid, left, self.GAUGES[queue]))
        self.turns.wake()

    def _reserve(self, job: Job) -> None:
        if self.stage.model.optimistic_prefill and self.rank.poll(job.entry) == "Bootstrapping":
            self.host.mark(self.node, "computed_ahead")
        if not self.stage.model.chunked_reservation:
            super()._reserve(job)

    def _pick(self, free_pages: int) -> tuple[Work, ...]:
        """Chunk by chunk, a prompt that has begun goes first, so that two never hold half of what each needs."""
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

    def drop(self, job: Job, cause: str) -> None:
        if job.own.pair in self.rank.held and self.stage.chooses("error_release", "twice"):
            self.kv.release(job.own)
        super().drop(job, cause)

    def pages_freed(self, own: Incarnation, pages: tuple[int, ...], were_taken: bool) -> None:
        if own not in self.unpinned:
            super().pages_freed(own, pages, were_taken)

    # -- computing and sending

    def _compute(self, batch: tuple[Work, ...]) -> None:
        self.in_forward = {self.jobs[work.rid].own for work in batch}
        for work in batch if self.stage.model.chunked_reservation else ():
            self._reserve_chunk(self.jobs[work.rid], work)
        if self.stage.chooses("chunk_send", "after_forward"):
            super()._compute(batch)
            return
        self.launch_s = sum(work.tokens for work in batch) / self.engine.shape.tokens_per_s
        for work in batch:
            if work.first == 0:
                self._reserve(self.jobs[work.rid])
            self._send_chunk(self.jobs[work.rid], work)
        self.host.after(self.launch_s, self._send_batch, ())

    def _send_batch(self, batch: tuple[Work, ...]) -> None:
        self.in_forward = set()
        super()._send_batch(batch)

    def compute(self, job: Job, first: int, pages: tuple[int, ...]) -> None:
        if self.launch_s is None:
            super().compute(job, first, pages)
        else:
            self.host.after(self.launch_s, super().compute, job, first, pages)

    def _send_chunk(self, job: Job, work: Work) -> None:
        if work.last and job.pages and self.collectives.size == self.stages == 1 and self._is_preempted(job):
            return
        self._ends_forward = True
        super()._send_chunk(job, work)
        self._ends_forward = False
        if work.last and job.own.pair in self.kv.held and self.stage.chooses("source_pages", "evictable"):
            self._unpin(job)

    def _is_preempted(self, job: Job) -> bool:
        """A request whose chunks are partly sent cannot be preempted. Returns True if it starts over."""
        if job.own.pair in self.rank.held or not self.stage.strikes("preemption", self.node):
            return False
        if self.stage.chooses("after_preemption", "carries_on"):
            self._unpin(job)
            job.pages = ()
            return False
        self._start_over(job, "Waiting")
        return True

    def _unpin(self, job: Job) -> None:
        self.unpinned.add(job.own)
        self.kv.release(job.own)
        self.memory_came_back()

    def _send_prompt(self, job: Job) -> None:
        if not self._ends_forward and self.stage.chooses("parked_request", "requeued"):
            return
        if job.own in self.unpinned and not job.pages and self.rank.poll(job.entry) == "WaitingForInput":
            self.rank.send(job.own.pair, (), True)
        super()._send_prompt(job)

    def send(self, job: Job, first: int, pages: tuple[int, ...], last: bool) -> None:
        """Leave out as many pages as decode has not asked for, because it has them cached."""
        if self.stage.model.cached_tokens and (wanted := self.rank.wanted(job.own.pair)):
            begin = self.pages_of(job.request) - wanted if self.stage.chooses("prefix_trim", "front") else 0
            pages = tuple(page for part, page in enumerate(pages, first) if begin <= part < begin + wanted)
        if pages or last:
            super().send(job, first, pages, last)
