"""A decode scheduler with a prefix cache, a staging ring, a batch gate, asynchronous steps and preemption."""

from __future__ import annotations

from kvpoll.sim.mechanisms.router import RetryingRouter
from kvpoll.sim.mechanisms.stage import Stage
from kvpoll.sim.mechanisms.transport import DetailedTransport
from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.lockstep import Group
from kvpoll.sim.schedulers.scheduler import Commands
from kvpoll.sim.schedulers.worker import Home, Job
from kvpoll.spec.trace import Committed, GivenUp, Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import FAILED, Memory, Report
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Request


class DetailedDecode(DecodeScheduler):
    """The decode scheduler of a run with mechanisms.

    prefixes: the pages of each request that are filled from the cache. ring: the staging slots in use, oldest first,
    and whether each is done; only the oldest can be reused.
    """

    def __init__(
        self, stage: Stage, router: RetryingRouter, transport: DetailedTransport, engine: Home, group: Group, node: str
    ) -> None:
        super().__init__(engine, group, node, group.own.index(node))
        self.stage, self.router, self.transport = stage, router, transport
        self.prefixes: dict[Pair, tuple[int, ...]] = {}
        self.ring: dict[Incarnation, bool] = {}

    def kept(self) -> dict[str, int]:
        return super().kept() | {"staging_slots": len(self.ring), "prefixes": len(self.prefixes)}

    def accept(self, command: tuple[object, ...]) -> None:
        """A front end that rejects a request declines it, so that prefill lets go at once."""
        request = command[1] if command[0] == "open" else None
        if isinstance(request, Request) and self.stage.strikes("rejection", self.node):
            self.host.emit(GivenUp(self.host.now, self.node, request.pair, "declined"))
            self.rank.decline(self.pair_of(request), f"P{request.prefill}")
            self.report_failure(request, "declined")
        else:
            super().accept(command)

    # -- turns

    def begin_turn(self) -> None:
        if self.stage.chooses("local_failure", "alone") and not self.rank.stopped:
            for job in list(self.waiting.values()):
                if (report := self.report(job)).poll == FAILED:
                    self._drop(job, report.cause or "failed")
        super().begin_turn()

    def turn(self, commands: Commands, reports: dict[str, Report], memory: Memory) -> None:
        super().turn(commands, reports, memory)
        queued = [self.jobs[rid] for rid in self.queue("Preallocation")]
        if self._is_gated():
            resource, holders = "a full batch", tuple(self.router.active[rid][0].pair for rid in self._upstream())
        elif self._free_slots() == 0:
            resource, holders = "a staging slot", tuple(own.pair for own in self.ring)
        else:
            resource, holders = "KV pages", tuple(self.kv.held)
            queued = [job for job in queued if self.pages_of(job.request) > len(self.kv.free)]
        self.stage.report_waits(self.node, {job.own.pair: (resource, holders) for job in queued if holders})

    def _upstream(self) -> list[str]:
        """The requests that will come to this engine, and have not yet."""
        engine, active = int(self.engine.name[1:]), self.router.active
        return [rid for rid, (request, _) in active.items() if request.decode == engine and rid not in self.jobs]

    # -- admission

    def _is_gated(self) -> bool:
        return len(self.jobs) < self.stage.model.min_batch and self.stage.chooses("batch_gate", "sleeps")

    def _free_slots(self) -> int | None:
        return self.stage.model.staging_slots - len(self.ring) if self.stage.model.staging_slots else None

    def _admit(self, reports: dict[str, Report], memory: Memory) -> None:
        if 0 < len(self.jobs) < self.stage.model.min_batch:
            self.host.mark(self.node, "below_min_batch")
        if (slots := self._free_slots()) is not None:
            memory = memory._replace(slots=min(memory.slots, slots))
        if not self._is_gated():
            super()._admit(reports, memory)

    def publish(self, job: Job, pages: tuple[int, ...]) -> None:
        """Ask prefill for the pages that the cache does not have. The last page is always transferred."""
        stage, pair = self.stage, job.own.pair
        if stage.model.staging_slots:
            self.host.mark(self.node, "staged")
            self.ring[job.own] = False
        cached = min(stage.model.cached_tokens // self.host.topology.page_tokens, len(pages) - 1)
        is_evicted = cached > 0 and stage.strikes("cache_eviction", self.node) is not None
        if cached and not (is_evicted and stage.chooses("prefix_promise", "when_held")):
            self.host.mark(self.node, "prefix_hit")
            self.prefixes[pair], pages = pages[:cached], pages[cached:]
            for route in () if is_evicted else self.rank.routes[self.rank.key(job.own)]:
                self.kv.place(route.node, pair, 0, 0, self.prefixes[pair])
        super().publish(job, pages)
        if stage.chooses("aux_owner", "stale"):
            self.host.after(self.engine.shape.idle_s, self._check_row, job)

    def clear_row(self, row: int) -> None:
        if self.stage.chooses("aux_owner", "cleared"):
            super().clear_row(row)

    def _check_row(self, job: Job) -> None:
        """Decode's guard against corruption: an aux row names no request until its own write lands."""
        if job.entry.pages and self.kv.rows.get(job.entry.row, (None,))[0] not in (None, job.own.pair):
            self.rank.abort(job.own.pair, "aux_row_mismatch")

    # -- the end of the transfer

    def _move(self, job: Job, fact: str) -> None:
        super()._move(job, fact)
        is_over = fact == "TransferAgreed" or (fact == "DropAgreed" and self.stage.chooses("staging_release", "always"))
        if is_over and job.own in self.ring:
            self.ring[job.own] = True
            while self.ring and self.ring[oldest := next(iter(self.ring))]:
                del self.ring[oldest]
                self.turns.again(self.index)

    def committed(self, entry: Entry) -> None:
        """S5 checks the cached pages together with those that were transferred."""
        own, routes = entry.incarnation, self.rank.routes.get(self.rank.key(entry.incarnation), ())
        writers = tuple(each.node for each in routes if not each.dummy)
        contents = self.kv.read(self.prefixes.get(own.pair, ()) + entry.pages, writers)
        self.host.emit(
            Committed(self.host.now, self.node, own, writers, contents, *self.kv.read_row(entry.row, routes))
        )

    def _commit(self, job: Job) -> None:
        super()._commit(job)
        if self.collectives.size == 1 and self.stage.strikes("preemption", self.node):
            self.host.after(2 * self.engine.shape.iteration_s, self._preempt, job)

    def _preempt(self, job: Job) -> None:
        """An engine that recomputes locally needs nothing from the protocol, so that is not simulated further."""
        if self.rank.stopped or job.state.state != "Running" or self.stage.chooses("after_preemption", "recomputes"):
            return
        self._end_running(job, "DropAgreed")
        if self.stage.chooses("after_preemption", "asks_prefill"):
            self.router.retry(job.request, keeps_room=True)
        else:
            self.accept(("open", job.request))

    # -- the end of the request

    def _abort(self, job: Job, cause: str) -> None:
        if job.state.state == "Running" and self.stage.chooses("abort_reach", "misses_running"):
            self._move(job, "DropAgreed")
        else:
            super()._abort(job, cause)

    def finish(self, job: Job) -> None:
        """With asynchronous steps, one more step is in flight, and writes to the request's last page."""
        if self.stage.model.async_steps:
            step_s = self.engine.shape.iteration_s
            self.host.mark(self.node, "step_in_flight")
            self.transport.write_locally(self.node, job.own, job.entry.pages[-1], step_s)
            if self.stage.chooses("step_release", "after_last_step"):
                self.host.after(step_s, self._finish_late, job)
                return
        super().finish(job)

    def _finish_late(self, job: Job) -> None:
        if not self.rank.stopped:
            super().finish(job)

    def pages_freed(self, own: Incarnation, pages: tuple[int, ...], were_taken: bool) -> None:
        prefix = self.prefixes.pop(own.pair, ())
        if prefix and self.stage.chooses("prefix_release", "fetched"):
            self.kv.held[own.pair] = pages
        super().pages_freed(own, pages, were_taken)
