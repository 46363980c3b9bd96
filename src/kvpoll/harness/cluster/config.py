"""The plan of a cluster, and the configuration with which each of its processes starts."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime.observability.trace_file import TraceFile
from kvpoll.runtime.pools.layout import Layout
from kvpoll.sim.schedulers.cache_groups import CacheGroup, rank_cache
from kvpoll.spec.node_name import NodeName, OwnName
from kvpoll.spec.protocol import Profile, Protocol, load
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import rank_name

LAUNCHER: Final = OwnName("R")
"""The launcher's node name: it is the router of the cluster too."""


@dataclass(frozen=True)
class Lengths:
    """What prefill and decode have in common: sizes, routing and the way of admission.

    The fields are those of a scenario's ``[topology]``.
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
    """The cluster to start.

    * layout: the whole model's memory, of which each rank keeps a slice. Page counts are per rank.
    * folder: where the traces and the log go.
    * awaits: the patterns of the trace events that trigger faults.
    * s_per_token: the time in which a NIC would move one token. A slowed link takes a multiple.
    * adapter: the adapter whose timeouts and limits apply, or "".
    * groups: the model's cache groups besides ``layout``.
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
        """Return the slice of the model's memory that one rank keeps."""
        sizes = shape.sizes
        layer_count = len(self.layout.layers)
        first = layer_count * pp // sizes.pp
        end = layer_count * (pp + 1) // sizes.pp
        own = replace(
            self.layout,
            layers=self.layout.layers[first:end],
            pages=shape.kv_pages,
            tp_rank=tp,
            tp_size=sizes.tp,
        )

        is_last_stage = pp == sizes.pp - 1
        cache = rank_cache(
            self.groups, side, is_last_stage, shape.kv_pages, self.lengths.page_tokens
        )
        further_groups = cache.groups[1:] if cache else ()
        more = [self._group_layout(own, group.name, group.optional) for group in further_groups]
        return replace(own, rows=shape.rows, more=tuple(more))

    def _group_layout(self, own: Layout, name: str, is_optional: bool) -> Layout:
        """Return a rank's layout of a further cache group. ``own`` is that of its first group."""
        index = [group.name for group in self.groups].index(name)
        layers = self.layout.layers[-1:] if self.groups[index].last_stage else own.layers
        # Each group has its own range of layer numbers, after those of the groups before it.
        offset = (index + 1) * len(self.layout.layers)
        numbers = tuple(offset + layer for layer in layers)
        return replace(own, layers=numbers, name=name, optional=is_optional)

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

    * launcher: the launcher's control endpoint.
    * origin: the ``time.monotonic()`` at which the trace starts. It is None while the cluster
      starts, and the launcher sends it later.
    * defects: the files of the profile's defects that do not ship with kvpoll.
    * control_port: the port of the previous process instance, or 0.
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

    def open_trace(self, profile: Profile, **more: object) -> TraceFile:
        """Open this process instance's trace. ``more`` are further fields of its header."""
        header = {"node": self.node, "part": True, "epoch": self.epoch, "profile": self.profile}
        return TraceFile(self.trace, {**header, "spec": profile.digest, **more})


@dataclass(frozen=True, kw_only=True)
class RankConfig(ProcessConfig):
    """The configuration of one rank. ``servers`` has each prefill engine's bootstrap address."""

    engine: str
    dp: int
    pp: int
    tp: int
    servers: dict[str, str]
    plan: Plan

    @property
    def is_prefill(self) -> bool:
        """Whether the rank belongs to a prefill engine."""
        return NodeName.parse(self.engine).is_prefill

    @property
    def shape(self) -> EngineShape:
        """The shape of the rank's engine."""
        return self.plan.prefill if self.is_prefill else self.plan.decode


def place(node: str) -> str:
    """A rank's position in its replica: "pp0/tp1" for ``P0/dp1/pp0/tp1``, "" for ``P0``."""
    return NodeName.parse(node).position_in_replica
