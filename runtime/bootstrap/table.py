"""What a bootstrap server knows: its ranks, and which DP rank runs a request.

What is ready, known or stale is decided by the ``registry`` machine and by
``statemachine.hosting.dp_table``. This file keeps what they do not look at: addresses, the sizes
that all ranks of one engine must agree on, and size limits.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from itertools import islice, product
from typing import Any, Final

from msgspec.structs import replace

from kvpoll.runtime.bootstrap.rows import Coordinate, Endpoint, RankInfo, Refused, Topology
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.statemachine.decisions import SUSPENDED
from kvpoll.statemachine.hosting.dp_table import Asked, DpTable
from kvpoll.statemachine.machine import Machine
from kvpoll.statemachine.roles import Machines
from kvpoll.statemachine.states import Registry

STEPS_REMEMBERED: Final = 256
"""How many steps the state machine may cache. Its states are as large as the table and rarely
recur, and clients choose the queries, so the cache is dropped before it grows large.
"""

_SHARED: Final = tuple(
    name for name in Topology.__struct_fields__ if name not in ("prefill_http_port", "server_epoch")
)
"""Fields in which all ranks of one engine agree; one that a rank left empty agrees
with everything.
"""
_AS_SGLANG: Final = {
    "dsv41_spec_layout": "DeepSeek-V4.1 DSpark PD layout differs across prefill ranks",
    "decode_allocation_policy": "Inconsistent prefill allocation policies",
}
"""The two contradictions that SGLang's server notices; it answers 400, and so do we. Null is a
value of these.
"""


class RankTable:
    """The ranks of one prefill engine."""

    def __init__(self, protocol: Protocol, profile: Profile) -> None:
        self._profile = profile
        self._machine: Machine = Machines(protocol, profile).registry
        self._steps = 0
        self._rows: dict[Coordinate, RankInfo] = {}
        self._engines: dict[Coordinate, Topology] = {}  # as each rank sees it
        self._engine: Topology | None = None
        self._is_suspended = False
        self.registry = Registry()

    @property
    def is_ready(self) -> bool:
        """Whether the registry's state machine considers the engine complete."""
        return self.registry.state == "Ready"

    @property
    def _topology(self) -> Topology | None:
        """The merged topology of all ranks. For a field that only some give, the first wins, as in
        SGLang.
        """
        if self._engine is None and self._rows:
            self._engine = reduce(_joined, self._engines.values())
        return self._engine

    @property
    def expected(self) -> int | None:
        """How many ranks the engine has; None before the first has registered."""
        return self._topology.rank_count if self._topology else None

    def __len__(self) -> int:
        return len(self._rows)

    def lists(self, place: Coordinate, epoch: int | None) -> bool:
        """Whether this instance of a rank is registered."""
        known = self._rows.get(place)
        return known is not None and known.process_epoch == epoch

    def register(self, info: RankInfo) -> None:
        """Register a rank, replacing the endpoint of its predecessor.

        Raises Refused, and changes nothing: 409 for an older epoch, for another process that claims
        the same epoch, and for a rank of another engine (400 for the two contradictions that SGLang
        detects).
        """
        place = info.coordinate
        known = self._rows.get(place)
        self._require_agreement(info)
        listed = dict(self.registry.ranks).get(place.name, 0)
        epoch = info.process_epoch
        if epoch is None:  # SGLang's ranks have no epoch: the later registration wins
            epoch = listed
        elif (
            known is not None and known.process_epoch == epoch and _address(known) != _address(info)
        ):
            raise Refused(
                409,
                "contradiction",
                f"{info.label} and {known.label} both claim epoch {epoch} of the same rank; one "
                "bootstrap server serves one engine, "
                "and a restarted rank needs a larger process_epoch",
            )
        registry = self.registry
        if known is not None and known.topology.rank_count != info.topology.rank_count:
            # Agreement held, so this rank is alone: its engine came back with other sizes, and
            # starts an empty table.
            registry, orders = self._step(registry, "RankUnregistered", (place.name, epoch))
            if orders[0][0] == "AnswerStale":
                raise _over(place, epoch, listed)
        after, _ = self._step(
            registry, "RankRegistered", (place.name, epoch, info.topology.rank_count)
        )
        if (place.name, epoch) not in after.ranks:
            raise _over(place, epoch, listed)
        self.registry = after
        self._rows[place], self._engines[place], self._engine = info, info.topology, None
        if self.is_ready:
            self._is_suspended = False

    def unregister(self, place: Coordinate, epoch: int | None, is_suspended: bool = False) -> None:
        """Remove a rank. Raises Refused: 404 if it is unknown, 409 if another instance is
        registered.

        ``epoch`` is None for a rank that registered without one, and only for such a rank.
        With ``is_suspended``, lookups get ``SUSPENDED`` in place of 503 until the engine is ready.
        """
        known = self._rows.get(place)
        if epoch is None and known is not None and known.process_epoch is not None:
            raise Refused(
                409,
                "stale_epoch",
                f"{place.name} registered with an epoch; pass process_epoch to unregister it",
            )
        listed = dict(self.registry.ranks).get(place.name, 0)
        detail = (place.name, listed if epoch is None else epoch)
        after, orders = self._step(self.registry, "RankUnregistered", detail)
        if orders[0][0] == "AnswerUnknownRank":
            raise Refused(404, "unknown_rank", f"{place.name} is not registered")
        if orders[0][0] == "AnswerStale":
            raise _over(place, epoch, listed)
        self.registry = after
        del self._rows[place], self._engines[place]
        self._engine = None
        self._is_suspended = is_suspended

    def topology(self) -> Topology:
        """The engine's sizes. Raises Refused (503) until it is ready."""
        self._require_route(None, "the engine")
        assert self._topology is not None, "a table is ready only after a registration"
        return self._topology

    def endpoint(self, place: Coordinate) -> Endpoint:
        """Where one rank listens. Raises Refused: 503 until the engine is ready, 404 for a rank
        that is not there.
        """
        self._require_route(place.name, place.name)
        return self._rows[place].endpoint

    def missing(self, names_max: int) -> list[str]:
        """Names of the first ``names_max`` ranks that the engine has and the table has not, in
        order.
        """
        if self._topology is None:
            return []
        sizes = self._topology
        axes = (sizes.dp_size, sizes.attn_cp_size, sizes.attn_tp_size, sizes.pp_size)
        places = (Coordinate(*place) for place in product(*map(range, axes)))
        return [
            place.name
            for place in islice((place for place in places if place not in self._rows), names_max)
        ]

    def _require_route(self, rank: str | None, what: str) -> None:
        _, orders = self._step(self.registry, "RouteRequested", rank)
        answer = orders[0][0]
        if answer == "AnswerNotReady" and self._is_suspended:
            raise Refused(SUSPENDED, "suspended", "prefill is suspended; resume it")
        if answer == "AnswerNotReady":
            text = (
                f"Prefill server not fully registered yet ({len(self._rows)} workers registered)."
            )
            raise Refused(503, "not_ready", text)
        if answer == "AnswerUnknownRank":
            raise Refused(404, "unknown_rank", f"Bootstrap info not found for {what}")

    def _step(self, registry: Registry, fact: str, detail: Any) -> tuple[Registry, Any]:
        self._steps += 1
        if self._steps % STEPS_REMEMBERED == 0:
            self._machine = Machine("registry", self._profile)
        after: tuple[Registry, Any] = self._machine.step(registry, fact, detail)
        return after

    def _require_agreement(self, info: RankInfo) -> None:
        """The rank describes the same engine as all other ranks do. Raises Refused, naming both."""
        engine = info.topology
        for place, seen in self._engines.items():
            if seen == engine or place == info.coordinate:
                continue
            for name in _SHARED:
                own, theirs, other = (
                    getattr(engine, name),
                    getattr(seen, name),
                    self._rows[place].label,
                )
                if own == theirs or (None in (own, theirs) and name not in _AS_SGLANG):
                    continue
                if name in _AS_SGLANG:
                    raise Refused(
                        400, "contradiction", f"{_AS_SGLANG[name]}: {info.label} and {other}"
                    )
                raise Refused(
                    409,
                    "contradiction",
                    f"{name} is {own!r} on {info.label} and {theirs!r} on {other}; ranks of one "
                    "engine must agree, and another engine needs a bootstrap server of its own",
                )


