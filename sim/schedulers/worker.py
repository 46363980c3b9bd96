"""Keeps the requests and the KV memory of one rank, for every simulated engine."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, Final, Protocol
from zlib import crc32

from kvpoll.sim.schedulers.blocks import BlockPool
from kvpoll.sim.schedulers.cache_groups import CacheGroup, RankCache, rank_cache
from kvpoll.sim.schedulers.memory import KVMemory
from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.reader import ReadRunner
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Assigned, Committed, Computed, Contents, GivenUp, Pair, Surveyed
from kvpoll.spec.vocabulary import NOBODY, Incarnation
from kvpoll.statemachine.agreement import Report
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.client import Entry, RankConfig
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Host, Request
from kvpoll.statemachine.ranks.messages import AnyMessage, Destination
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.scheduling.room_choice import RoomChoice
from kvpoll.statemachine.states import Queued

UNQUEUED: Final = Queued()
ROOM_IN_USE: Final = "room_in_use"

OTHER_REQUEST: Final = -1
"""Bytes that another request with the same room has computed are tagged with this attempt."""


class EngineHost(Host, Protocol):
    """Hosts a simulated engine, and carries its answers to the router."""

    def send(self, node: str, to: str, message: AnyMessage) -> None:
        """Send a message to another rank, or to its scheduler."""

    def leg_answered(self, node: str, request: Request, side: str, cause: str | None) -> None:
        """Answer the router's leg with its first token, or with the cause of its failure."""


class WorkerEngine(Protocol):
    """Declares what a worker needs from its engine, whose ranks start and stop together.

    dp_attention, follows_room: the settings of a prefill engine, as in ``RankConfig``.
    prefill_first: the router sends a request to decode when prefill has answered.
    counts_attempts: the engine passes the router's attempt numbers to its ranks.
    has_digest: as in ``Topology``.
    """

    name: str
    epoch: int
    shape: EngineShape
    dp_attention: bool
    follows_room: bool
    prefill_first: bool
    counts_attempts: bool
    has_digest: bool

    @property
    def answers_take_pages(self) -> bool:
        """Return whether answers take pages, which only a timed simulation can model."""

    @property
    def host(self) -> EngineHost:
        """Return the host of its ranks."""

    @property
    def cache_groups(self) -> tuple[CacheGroup, ...]:
        """Return the model's cache groups beside its attention cache."""

    def pace(self, node: str) -> float:
        """Return how much slower than nominal this rank runs now."""

    def report_health(self) -> None:
        """Trace what the engine's health endpoint reports."""


def prompt_digest(request: Pair | None) -> bytes:
    """Return the digest of the prompt that ``Worker.request_of`` names, or none without one."""
    return b"" if request is None else b"%d/%d." % request


def is_last_stage(node: str, stages: int) -> bool:
    """Return whether this rank is in the last pipeline stage."""
    return stages == 1 or NodeName.parse(node).pp == stages - 1


def cache_of(engine: WorkerEngine, node: str) -> RankCache | None:
    """Return a rank's cache groups other than its attention cache."""
    side = "prefill" if NodeName.parse(engine.name).is_prefill else "decode"
    shape = engine.shape
    is_last = is_last_stage(node, shape.sizes.pp)
    return rank_cache(
        engine.cache_groups, side, is_last, shape.kv_pages, engine.host.topology.page_tokens
    )


def rank_config(
    engine: WorkerEngine, node: str, dp: int, pp: int, tp: int, cp: int = 0
) -> RankConfig:
    """Return the configuration of one rank of an engine."""
    shape = engine.shape
    # As in vLLM, both sides are then given the DP rank (``Worker.named_dp``).
    is_dp_given = engine.prefill_first and not engine.counts_attempts
    cache = cache_of(engine, node)
    return RankConfig(
        engine=engine.name,
        node=node,
        epoch=engine.epoch,
        sizes=shape.sizes,
        pages=shape.kv_pages,
        rows=shape.rows,
        dp=dp,
        pp=pp,
        tp=tp,
        cp=cp,
        follows_room=engine.follows_room or is_dp_given,
        dp_attention=engine.dp_attention,
        groups=() if cache is None else cache.groups,
    )


class Job:
    """Tracks a request in a simulated engine.

    request: the router's request.
    own: its incarnation on this rank.
    entry: the rank's record of it, once it is admitted.
    state: the state of its queue machine; see ``queue``.
    pages: its source pages on prefill. A direct or hooked decode keeps its target pages here.
    computed, chunks: the tokens that prefill has computed, and in how many chunks.
    aborted: the cause, if the scheduler was asked to abort it.
    was_given_pages: the scheduler has reached the step that hands pages to the rank.
    was_retracted: decode has released its transfer, so any pages are the scheduler's own.
    """

    entry: Entry
    was_retracted = False

    def __init__(self, request: Request, own: Incarnation) -> None:
        self.request = request
        self.own = own
        self.state = UNQUEUED
        self.pages: tuple[int, ...] = ()
        self.computed = 0
        self.chunks = 0
        self.aborted: str | None = None
        self.was_given_pages = False

    @property
    def pair(self) -> Pair:
        """Return the request's (room, attempt) on this rank."""
        return self.own.pair

    @property
    def queue(self) -> str:
        """Return the name of its scheduler queue."""
        return self.state.state


