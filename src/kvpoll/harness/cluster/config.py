"""The plan of a cluster, and the configuration with which each of its processes starts."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime.pools.layout import Layout
from kvpoll.sim.schedulers.cache_groups import CacheGroup, rank_cache
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile, Protocol, load
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import rank_name

LAUNCHER: Final = "R"
"""The launcher's node name: it is the router of the cluster too."""


@dataclass(frozen=True)
class Lengths:
    """Sizes that prefill and decode have in common, how requests find their DP rank, and how they
    are admitted.
    """

    page_tokens: int
    chunk_tokens: int
    follows_room: bool = True
    load_balance: str = "follow_bootstrap_room"
    dp_attention: bool = True
    mla: bool = False
    prefill_first: bool = False
    counts_attempts: bool = True


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The cluster to start. layout: the whole model's memory, of which ranks keep their slices;
    pages are per rank.

    folder: where traces and the log go. awaits: trace events that trigger faults. s_per_token:
    seconds in which a NIC would move one token, for slowed links. adapter: the adapter whose
    timeouts and limits apply, or "". groups: the model's cache groups beside ``layout``.
    """

    prefill: EngineShape
    decode: EngineShape
    lengths: Lengths
    layout: Layout
    folder: Path
    seed: str = "0"
    speed: float = 1.0
    transport: str | type = "shm"
    transport_options: dict[str, Any] = field(default_factory=dict)
    awaits: tuple[dict[str, Any], ...] = ()
    s_per_token: float = 0.0
    adapter: str = ""
    groups: tuple[CacheGroup, ...] = ()

    def layout_of(self, shape: EngineShape, pp: int, tp: int, side: str = "prefill") -> Layout:
        """The slice of the model's memory that one rank keeps."""
        sizes, whole = shape.sizes, self.layout
        count = len(whole.layers)
        layers = whole.layers[count * pp // sizes.pp : count * (pp + 1) // sizes.pp]
        own = replace(whole, layers=layers, pages=shape.kv_pages, tp_rank=tp, tp_size=sizes.tp)
        cache = rank_cache(
            self.groups, side, pp == sizes.pp - 1, shape.kv_pages, self.lengths.page_tokens
        )
        more = []
        for group in cache.groups[1:] if cache else ():
            band, kind = next(
                (at, each) for at, each in enumerate(self.groups, 1) if each.name == group.name
            )
            ids = [
                band * count + layer for layer in (whole.layers[-1:] if kind.last_stage else layers)
            ]
            more.append(replace(own, layers=tuple(ids), name=group.name, optional=group.optional))
        return replace(own, rows=shape.rows, more=tuple(more))

    def sources(self) -> dict[str, Layout]:
        """Layouts of the prefill ranks, by their place in a replica."""
        shape = self.prefill
        return {
            place(rank_name("P0", shape.sizes, 0, pp, tp)): self.layout_of(shape, pp, tp)
            for pp in range(shape.sizes.pp)
            for tp in range(shape.sizes.tp)
        }


@dataclass(frozen=True, kw_only=True)
class ProcessConfig:
    """The configuration of any process of the cluster.

    launcher: the launcher's control endpoint. origin: the ``time.monotonic()`` at which the trace
    starts; None at the cluster's start, when the launcher sends it later. control_port: the port of
    the previous process instance, or 0.
    defects: the files of the profile's defects that do not ship with kvpoll.
    """

    node: str
    epoch: int
    launcher: str
    origin: float | None
    speed: float
    profile: str
    defects: tuple[str, ...]
    trace: Path
    control_port: int = 0
    adapter: str = ""

    def load_profile(self) -> tuple[Protocol, Profile]:
        """Load the same protocol and profile as the launcher."""
        protocol = load().with_files(self.defects)
        return protocol, protocol.profile(self.profile).with_adapter(self.adapter)


@dataclass(frozen=True, kw_only=True)
class RankConfig(ProcessConfig):
    """The configuration of one rank of an engine."""

    engine: str
    dp: int
    pp: int
    tp: int
    servers: dict[str, str]
    plan: Plan


def place(node: str) -> str:
    """A rank's position in its replica: "pp0/tp1" for ``P0/dp1/pp0/tp1``, "" for ``P0``."""
    return NodeName.parse(node).position_in_replica
