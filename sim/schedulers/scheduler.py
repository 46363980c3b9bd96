"""Implements what both schedulers share: turns in lockstep, agreement on polls, and freeing
pages.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Final

from kvpoll.sim.schedulers.deep_queues import DeepQueues
from kvpoll.sim.schedulers.lockstep import LockstepGroup, Turns
from kvpoll.sim.schedulers.messages import Changes, Command, Commands
from kvpoll.sim.schedulers.stages import StagedJob
from kvpoll.sim.schedulers.worker import Job, Worker, WorkerEngine
from kvpoll.spec.trace import Pair, Queued
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import (
    UNKNOWN,
    Ballot,
    FreeMemory,
    Report,
    decide_bootstrap,
    decide_transfer,
    free_in_group,
    merge_by_request,
    needs_quarantine,
    tightest,
)
from kvpoll.statemachine.decisions import agrees_by_request_id
from kvpoll.statemachine.machine import Machine
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.scheduling.verdicts import UNDECIDED, Verdict, Verdicts

NOTHING_TO_DO: Final = frozenset(
    {"Absent", "Announced", "Bootstrapping", "Transferring", "Retired"}
)
"""No scheduler acts on these polls. A turn that would see only these is skipped."""


Column = dict[str, tuple[Verdict | None, ...]]
"""Maps each request to the verdicts of one rank and of its counterparts in the later stages."""


class Scheduler(Worker):
    """Runs a worker's loop in lockstep with its group.

    Rank 0 receives the router's commands and shares them.

    dropped: failed requests whose pages are held until the group agrees that they are free.
    verdicts: in a pipeline, the scheduler's only view of its transfers.
    changes: the verdicts that changed in the current turn.
    pauses: the number of active faults that pause the loop.
    deferred: the calls to make when the last pause ends.
    deep: the index of deep queues, once they are long.
    may_index: that index may be used, because reports change only with the events of its rank.
    QUEUES: the queues that are agreed on one after another, if ranks vote by position.
    GAUGES: queue -> SGLang's metric for it.
    """

    QUEUES: ClassVar[tuple[str, ...]] = ()
    GAUGES: ClassVar[Mapping[str, str]] = {}
    deep: DeepQueues | None = None
    may_index = True
    pauses = 0
    deferred: tuple[Callable[[], None], ...] = ()

    def __init__(
        self,
        engine: WorkerEngine,
        node: str,
        group: LockstepGroup,
        turns: Turns,
        index: int,
        has_verdicts: bool,
    ) -> None:
        super().__init__(engine, node)
        self.group = group
        self.collectives = group.collectives
        self.turns = turns
        self.index = index
        self.commands: deque[Command] = deque()
        self.dropped: dict[str, Incarnation] = {}
        self._by_request_id = agrees_by_request_id(self.host.profile)
        self.verdicts: Verdicts[str, StagedJob] | None = Verdicts() if has_verdicts else None
        self.changes: Changes = ()
        agrees_on_pages = self._by_request_id and group.collectives.size > 1 and group.pp == 0
        self._frees_in_group = has_verdicts or agrees_on_pages

    def accept(self, command: Command) -> None:
        self.commands.append(command)
        self.group.turns.wake()

    @property
    def is_running(self) -> bool:
        return not self.rank.stopped and not self.collectives.blocked

    @property
    def gauges(self) -> dict[str, int]:
        states = [job.state.state for job in self.jobs.values()]
        return {name: states.count(state) for state, name in self.GAUGES.items()}

    def kept(self) -> dict[str, int]:
        verdicts = len(self.verdicts.open) if self.verdicts else 0
        return super().kept() | {
            "commands": len(self.commands),
            "dropped": len(self.dropped),
            "verdicts": verdicts,
        }

    # -- a loop that is paused while its rank lives on

    def pause(self) -> None:
        """Take no further step until ``resume``. The step that is under way is finished."""
        if not self.pauses:
            self.rank.progressed()
        self.pauses += 1

    def resume(self) -> None:
        """End one pause."""
        self.pauses -= 1
        if not self.pauses:
            self._report_progress()
            for call in self.deferred:
                self.host.after(0.0, call)
            self.deferred = ()

    def _report_progress(self) -> None:
        """Report periodically to the rank that the loop runs.

        A real loop reports every step, also an idle one, but idle steps are skipped here.
        """
        stall_s = self.host.profile.number("engine_stall_s")
        if stall_s and not self.pauses and not self.rank.stopped:
            self.rank.progressed()
            self.host.after(stall_s / 2, self._report_progress)

    # -- deep queues

    def index_queues(self) -> None:
        """Start to index the queues.

        Under a defect the ranks of a group may differ, so every request is read.
        """
        if self.may_index and not self.host.profile.defects and self._by_request_id:
            self.deep = DeepQueues(self.verdicts.open if self.verdicts else (), self.jobs)

    def touch(self, pair: Pair) -> None:
        """Record in the index that the poll of a request has changed."""
        if self.deep is not None and pair in self.by_pair:
            self.deep.touch(self.by_pair[pair].request.rid)

    def notable_reports(self, deep: DeepQueues) -> dict[str, Report]:
        """Return the reports that could lead to a decision.

        To the merge, a request that is left out is Bootstrapping.
        """
        reports = {}
        for rid in deep.in_order(deep.notable):
            job = self.jobs[rid]
            is_new = job.queue == self.QUEUES[0] and not deep.is_waiting(job)
            decide = decide_bootstrap if is_new else decide_transfer
            if job.queue == "Running":
                continue
            report = self.report(job)
            if decide(rid, report) is not None:
                reports[rid] = report
        deep.keep(reports)
        return reports

    # -- agreement

    def agree(self, own_reports: dict[str, Report], memory: FreeMemory) -> None:
        """Agree with the other ranks on commands, polls, free pages and the tightest memory; then
        take the turn.
        """
        commands = self._take_commands() if self.commands else ()
        if not self._by_request_id:
            self._enter(
                "requests",
                "fixed",
                commands,
                partial(self._vote, Ballot(own_reports, self.QUEUES), memory),
            )
        elif self.collectives.size == 1:
            self.turn(commands, own_reports, memory)
        else:
            self._enter(
                "step", "fixed", (commands, own_reports, memory, self.report_pages()), self._merge
            )

    def report_pages(self) -> Any:
        """Return the dropped requests whose pages are free on this rank, for its group."""
        if not self.dropped:
            return ()
        held = self.rank.held
        return tuple([rid for rid, own in self.dropped.items() if own.pair not in held])

    def take_pages(self, reports: Sequence[Any]) -> None:
        """Free the pages that the ``report_pages`` of all ranks allow."""
        for rid in [*self.dropped]:
            if free_in_group(self.host.profile, [rid in report for report in reports]):
                self._free(self.dropped.pop(rid))

    def _take_commands(self) -> Commands:
        commands = tuple(self.commands)
        self.commands.clear()
        return commands

    def agree_on_verdicts(self, stages: range, memory: FreeMemory) -> None:
        """Agree on verdicts with the other ranks of a pipeline, and then take the turn.

        Each rank brings its own report, and those that these stages have sent it.
        """
        assert self.verdicts is not None
        open_jobs = self.verdicts.open
        deep = self.deep
        candidates = (
            open_jobs
            if deep is None
            else {rid: open_jobs[rid] for rid in deep.notable if rid in open_jobs}
        )
        column = {
            rid: (staged.own_verdict(), *map(staged.reports.get, stages))
            for rid, staged in candidates.items()
        }
        if deep is not None:
            column = {
                rid: reports
                for rid, reports in column.items()
                if not open_jobs[rid].is_unchanged_by(reports)
            }
            deep.keep(column)
        payload = (self._take_commands() if self.commands else (), column, memory)
        if self.collectives.size == 1:
            self._merge_columns([payload])
        else:
            self._enter("step", "fixed", payload, self._merge_columns)

    def _merge_columns(self, payloads: list[tuple[Commands, Column, FreeMemory]]) -> None:
        """Merge the verdicts that all ranks have brought, and take the turn."""
        assert self.verdicts is not None
        commands, columns, memories = zip(*payloads, strict=True)
        merged = {}
        open_jobs = self.verdicts.open
        deep = self.deep
        rids = open_jobs if deep is None else deep.with_dropped(set().union(*columns))
        for rid in rids:
            # With the index, a rank leaves out the reports that only repeat the verdict.
            omitted = None if deep is None else open_jobs[rid].verdict
            reports: list[Verdict | None] = []
            for column in columns:
                reports += column.get(rid) or (omitted,)
            merged[rid] = self.verdicts.merge(self.host.profile, reports)
        self.changes = self.verdicts.changes(merged)
        agreed_reports = self.take_verdicts(self.changes)
        self.turn(commands[0], agreed_reports, tightest(memories))
        self.changes = ()

    def take_verdicts(self, changes: Changes) -> dict[str, Report]:
        """Apply changed verdicts, and free the pages that waited for them.

        Returns what the scheduler now sees.
        """
        assert self.verdicts is not None
        jobs = self.jobs
        staged = self.verdicts.open
        if self.deep is not None:
            jobs = {rid: jobs[rid] for rid, _ in changes if rid in jobs}
        if changes:
            # Applying a final verdict removes its entry, which this turn still has to read.
            staged = {rid: staged[rid] for rid in jobs if rid in staged}
        for rid, verdict in changes:
            self.verdicts.apply(rid, verdict)
            if verdict.is_final and rid in self.dropped:
                self._free(self.dropped.pop(rid))
        # This runs in every turn, and tuple.__new__ skips the NamedTuple's slow constructor.
        return {
            rid: tuple.__new__(Report, ((staged[rid].verdict or UNDECIDED).poll, job.aborted))
            for rid, job in jobs.items()
            if rid in staged
        }

    def _enter(
        self, kind: str, shape: str | int, payload: object, then: Callable[[list[Any]], None]
    ) -> None:
        self.collectives.enter(self.index, self.node, kind, shape, payload, then)

    def _merge(self, payloads: list[Any]) -> None:
        """Merge the polls that all ranks have brought, and take the turn."""
        commands, reports, memories, free = zip(*payloads, strict=True)
        self.take_pages(free)
        if self.deep is not None:
            # The merge follows the first rank's requests, so add those that only others report.
            rids = self.deep.in_order(set().union(*reports))
            first_reports = dict.fromkeys(rids, UNKNOWN) | reports[0]
            reports = (first_reports, *reports[1:])
        self.turn(commands[0], merge_by_request(reports), tightest(memories))

    def _vote(self, ballot: Ballot, memory: FreeMemory, commands: list[Commands]) -> None:
        """Agree on the polls of one queue after another, by position; an empty queue is skipped."""
        while ballot.queues:
            name, *ballot.queues = ballot.queues
            ballot.queue = [rid for rid in self.queue(name) if rid in ballot.mine]
            if ballot.queue:
                vector = ballot.vector()
                self._enter(
                    name.lower(),
                    len(vector),
                    vector,
                    partial(self._count, ballot, memory, commands),
                )
                return
        self.turn(commands[0], ballot.merged, memory)

    def _count(
        self, ballot: Ballot, memory: FreeMemory, commands: list[Commands], vectors: list[Any]
    ) -> None:
        ballot.count(vectors)
        self._vote(ballot, memory, commands)

    @abstractmethod
    def begin_turn(self) -> None:
        """Collect this rank's polls for the next turn."""

    @abstractmethod
    def turn(self, commands: Commands, reports: dict[str, Report], memory: FreeMemory) -> None:
        """Run one iteration of the loop, in which all ranks of the group decide alike."""

    # -- requests

    def new_job(self, request: Request) -> Job:
        """Record a request that is about to be admitted."""
        pair = self.pair_of(request)
        job = Job(request, Incarnation(*pair, self.rank.epoch))
        self.by_pair[pair] = job
        if self.verdicts is not None:
            self.verdicts.watch(request.rid, StagedJob(self, job.own))
        return job

    def queue(self, name: str) -> list[str]:
        """Return the requests in a queue, in order."""
        return [rid for rid, job in self.jobs.items() if job.state.state == name]

    def move(self, machine: Machine, job: Job, fact: str) -> bool:
        """Step a request's queue machine and trace it.

        Returns True if the request has left the scheduler.
        """
        before = job.state
        after, _ = machine.step(before, fact)
        job.state = after
        if before == after:
            return False
        if self.deep is not None:
            self.deep.moved(job, before.state)
        host = self.host
        gauges = self.GAUGES
        entered = gauges.get(after.state, "")
        if host.wants(Queued):
            host.emit(
                Queued(
                    t=host.now,
                    node=self.node,
                    rid=job.request.rid,
                    left=gauges.get(before.state, ""),
                    entered=entered,
                )
            )
        return not entered

    def refuse_too_long(self, job: Job) -> None:
        """Fail a prompt that can never fit, so that it does not block the requests behind it."""
        if self.pages_of(job.request) > self.kv.size:
            self.rank.abort(job.own.pair, "prompt_too_long")

    def drop(self, job: Job, cause: str) -> None:
        """Abort and release a request that the group has dropped."""
        self.rank.abort(job.own.pair, cause)
        self.rank.release(job.own.pair)
        if not self._frees_in_group:
            return
        is_open = self.verdicts is not None and job.request.rid in self.verdicts.open
        if needs_quarantine(job.was_given_pages, True) and (is_open or self.verdicts is None):
            self.dropped[job.request.rid] = job.own
        else:
            self._free(job.own)
        if is_open or job.request.rid in self.dropped:
            self.report_again(job.request.rid)

    def report_again(self, rid: str) -> None:
        """Request a turn, in which the group learns whether a dropped request's pages are free on
        this rank.
        """
        self.turns.again(self.index)

    def finish(self, job: Job) -> None:
        """Release a request that has succeeded on every rank, so that none holds its pages."""
        self.rank.release(job.own.pair)
        if self._frees_in_group:
            self._free(job.own)

    # -- pages

    def pages_freed(self, own: Incarnation, pages: Sequence[int], were_taken: bool) -> None:
        """Take back the pages that the rank has returned.

        In a group they wait for the other ranks (``finish``, ``dropped``).
        """
        if self._frees_in_group:
            if own in self.dropped.values():
                self.turns.wake()
        elif were_taken:
            self.kv.release(own)
            self.memory_came_back()
        elif own.pair not in self.rank.held:
            self._free(own)

    def _free(self, own: Incarnation) -> None:
        if own.pair in self.kv.held:
            self.kv.release(own)
            self.memory_came_back()

    @abstractmethod
    def memory_came_back(self) -> None:
        """React to freed pages, with which a request that waits for memory may fit."""
