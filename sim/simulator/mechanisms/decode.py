"""Adds hooks, a prefix cache, a staging ring, async steps and preemption to decode's scheduler."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from kvpoll.sim.hooks import AuxRow, DecodeHooks, Pages
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.messages import Commands
from kvpoll.sim.schedulers.worker import Job, WorkerEngine
from kvpoll.sim.simulator.mechanisms.router import RetryingRouter
from kvpoll.sim.simulator.mechanisms.scheduler import HookedScheduler
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext
from kvpoll.sim.simulator.mechanisms.transport import DetailedTransport
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Committed, GivenUp, Pair
from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.agreement import FAILED, FreeMemory, Report
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Request

BAD_ROW: Final = "aux_row_mismatch"


class DetailedDecode(HookedScheduler, DecodeScheduler):
    """Schedules a decode rank in a run with mechanisms.

    prefixes: the pages of each request that are filled from the cache.
    ring: the staging slots in use and whether each is done. Only the oldest can be reused.
    bad_rows: the requests whose aux row has failed its check.
    in_flight: the requests whose pages were freed while their last step still runs.
    """

    def __init__(
        self,
        stage: MechanismContext,
        router: RetryingRouter,
        transport: DetailedTransport,
        engine: WorkerEngine,
        group: LockstepGroup,
        node: str,
    ) -> None:
        super().__init__(engine, group, node, group.own.index(node))
        self.router = router
        self.transport = transport
        self.prefixes: dict[Pair, Pages] = {}
        self.ring: dict[Incarnation, bool] = {}
        self.bad_rows: set[Incarnation] = set()
        self.in_flight: set[Incarnation] = set()
        adapter = ADAPTERS.get(stage.world.topology.adapter)
        self._frees_during_step = adapter is not None and adapter.frees_during_step
        queued = self.if_queued
        grant = super()._grant
        publish = super().publish
        self.install(
            stage,
            DecodeHooks,
            {
                "open": self._accept_request,
                "finish": self._finish,
                "preempt": lambda job: None,  # Recomputing locally needs nothing from the protocol.
                "admit": queued(
                    lambda job: grant(job, self.pages_of(job.request)), "Preallocation"
                ),
                "load_prefix": self._load_prefix,
                "publish": self._publish_after_step,
                "publish_now": lambda job, pages: publish(job, tuple(pages)),
                "clear_row": super().clear_row,
                "check_row": lambda job, row: bool(row.room and row.first_token),
                "retract": queued(super().retract, "Running"),
                "free_slot": self._free_slot,
                "cached": lambda job: len(self.prefixes.get(job.pair, ())),
                "upstream": self._upstream,
                "row": self._row,
            },
        )

    def kept(self) -> dict[str, int]:
        return super().kept() | {"staging_slots": len(self.ring), "prefixes": len(self.prefixes)}

    # -- turns

    def turn(self, commands: Commands, reports: dict[str, Report], memory: FreeMemory) -> None:
        super().turn(commands, reports, memory)
        queued = [self.jobs[rid] for rid in self.queue("Preallocation")]
        if self._free_slots() == 0:
            resource = "a staging slot"
            holders = tuple(own.pair for own in self.ring)
        else:
            resource = "KV pages"
            holders = tuple(self.kv.held)
            queued = [job for job in queued if self.pages_of(job.request) > len(self.kv.free)]
        self.end_turn({job.own.pair: (resource, holders) for job in queued})

    def _upstream(self) -> list[Pair]:
        """Return the requests that are routed to this engine and are not in its queues."""
        engine = NodeName.parse(self.engine.name).engine_number
        active = self.router.active
        return [
            request.pair
            for rid, (request, _) in active.items()
            if request.decode == engine and rid not in self.jobs
        ]

    # -- admission

    def _accept_request(self, request: Request) -> None:
        """Accept a request. One that a fault rejects is declined, so that prefill frees it."""
        if not self.still_has(request.pair) and self.stage.fire_fault("rejection", self.node):
            self.host.emit(
                GivenUp(t=self.host.now, node=self.node, pair=request.pair, cause="declined")
            )
            self.rank.decline(self.pair_of(request), f"P{request.prefill}")
            self.report_failure(request, "declined")
        else:
            DecodeScheduler.accept(self, ("open", request))

    def _free_slots(self) -> int | None:
        """Count the free staging slots. Return None if the model has no staging ring."""
        slots = self.stage.model.staging_slots
        return slots - len(self.ring) if slots else None

    def _admit(self, reports: dict[str, Report], memory: FreeMemory) -> None:
        if 0 < len(self.jobs) < self.stage.model.min_batch:
            self.host.mark(self.node, "below_min_batch")
        slots = self._free_slots()
        if slots is not None:
            memory = memory._replace(slots=min(memory.slots, slots))
        super()._admit(reports, memory)

    def _grant(self, job: Job, needed: int) -> None:
        self.hooks.admit(job)

    def clear_row(self, row: int) -> None:
        self.hooks.clear_row(row)

    def publish(self, job: Job, pages: Pages) -> None:
        """Ask prefill for the pages that the cache lacks, and always for the last one."""
        job.pages = pages
        if self.stage.model.staging_slots:
            self.host.mark(self.node, "staged")
            self.ring[job.own] = False
        cached = min(
            self.stage.model.cached_tokens // self.host.topology.page_tokens, len(pages) - 1
        )
        if cached > 0 and self.hooks.load_prefix(job, pages[:cached]):
            self.host.mark(self.node, "prefix_hit")
            self.prefixes[job.pair] = pages[:cached]
            pages = pages[cached:]
        self.hooks.publish(job, pages)

    def _publish_after_step(self, job: Job, pages: Pages) -> None:
        """Publish pages once the steps that are now in flight can no longer write to them."""
        is_idle = None
        if self.in_flight:
            is_idle = partial(self.in_flight.isdisjoint, tuple(self.in_flight))
            self.host.mark(self.node, "publish_waited")
        self.rank.publish(job.pair, tuple(pages), is_idle)

    def _load_prefix(self, job: Job, pages: Pages) -> bool:
        if self.stage.fire_fault("cache_eviction", self.node):
            return False
        for route in self.rank.routes.get(self.rank.key(job.own), ()):
            self.kv.place(route.node, job.pair, 0, 0, pages)
        return True

    # -- the end of the transfer

    def polled(self, pair: Pair, poll: Poll, cause: str | None) -> None:
        job = self.by_pair.get(pair) if poll == "Success" else None
        row = None if job is None else self._row(job)
        if job is not None and row and not self.hooks.check_row(job, row):
            self.give_up_here(job, BAD_ROW)
            self.bad_rows.add(job.own)
        super().polled(pair, poll, cause)

    def _row(self, job: Job) -> AuxRow | None:
        if not job.entry.pages:
            return None
        pair, source = self.kv.read_row(job.entry.row, ())
        return None if pair is None else AuxRow(*pair, source or "")

    def usual_report(self, job: Job) -> Report:
        if job.own in self.bad_rows:
            return Report(FAILED, BAD_ROW)
        return DecodeScheduler.report(self, job)

    def _move(self, job: Job, fact: str) -> None:
        super()._move(job, fact)
        if fact == "DropAgreed":
            self.bad_rows.discard(job.own)
        uses_slot = job.own in self.ring and not self.ring[job.own]
        if uses_slot and fact in ("TransferAgreed", "DropAgreed"):
            self.hooks.free_slot(job, fact == "TransferAgreed")

    def _free_slot(self, job: Job, succeeded: bool) -> None:
        if job.own in self.ring:
            self.ring[job.own] = True
        while self.ring:
            oldest, is_done = next(iter(self.ring.items()))
            if not is_done:
                break
            del self.ring[oldest]
            self.turns.again(self.index)

    def committed(self, entry: Entry) -> None:
        """Trace the pages that decode now reads, for the data check (S5).

        They include the cached ones, and hooks may have published others, or in another order.
        """
        own = entry.incarnation
        routes = self.rank.routes.get(self.rank.key(entry.incarnation), ())
        writers = tuple(route.node for route in routes if not route.dummy)
        job = self.by_pair.get(own.pair)
        # A hook may have allocated the pages itself, instead of the usual admission.
        pages = job.pages if job is not None and job.pages else self.kv.held.get(own.pair, ())
        contents = self.kv.read(pages or tuple(entry.pages), writers)
        row_pair, row_source = self.kv.read_row(entry.row, routes)
        self.host.emit(
            Committed(
                t=self.host.now,
                node=self.node,
                incarnation=own,
                components=writers,
                contents=contents,
                row_pair=row_pair,
                row_source=row_source,
            )
        )

    def _commit(self, job: Job) -> None:
        super()._commit(job)
        if self.collectives.size > 1:
            return
        if fault := self.stage.claim_fault("preemption", self.node):
            preempt = self.if_queued(self._preempt, "Running")
            self.host.after(2 * self.engine.shape.iteration_s, preempt, job, fault)

    def _preempt(self, job: Job, fault: Fault) -> None:
        self.stage.injector.fired(fault)
        self.hooks.preempt(job)

    # -- the end of the request

    def retract(self, job: Job) -> None:
        self.hooks.retract(job)

    def _finish(self, job: Job) -> None:
        """Finish a request. An asynchronous step is still in flight, and writes its last page."""
        pages = self.kv.held.get(job.pair)
        if not self.stage.model.async_steps or not pages:
            self._finish_now(job)
            return
        step_s = self.engine.shape.iteration_s
        page = pages[-1]
        self.host.mark(self.node, "step_in_flight")
        if self._frees_during_step:
            self.in_flight.add(job.own)
            self.host.after(step_s, self._end_step, job.own, page)
            self._finish_now(job)
        else:
            self.transport.write_locally(self.node, job.own, page, step_s)
            self.host.after(step_s, self._finish_now, job)

    def _end_step(self, own: Incarnation, page: int) -> None:
        """Trace the write of a step whose request has already been freed.

        The device orders it before its later steps, so it conflicts only with a published page.
        """
        self.in_flight.discard(own)
        if not self.rank.stopped and any(page in pages for pages in self.rank.held.values()):
            self.transport.write_locally(self.node, own, page, 0.0)

    def _finish_now(self, job: Job) -> None:
        if not self.rank.stopped:
            DecodeScheduler.finish(self, job)

    def pages_freed(self, own: Incarnation, pages: Sequence[int], were_taken: bool) -> None:
        self.prefixes.pop(own.pair, None)
        super().pages_freed(own, pages, were_taken)
