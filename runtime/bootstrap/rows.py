"""The request and response bodies of SGLang's bootstrap API.

Names and meanings are those of SGLang 0.5.23, so either side may be SGLang's. kvpoll adds the
optional fields ``process_epoch``, ``rank_name``, ``node``, ``layers``, ``wire_version`` and
``features`` of a rank, and the server's ``server_epoch``. A request is validated completely, types
and bounds, before anything changes. (SGLang's server indexes the parsed body, so a mistake there is
a 500 with half of the request stored.) A response has the same bounds, since a request can name any
address as its server.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Any, Final, NamedTuple, TypeVar

import msgspec
from msgspec import Meta, Struct

from kvpoll.runtime.system.decoding import decodable
from kvpoll.spec.limit_scale import how_to_raise, scale
from kvpoll.spec.vocabulary import ROOM_MAX

EPOCH_HEADER: Final = "X-Kvpoll-Epoch"
"""The header in which every response of kvpoll's server carries the server's epoch."""

RANKS_MAX: Final = 4096
REPLICA_RANKS_MAX: Final = 1024
"""The most ranks of one engine, and the most that one request can involve (PP x TP)."""

Size = Annotated[int, Meta(ge=1, le=65_536)]
Index = Annotated[int, Meta(ge=0, le=65_535)]
Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Port = Annotated[int, Meta(ge=1, le=65_535)]
PageSize = Annotated[int, Meta(ge=1, le=2**31 - 1)]
Layers = Annotated[tuple[Annotated[int, Meta(ge=0, le=2**31 - 1)], ...], Meta(max_length=8192)]
Room = Annotated[int, Meta(ge=0)]
"""At most ``ROOM_MAX``, which is more than msgspec can state as a limit."""
Text = Annotated[str, Meta(min_length=1, max_length=128, pattern=r"^[\x20-\x7e]*\Z")]
Features = Annotated[tuple[Text, ...], Meta(max_length=64)]
Host = Annotated[str, Meta(min_length=1, max_length=255, pattern=r"^[A-Za-z0-9._:%\[\]-]+\Z")]


class Refused(Exception):
    """A request that is answered with an error and changes nothing.

    status: HTTP status. reason: one word for the metrics. The message is one line for the client.
    """

    def __init__(self, status: int, reason: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.reason = reason


class Coordinate(NamedTuple):
    """The position of a prefill rank in its engine. ``dp`` is the replica, or the attention-DP
    rank.
    """

    dp: int
    cp: int
    tp: int
    pp: int

    @property
    def name(self) -> str:
        """The rank's name in the registry's state machine and in metrics, such as
        ``dp0/pp0/cp0/tp1``.
        """
        return f"dp{self.dp}/pp{self.pp}/cp{self.cp}/tp{self.tp}"


TOPOLOGY: Final = Coordinate(-1, -1, -1, -1)
"""What ``GET /route`` asks for when it wants the engine's sizes instead of one rank."""


@decodable
class Topology(Struct, frozen=True):
    """The sizes and layout of a prefill engine, from which decode ranks compute whom to contact.

    * page_size: tokens in a page.
    * kv_cache_dtype, kv_layout: the engine's names for them, or None if it gave none.
    * follow_bootstrap_room: a request runs on DP rank ``room % dp_size``.
    * prefill_http_port: the port of the engine's own API.
    * server_epoch: the epoch of the bootstrap server that answered; None from SGLang's.
    """

    attn_tp_size: Size
    attn_cp_size: Size
    dp_size: Size
    pp_size: Size
    page_size: PageSize | None = None
    kv_cache_dtype: Text | None = None
    follow_bootstrap_room: bool = True
    enable_dsa_cache_layer_split: bool = False
    dsv41_spec_layout: dict[str, Any] | None = None
    kv_layout: Text | None = None
    decode_allocation_policy: Text = "early"
    enable_kv_cache_sharding: bool = False
    prefill_http_port: Port | None = None
    server_epoch: Number | None = None

    @property
    def rank_count(self) -> int:
        """How many ranks the engine has."""
        return self.dp_size * self.attn_cp_size * self.attn_tp_size * self.pp_size

    @property
    def size_problem(self) -> str | None:
        """Why this client does not accept an engine of this size, or None."""
        replica_ranks = self.attn_tp_size * self.pp_size
        needed_scale = max(self.rank_count / RANKS_MAX, replica_ranks / REPLICA_RANKS_MAX)
        if needed_scale <= scale():
            return None
        return (
            f"the server reports {self.rank_count} ranks, with PP x TP = {replica_ranks}, and the "
            f"limits are {RANKS_MAX * scale()} and {REPLICA_RANKS_MAX * scale()}; check the "
            f"bootstrap address, or {how_to_raise(needed_scale)}"
        )

    def as_json(self) -> dict[str, Any]:
        """The answer of SGLang's server, field by field; layouts only where they are set, and no
        field of ours.

        SGLang's client passes the answer to a constructor: one unknown field and it would never
        learn the topology. The mapping it computes itself; those fields are null on the wire.
        """
        fields = msgspec.to_builtins(self) | dict.fromkeys(
            (
                "target_tp_rank",
                "target_tp_ranks",
                "target_cp_ranks",
                "target_pp_ranks",
                "required_dst_info_num",
                "required_prefill_response_num",
            )
        )
        left_out = {
            "server_epoch",
            *(name for name in ("dsv41_spec_layout", "kv_layout") if fields[name] is None),
        }
        return {name: value for name, value in fields.items() if name not in left_out}


