"""Simulates vLLM's pull protocol: prefill holds finished KV under a lease, and the decode ranks
read it and release it.

This is a model of another protocol, for the races that were reported against it. kvpoll's runtime
pushes, so no `Sender` or `Receiver` takes part; each worker has an idle one only because its engine
reports health through it.
A read is traced as a write from the holder's pages to the reader's, since the same bytes move.
There are no room steps, so the invariants about rooms have nothing to check, and decode traces its
failures as ``GivenUp``.

The numbers follow NixlConnector in vLLM 0.32: six heartbeats per lease, each extending it to two
thirds of its length.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Protocol

from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.messages import Command, Heartbeat, HeartbeatAck, Release
from kvpoll.sim.schedulers.worker import Job, Worker, WorkerEngine, rank_config
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext
from kvpoll.sim.simulator.mechanisms.transport import SourceMemory
from kvpoll.spec.trace import Committed, GivenUp, Pair, Surveyed, engine_of
from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import Request, Writer
from kvpoll.statemachine.ranks.messages import AnyMessage, Destination

HEARTBEATS_PER_LEASE: Final = 6
EXTENSION: Final = 2 / 3
"""After a heartbeat, at least this share of a lease's length is left."""

MARGIN: Final = 1 / 6
"""A read starts only if this share of a lease's length is left."""


class Offer(NamedTuple):
    """Tells decode, in prefill's answer through the router, where the KV is and until when.

    holder, own, pages: the prefill rank, and the incarnation and pages of the request there.
    made_s: the simulated time at which the lease began.
    expires_s: the end of the lease, by the holder's wall clock.
    """

    holder: str
    own: Incarnation
    pages: tuple[int, ...]
    made_s: float
    expires_s: float


class Reads(Protocol):
    """Posts a reader's reads, in the simulator or the explorer."""

    def post(
        self,
        source: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        source_pages: tuple[int, ...],
        last: bool,
    ) -> None:
        """Start a read of the holder's pages, whose end is reported to ``source``."""


@dataclass
class Lease:
    """Holds finished KV for its readers.

    readers: the decode ranks that have released it.
    is_registered: becomes true one scheduler step after prefill has answered.
    """

    job: Job
    expires_s: float
    readers: set[str]
    is_registered: bool = False


class PullWorker(Worker):
    """Implements what the holder and the readers share."""

    def __init__(self, stage: MechanismContext, engine: WorkerEngine, node: str) -> None:
        super().__init__(engine, node)
        self.stage = stage
        self.lease_s = self.host.profile.number("kv_lease_s")

    @property
    def wall_s(self) -> float:
        """Return this node's wall clock, which a ``clock_offset`` fault moves."""
        offsets = (
            fault.parameters["offset_s"] for fault in self.stage.active("clock_offset", self.node)
        )
        return self.host.now + float(sum(offsets))

    def polled(self, pair: Pair, poll: Poll, cause: str | None) -> None:
        """No-op: the rank is idle."""

    def pages_freed(self, own: Incarnation, pages: Sequence[int], were_taken: bool) -> None:
        """No-op: the rank is idle."""

    def answer_error(self, request: Request, side: str, cause: str) -> None:
        """Answer the router's leg with an error."""
        self.host.emit(GivenUp(t=self.host.now, node=self.node, pair=request.pair, cause=cause))
        self.host.leg_answered(self.node, request, side, cause)


