"""Simulates a decode scheduler, with SGLang's preallocation, transfer and running queues."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, ClassVar, Final

from kvpoll.sim.schedulers import deep_queues
from kvpoll.sim.schedulers.answers import Answers
from kvpoll.sim.schedulers.blocks import BlockPool
from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.messages import Command, Commands
from kvpoll.sim.schedulers.scheduler import NOTHING_TO_DO, Scheduler
from kvpoll.sim.schedulers.worker import ROOM_IN_USE, Job, WorkerEngine, rank_config
from kvpoll.spec.trace import Decided, Pair
from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.agreement import (
    REPORTS,
    UNKNOWN,
    FreeMemory,
    Report,
    decide_bootstrap,
    decide_decode,
    fits,
    given_up,
)
from kvpoll.statemachine.decisions import (
    agrees_by_request_id,
    queues_at_arrival,
    stage0_decides_by_id,
    waits_for_every_rank,
)
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Request

READY: Final = REPORTS["WaitingForInput"]


class DecodeScheduler(Scheduler):
    """Schedules the requests of one decode rank.

    waiting: the requests that do not run yet, whose next step the ranks must agree on.
    answers: the answers of the running requests, if they take pages.
    """

    rank: Receiver
    answers: Answers | None = None
    QUEUES: ClassVar = ("Preallocation", "Transfer")
    GAUGES: ClassVar = {
        "Preallocation": "num_decode_prealloc_queue_reqs",
        "Transfer": "num_decode_transfer_queue_reqs",
        "Running": "num_running_reqs",
    }

    def __init__(self, engine: WorkerEngine, group: LockstepGroup, node: str, index: int) -> None:
        profile = engine.host.profile
        has_pins = (
            engine.prefill_first and agrees_by_request_id(profile) and waits_for_every_rank(profile)
        )
        has_verdicts = (
            engine.shape.sizes.pp > 1
            and stage0_decides_by_id(profile)
            and agrees_by_request_id(profile)
        )
        super().__init__(engine, node, group, group.turns, index, has_verdicts and not has_pins)
        if has_pins:
            self.blocks = BlockPool(self._free, self._has_free_pages)
            self._frees_in_group = True
        pp, tp = divmod(index, engine.shape.sizes.tp)
        self.rank = Receiver(self.host, self, rank_config(engine, node, group.dp, pp, tp))
        self.waiting: dict[str, Job] = {}
        self._queues_at_arrival = queues_at_arrival(self.host.profile)
        if engine.answers_take_pages:
            self.answers = Answers(self)
        self._rest()

    def kept(self) -> dict[str, int]:
        return super().kept() | {"waiting": len(self.waiting)}

    def report(self, job: Job) -> Report:
        report = self.rank.report(job.entry)
        return given_up(job.aborted, report) if job.aborted else report

    # -- events of the rank

    def memory_came_back(self) -> None:
        self.turns.wake()

    def polled(self, pair: Pair, poll: Poll, cause: str | None) -> None:
        if self.deep is not None:
            self.touch(pair)
        if poll not in NOTHING_TO_DO:
            self.turns.wake()

    def setup_finished(self, entry: Entry) -> None:
        job = None if self._queues_at_arrival else self.by_pair.get(entry.incarnation.pair)
        if job is not None and job.request.rid not in self.jobs:
            self.enqueue(job)
            self.turns.wake()

    def committed(self, entry: Entry) -> None:
        self.read_pages(self.rank, entry)

    # -- the pages of failed loads, with prefill first

    def drop(self, job: Job, cause: str) -> None:
        if self.blocks is None or not job.was_given_pages:
            super().drop(job, cause)
            return
        self.rank.abort(job.own.pair, cause)
        self.rank.release(job.own.pair)
        self.blocks.load_failed(job.own)
        self._step_pins()

    def pages_freed(self, own: Incarnation, pages: Sequence[int], were_taken: bool) -> None:
        if self.blocks is None:
            super().pages_freed(own, pages, were_taken)
        elif own in self.blocks.loads.pinned:
            self._step_pins()

    def _has_free_pages(self, own: Incarnation) -> bool:
        return own.pair not in self.rank.held

    def _step_pins(self) -> None:
        """Apply the pins: in a group's next turn, or at once on a single rank."""
        if self.collectives.size > 1:
            self.turns.wake()
        elif not self.rank.stopped:
            self.take_pages([self.report_pages()])

    def report_pages(self) -> Any:
        return super().report_pages() if self.blocks is None else self.blocks.report()

    def take_pages(self, reports: Sequence[Any]) -> None:
        if self.blocks is None:
            super().take_pages(reports)
        elif not self.blocks.step(reports, self.kv):
            self.host.after(self.engine.shape.iteration_s, self._step_pins)

    # -- the scheduler loop: rest, begin, exchange, turn, and again

    def _rest(self) -> None:
        """Sleep until the group needs another turn."""
        if not self.rank.stopped:
            self.turns.rest(self.index, self._wake)

    def _wake(self) -> None:
        """Schedule a turn for this rank's own next loop boundary."""
        if not self.rank.stopped:
            shape = self.engine.shape
            is_busy = len(self.jobs) > len(self.waiting)
            loop_s = shape.iteration_s if is_busy else shape.idle_s
            pause_s = loop_s * self.engine.pace(self.node)
            self.host.after(self.host.jitter(self.node, pause_s, 0.5, 1.5), self.begin_turn)

    def begin_turn(self) -> None:
        """Contribute this rank's polls and free memory to the turn, unless it is blocked."""
        if self.rank.stopped or self.rank.finder.defer_if_blocked(self.begin_turn):
            return
        if self.pauses:
            self.deferred += (self.begin_turn,)
            return
        can_index = self.verdicts is None and self._queues_at_arrival
        if can_index and self.deep is None and len(self.waiting) > deep_queues.DEEP:
            self.index_queues()
        # A request takes its slot only when it leaves the preallocation queue.
        slots = self.engine.shape.slots - len(self.jobs)
        own_reports = {}
        if self.deep is None:
            for rid, job in self.waiting.items():
                if job.state.state == "Preallocation":
                    slots += 1
                own_reports[rid] = self.report(job)
        else:
            slots += self.deep.lengths["Preallocation"]
            own_reports = self.notable_reports(self.deep)
        # This runs in every turn, and tuple.__new__ skips the NamedTuple's slow constructor.
        memory = tuple.__new__(FreeMemory, (len(self.kv.free), len(self.rank.aux.free), slots))
        if self.verdicts is None:
            self.agree(own_reports, memory)
        else:  # The ranks of all stages are in one collective.
            self.agree_on_verdicts(range(0), memory)

    def turn(self, commands: Commands, reports: dict[str, Report], memory: FreeMemory) -> None:
        if commands:
            self._apply_commands(commands)
            if self.deep is not None:
                # An abort acts in this turn, and with the index only reported requests are read.
                aborted = [command[1] for command in commands if command[0] == "abort"]
                reports = dict.fromkeys(aborted, UNKNOWN) | reports
        if self.waiting:
            self._decide(reports)
        if self.answers is not None:
            free_pages = self.answers.take_pages(memory.pages)
            if free_pages != memory.pages:
                memory = memory._replace(pages=free_pages)
            if self.rank.stopped:
                return
        self._admit(reports, memory)
        self._rest()

    def _apply_commands(self, commands: Commands) -> None:
        for command in commands:
            match command:
                case ("open", request):
                    self._open(request)
                case ("drain",):
                    self.rank.drain()
                case ("generated", rid):
                    self._generated(rid)
                case ("grown", rid) if self.answers is not None:
                    self.answers.want(rid)
                case ("sampled", rid):
                    self._sampled(rid)
                case ("abort", rid, cause) if rid in self.jobs:
                    self._abort(self.jobs[rid], cause)
                case ("abort", rid, cause):
                    self._abort_unqueued(rid, cause)

    def _abort(self, job: Job, cause: str) -> None:
        if job.state.state == "Running":
            self._end_running(job, "DropAgreed")
            # The router ignores this if the client already has its first token
            self.report_failure(job.request, cause)
        else:
            job.aborted = job.aborted or cause
            self.rank.abort(job.own.pair, cause)

    def _abort_unqueued(self, rid: str, cause: str) -> None:
        """Abort a request that is not queued yet (decode_enqueue = after_resolution)."""
        for job in [job for job in self.by_pair.values() if job.request.rid == rid]:
            self.drop(job, cause)
            del self.by_pair[job.own.pair]
            self.leave_room(job)
            self.report_failure(job.request, cause)

    def _open(self, request: Request) -> None:
        if not self.claim_room(request):
            self.report_failure(request, ROOM_IN_USE)
            return
        job = self.new_job(request)
        if self._queues_at_arrival:
            self.enqueue(job)
        job.entry = self.rank.admit(job.own.pair, f"P{request.prefill}", self.named_dp(request))
        self.refuse_too_long(job)

    def enqueue(self, job: Job) -> None:
        """Add a request to this rank's preallocation queue."""
        self.jobs[job.request.rid] = job
        self._move(job, "RequestArrived")

    def _move(self, job: Job, fact: str) -> None:
        if self.answers is not None and job.state.state == "Running":
            self.answers.end(job)
        is_gone = self.move(self.host.machines.decode_request, job, fact)
        if job.state.state in self.QUEUES:
            self.waiting[job.request.rid] = job
        else:
            self.waiting.pop(job.request.rid, None)
        if is_gone:
            self.jobs.pop(job.request.rid, None)
            self.by_pair.pop(job.own.pair, None)
            self.leave_room(job)

    def _decide(self, reports: dict[str, Report]) -> None:
        """Apply what the merged polls say: drop what failed, commit what succeeded."""
        decisions = []
        candidates = self.waiting
        if self.deep is not None:
            candidates = {
                rid: candidates[rid] for rid in self.deep.in_order(reports) if rid in candidates
            }
        for rid, job in candidates.items():
            decision = decide_decode(rid, job.state.state, job.aborted, reports.get(rid))
            if decision is not None:
                decisions.append(decision)
            elif self.deep is not None and job.queue == "Preallocation":
                is_ready = decide_bootstrap(rid, reports[rid]) is not None
                if is_ready:
                    self.deep.add_waiting(job)
        for decision in decisions:
            self._trace_decision(decision.rid, decision.outcome)
            job = self.jobs[decision.rid]
            if decision.outcome == "drop":
                self._drop(job, decision.cause or "failed")
            else:
                self._commit(job)

    def _trace_decision(self, rid: str, outcome: str) -> None:
        if self.collectives.size > 1:
            self.host.emit(
                Decided(
                    t=self.host.now, node=self.node, group=self.group.name, rid=rid, outcome=outcome
                )
            )

    def _admit(self, reports: dict[str, Report], memory: FreeMemory) -> None:
        """Grant memory in arrival order, within the smallest rank's.

        The first request that does not fit blocks the rest.
        """
        candidates = list(self.waiting.values()) if self.deep is None else self.deep.each_waiting()
        for job in candidates:
            if job.state.state != "Preallocation":
                continue
            rid = job.request.rid
            report = reports.get(rid, None if self.deep is None else READY)
            if report is None or decide_bootstrap(rid, report) is None:
                continue
            needed = self.pages_of(job.request)
            if not fits(needed, memory):
                self.host.mark(self.node, "decode_memory_full")
                break
            memory = memory.less(needed)
            self._trace_decision(rid, "admit")
            self._grant(job, needed)
            if self.rank.stopped:
                break

    def _grant(self, job: Job, needed: int) -> None:
        self._move(job, "MemoryGranted")
        job.was_given_pages = True
        if self.rank.poll(job.entry) != "WaitingForInput":
            return  # Failed since the ranks agreed; the next turn drops it everywhere.
        pages = self.kv.reserve(job.own, needed)
        if pages is None:
            self.host.mark(self.node, "allocation_failed")
            self.rank.abort(job.own.pair, "allocation_failed")
        else:
            self.publish(job, pages)

    def publish(self, job: Job, pages: tuple[int, ...]) -> None:
        """Hand the pages of a whole prompt to the rank."""
        self.rank.publish(job.own.pair, self.kv.spread(pages))

    def _drop(self, job: Job, cause: str) -> None:
        self._move(job, "DropAgreed")
        self.drop(job, cause)
        self.report_failure(job.request, cause)

    def report_failure(self, request: Request, cause: str) -> None:
        """Send a failure to the router, from the first rank only."""
        if self.index == 0:
            self.host.leg_answered(self.node, request, "decode", cause)

    def _commit(self, job: Job) -> None:
        """Start to decode a request from the pages that were transferred."""
        self.rank.commit(job.own.pair)
        self.start_answer(job)

    def start_answer(self, job: Job) -> None:
        """Run a request whose pages hold its prompt."""
        self._move(job, "TransferAgreed")
        if self.answers is not None:
            self.answers.begin(job)
        if self.index == 0:
            step_s = self.engine.shape.iteration_s * self.engine.pace(self.node)
            self.host.after(step_s, self._first_token, job.request, step_s)

    def _first_token(self, request: Request, step_s: float) -> None:
        """End the first forward pass of a request, on the group's first rank.

        The pass is a collective, so a group answers in its next turn, when every rank has begun it.
        """
        if self.rank.stopped:
            return
        if self.pauses:
            self.deferred += (partial(self._first_token, request, step_s),)
            return
        if self.collectives.size == 1:
            self.host.leg_answered(self.node, request, "decode", None)
        else:
            self.share(("sampled", request.rid))
        if self.answers is not None:
            self.answers.first_token(request.rid, step_s)
        elif request.output_tokens > 1:
            self.host.after(step_s * (request.output_tokens - 1), self._last_token, request.rid)
        else:
            self._last_token(request.rid)

    def _sampled(self, rid: str) -> None:
        job = self.jobs.get(rid)
        if self.index == 0 and job is not None and job.state.state == "Running":
            self.host.leg_answered(self.node, job.request, "decode", None)

    def _last_token(self, rid: str) -> None:
        """End a request after its last token, in the same iteration on every TP rank."""
        if self.rank.stopped:
            return
        if self.collectives.size == 1 and not self.pauses:
            self._generated(rid)
        else:
            self.share(("generated", rid))

    def end_answer(self, rid: str) -> None:
        """End a request whose answer has taken pages."""
        self._last_token(rid)

    def share(self, command: Command) -> None:
        """Give a command to every rank of the group, in their next turn."""
        self.commands.append(command)
        self.turns.wake()

    def _generated(self, rid: str) -> None:
        job = self.jobs.get(rid)
        if job is not None and job.state.state == "Running":
            self._end_running(job, "GenerationFinished")

    def _end_running(self, job: Job, fact: str) -> None:
        """Free the pages that a request has owned since its commit, at its end or abort."""
        self._move(job, fact)
        self.finish(job)
        self.turns.wake()

    def finish(self, job: Job) -> None:
        if job.was_retracted:
            self._free(job.own)
        else:
            super().finish(job)

    def retract(self, job: Job) -> None:
        """Take all pages from a running request, which waits until they fit again."""
        if self.answers is not None and self.answers.suspend(job):
            DecodeScheduler.finish(self, job)  # The hook ``finish`` is for the end of a request.
            job.was_retracted = True
