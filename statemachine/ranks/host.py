"""Declares the interfaces through which a rank reaches the outside: time, messages, HTTP, writes
and observations.

A host reports what it observes and makes no protocol decision. There are three:
``sim.simulator.world`` (virtual time), ``sim.explorer.host.Host`` (no time, every interleaving) and
``runtime.hosting`` (the monotonic clock). Each calls a rank from one thread only. A deferred call
is a method and its arguments, never a closure, so that between two calls a rank is plain data that
the explorer can store and restore.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from kvpoll.spec.node_name import OwnName
from kvpoll.spec.protocol import Profile
from kvpoll.spec.trace import Pair, Stream
from kvpoll.spec.vocabulary import Incarnation, WriteOutcome
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.mapping import Mapping, Sizes
from kvpoll.statemachine.ranks.messages import Destination, Message
from kvpoll.statemachine.roles import Machines
from kvpoll.statemachine.states import Peer
from kvpoll.statemachine.words import RankInstance

Item = TypeVar("Item")

DpRegistration = tuple[Hashable, int]
"""Pairs a request's key (``entry_key``) with its DP rank."""

DpQuery = tuple[tuple[Hashable, ...], tuple[str, int, int]]
"""Holds the keys of the requests, and the asking replica as (engine, DP rank, epoch)."""

HttpDetail = RankInstance | DpRegistration | DpQuery | str | None
"""Holds the arguments of a request to the bootstrap server.

PUT and DELETE /route take a ``RankInstance``. GET /route takes a rank's name, or None for the
topology. POST /register_dp_rank takes a ``DpRegistration``, and POST /query_dp_ranks a ``DpQuery``.
"""

Reply = Callable[[int | str, Any], None]
"""Receives an HTTP request's status code and answer, or "refused" or "timeout" and None."""


class Request(NamedTuple):
    """Describes one client request as the router dispatched it.

    pair: its (room, attempt).
    prefill, decode: its engines, counted from 0.
    handover: what prefill's answer carries to decode, with prefill first. The router does not read
        it.
    """

    rid: str
    pair: tuple[int, int]
    t: float
    input_tokens: int
    output_tokens: int
    prefill: int
    prefill_dp: int
    decode: int
    decode_dp: int
    handover: Any = None


class Plan(NamedTuple):
    """Holds what decode knows of a prefill engine's topology.

    sizes: its parallel sizes.
    follows_room: a request's DP rank follows from its room number.
    mla: its model uses MLA, so all TP ranks hold the same KV.
    """

    sizes: Sizes
    follows_room: bool
    mla: bool = False


class Path(NamedTuple):
    """Holds what a decode rank's host knows of the data path from one prefill instance.

    may_be_mapped: a writer could map decode's memory (CUDA IPC, NVLink), which no fence revokes.
    can_offer: prefill can offer its pages, and decode can read them.
    prefers_reads: reads are cheaper, safer or asked for, although writes could be fenced.
    """

    may_be_mapped: bool = False
    can_offer: bool = True
    prefers_reads: bool = False


class Problem(NamedTuple):
    """Explains why two ranks cannot talk: a reason for people, and the failure cause of their
    requests.
    """

    reason: str
    cause: str


class Listing(NamedTuple):
    """Holds what a bootstrap server lists for a prefill rank.

    ``PeerInstance`` explains the fields.
    """

    epoch: int
    address: str | None = None
    own_name: OwnName | None = None
    layers: tuple[int, ...] = ()
    problem: Problem | None = None
    features: tuple[str, ...] = ()

    @staticmethod
    def of(listed: Listing | int) -> Listing:
        """Return the listing in a server's answer. A simulated server gives only the epoch."""
        return listed if isinstance(listed, Listing) else Listing(listed)


class PeerInstance:
    """Tracks one process instance of a rank of the other side.

    name: what this rank calls it.
    own_name: what it calls itself in messages; an engine can be reached under several addresses.
    address: where it listens, opaque.
    layers, features: those that it has registered, if any. Only the host reads the features.
    state: of the failure detector.
    is_replaced: it will serve nothing any more, though it may only be paused.
    is_disconnected: its connection has closed, and it has not been heard since.
    has_ended: it is proven to write no more.
    answers_again: a process with its epoch has answered after its end.
    last_notice: the "Leaving" or "Goodbye" that this rank has sent it.
    problem: why the two cannot talk, if they cannot.
    """

    def __init__(self, name: str, listing: Listing) -> None:
        self.name = name
        self.epoch = listing.epoch
        self.own_name = listing.own_name or OwnName(name)  # A simulated rank has only one name.
        self.address = listing.address or name
        self.layers = listing.layers
        self.features = listing.features
        self.state = Peer("Alive", listing.epoch)
        self.is_replaced = False
        self.is_disconnected = False
        self.has_ended = False
        self.answers_again = False
        self.last_notice = ""
        self.problem = listing.problem

    @property
    def is_gone(self) -> bool:
        """Return whether it is lost or replaced, so that its requests have failed."""
        return self.is_replaced or self.state.state == "Lost"


