"""The prefill scheduler of a simulated engine: queues, batches, chunks and pipeline stages,
modelled on SGLang's.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import ClassVar

from kvpoll.sim.schedulers import deep_queues
from kvpoll.sim.schedulers.lockstep import Group
from kvpoll.sim.schedulers.messages import Agreed, Commands, StageStatus, Step, Work
from kvpoll.sim.schedulers.scheduler import NOTHING_TO_DO, Scheduler
from kvpoll.sim.schedulers.worker import Home, Job, rank_config
from kvpoll.spec.trace import CollectiveEntered, Decided, Pair
from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.agreement import (
    BOOTSTRAPPING,
    UNKNOWN,
    WAITING,
    Decision,
    Memory,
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

NOTHING = Step((), Ring(), ())

TAKEN_BY_TURNS = ("Step",)
"""Messages that a rank only queues. Each turn consumes one of them."""

REPLACED_BY_LATER = ("StageStatus",)
"""Status messages: a later one about the same request supersedes an earlier one that is still
unread.
"""


class PrefillScheduler(Scheduler):
    """The scheduler of one prefill rank. column: the ranks with its index in each
    pipeline stage.
    """

    rank: Sender
    GAUGES: ClassVar = {
        "Bootstrap": "num_prefill_bootstrap_queue_reqs",
        "Waiting": "num_queue_reqs",
        "Inflight": "num_prefill_inflight_queue_reqs",
    }
    QUEUES: ClassVar = ("Bootstrap", "Transfer")

    def __init__(self, engine: Home, group: Group, node: str, tp: int, cp: int) -> None:
        pp, profile = group.pp, engine.host.profile
        turns = group.turns if pp == 0 else group.stage_turns()
        has_verdicts = engine.shape.sizes.pp > 1 and stage0_decides_by_id(profile)
        super().__init__(engine, node, group, turns, cp * engine.shape.sizes.tp + tp, has_verdicts)
        self.rank = Sender(self.host, self, rank_config(engine, node, group.dp, pp, tp, cp))
        self.pp, self.column = pp, group.names[self.index :: group.collectives.size]
        self.stages = len(self.column)
        self.steps: deque[Step] = deque()
        self.stage_reports: list[dict[str, Report]] = [{} for _ in range(self.stages)]
        self.agreed: tuple[str, ...] = ()
        self._uses_ring = uses_ring(profile, self.stages)
        self._watched_states = watched_states(profile, self.stages)
        self._is_leader = pp == 0 and self.index == 0
        self._answers = self._is_leader and awaits_prefill(profile) and not engine.prefill_first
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
        """With prefill first, a request is computed without waiting for decode."""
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
        if poll == "Failed" and pair not in self.rank.held:  # its pages, if any, were never sent
            self.pages_freed(Incarnation(*pair, self.rank.epoch), (), False)
        elif poll == "WaitingForInput" and self.engine.prefill_first and pair in self.by_pair:
            self.host.after(0.0, self._send_prompt, self.by_pair[pair])
        if self.pp == 0:
            if poll not in NOTHING_TO_DO or (poll == "Bootstrapping" and self.engine.prefill_first):
                self.turns.wake()
        elif pair in self.by_pair:
            self._replicate(self.by_pair[pair])

    def _replicate(self, job: Job) -> None:
        """Report the poll of a request on this stage to stage 0."""
        job.entry = self.rank.entries[job.own.pair]  # its admission may not have returned yet
        if self.verdicts is None:
            self._send_status(job.own, job.request.rid, self.report(job))
        else:
            self._report(job.request.rid)

    def _send_status(self, own: Incarnation, rid: str, report: Report | Verdict) -> None:
        self.host.send(self.node, self.column[0], StageStatus(own, self.pp, rid, report))

    def _report(self, rid: str) -> None:
        """Send this rank's own verdict to stage 0, if it has changed."""
        staged = self.verdicts.open.get(rid) if self.verdicts else None
        if staged is not None:
            own = staged.own_verdict()
            if own != staged.reports.get(self.pp, UNDECIDED) and (
                own.is_quiet or not staged.has_failed
            ):
                staged.reports[self.pp] = own
                self._send_status(staged.own, rid, own)

    def report_again(self, rid: str) -> None:
        if self.pp == 0:
            super().report_again(rid)
        else:
            self._report(rid)

    def pages_freed(self, own: Incarnation, pages: Sequence[int], were_taken: bool) -> None:
        if self.verdicts is None or self.pp == 0:
            super().pages_freed(own, pages, were_taken)
        else:
            for rid in [
                rid
                for rid, each in self.verdicts.open.items()
                if each.own == own and each.job is None
            ]:
                self._report(rid)

    def receive_stage_status(self, message: StageStatus) -> None:
        """A later stage's report: its own verdict, or without verdicts its poll."""
        _, stage, rid, report = message
        staged = self.verdicts.open.get(rid) if self.verdicts else None
        if (
            staged is not None
            and isinstance(report, Verdict)
            and (report.is_quiet or not staged.has_failed)
        ):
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
        """A turn begins at this rank's own next loop boundary."""
        if not self.rank.stopped:
            pause_s = self.engine.shape.idle_s * self.engine.pace(self.node)
            self.host.after(self.host.jitter(self.node, pause_s, 0.5, 1.5), self.begin_turn)

    def begin_turn(self) -> None:
        """On stage 0, contribute this rank's polls to the turn. On a later stage, take the previous
        stage's next step.
        """
        if self.rank.stopped:
            return
        if (
            self.deep is None
            and len(self.jobs) > deep_queues.DEEP
            and (self.stages == 1 or self.verdicts is not None)
        ):
            self.index_queues()
        if self.pauses:
            self.deferred += (self.begin_turn,)
        elif self.pp == 0 and self.verdicts is not None:
            self.agree_on_verdicts(
                range(1, self.stages), tuple.__new__(Memory, (len(self.kv.free), 0, 0))
            )
        elif self.pp == 0 and self.deep is not None:
            self.agree(self.notable_reports(self.deep), Memory(self._free_pages(), 0, 0))
        elif self.pp == 0:
            reports = {}
            for rid, job in self.jobs.items():  # a comprehension costs a call, in every turn
                reports[rid] = self.report(job)
            if self.stages > 1:
                reports = merge_by_request([reports, *self.stage_reports[1:]])
            self.agree(reports, tuple.__new__(Memory, (self._free_pages(), 0, 0)))
        elif self.steps and self.verdicts is not None:
            self._follow_verdicts(self.steps.popleft())
        elif self.steps:
            self._follow(self.steps.popleft())
        else:
            self._rest()

    def _has_waiting(self) -> bool:
        return bool(self.queue("Waiting") if self.deep is None else self.deep.waiting)

    def _free_pages(self) -> int:
        """Pages for requests that have not begun. Without verdicts, the stages get theirs back at
        different times.
        """
        if self.stages == 1:
            return len(self.kv.free)
        return min(
            len(self.kv.free), self.kv.size - sum(len(job.pages) for job in self.jobs.values())
        )

    def turn(self, commands: Commands, reports: dict[str, Report], memory: Memory) -> None:
        """One turn of stage 0: what the ranks agree on is decided, handed on and computed."""
        agreed, self.agreed = self.agreed, ()
        queue, bootstrap, transfer = self._decisions(reports, agreed)
        ring = self._ring_message(queue, bootstrap, transfer, agreed) if self.stages > 1 else None
        if commands:
            self._apply_commands(commands)
        if bootstrap or transfer:
            self._apply(bootstrap + transfer)
        batch = self._pick(memory.pages)
        if ring:
            self._hand_on(Step(commands, ring, batch, self.changes))
        if not batch:
            if (bootstrap or transfer) and self._has_waiting():
                self.turns.again(self.index)  # what was decided may have made room
            self._rest()
            return
        if self.stages > 1:
            self._enter_pipe(batch, batch)
        self._compute(batch)

    def _decisions(
        self, reports: dict[str, Report], agreed: tuple[str, ...] = ()
    ) -> tuple[list[str], list[Decision], list[Decision]]:
        """The bootstrap queue, the decisions that these polls imply for it, and those for the
        requests past it.
        """
        queue, transfer = [], []
        for rid in self.jobs if self.deep is None else reports:
            state = self.jobs[rid].state[0]
            if state == "Bootstrap":
                queue.append(rid)
            elif state in self._watched_states and (
                found := decide_transfer(rid, reports.get(rid, UNKNOWN))
            ):
                transfer.append(found)
        return (
            queue,
            stage0_decisions(reports, queue, agreed if self._uses_ring else None) if queue else [],
            transfer,
        )

    def _ring_message(
        self,
        queue: list[str],
        bootstrap: list[Decision],
        transfer: list[Decision],
        agreed: tuple[str, ...],
    ) -> Ring:
        """The ring message that stage 0 sends for this turn. It is empty if the pipeline uses
        verdicts.
        """
        if self.verdicts is not None:
            return NOTHING.ring
        decisions = (*bootstrap, *transfer)
        ready = tuple(rid for rid in queue if self.report(self.jobs[rid]).poll == WAITING)
        dropped = tuple(
            each.rid for each in bootstrap if each.outcome == "drop" and self._uses_ring
        )
        return Ring(
            tuple(transfer) if self._uses_ring else decisions, tuple(queue), ready, agreed, dropped
        )

    def queue(self, name: str) -> list[str]:
        """The queue "Transfer" has the requests past the bootstrap queue whose polls this profile
        still looks at.
        """
        states = self._watched_states if name == "Transfer" else (name,)
        return [rid for rid, job in self.jobs.items() if job.state[0] in states]

    def _hand_on(self, step: Step) -> None:
        """Send a step to the next stage. With verdicts the stages need not meet every turn, so an
        empty step is skipped.
        """
        if step == NOTHING and self.verdicts is not None:
            return
        if self.pp + 1 < self.stages:
            self.host.send(self.node, self.column[self.pp + 1], step)
        elif self.pp > 0 and self._uses_ring:
            self.host.send(self.node, self.column[0], Agreed(step.ring.candidates))

    def receive_step(self, step: Step) -> None:
        """The stage before has taken a turn."""
        self.steps.append(step)
        self.turns.wake()

    def receive_agreed(self, candidates: tuple[str, ...]) -> None:
        """The ring is closed: these requests are ready on every stage."""
        fresh = tuple(
            rid
            for rid in candidates
            if rid in self.jobs and self.jobs[rid].state.state == "Bootstrap"
        )
        if fresh:
            self.agreed += tuple(rid for rid in fresh if rid not in self.agreed)
            self.turns.wake()

    def _follow_verdicts(self, step: Step) -> None:
        """One turn of a later stage: decide from the same verdicts as stage 0, and compute the same
        batch.
        """
        _, bootstrap, transfer = self._decisions(self.take_verdicts(step.verdicts))
        self._apply_commands(step.commands)
        self._apply([*bootstrap, *transfer])
        if self.deep is not None:
            self.deep.keep(())
        self._hand_on(step)
        self._compute_step(step, step.batch)

    def _follow(self, step: Step) -> None:
        """One turn of a later stage without verdicts: apply what the ring carries, and pick a
        batch.
        """
        profile = self.host.profile
        queue = self.queue("Bootstrap")
        polls = {rid: self.report(self.jobs[rid]) for rid in queue}
        failed = {rid: report.cause for rid, report in polls.items() if report.poll == 0}
        decisions = stage_decisions(profile, step.ring, queue, failed)
        dropped = tuple(
            each.rid for each in decisions if each.outcome == "drop" and self._uses_ring
        )
        if self._uses_ring:
            decisions += [decision for decision in step.ring.decisions if decision.rid not in queue]
        self._apply_commands(step.commands)
        self._apply(decisions)
        ready = tuple(
            rid for rid in step.ring.candidates if rid in polls and polls[rid].poll == WAITING
        )
        batch = self._pick(len(self.kv.free))
        self._hand_on(step._replace(ring=step.ring._replace(candidates=ready, dropped=dropped)))
        self._compute_step(step, batch)

    def _compute_step(self, step: Step, batch: tuple[Work, ...]) -> None:
        if self._pipeline_agrees(step, batch) and step.batch:
            self._compute(step.batch)
        else:
            self._rest()

    def _enter_pipe(self, sent: tuple[Work, ...], batch: tuple[Work, ...]) -> None:
        """This stage begins the forward pass that stage 0 has ``sent``, with the batch that it has
        itself.
        """
        name = next((f"{work.rid}@{work.first}" for work in sent), "none")
        shape = tuple([work.rid for work in batch])
        group = f"{self.group.name}/pipe{self.index}"
        self.host.emit(
            CollectiveEntered(self.host.now, self.node, group, name, "forward", shape, self.stages)
        )

    def _pipeline_agrees(self, step: Step, batch: tuple[Work, ...]) -> bool:
        """Stage-to-stage receives match by order alone: a stage with another batch waits
        for ever.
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
            if command[0] == "open":
                self._open(command[1])
            elif command[0] == "drain":
                self.rank.drain()
            elif command[1] in self.jobs:
                self._abort(self.jobs[command[1]], command[2])

    def _abort(self, job: Job, cause: str) -> None:
        self.rank.abort(job.own.pair, cause)

    def _open(self, request: Request) -> None:
        job = self.jobs[request.rid] = self.new_job(self.offer_room(request))
        self._move(job, "RequestArrived")
        job.entry = self.rank.admit(
            job.own.pair, self.engine.prefill_first, self.named_dp(job.request)
        )
        # already ready or ended, so no poll change will follow
        if self.report(job).poll != BOOTSTRAPPING:
            if self.pp == 0:
                self.turns.wake()
            else:
                self._replicate(job)
        self.refuse_too_long(job)

    def _move(self, job: Job, fact: str) -> None:
        if self.move(self.host.machines.prefill_request, job, fact):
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
                host.emit(Decided(host.now, self.node, self.group.name, rid, outcome))
            if outcome == "admit":
                self._move(job, "AdmissionAgreed")
            elif outcome == "drop":
                self._drop(job, cause or "failed")
            else:
                self._move(job, "TransferAgreed")
                self.finish(job)
                if self._answers:
                    host.leg_answered(self.node, job.request, "prefill", None)

    def _drop(self, job: Job, cause: str) -> None:
        has_answered = self.engine.prefill_first and job.state.state == "Inflight"
        self._move(job, "DropAgreed")
        self.drop(job, cause)
        if self._is_leader and not has_answered:
            self.host.leg_answered(self.node, job.request, "prefill", cause)

    # -- computing and sending

    def _pick(self, free_pages: int) -> tuple[Work, ...]:
        """The next batch: first come, first served, up to chunk_tokens, as far as pages reach.

        The first request that finds no pages holds back those that have not begun; one that has
        begun goes on, because its pages are what the others wait for.
        """
        topology = self.host.topology
        budget, page_tokens, batch, has_room = topology.chunk_tokens, topology.page_tokens, [], True
        deep = self.deep
        for number, job in enumerate(self.jobs.values()) if deep is None else deep.waiting:
            if job.state[0] != "Waiting":
                continue
            if budget < page_tokens or (
                not has_room and deep is not None and number > deep.last_begun
            ):
                break
            if job.computed == 0:
                needed = self.pages_of(job.request)
                has_room = has_room and needed <= free_pages
                if not has_room:
                    continue
                free_pages -= needed
            remaining = job.request.input_tokens - job.computed
            tokens = remaining if remaining <= budget else budget - budget % page_tokens
            batch.append(
                tuple.__new__(Work, (job.request.rid, job.computed, tokens, tokens == remaining))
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
        self.host.after(
            tokens / self.engine.shape.tokens_per_s * self.engine.pace(self.node),
            self._send_batch,
            batch,
        )

    def _send_batch(self, batch: tuple[Work, ...]) -> None:
        """The forward pass is over."""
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
        if self.verdicts is None and (
            poll not in LIVE or (poll == "Bootstrapping" and not self.engine.prefill_first)
        ):
            return
        pages = self.kv.reserve(job.own, self.pages_of(job.request))
        if pages is None:
            self.host.mark(self.node, "allocation_failed")
            self.rank.abort(job.own.pair, "allocation_failed")
        else:
            job.pages = pages

    def _send_chunk(self, job: Job, work: Work) -> None:
        page_tokens = self.host.topology.page_tokens
        job.computed, job.was_given_pages = work.first + work.tokens, True
        first = work.first // page_tokens
        pages = job.pages[first : -(-job.computed // page_tokens)]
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
        """With prefill first: send all pages once they are computed and decode has published,
        whichever is later.
        """
        if (
            job.state.state == "Inflight"
            and job.pages
            and self.rank.poll(job.entry) == "WaitingForInput"
        ):
            self.send(job, 0, job.pages, True)

    def send(self, job: Job, first: int, pages: tuple[int, ...], last: bool) -> None:
        """Hand computed pages to the rank. They are the prompt's from page ``first`` on."""
        if self.kv.cache is not None:
            pages = self.kv.spread(job.pages, first, first + len(pages))
        self.rank.send(job.own.pair, pages, last)