def _joined(engine: Topology, info: Topology) -> Topology:
    """The engine with what one more rank knows of it."""
    gaps = {
        name: getattr(info, name)
        for name in ("kv_cache_dtype", "kv_layout", "prefill_http_port")
        if getattr(engine, name) is None
    }
    return replace(engine, **gaps) if gaps else engine


def _over(place: Coordinate, epoch: int | None, listed: int) -> Refused:
    return Refused(
        409, "stale_epoch", f"epoch {epoch} of {place.name} is over: epoch {listed} has registered"
    )


def _address(info: RankInfo) -> tuple[str, int]:
    return info.rank_ip, info.rank_port


# -- requests


class DpEntries:
    """A ``DpTable`` with a clock and a size limit."""

    def __init__(
        self, machine: Machine, profile: Profile, entries_max: int, clock: Callable[[], float]
    ) -> None:
        self._table = DpTable(machine, profile)
        self._entries_max = entries_max
        self._clock = clock
        self._filed = self._table.filed

    def __len__(self) -> int:
        self.expire()
        return len(self._filed)

    def register(self, asked: Asked, rank: int) -> None:
        """Store a request's DP rank. Raises Refused if the table is full of entries that have not
        expired.
        """
        if len(self) >= self._entries_max and self._table.key(asked) not in self._filed:
            text = f"{len(self._filed)} DP ranks are registered, which is this server's limit"
            raise Refused(503, "entries_full", text)
        self._table.register(asked, rank, self._clock())

    def rank(self, asked: Asked, epoch: int | None = None) -> int | None:
        """The stored DP rank of a request, or None."""
        return self._table.rank(asked, epoch, self._clock())

    def peek(self, asked: Asked) -> int | None:
        """The stored DP rank of a request, or None, without claiming its entry."""
        return self._table.peek(asked)

    def expire(self) -> None:
        """Drop what is older than dp_entry_timeout_s."""
        self._table.expire(self._clock())