@decodable
class Endpoint(Struct, frozen=True, omit_defaults=True):
    """The control address of a prefill rank, and its epoch if it registered one. SGLang's client
    keeps the response as a dictionary, and uses only the first two fields.
    """

    rank_ip: Host
    rank_port: Port
    process_epoch: Number | None = None
    rank_name: Text | None = None
    node: Text | None = None
    layers: Layers | None = None
    wire_version: Number | None = None
    features: Features | None = None


@decodable
class RankInfo(Struct, frozen=True, kw_only=True):
    """The body of ``PUT /route``. Sizes count ranks, and ranks count from 0.

    * attn_dp_*, system_dp_*: data parallelism inside attention, and plain replicas. An engine has
      one of the two. A rank's ``dp`` is its replica if there are several, otherwise its
      attention-DP rank.
    * page_size: tokens in a page.
    * process_epoch: grows with each restart. SGLang sends none, and such a registration always
      replaces the last.
    * layers: the ids of the rank's layers, from which decode checks that each of its own has a
      writer.
    """

    rank_ip: Host
    rank_port: Port
    page_size: PageSize
    kv_cache_dtype: Text | None
    attn_tp_size: Size = 1
    attn_tp_rank: Index = 0
    attn_cp_size: Size = 1
    attn_cp_rank: Index = 0
    attn_dp_size: Size = 1
    attn_dp_rank: Index = 0
    pp_size: Size = 1
    pp_rank: Index = 0
    system_dp_size: Size = 1
    system_dp_rank: Index = 0
    kv_layout: Text | None = None
    dsv41_spec_layout: dict[str, Any] | None = None
    load_balance_method: Text | None = "follow_bootstrap_room"
    enable_dsa_cache_layer_split: bool = False
    enable_kv_cache_sharding: bool = False
    prefill_http_port: Port | None = None
    decode_allocation_policy: Text = "early"
    process_epoch: Number | None = None
    rank_name: Text | None = None
    node: Text | None = None
    layers: Layers | None = None
    wire_version: Number | None = None
    features: Features | None = None

    def __post_init__(self) -> None:
        """Raises ValueError for a rank index that is not below its size."""
        for kind in ("attn_tp", "attn_cp", "attn_dp", "pp", "system_dp"):
            if getattr(self, f"{kind}_rank") >= getattr(self, f"{kind}_size"):
                raise ValueError(f"{kind}_rank is not below {kind}_size")

    @property
    def coordinate(self) -> Coordinate:
        """Which rank of the engine this is."""
        dp = self.attn_dp_rank if self.system_dp_size == 1 else self.system_dp_rank
        return Coordinate(dp, self.attn_cp_rank, self.attn_tp_rank, self.pp_rank)

    @property
    def topology(self) -> Topology:
        """The engine as this rank sees it."""
        same = {
            name: getattr(self, name) for name in Topology.__struct_fields__ if hasattr(self, name)
        }
        return Topology(
            dp_size=self.attn_dp_size if self.system_dp_size == 1 else self.system_dp_size,
            follow_bootstrap_room=self.load_balance_method == "follow_bootstrap_room",
            **same,
        )

    @property
    def endpoint(self) -> Endpoint:
        """Where this rank listens."""
        return Endpoint(*(getattr(self, name) for name in Endpoint.__struct_fields__))

    @property
    def label(self) -> str:
        """How a message names this rank: its name or place, and its address."""
        return f"{self.rank_name or self.coordinate.name} at {self.rank_ip}:{self.rank_port}"

    def as_json(self) -> dict[str, Any]:
        """The body of the PUT; fields that SGLang does not know are sent only where they
        are set.
        """
        own = Endpoint.__struct_fields__[2:]
        fields = msgspec.to_builtins(self)
        return {
            name: value for name, value in fields.items() if value is not None or name not in own
        }


