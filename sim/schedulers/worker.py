"""What every simulated engine keeps for one rank: its requests, its KV memory, and the rank that it
calls.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, Final, Protocol
from zlib import crc32

from kvpoll.sim.schedulers.blocks import BlockPool
from kvpoll.sim.schedulers.cache_groups import CacheGroup, RankCache, rank_cache
from kvpoll.sim.schedulers.memory import KVMemory
from kvpoll.sim.schedulers.reader import Reader
from kvpoll.spec.trace import Assigned, Committed, Computed, Contents, GivenUp, Pair, Surveyed
from kvpoll.spec.vocabulary import NOBODY, Incarnation
from kvpoll.statemachine import roles
from kvpoll.statemachine.agreement import Report
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.client import Entry, RankConfig
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Destination, Host, Request
from kvpoll.statemachine.ranks.messages import AnyMessage
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.scheduling.room_choice import RoomChoice

UNQUEUED: Final = roles.Queued()
ROOM_IN_USE: Final = "room_in_use"

OTHER_REQUEST: Final = -1
"""The attempt in the tag of bytes that another request with the same room has computed."""


class EngineHost(Host, Protocol):
    """The host of a simulated engine, which also carries its answers to the router."""

    def send(self, node: str, to: str, message: AnyMessage) -> None:
        """Send a message to another rank, or to its scheduler."""

    def leg_answered(self, node: str, request: Request, side: str, cause: str | None) -> None:
        """Answer the router's leg with its first token, or with the cause of its failure."""


class Home(Protocol):
    """The engine that a worker belongs to. Its ranks start and stop together.

    dp_attention, follows_room: of a prefill engine, as in ``RankConfig``. prefill_first: the router
    sends a request to decode when prefill has answered. counts_attempts: the engine passes the
    router's attempt numbers to its ranks.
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
    def host(self) -> EngineHost:
        """The host of its ranks."""

    @property
    def cache_groups(self) -> tuple[CacheGroup, ...]:
        """The model's cache groups beside its attention cache."""

    def pace(self, node: str) -> float:
        """How much slower than nominal this rank runs now."""

    def report_health(self) -> None:
        """Trace what the engine's health endpoint reports."""


def is_last_stage(node: str, stages: int) -> bool:
    """Is this rank in the last of so many pipeline stages?"""
    return stages == 1 or f"pp{stages - 1}" in node.split("/")


def cache_of(engine: Home, node: str) -> RankCache | None:
    """The further cache groups of one rank of an engine."""
    side, shape = "prefill" if engine.name[0] == "P" else "decode", engine.shape
    is_last = is_last_stage(node, shape.sizes.pp)
    return rank_cache(
        engine.cache_groups, side, is_last, shape.kv_pages, engine.host.topology.page_tokens
    )


def rank_config(engine: Home, node: str, dp: int, pp: int, tp: int, cp: int = 0) -> RankConfig:
    """The configuration of one rank of an engine."""
    # see ``Worker.named_dp``
    shape, is_dp_given = engine.shape, engine.prefill_first and not engine.counts_attempts
    cache = cache_of(engine, node)
    return RankConfig(
        engine.name,
        node,
        engine.epoch,
        shape.sizes,
        shape.kv_pages,
        shape.rows,
        dp,
        pp,
        tp,
        cp,
        follows_room=engine.follows_room or is_dp_given,
        dp_attention=engine.dp_attention,
        groups=() if cache is None else cache.groups,
    )


class Job:
    """A request in a simulated engine.

    request: the router's request.
    own: its incarnation on this rank.
    entry: the rank's record of it, once it is admitted.
    state: the state of its queue machine; see ``queue``.
    pages: its source pages.
    computed, chunks: the tokens that prefill has computed, and in how many chunks.
    aborted: the cause, if the scheduler was asked to abort it.
    was_given_pages: the scheduler has reached the step that hands pages to the rank.
    """

    entry: Entry

    def __init__(self, request: Request, own: Incarnation) -> None:
        self.request = request
        self.own = own
        self.state = UNQUEUED
        self.pages: tuple[int, ...] = ()
        self.computed = self.chunks = 0
        self.aborted: str | None = None
        self.was_given_pages = False

    @property
    def pair(self) -> Pair:
        """Its (room, attempt) on this rank."""
        return self.own.pair

    @property
    def queue(self) -> str:
        """The name of its scheduler queue."""
        return self.state.state