class Writer(Protocol):
    """Receives the outcome of a write that it has posted."""

    node: str
    epoch: int
    unique_index: int

    def write_ended(self, incarnation: Incarnation, outcome: WriteOutcome) -> None:
        """Take the host's report on a write.

        A write is "completed" or "failed". A failed one is reported again, as "settled", when none
        of its bytes can move any more.
        """


class Lengths(Protocol):
    """Gives the page and chunk sizes that prefill and decode have in common."""

    @property
    def page_tokens(self) -> int:
        """Return the number of tokens in a page."""

    @property
    def chunk_tokens(self) -> int:
        """Return how many tokens prefill computes at once, a multiple of ``page_tokens``."""


class Timers(Protocol):
    """Keeps the deadlines of one rank: at most one of each name for a room."""

    stopped: bool

    def arm(self, incarnation: Incarnation, name: str) -> None:
        """Start, or start again, the named timer of a room."""

    def cancel(self, incarnation: Incarnation, name: str) -> None:
        """Stop the named timer of a room, if it runs."""

    def renew(self, incarnation: Incarnation, name: str) -> bool:
        """Restart the named timer of a room if it is running. Returns whether it was."""

    def clock_s(self) -> float:
        """Return the time by which the age of a request is measured.

        The host decides when it advances.
        """

    def repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        """Call ``function`` at this interval until it returns False, unless that is being done
        already.

        Without a clock the explorer calls only polls of up to 10 ms, so no request may need a
        slower one to succeed.
        """

    def spread(self, function: Callable[[Item], object], items: Sequence[Item]) -> None:
        """Call a function with each item, in order. Beyond a bounded number, other events come in
        between.
        """

    def armed(self) -> int:
        """Return how many timers run."""

    def overdue(self) -> int:
        """Return how many timers should have fired and have not (L5)."""

    def jump(self, offset_s: float) -> None:
        """Apply a jump of the wall clock, for profiles whose timeouts use it."""