class PullPrefill(PullWorker):
    """Computes one prompt at a time on a prefill rank, and holds each under a lease."""

    def __init__(
        self, stage: MechanismContext, engine: WorkerEngine, group: LockstepGroup, node: str
    ) -> None:
        super().__init__(stage, engine, node)
        self.rank = Sender(self.host, self, rank_config(engine, node, group.dp, 0, 0))
        self.kv = SourceMemory(self.host, node, self.kv.size)
        self.queue: deque[Job] = deque()
        self.leases: dict[Pair, Lease] = {}
        self._is_computing = False

    def accept(self, command: Command) -> None:
        match command:
            case ("open", request):
                if self.pages_of(request) > self.kv.size:
                    self.answer_error(request, "prefill", "prompt_too_long")
                    return
                room, attempt = request.pair
                job = Job(request, Incarnation(room=room, attempt=attempt, epoch=self.rank.epoch))
                self.jobs[request.rid] = job
                self.queue.append(job)
                self._reap()
            case ("drain",):
                self.rank.drain()
            case ("abort", rid, cause) if rid in self.jobs:
                # Once prefill has answered, only decode or the reaper ends the lease.
                if self.jobs[rid].pair not in self.leases:
                    self._abort(self.jobs[rid], cause)
        self._start()

    def _abort(self, job: Job, cause: str) -> None:
        """Give a request up. A prompt of several chunks stops after one more of them."""
        job.aborted = cause
        chunk_tokens = self.host.topology.chunk_tokens
        if job.pages and job.request.input_tokens > chunk_tokens:
            self.host.after(chunk_tokens / self.engine.shape.tokens_per_s, self._finish, job)

    def _start(self) -> None:
        """Begin to compute the next prompt, if the rank is idle and has the pages."""
        while self.queue and self.queue[0].aborted:
            aborted = self.queue.popleft()
            del self.jobs[aborted.request.rid]
        if self._is_computing or not self.queue:
            return
        pages = self.kv.reserve(self.queue[0].own, self.pages_of(self.queue[0].request))
        if pages is not None:
            job = self.queue.popleft()
            self._is_computing = True
            job.pages = pages
            duration_s = (
                job.request.input_tokens
                / self.engine.shape.tokens_per_s
                * self.engine.pace(self.node)
            )
            self.host.after(duration_s, self._finish, job)

    def _finish(self, job: Job) -> None:
        if self.rank.stopped or job.request.rid not in self.jobs:
            return
        self._is_computing = False
        now = self.host.now
        if job.aborted:
            self._free(job)
            return
        self.compute(job, 0, job.pages)
        lease = Lease(job=job, expires_s=now + self.lease_s, readers=set())
        self.leases[job.own.pair] = lease
        offer = Offer(
            holder=self.node,
            own=job.own,
            pages=job.pages,
            made_s=now,
            expires_s=self.wall_s + self.lease_s,
        )
        self.host.mark(self.node, "lease_granted")
        self.host.leg_answered(self.node, job.request._replace(handover=offer), "prefill", None)
        self.host.after(self.engine.shape.idle_s, self._register, lease)
        self._reap_at(lease.expires_s)
        self._start()

    def _register(self, lease: Lease) -> None:
        lease.is_registered = True

    def receive(self, message: AnyMessage) -> None:
        incarnation = message.addressed
        lease = self.leases.get(incarnation.pair) if incarnation.epoch == self.rank.epoch else None
        if lease is None:
            self.host.mark(self.node, "unknown_lease")
        elif isinstance(message, Heartbeat):
            lease.expires_s = max(lease.expires_s, self.host.now + EXTENSION * self.lease_s)
            self.host.mark(self.node, "lease_renewed")
            self.host.send(self.node, message.node, HeartbeatAck(incarnation, message.sent_s))
            self._reap_at(lease.expires_s)
        elif lease.is_registered or self.stage.chooses("early_release", "counted"):
            assert isinstance(message, Release)
            lease.readers.add(message.node)
            if len(lease.readers) == message.readers:
                self._free(lease.job)
        else:
            self.host.mark(self.node, "early_release_dropped")

    def _reap_at(self, due_s: float) -> None:
        if not self.stage.chooses("lease_reaper", "on_traffic"):
            self.host.after(due_s - self.host.now + 1e-6, self._reap)

    def _reap(self) -> None:
        """Free the pages of expired leases."""
        if self.rank.stopped:
            return
        for lease in list(self.leases.values()):
            if lease.expires_s <= self.host.now:
                self.host.mark(self.node, "lease_expired")
                self._free(lease.job)
            elif self.stage.chooses("lease_reaper", "stops_at_live"):
                return

    def _free(self, job: Job) -> None:
        self.leases.pop(job.own.pair, None)
        del self.jobs[job.request.rid]
        self.kv.release(job.own)
        self._start()

    def survey(self) -> Surveyed:
        overdue = sum(lease.expires_s < self.host.now for lease in self.leases.values())
        return super().survey()._replace(overdue=overdue)