class Worker(ABC):
    """One rank's share of an engine, and its ``Client``. jobs: by request id. by_pair: by the
    rank's attempt.

    choice: of rooms, if the engine runs as vLLM does. blocks: the pins of a decode engine behind
        prefill first.
    reader: of a decode rank that reads.
    """

    rank: Rank
    choice: RoomChoice | None = None
    blocks: BlockPool | None = None
    reader: Reader | None = None

    def __init__(self, engine: Home, node: str) -> None:
        self.engine = engine
        self.host = engine.host
        self.node = node
        self.kv = KVMemory(self.host, node, engine.shape.kv_pages, cache_of(engine, node))
        self.jobs: dict[str, Job] = {}
        self.by_pair: dict[Pair, Job] = {}
        if engine.prefill_first and not engine.counts_attempts:
            self.choice = RoomChoice()

    @abstractmethod
    def accept(self, command: tuple[Any, ...]) -> None:
        """Take a command of the router: ("open", request), ("abort", request id, cause) or
        ("drain",).
        """

    def receive(self, message: AnyMessage) -> None:
        """Pass a control message on to the rank."""
        self.rank.receive(message)

    def pair_of(self, request: Request) -> Pair:
        """The (room, attempt) under which the rank admits a request."""
        room = request.handover or request.pair[0]
        pair = self.rank.pair_of(room, request.pair[1] if self.engine.counts_attempts else None)
        if not self.engine.counts_attempts and (pair[1] or request.pair[1] or request.handover):
            self.host.emit(
                Assigned(
                    self.host.now, self.node, Incarnation(*pair, self.rank.epoch), request.pair
                )
            )
        return pair

    def offer_room(self, request: Request) -> Request:
        """Prefill: the request as its answer will carry it to decode, with another room if the
        router's is used up.
        """
        if self.choice is None:
            return request
        dp = self.engine.shape.sizes.dp  # every rank draws the same, and a room of its own replica
        room = self.choice.offer(
            request.pair[0],
            lambda: request.pair[0] % dp + dp * (1 + crc32(b"%r" % (request.pair,))),
        )
        return request if room == request.pair[0] else request._replace(handover=room)

    def named_dp(self, request: Request) -> int | None:
        """The prefill DP rank, if both sides are given it: in vLLM each DP rank has its own
        bootstrap address.
        """
        return None if self.choice is None else request.prefill_dp

    def claim_room(self, request: Request) -> bool:
        """Decode: may the request load from its room? If not, it has been given up, and the caller
        answers it.
        """
        room = request.handover or request.pair[0]
        if self.choice is None or self.choice.claim(room, request.rid):
            return True
        self.choice.finish(room, request.rid)
        self.host.mark(self.node, "room_not_claimed")
        self.host.emit(GivenUp(self.host.now, self.node, request.pair, ROOM_IN_USE))
        return False

    def leave_room(self, job: Job) -> None:
        """Decode: a request has left the engine."""
        if self.choice is not None:
            self.choice.finish(job.own.room, job.request.rid)

    def report(self, job: Job) -> Report:
        """The poll and failure cause of a request on this rank."""
        return self.rank.report(job.entry)

    def request_of(self, own: Incarnation) -> Pair | None:
        """The router's id of a request, which stands for its prompt. None where the run does not
        follow prompts.
        """
        if self.engine.counts_attempts and self.engine.has_digest:
            return None
        job = self.by_pair.get(own.pair)
        return None if job is None else job.request.pair

    def read_late(
        self, destination: Destination, source: str, pages: tuple[int, ...], is_last: bool
    ) -> None:
        """A read has ended after prefill gave its pages up. What it has fetched belongs to no
        request.
        """
        self.kv.place(source, NOBODY.pair, 0, 0, pages)
        if is_last:  # at worst, the aux row has not been reused yet
            self.kv.place_row(destination.row, destination.incarnation.pair, source)

    def tag_for(self, own: Incarnation, written: Pair | None) -> Pair:
        """The request whose bytes a write to this incarnation holds. written: ``request_of`` on the
        writer.
        """
        is_foreign = written is not None and self.request_of(own) not in (None, written)
        return (own.room, OTHER_REQUEST) if is_foreign else own.pair

    def has_own_prompt(self, entry: Entry) -> bool:
        if not self.engine.has_digest:
            return True
        return self.kv.rows.get(entry.row, (None,))[0] != (entry.incarnation.room, OTHER_REQUEST)

    def give_up(self, request: Request, cause: str) -> bool:
        """Abort a request on this rank alone. Returns False if the rank does not have it."""
        job = self.jobs.get(request.rid)
        entry = None if job is None else self.rank.entries.get(job.own.pair)
        if entry is not None and entry.rejected is None:
            self.rank.abort(entry.incarnation.pair, cause)
            return True
        return False

    def pages_of(self, request: Request) -> int:
        """How many pages the prompt takes."""
        return -(-request.input_tokens // self.host.topology.page_tokens)

    def compute(self, job: Job, first: int, pages: tuple[int, ...]) -> None:
        """A forward pass has filled these pages, the prompt's from ``first`` on."""
        if self.kv.cache is None:
            self.kv.computed(job.own, self.node, job.chunks, first, pages)
        else:
            for run in self.kv.cache.runs(job.pages, first, first + len(pages)):
                self.kv.computed(job.own, self.node, job.chunks, *run)
            pages = self.kv.spread(job.pages, first, first + len(pages))
        if self.host.wants(Computed):
            self.host.emit(Computed(self.host.now, self.node, job.own, job.chunks, pages))
        job.chunks += 1

    def read_pages(self, rank: Receiver, entry: Entry) -> None:
        """Trace what the pages and the aux row of a committed request really hold (S5)."""
        own, host = entry.incarnation, self.host
        if host.wants(Committed):
            routes = rank.routes.get(rank.key(own), ())
            writers = tuple([each.node for each in routes if not each.dummy])
            contents, row = self.contents(rank, entry, writers), self.kv.read_row(entry.row, routes)
            host.emit(Committed(host.now, self.node, own, writers, contents, *row))

    def contents(self, rank: Receiver, entry: Entry, writers: tuple[str, ...]) -> Contents:
        """What the pages of a request hold from each prefill rank, in the groups that the model
        gives that rank.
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
        """Is its loop alive, and not stuck in a collective?"""
        return not self.rank.stopped

    @property
    def is_drained(self) -> bool:
        """Has it finished a drain?"""
        return self.rank.is_drained and not self.jobs

    @property
    def gauges(self) -> dict[str, int]:
        """The length of each scheduler queue, by its metric name."""
        return {}

    def kept(self) -> dict[str, int]:
        """The size of every per-request table of the engine and its rank. All are 0 when
        idle (R1).
        """
        kept = self.rank.kept() | {
            "requests": len(self.jobs),
            "kv_pages": self.kv.size - len(self.kv.free),
        }
        if self.choice is not None:
            kept["claims"] = len(self.choice.claims)
        if self.blocks is not None:
            kept["pins"] = len(self.blocks.references) + self.blocks.pins.has_work
        return kept

    def survey(self) -> Surveyed:
        """What is left on this rank, and what its gauges report."""
        gauges = tuple((name, float(value)) for name, value in self.gauges.items())
        return Surveyed(
            self.host.now, self.node, tuple(self.kept().items()), gauges, self.rank.timers.overdue()
        )