class Clock(Protocol):
    """Gives the time and schedules calls. ``now`` is in seconds since the start of the trace."""

    @property
    def now(self) -> float:
        """Return the time, on a clock that only moves forward."""

    def after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Call ``function`` after a delay, such as a computation or a scheduler's pause."""

    def later(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Schedule a retry or an expiry, as ``after`` does.

        A host without a clock calls it when nothing else is in flight.
        """

    def timers(
        self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> Timers:
        """Create a rank's timers, given the duration of each by name."""

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        """Multiply a delay by a random factor in this range. A rank has no randomness itself."""


class Tracer(Protocol):
    """Takes events for the invariants and the trace, and texts for operators."""

    stream: Stream

    @property
    def now(self) -> float:
        """Return the time, on a clock that only moves forward."""

    def wants(self, event_type: type[Any], /) -> object:
        """Return True if this type of event has a subscriber.

        Per-request events are created only then.
        """

    def emit(self, event: Any) -> None:
        """Send an event to the invariant monitors and the trace."""

    def mark(self, node: str, mark: str) -> None:
        """Record a notable event, which a scenario can require."""

    def log(self, event: str, **fields: Any) -> None:
        """Log an event for the operator."""

    def dropped(self, reason: str, detail: str) -> object:
        """Count a message that the rank has refused at a limit."""

    def explain(self, own: Incarnation, reason: str) -> None:
        """Keep the first readable reason for a room's failure. An empty reason forgets it."""

    def why(self, pair: Pair, cause: str) -> str:
        """Return a room's failure cause, followed by its reason if the host has kept one."""

    def true_epoch(self, engine: str) -> int:
        """Return an engine's actual epoch, as far as this host can know it.

        Used only for the trace.
        """


class Network(Protocol):
    """Sends control messages and HTTP requests."""

    def send(self, node: str, to: str, message: Message) -> None:
        """Send a control message to another rank: its ``receive`` is called, if it arrives."""

    def request(
        self, node: str, engine: str, route: str, detail: HttpDetail, repeat: int, reply: Reply
    ) -> None:
        """Send an HTTP request to the bootstrap server of a prefill engine."""

    def plan(self, engine: str) -> Plan:
        """Return the topology of a prefill engine that has been looked up."""


class Prober(Protocol):
    """Sends heartbeats, and observes the peers' processes."""

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start heartbeats to a peer, and report their results to the rank ``node``."""

    def unwatch_peer(self, node: str, peer: PeerInstance) -> None:
        """Stop the heartbeats to a peer, and release the connections to it."""

    def probe_peer(self, node: str, peer: PeerInstance) -> None:
        """Send a single heartbeat to a peer that is not watched."""

    def confirm_exit(self, peer: PeerInstance, fence: bool) -> bool:
        """Return whether the peer's process and its last write are known to have ended.

        fence: also deny the peer access to this rank's memory from now on; that it has none is as
            good as its exit.
        """


class Writes(Protocol):
    """Posts and settles prefill's writes."""

    def post(
        self,
        rank: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        pages: Pages,
        last: bool,
        aux: Any = None,
    ) -> None:
        """Start a write.

        first: the index of its first target among the destination's pages.
        pages: its source pages, all of one group.
        last: it also writes the aux row.
        """

    def problem(self, destination: Destination) -> str | None:
        """Return why this process cannot write to a destination's memory, or None.

        Nothing is sent.
        """

    def abandon(self, node: str, own: Incarnation) -> None:
        """Cancel a failed room's writes. Each is still reported to ``Writer.write_ended``."""

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        """Report all failed writes to this peer as settled, without waiting for the transport."""


class Guard(Protocol):
    """Keeps late and foreign bytes out of decode's pages."""

    @property
    def write_guard(self) -> str:
        """Return how pages come back from a silent writer: "generations", "grants"
        (``fence.py``), or "" if the transport refuses writes or proves exits.
        """

    def path_to(self, peer: str, epoch: int) -> Path:
        """Return the data path from a prefill instance that has been looked up.

        It never changes.
        """

    def publication_number(self, node: str, own: Incarnation) -> int:
        """Return a positive number that no other publication of pages has, on any decode rank."""

    def refuse(self, node: str, own: Incarnation) -> bool:
        """Reject all further writes to a room. Returns False if that cannot be guaranteed."""

    def stop_reads(self, node: str, own: Incarnation, then: Callable[[], None]) -> None:
        """Start no more reads for a room.

        then: is called later, if and when none of them can place a byte.
        """

    def open_generation(self, node: str, generation: int, then: Callable[[bool], None]) -> None:
        """Make the memory writable through a new generation of the transport.

        then: is called with whether that worked.
        """

    def close_generation(
        self, node: str, epoch: int, generation: int, then: Callable[[bool], None]
    ) -> None:
        """End all writes through a generation.

        then: is called with whether that worked. True proves that none of them places another byte.
        """


class Host(Clock, Tracer, Network, Prober, Writes, Guard, Protocol):
    """Provides everything that a rank needs from outside."""

    profile: Profile
    machines: Machines

    @property
    def topology(self) -> Lengths:
        """Return the page and chunk sizes, which all ranks share."""


def rank_name(engine: str, sizes: Sizes, dp: int, pp: int, tp: int, cp: int = 0) -> str:
    """Build a name such as ``P0/dp1/pp0/tp1``. Dimensions of size one are left out."""
    parts = [engine]
    for label, size, index in (
        ("dp", sizes.dp, dp),
        ("pp", sizes.pp, pp),
        ("cp", sizes.cp, cp),
        ("tp", sizes.tp, tp),
    ):
        if size > 1:
            parts.append(f"{label}{index}")
    return "/".join(parts)


@functools.lru_cache(maxsize=4096)
def replica_names(engine: str, sizes: Sizes, dp: int) -> tuple[str, ...]:
    """Return every rank of one data-parallel replica, stage by stage."""
    return tuple(
        rank_name(engine, sizes, dp, pp, tp, cp)
        for pp in range(sizes.pp)
        for cp in range(sizes.cp)
        for tp in range(sizes.tp)
    )


def contacts(
    engine: str, sizes: Sizes, dp: int, mapping: Mapping, with_dummies: bool = True
) -> dict[str, int]:
    """Return the prefill ranks that a decode rank contacts, as name -> bit.

    The first one fills the aux row. It is in the last contacted pipeline stage, which has the first
    token.
    """
    tp_ranks = mapping.tp_ranks
    if mapping.has_dummies and not with_dummies:
        tp_ranks = tp_ranks[:1]
    stages = reversed(range(sizes.pp)) if mapping.stage is None else (mapping.stage,)
    return {
        rank_name(engine, sizes, dp, pp, tp): unique_index(sizes, pp, tp)
        for pp in stages
        for tp in tp_ranks
    }


def unique_index(sizes: Sizes, pp: int, tp: int, cp: int = 0) -> int:
    """Return a prefill rank's bit in decode's masks (SGLang's ``prefill_unique_rank``)."""
    return tp * sizes.pp * sizes.cp + pp * sizes.cp + cp