class Worker(ABC):
    """Runs one rank's share of an engine, and is that rank's ``Client``.

    jobs: its requests, by request id.
    by_pair: its requests, by their (room, attempt) on this rank.
    choice: chooses the rooms, if the engine runs as vLLM does.
    blocks: pins failed loads, on a decode engine that comes after prefill.
    reader: the transfer library of a decode rank that reads.
    """

    rank: Rank
    choice: RoomChoice | None = None
    blocks: BlockPool | None = None
    reader: ReadRunner | None = None

    def __init__(self, engine: WorkerEngine, node: str) -> None:
        self.engine = engine
        self.host = engine.host
        self.node = node
        self.kv = KVMemory(self.host, node, engine.shape.kv_pages, cache_of(engine, node))
        self.jobs: dict[str, Job] = {}
        self.by_pair: dict[Pair, Job] = {}
        if engine.prefill_first and not engine.counts_attempts:
            self.choice = RoomChoice()

    @abstractmethod
    def accept(self, command: Command) -> None:
        """Take a command of the router."""

    def receive(self, message: AnyMessage) -> None:
        """Pass a control message on to the rank."""
        self.rank.receive(message)

    def pair_of(self, request: Request) -> Pair:
        """Choose the (room, attempt) under which the rank admits a request."""
        router_room, router_attempt = request.pair
        room = request.handover or router_room
        if self.engine.counts_attempts:
            return self.rank.pair_of(room, router_attempt)
        pair = self.rank.pair_of(room, None)
        _, own_attempt = pair
        # The invariants need the mapping wherever it may differ from the router's numbers.
        if own_attempt or router_attempt or request.handover:
            self.host.emit(
                Assigned(
                    t=self.host.now,
                    node=self.node,
                    incarnation=Incarnation(*pair, self.rank.epoch),
                    request=request.pair,
                )
            )
        return pair

    def offer_room(self, request: Request) -> Request:
        """Return the request for prefill's answer, with a new room if the router's is used up."""
        if self.choice is None:
            return request
        router_room, _ = request.pair
        dp_size = self.engine.shape.sizes.dp

        def draw_room() -> int:
            # Every rank must draw the same room, and room mod dp must stay the same.
            checksum = crc32(repr(request.pair).encode())
            return router_room % dp_size + dp_size * (1 + checksum)

        room = self.choice.offer(router_room, draw_room)
        return request if room == router_room else request._replace(handover=room)

    def named_dp(self, request: Request) -> int | None:
        """Return the prefill DP rank if both sides are given it, or else None.

        In vLLM they are, because each DP rank has its own bootstrap address.
        """
        return None if self.choice is None else request.prefill_dp

    def claim_room(self, request: Request) -> bool:
        """Claim a request's room on decode. If this returns False, the caller must fail it."""
        room = request.handover or request.pair[0]
        if self.choice is None or self.choice.claim(room, request.rid):
            return True
        self.choice.finish(room, request.rid)
        self.host.mark(self.node, "room_not_claimed")
        self.host.emit(
            GivenUp(t=self.host.now, node=self.node, pair=request.pair, cause=ROOM_IN_USE)
        )
        return False

    def leave_room(self, job: Job) -> None:
        """End the claim of a request that has left the decode engine."""
        if self.choice is not None:
            self.choice.finish(job.own.room, job.request.rid)

    def report(self, job: Job) -> Report:
        """Return the poll and failure cause of a request on this rank."""
        return self.rank.report(job.entry)

    def request_of(self, own: Incarnation) -> Pair | None:
        """Return the router's id of a request, which stands for its prompt.

        The result is None if the run does not track which prompt a write carries.
        """
        if self.engine.counts_attempts and self.engine.has_digest:
            return None
        job = self.by_pair.get(own.pair)
        return None if job is None else job.request.pair

    def read_late(
        self, destination: Destination, source: str, pages: tuple[int, ...], is_last: bool
    ) -> None:
        """Place the bytes of a read that has outlasted its source pages. They are no request's."""
        self.kv.place(source, NOBODY.pair, chunk=0, first=0, pages=pages)
        if is_last:  # At worst, the aux row has not been reused yet.
            self.kv.place_row(destination.row, destination.incarnation.pair, source)

    def tag_for(self, own: Incarnation, written: Pair | None) -> Pair:
        """Return the request whose bytes a write holds.

        ``written`` is its writer's ``request_of``.
        """
        is_foreign = written is not None and self.request_of(own) not in (None, written)
        return (own.room, OTHER_REQUEST) if is_foreign else own.pair

    def digest_of(self, entry: Entry, aux: Any) -> bytes:
        return prompt_digest(self.request_of(entry.incarnation))

    def expected_digest(self, entry: Entry) -> tuple[bytes, int]:
        if not self.engine.has_digest:
            return b"", 0
        digest = prompt_digest(self.request_of(entry.incarnation))
        return digest, len(digest)

    def compares_prompt(self, entry: Entry) -> bool:
        return self.engine.has_digest

    def has_own_prompt(self, entry: Entry) -> bool:
        if not self.engine.has_digest:
            return True
        row_pair, _ = self.kv.rows.get(entry.row, (None, None))
        return row_pair != (entry.incarnation.room, OTHER_REQUEST)

    def give_up(self, request: Request, cause: str) -> bool:
        """Abort a request on this rank alone. Returns whether that has changed its poll."""
        job = self.jobs.get(request.rid)
        entry = None if job is None else self.rank.entries.get(job.own.pair)
        if entry is not None and entry.rejected is None:
            before = self.rank.poll(entry)
            self.rank.abort(entry.incarnation.pair, cause)
            return self.rank.poll(entry) != before
        return False

    def pages_for(self, tokens: int) -> int:
        """Return how many pages these tokens take, rounded up."""
        return -(-tokens // self.host.topology.page_tokens)

    def pages_of(self, request: Request) -> int:
        """Return how many pages the prompt takes."""
        return self.pages_for(request.input_tokens)

    def compute(self, job: Job, first: int, pages: tuple[int, ...]) -> None:
        """Fill these pages as a forward pass does. They are the prompt's from ``first`` on."""
        if self.kv.cache is None:
            self.kv.computed(job.own, self.node, job.chunks, first, pages)
        else:
            for run in self.kv.cache.runs(job.pages, first, first + len(pages)):
                self.kv.computed(job.own, self.node, job.chunks, run.part, run.pages)
            pages = self.kv.spread(job.pages, first, first + len(pages))
        if self.host.wants(Computed):
            self.host.emit(
                Computed(
                    t=self.host.now,
                    node=self.node,
                    incarnation=job.own,
                    chunk=job.chunks,
                    pages=pages,
                )
            )
        job.chunks += 1

    def read_pages(self, rank: Receiver, entry: Entry) -> None:
        """Trace what the pages and the aux row of a committed request really hold (S5)."""
        own = entry.incarnation
        host = self.host
        if host.wants(Committed):
            routes = rank.routes.get(rank.key(own), ())
            writers = tuple([route.node for route in routes if not route.dummy])
            contents = self.contents(rank, entry, writers)
            row_pair, row_source = self.kv.read_row(entry.row, routes)
            host.emit(
                Committed(
                    t=host.now,
                    node=self.node,
                    incarnation=own,
                    components=writers,
                    contents=contents,
                    row_pair=row_pair,
                    row_source=row_source,
                )
            )

    def contents(self, rank: Receiver, entry: Entry, writers: tuple[str, ...]) -> Contents:
        """Return what a request's pages hold from each prefill rank, in that rank's cache
        groups.
        """
        cache = self.kv.cache
        if cache is None:
            return self.kv.read(tuple(entry.pages), writers)
        stages = rank.host.plan(entry.engine).sizes.pp
        expected = {
            name: cache.written_by(is_last_stage(name, stages), tuple(entry.pages))
            for name in writers
        }
        return {name: self.kv.read(pages, (name,))[name] for name, pages in expected.items()}

    # -- events of the rank that most engines ignore

    def pages_taken(self, entry: Entry, pages: Sequence[int]) -> None:  # noqa: B027
        """No-op: the allocator has traced them."""

    def committed(self, entry: Entry) -> None:  # noqa: B027
        """No-op on prefill."""

    def setup_finished(self, entry: Entry) -> None:  # noqa: B027
        """No-op, unless requests are queued after their lookup."""

    def clear_row(self, row: int) -> None:
        self.kv.clear_row(row)

    def health_changed(self) -> None:
        self.engine.report_health()

    # -- what is observed of it

    @property
    def is_running(self) -> bool:
        """Return whether its loop is alive, and not stuck in a collective."""
        return not self.rank.stopped

    @property
    def is_drained(self) -> bool:
        """Return whether it has finished a drain."""
        return self.rank.is_drained and not self.jobs

    @property
    def gauges(self) -> dict[str, int]:
        """Return the length of each scheduler queue, by its metric name."""
        return {}

    def kept(self) -> dict[str, int]:
        """Return the size of every per-request table. All are 0 when idle (leak check R1)."""
        kept = self.rank.kept() | {
            "requests": len(self.jobs),
            "kv_pages": self.kv.size - len(self.kv.free),
        }
        if self.choice is not None:
            kept["claims"] = len(self.choice.claims)
        if self.blocks is not None:
            kept["pins"] = len(self.blocks.references) + int(self.blocks.pins.has_work)
        return kept

    def survey(self) -> Surveyed:
        """Return what is left on this rank, and what its gauges report."""
        gauges = tuple((name, float(value)) for name, value in self.gauges.items())
        return Surveyed(
            t=self.host.now,
            node=self.node,
            tables=tuple(self.kept().items()),
            gauges=gauges,
            overdue=self.rank.timers.overdue(),
        )