class Reading:
    """Tracks a request's reads and lease on a decode replica.

    valid_s: until when the lease is known to last, by the replica's own clock.
    running: the number of its reads that have not ended.
    """

    def __init__(self, job: Job, offer: Offer, valid_s: float) -> None:
        self.job = job
        self.offer = offer
        self.valid_s = valid_s
        self.running = 0
        self.state: Literal["Queued", "Reading", "Running", "Done"] = "Queued"


class Read:
    """Receives the end of one rank's read, as the transport's ``Writer``."""

    unique_index = 0

    def __init__(self, leader: PullDecode, reader: PullDecode, reading: Reading) -> None:
        self.node = reading.offer.holder
        self.epoch = reading.offer.own.epoch
        self._leader = leader
        self._reader = reader
        self._reading = reading

    def write_ended(self, incarnation: Incarnation, outcome: str) -> None:
        self._leader.read_ended(self._reader, self._reading, outcome)


class PullDecode(PullWorker):
    """Reads leased KV into one decode rank.

    The first of a replica schedules for all of ``replica``; each reads and releases for itself.
    """

    def __init__(
        self,
        stage: MechanismContext,
        transport: Reads,
        engine: WorkerEngine,
        group: LockstepGroup,
        node: str,
    ) -> None:
        super().__init__(stage, engine, node)
        self.rank = Receiver(
            self.host, self, rank_config(engine, node, group.dp, 0, group.own.index(node))
        )
        self.transport = transport
        self.replica: list[PullDecode] = [self]
        self.readings: dict[str, Reading] = {}

    def accept(self, command: Command) -> None:
        match command:
            case ("open", request):
                self._open(request)
            case ("drain",):
                for reader in self.replica:
                    reader.rank.drain()
            case ("abort", rid, cause) if rid in self.readings:
                self._fail(self.readings[rid], cause)
        self._admit()

    def _open(self, request: Request) -> None:
        offer = request.handover
        job = Job(request, Incarnation(*request.pair, self.rank.epoch))
        reading = Reading(job, offer, offer.made_s + self.lease_s)
        if self.stage.fire_fault("rejection", self.node):
            self.answer_error(request, "decode", "declined")
            if self.stage.chooses("rejection_notice", "sent"):
                for reader in self.replica:
                    self._release(reader, reading)
            return
        self.jobs[request.rid] = job
        self.readings[request.rid] = reading
        if self.pages_of(request) > self.kv.size:
            self._fail(reading, "prompt_too_long")
        self.host.after(self.lease_s / HEARTBEATS_PER_LEASE, self._beat, reading)

    # -- the lease

    def _is_holder_gone(self, reading: Reading) -> bool:
        world = self.stage.world
        engine = engine_of(reading.offer.holder)
        return not world.alive[engine] or world.epochs[engine] != reading.offer.own.epoch

    def _beat(self, reading: Reading) -> None:
        """Renew the lease until the reads are over.

        A read from a process that has died ends with an error.
        """
        if self.rank.stopped or reading.state not in ("Queued", "Reading"):
            return
        if self._is_holder_gone(reading):
            reading.running = 0
            self._fail(reading, "prefill_lost")
            return
        if not self.stage.chooses("lease_renewal", "none"):
            addressed = reading.offer.own
            if not self.stage.chooses("lease_renewal", "heartbeats"):
                # Under this defect the heartbeat carries an id that the holder does not know.
                addressed = addressed._replace(attempt=-1 - addressed.attempt)
            self.host.send(
                self.node,
                reading.offer.holder,
                Heartbeat(addressed=addressed, node=self.node, sent_s=self.host.now),
            )
        self.host.after(self.lease_s / HEARTBEATS_PER_LEASE, self._beat, reading)

    def receive(self, message: AnyMessage) -> None:
        assert isinstance(message, HeartbeatAck)
        for reading in self.readings.values():
            if reading.offer.own == message.addressed:
                reading.valid_s = max(reading.valid_s, message.sent_s + EXTENSION * self.lease_s)

    def _is_valid(self, reading: Reading, margin: float) -> bool:
        """Return whether this reader believes that ``margin`` of the lease's length is left."""
        if self.stage.chooses("lease_check", "holder_clock"):
            return self.wall_s + margin * self.lease_s < reading.offer.expires_s
        return (
            self.stage.chooses("lease_check", "none")
            or self.host.now + margin * self.lease_s < reading.valid_s
        )

    def _release(self, reader: PullDecode, reading: Reading) -> None:
        self.host.send(
            reader.node,
            reading.offer.holder,
            Release(addressed=reading.offer.own, node=reader.node, readers=len(self.replica)),
        )

    # -- reading

    def _first_queued(self) -> Reading | None:
        queued = (reading for reading in self.readings.values() if reading.state == "Queued")
        return next(queued, None)

    def _admit(self) -> None:
        """Start the reads of queued requests in order, as far as the memory reaches."""
        while reading := self._first_queued():
            job = reading.job
            offer = reading.offer
            if len(offer.pages) > len(self.kv.free):
                self.host.mark(self.node, "decode_memory_full")
                return
            if self._is_holder_gone(reading):
                self._fail(reading, "prefill_lost")
                return
            if not self._is_valid(reading, MARGIN):
                self._fail(reading, "lease_expired")
                return
            reading.state = "Reading"
            for index, reader in enumerate(self.replica):
                pages = reader.kv.reserve(job.own, len(offer.pages))
                if pages is None:
                    # A rank releases its share of the lease when its read ends. These have none.
                    for unstarted in self.replica[index:] if reading.running else ():
                        self._release(unstarted, reading)
                    self._fail(reading, "allocation_failed")
                    return
                reading.running += 1
                destination = Destination(
                    node=reader.node, incarnation=job.own, bit=0, pages=pages, row=pages[0]
                )
                self.transport.post(
                    Read(self, reader, reading),
                    offer.own,
                    destination,
                    0,
                    0,
                    offer.pages,
                    last=True,
                )

    def read_ended(self, reader: PullDecode, reading: Reading, outcome: str) -> None:
        """Handle a read's outcome: "completed", or else "failed" and later "settled"."""
        if self.rank.stopped or reading.state != "Reading":
            return
        if outcome == "failed":
            self._fail(reading, "transfer_error")
            return
        reading.running -= 1
        self._release(reader, reading)
        if reading.running:
            return
        if reading.job.aborted:
            self._end(reading)
        elif self._is_valid(reading, 0.0):
            self._commit(reading)
        else:  # The read has outlasted the lease, and may have copied another request's KV.
            self.answer_error(reading.job.request, "decode", "lease_expired")
            self._end(reading)

    def _commit(self, reading: Reading) -> None:
        job = reading.job
        writers = (reading.offer.holder,)
        reading.state = "Running"
        for reader in self.replica:
            pages = reader.kv.held[job.own.pair]
            contents = reader.kv.read(pages, writers)
            row_pair, row_source = reader.kv.read_row(pages[0], ())
            self.host.emit(
                Committed(
                    t=self.host.now,
                    node=reader.node,
                    incarnation=job.own,
                    components=writers,
                    contents=contents,
                    row_pair=row_pair,
                    row_source=row_source,
                )
            )
        self.host.leg_answered(self.node, job.request, "decode", None)
        self.host.after(
            self.engine.shape.iteration_s * job.request.output_tokens, self._end, reading
        )

    def _fail(self, reading: Reading, cause: str) -> None:
        """Fail a request. Its pages stay until no read is running."""
        if not reading.job.aborted:
            reading.job.aborted = cause
            self.answer_error(reading.job.request, "decode", cause)
        if not reading.running:
            # A running request has released the lease when its reads ended.
            if reading.state != "Running":
                for reader in self.replica:
                    self._release(reader, reading)
            self._end(reading)

    def _end(self, reading: Reading) -> None:
        if self.rank.stopped or reading.state == "Done":
            return
        reading.state = "Done"
        job = reading.job
        del self.jobs[job.request.rid], self.readings[job.request.rid]
        for reader in self.replica:
            if job.own.pair in reader.kv.held:
                reader.kv.release(job.own)
        self.host.after(0.0, self._admit)
