"""Simulates a prefill scheduler, with SGLang's queues, batches, chunks and pipeline stages."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import ClassVar

from kvpoll.sim.schedulers import deep_queues
from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.messages import Agreed, Commands, StageStatus, Step, Work
from kvpoll.sim.schedulers.scheduler import NOTHING_TO_DO, Scheduler
from kvpoll.sim.schedulers.worker import Job, WorkerEngine, rank_config
from kvpoll.spec.trace import CollectiveEntered, Decided, Pair
from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.agreement import (
    BOOTSTRAPPING,
    FAILED,
    UNKNOWN,
    WAITING,
    Decision,
    FreeMemory,
    Report,
    Ring,
    decide_transfer,
    merge_by_request,
    stage0_decisions,
    stage_decisions,
    uses_ring,
    watched_states,
)
from kvpoll.statemachine.decisions import awaits_prefill, stage0_decides_by_id
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.messages import AnyMessage
from kvpoll.statemachine.ranks.rank import LIVE
from kvpoll.statemachine.scheduling.verdicts import UNDECIDED, Verdict

NOTHING = Step(commands=(), ring=Ring(), batch=())

TAKEN_BY_TURNS = ("Step",)
"""A rank only queues these messages. Each turn consumes one of them."""

REPLACED_BY_LATER = ("StageStatus",)
"""Such a message supersedes an earlier one about the same request that is still unread."""


class PrefillScheduler(Scheduler):
    """Schedules the requests of one prefill rank.

    Stage 0 decides, and the later stages follow its steps. The reference protocol sends them
    verdicts. Under some defects they exchange polls and a ring message instead.

    column: the rank with this one's index in each pipeline stage.
    steps: the steps of the previous stage that this one has not taken yet.
    stage_reports: the polls that each later stage has sent, if there are no verdicts.
    agreed: the requests that the ring has found ready on every stage.
    """

    rank: Sender
    GAUGES: ClassVar = {
        "Bootstrap": "num_prefill_bootstrap_queue_reqs",
        "Waiting": "num_queue_reqs",
        "Inflight": "num_prefill_inflight_queue_reqs",
    }
    QUEUES: ClassVar = ("Bootstrap", "Transfer")

    def __init__(
        self, engine: WorkerEngine, group: LockstepGroup, node: str, tp: int, cp: int
    ) -> None:
        pp = group.pp
        profile = engine.host.profile
        turns = group.turns if pp == 0 else group.stage_turns()
        has_verdicts = engine.shape.sizes.pp > 1 and stage0_decides_by_id(profile)
        index = cp * engine.shape.sizes.tp + tp
        super().__init__(engine, node, group, turns, index, has_verdicts)
        self.rank = Sender(self.host, self, rank_config(engine, node, group.dp, pp, tp, cp))
        self.pp = pp
        self.column = group.names[self.index :: group.collectives.size]
        self.stages = len(self.column)
        self.steps: deque[Step] = deque()
        self.stage_reports: list[dict[str, Report]] = [{} for _ in range(self.stages)]
        self.agreed: tuple[str, ...] = ()
        self._uses_ring = uses_ring(profile, self.stages)
        self._watched_states = watched_states(profile, self.stages)
        self._is_leader = pp == 0 and self.index == 0
        self._answers_router = (
            self._is_leader and awaits_prefill(profile) and not engine.prefill_first
        )
        self._rest()

    def kept(self) -> dict[str, int]:
        reports = sum(map(len, self.stage_reports))
        return super().kept() | {
            "stage_reports": reports,
            "steps": len(self.steps),
            "agreed": len(self.agreed),
        }

    def receive(self, message: AnyMessage) -> None:
        if isinstance(message, StageStatus):
            self.receive_stage_status(message)
        elif isinstance(message, Step):
            self.receive_step(message)
        elif isinstance(message, Agreed):
            self.receive_agreed(message.rids)
        else:
            self.rank.receive(message)

    def report(self, job: Job) -> Report:
        """Return a request's report. With prefill first, it is ready without waiting for decode."""
        report = self.rank.report(job.entry)
        is_ready = (
            self.engine.prefill_first and report.poll == BOOTSTRAPPING and not job.entry.is_parked
        )
        return Report(WAITING) if is_ready else report

    # -- events of the rank

    def memory_came_back(self) -> None:
        if self.pp == 0:
            self.turns.wake()

    def polled(self, pair: Pair, poll: Poll, cause: str | None) -> None:
        if self.deep is not None:
            self.touch(pair)
        if poll == "Failed" and pair not in self.rank.held:  # Its pages, if any, were never sent.
            self.pages_freed(Incarnation(*pair, self.rank.epoch), (), were_taken=False)
        elif poll == "WaitingForInput" and self.engine.prefill_first and pair in self.by_pair:
            self.host.after(0.0, self._send_prompt, self.by_pair[pair])
        if self.pp == 0:
            if poll not in NOTHING_TO_DO or (poll == "Bootstrapping" and self.engine.prefill_first):
                self.turns.wake()
        elif pair in self.by_pair:
            self._replicate(self.by_pair[pair])

    def _replicate(self, job: Job) -> None:
        """Report the poll of a request on this stage to stage 0."""
        job.entry = self.rank.entries[job.own.pair]  # Its admission may not have returned yet.
        if self.verdicts is None:
            self._send_status(job.own, job.request.rid, self.report(job))
        else:
            self._send_verdict(job.request.rid)

    def _send_status(self, own: Incarnation, rid: str, report: Report | Verdict) -> None:
        self.host.send(
            self.node,
            self.column[0],
            StageStatus(addressed=own, stage=self.pp, rid=rid, report=report),
        )

    def _send_verdict(self, rid: str) -> None:
        """Send this rank's own verdict to stage 0, if it has changed."""
        staged = self.verdicts.open.get(rid) if self.verdicts else None
        if staged is None:
            return
        verdict = staged.own_verdict()
        has_changed = verdict != staged.reports.get(self.pp, UNDECIDED)
        if has_changed and staged.is_relevant(verdict):
            staged.reports[self.pp] = verdict
            self._send_status(staged.own, rid, verdict)

    def report_again(self, rid: str) -> None:
        if self.pp == 0:
            super().report_again(rid)
        else:
            self._send_verdict(rid)

    def pages_freed(self, own: Incarnation, pages: Sequence[int], were_taken: bool) -> None:
        if self.verdicts is None or self.pp == 0:
            super().pages_freed(own, pages, were_taken)
        else:
            for rid, staged in list(self.verdicts.open.items()):
                if staged.own == own and staged.job is None:
                    self._send_verdict(rid)

    def receive_stage_status(self, message: StageStatus) -> None:
        """Record a later stage's own verdict, or its poll if there are no verdicts."""
        _, stage, rid, report = message
        staged = self.verdicts.open.get(rid) if self.verdicts else None
        if staged is not None and isinstance(report, Verdict) and staged.is_relevant(report):
            staged.reports[stage] = report
            self.touch(staged.own.pair)
            self.turns.wake()
        elif isinstance(report, Report) and rid in self.jobs:
            self.stage_reports[stage][rid] = report
            self.turns.wake()

    # -- the scheduler loop: rest, begin, exchange, turn (or follow stage 0), compute, and again

    def _rest(self) -> None:
        """Sleep until the group needs another turn."""
        if self.rank.stopped:
            return
        if self.pp == 0 or not self.steps:
            self.turns.rest(self.index if self.pp == 0 else 0, self._wake)
        else:
            self._wake()

    def _wake(self) -> None:
        """Schedule a turn for this rank's own next loop boundary."""
        if not self.rank.stopped:
            pause_s = self.engine.shape.idle_s * self.engine.pace(self.node)
            self.host.after(self.host.jitter(self.node, pause_s, 0.5, 1.5), self.begin_turn)

    def begin_turn(self) -> None:
        """Begin a turn: stage 0 agrees on its polls, and a later stage takes its next step."""
        if self.rank.stopped:
            return
        can_index = self.stages == 1 or self.verdicts is not None
        if can_index and self.deep is None and len(self.jobs) > deep_queues.DEEP:
            self.index_queues()
        if self.pauses:
            self.deferred += (self.begin_turn,)
        elif self.pp == 0:
            self._contribute()
        elif not self.steps:
            self._rest()
        elif self.verdicts is not None:
            self._follow_verdicts(self.steps.popleft())
        else:
            self._follow(self.steps.popleft())

    def _contribute(self) -> None:
        """Bring this rank's polls and free pages to the agreement of stage 0."""
        free_pages = self._free_pages() if self.verdicts is None else len(self.kv.free)
        # This runs in every turn, and tuple.__new__ skips the NamedTuple's slow constructor.
        # Prefill counts only pages, not rows or slots.
        memory = tuple.__new__(FreeMemory, (free_pages, 0, 0))
        if self.verdicts is not None:
            self.agree_on_verdicts(range(1, self.stages), memory)
        elif self.deep is not None:
            self.agree(self.notable_reports(self.deep), memory)
        else:
            reports = {}
            for rid, job in self.jobs.items():  # A comprehension would cost a call.
                reports[rid] = self.report(job)
            if self.stages > 1:
                reports = merge_by_request([reports, *self.stage_reports[1:]])
            self.agree(reports, memory)

    def _has_waiting(self) -> bool:
        return bool(self.queue("Waiting") if self.deep is None else self.deep.waiting)

    def _free_pages(self) -> int:
        """Count the pages that are available to requests which have not begun."""
        if self.stages == 1:
            return len(self.kv.free)
        # Without verdicts the stages free pages at different times, so all queued requests count.
        assigned = sum(len(job.pages) for job in self.jobs.values())
        return min(len(self.kv.free), self.kv.size - assigned)

    def turn(self, commands: Commands, reports: dict[str, Report], memory: FreeMemory) -> None:
        """Take a turn of stage 0: apply what the ranks agree on, pass it on, and compute."""
        agreed = self.agreed
        self.agreed = ()
        queue, bootstrap, transfer = self._decisions(reports, agreed)
        ring = self._ring_message(queue, bootstrap, transfer, agreed) if self.stages > 1 else None
        if commands:
            self._apply_commands(commands)
        if bootstrap or transfer:
            self._apply(bootstrap + transfer)
        batch = self._pick(memory.pages)
        if ring:
            self._send_step(Step(commands=commands, ring=ring, batch=batch, verdicts=self.changes))
        if not batch:
            if (bootstrap or transfer) and self._has_waiting():
                self.turns.again(self.index)  # What was decided may have made room.
            self._rest()
            return
        if self.stages > 1:
            self._enter_pipe(batch, batch)
        self._compute(batch)

    def _decisions(
        self, reports: dict[str, Report], agreed: tuple[str, ...] = ()
    ) -> tuple[list[str], list[Decision], list[Decision]]:
        """Return the bootstrap queue, the decisions for it, and those for the requests past it."""
        queue = []
        transfer = []
        candidates = self.jobs if self.deep is None else reports
        for rid in candidates:
            state = self.jobs[rid].state.state
            if state == "Bootstrap":
                queue.append(rid)
            elif state in self._watched_states:
                decision = decide_transfer(rid, reports.get(rid, UNKNOWN))
                if decision is not None:
                    transfer.append(decision)
        bootstrap = []
        if queue:
            bootstrap = stage0_decisions(reports, queue, agreed if self._uses_ring else None)
        return queue, bootstrap, transfer

    def _ring_message(
        self,
        queue: list[str],
        bootstrap: list[Decision],
        transfer: list[Decision],
        agreed: tuple[str, ...],
    ) -> Ring:
        """Return the ring message that stage 0 sends for this turn.

        It is empty if the pipeline uses verdicts.
        """
        if self.verdicts is not None:
            return NOTHING.ring
        decisions = transfer if self._uses_ring else bootstrap + transfer
        ready = tuple(rid for rid in queue if self.report(self.jobs[rid]).poll == WAITING)
        return Ring(
            decisions=tuple(decisions),
            queue=tuple(queue),
            candidates=ready,
            agreed=agreed,
            dropped=self._ring_drops(bootstrap),
        )

    def _ring_drops(self, decisions: list[Decision]) -> tuple[str, ...]:
        """Return the dropped requests that the ring carries to the next stage."""
        if not self._uses_ring:
            return ()
        return tuple(decision.rid for decision in decisions if decision.outcome == "drop")

    def queue(self, name: str) -> list[str]:
        """Return a queue. "Transfer" has the bootstrapped requests that this profile
        still polls.
        """
        states = self._watched_states if name == "Transfer" else (name,)
        return [rid for rid, job in self.jobs.items() if job.state.state in states]

    def _send_step(self, step: Step) -> None:
        """Send a step to the next stage.

        With verdicts the stages need not meet every turn, so an empty step is skipped.
        """
        if step == NOTHING and self.verdicts is not None:
            return
        if self.pp + 1 < self.stages:
            self.host.send(self.node, self.column[self.pp + 1], step)
        elif self.pp > 0 and self._uses_ring:
            self.host.send(self.node, self.column[0], Agreed(step.ring.candidates))

    def receive_step(self, step: Step) -> None:
        """Queue a step of the previous stage."""
        self.steps.append(step)
        self.turns.wake()

    def receive_agreed(self, candidates: tuple[str, ...]) -> None:
        """Record the requests that the ring has found ready on every stage."""
        fresh = tuple(
            rid
            for rid in candidates
            if rid in self.jobs and self.jobs[rid].state.state == "Bootstrap"
        )
        if fresh:
            self.agreed += tuple(rid for rid in fresh if rid not in self.agreed)
            self.turns.wake()

    def _follow_verdicts(self, step: Step) -> None:
        """Take a later stage's turn: apply stage 0's verdicts, and compute the same batch."""
        _, bootstrap, transfer = self._decisions(self.take_verdicts(step.verdicts))
        self._apply_commands(step.commands)
        self._apply([*bootstrap, *transfer])
        if self.deep is not None:
            self.deep.keep(())
        self._send_step(step)
        self._compute_step(step, step.batch)

    def _follow(self, step: Step) -> None:
        """Take a later stage's turn without verdicts: apply the ring, and pick its own batch."""
        profile = self.host.profile
        queue = self.queue("Bootstrap")
        polls = {rid: self.report(self.jobs[rid]) for rid in queue}
        failed = {rid: report.cause for rid, report in polls.items() if report.poll == FAILED}
        decisions = stage_decisions(profile, step.ring, queue, failed)
        dropped = self._ring_drops(decisions)
        if self._uses_ring:
            decisions += [decision for decision in step.ring.decisions if decision.rid not in queue]
        self._apply_commands(step.commands)
        self._apply(decisions)
        ready = tuple(
            rid for rid in step.ring.candidates if rid in polls and polls[rid].poll == WAITING
        )
        batch = self._pick(len(self.kv.free))
        ring = step.ring._replace(candidates=ready, dropped=dropped)
        self._send_step(step._replace(ring=ring))
        self._compute_step(step, batch)

    def _compute_step(self, step: Step, batch: tuple[Work, ...]) -> None:
        has_joined = self._join_forward_pass(step, batch)
        if has_joined and step.batch:
            self._compute(step.batch)
        else:
            self._rest()

    def _enter_pipe(self, sent: tuple[Work, ...], batch: tuple[Work, ...]) -> None:
        """Trace that this stage enters the pass that stage 0 has ``sent``, with its own batch."""
        name = next((f"{work.rid}@{work.first}" for work in sent), "none")
        shape = tuple([work.rid for work in batch])
        group = f"{self.group.name}/pipe{self.index}"
        self.host.emit(
            CollectiveEntered(
                t=self.host.now,
                node=self.node,
                group=group,
                sequence=name,
                kind="forward",
                shape=shape,
                ranks=self.stages,
            )
        )

    def _join_forward_pass(self, step: Step, batch: tuple[Work, ...]) -> bool:
        """Enter a step's forward pass. If the batches differ, stop the rank and return False.

        Receives between stages match by order alone, so a stage with another batch waits forever.
        """
        host = self.host
        if batch or step.batch:
            self._enter_pipe(step.batch, batch)
        is_same = [work.rid for work in batch] == [work.rid for work in step.batch]
        if is_same and all(work.rid in self.jobs for work in step.batch):
            return True
        host.mark(self.node, "pipeline_mismatch")
        self.rank.stopped = True
        self.engine.report_health()
        return False

    # -- queues

    def _apply_commands(self, commands: Commands) -> None:
        for command in commands:
            match command:
                case ("open", request):
                    self._open(request)
                case ("drain",):
                    self.rank.drain()
                case ("abort", rid, cause) if rid in self.jobs:
                    self._abort(self.jobs[rid], cause)

    def _abort(self, job: Job, cause: str) -> None:
        self.rank.abort(job.own.pair, cause)

    def _open(self, request: Request) -> None:
        job = self.new_job(self.offer_room(request))
        self.jobs[request.rid] = job
        self._move(job, "RequestArrived")
        job.entry = self.rank.admit(
            job.own.pair, self.engine.prefill_first, self.named_dp(job.request)
        )
        # If the request is already ready or has ended, no poll change will wake the scheduler.
        if self.report(job).poll != BOOTSTRAPPING:
            if self.pp == 0:
                self.turns.wake()
            else:
                self._replicate(job)
        self.refuse_too_long(job)

    def _move(self, job: Job, fact: str) -> None:
        is_gone = self.move(self.host.machines.prefill_request, job, fact)
        if is_gone:
            del self.jobs[job.request.rid]
            self.by_pair.pop(job.own.pair, None)
            for reports in self.stage_reports:
                reports.pop(job.request.rid, None)

    def _apply(self, decisions: list[Decision]) -> None:
        host = self.host
        for rid, outcome, cause in decisions:
            job = self.jobs.get(rid)
            if job is None:
                continue
            if len(self.group.names) > 1:
                host.emit(
                    Decided(
                        t=host.now, node=self.node, group=self.group.name, rid=rid, outcome=outcome
                    )
                )
            if outcome == "admit":
                self._move(job, "AdmissionAgreed")
            elif outcome == "drop":
                self._drop(job, cause or "failed")
            else:
                self._move(job, "TransferAgreed")
                self.finish(job)
                if self._answers_router:
                    host.leg_answered(self.node, job.request, "prefill", None)

    def _drop(self, job: Job, cause: str) -> None:
        has_answered = self.engine.prefill_first and job.state.state == "Inflight"
        self._move(job, "DropAgreed")
        self.drop(job, cause)
        if self._is_leader and not has_answered:
            self.host.leg_answered(self.node, job.request, "prefill", cause)

    # -- computing and sending

    def _pick(self, free_pages: int) -> tuple[Work, ...]:
        """Pick the next batch in arrival order, within ``chunk_tokens`` and the free pages.

        The first request that finds no pages holds back those that have not begun; one that has
        begun goes on, because its pages are what the others wait for.
        """
        topology = self.host.topology
        budget = topology.chunk_tokens
        page_tokens = topology.page_tokens
        batch = []
        has_pages = True
        deep = self.deep
        candidates = enumerate(self.jobs.values()) if deep is None else deep.waiting
        for number, job in candidates:
            if job.state.state != "Waiting":
                continue
            is_past_begun = deep is not None and number > deep.last_begun
            if budget < page_tokens or (is_past_begun and not has_pages):
                break
            if job.computed == 0:
                needed = self.pages_of(job.request)
                has_pages = has_pages and needed <= free_pages
                if not has_pages:
                    continue
                free_pages -= needed
            remaining = job.request.input_tokens - job.computed
            # Every chunk but the last ends at a page boundary.
            tokens = remaining if remaining <= budget else budget - budget % page_tokens
            batch.append(
                Work(
                    rid=job.request.rid, first=job.computed, tokens=tokens, last=tokens == remaining
                )
            )
            budget -= tokens
            if deep is not None:
                deep.last_begun = max(deep.last_begun, number)
        return tuple(batch)

    def _compute(self, batch: tuple[Work, ...]) -> None:
        tokens = 0
        for work in batch:
            tokens += work.tokens
            if work.first == 0:
                self._reserve(self.jobs[work.rid])
        duration_s = tokens / self.engine.shape.tokens_per_s * self.engine.pace(self.node)
        self.host.after(duration_s, self._send_batch, batch)

    def _send_batch(self, batch: tuple[Work, ...]) -> None:
        """Send the chunks of a batch whose forward pass is over."""
        if self.rank.stopped:
            return
        for work in batch:
            job = self.jobs.get(work.rid)
            if job is not None:
                self._send_chunk(job, work)
        if self.pp == 0 and self._has_waiting():
            self.turns.again(self.index)
        self._rest()

    def _reserve(self, job: Job) -> None:
        """Allocate source pages for the whole prompt. A rank that cannot fails the request, and the
        group follows.

        With verdicts every rank allocates, because its scheduler does not see that the transfer has
        failed here.
        """
        poll = self.rank.poll(job.entry)
        awaits_decode = poll == "Bootstrapping" and not self.engine.prefill_first
        if self.verdicts is None and (poll not in LIVE or awaits_decode):
            return
        pages = self.kv.reserve(job.own, self.pages_of(job.request))
        if pages is None:
            self.host.mark(self.node, "allocation_failed")
            self.rank.abort(job.own.pair, "allocation_failed")
        else:
            job.pages = pages

    def _send_chunk(self, job: Job, work: Work) -> None:
        page_tokens = self.host.topology.page_tokens
        job.computed = work.first + work.tokens
        job.was_given_pages = True
        first = work.first // page_tokens
        pages = job.pages[first : self.pages_for(job.computed)]
        self.compute(job, first, pages)
        if pages and not self.engine.prefill_first:
            self.send(job, first, pages, work.last)
        if work.last:
            self._move(job, "ForwardFinished")
        if work.last and self.engine.prefill_first:
            self.rank.computed(job.own.pair)
            self._send_prompt(job)
            if self._is_leader:
                self.host.leg_answered(
                    self.node, job.request, "prefill", self.rank.report(job.entry).cause
                )

    def _send_prompt(self, job: Job) -> None:
        """With prefill first, send all pages once they are computed and decode has published."""
        if self.rank.timers.stopped:  # The process has died since this call was scheduled.
            return
        is_computed = job.queue == "Inflight" and bool(job.pages)
        if is_computed and self.rank.poll(job.entry) == "WaitingForInput":
            self.send(job, first=0, pages=job.pages, last=True)

    def send(self, job: Job, first: int, pages: tuple[int, ...], last: bool) -> None:
        """Hand computed pages to the rank. They are the prompt's from page ``first`` on."""
        if self.kv.cache is not None:
            pages = self.kv.spread(job.pages, first, first + len(pages))
        self.rank.send(job.own.pair, pages, last)