@decodable
class Registration(RankInfo, frozen=True, kw_only=True):
    """``RankInfo`` as it is sent: a size that is left out is a mistake, not 1."""

    attn_tp_size: Size
    attn_tp_rank: Index
    attn_cp_size: Size
    attn_cp_rank: Index
    attn_dp_size: Size
    attn_dp_rank: Index
    pp_size: Size
    pp_rank: Index
    system_dp_size: Size
    system_dp_rank: Index


def _require_rooms(field: str, rooms: list[int]) -> None:
    if max(rooms, default=0) > ROOM_MAX:
        raise ValueError(f"{field} has a number above 2^64 - 1")


@decodable
class RoomEntry(Struct, frozen=True):
    """The body of ``POST /register_dp_rank``: the DP rank that runs a request. SGLang sends no
    attempt.
    """

    bootstrap_room: Room
    dp_rank: Index
    attempt: Number | None = None

    def __post_init__(self) -> None:
        _require_rooms("bootstrap_room", [self.bootstrap_room])


@decodable
class RoomQuery(Struct, frozen=True):
    """The body of ``POST /query_dp_ranks``. epoch: decode's; with the attempt, it identifies
    decode's use of a room.
    """

    bootstrap_rooms: list[Room]
    attempts: list[Number] | None = None
    epoch: Number | None = None

    def __post_init__(self) -> None:
        """Raises ValueError when not each room has its attempt."""
        _require_rooms("bootstrap_rooms", self.bootstrap_rooms)
        if self.attempts is not None and len(self.attempts) != len(self.bootstrap_rooms):
            raise ValueError(
                f"attempts has {len(self.attempts)} numbers for {len(self.bootstrap_rooms)} rooms"
            )

    @property
    def asked(self) -> list[tuple[int, int | None]]:
        """(room, attempt or None), in the order given."""
        if self.attempts is None:
            return [(room, None) for room in self.bootstrap_rooms]
        return list(zip(self.bootstrap_rooms, self.attempts, strict=True))


@decodable
class Place(Struct, frozen=True):
    """The query string that names a rank. suspended: it unregisters, but will register again."""

    prefill_dp_rank: Annotated[int, Meta(ge=-1, le=65_535)]
    prefill_cp_rank: Annotated[int, Meta(ge=-1, le=65_535)]
    target_tp_rank: Annotated[int, Meta(ge=-1, le=65_535)]
    target_pp_rank: Annotated[int, Meta(ge=-1, le=65_535)]
    process_epoch: Number | None = None
    suspended: bool = False

    @property
    def coordinate(self) -> Coordinate:
        """Which rank, or TOPOLOGY."""
        return Coordinate(
            self.prefill_dp_rank, self.prefill_cp_rank, self.target_tp_rank, self.target_pp_rank
        )


S = TypeVar("S")


def read(form: type[S], data: Any) -> S:
    """Parse and validate an untrusted body (bytes) or query string. Raises Refused, which names the
    field.
    """
    try:
        if isinstance(data, bytes):
            return msgspec.json.decode(data, type=form)
        return msgspec.convert(dict(data), form, strict=False)
    except (msgspec.MsgspecError, RecursionError, ValueError) as error:
        raise Refused(400, "malformed", one_line(error)) from None


def query_token(token: str) -> str:
    """Derive the token with which a decode rank can claim DP entries, but cannot register or remove
    anything.
    """
    return hashlib.blake2b(token.encode(), digest_size=32, person=b"kvpoll query").hexdigest()


def one_line(text: object) -> str:
    """Shorten untrusted text or an error to one line, for a log or a response."""
    return " ".join(str(text).split())[:300]
