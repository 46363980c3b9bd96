"""The cluster of a scenario: its engines, their speeds, and what its transport guarantees."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Final

from kvpoll.sim.inputs.router_settings import RouterSettings
from kvpoll.sim.schedulers.cache_groups import CacheGroup
from kvpoll.spec.adapters import adapter_named
from kvpoll.spec.invariants import Bounds
from kvpoll.spec.trace import covers
from kvpoll.statemachine.mapping import Mapping, map_ranks
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Plan, replica_names

WITHOUT_AGENTS: Final[dict[str, Any]] = {
    "fences_writes": False,
    "drops_writes": False,
    "mapped": "",
}
"""The defaults of the fields that only the presets of NIXL and Mooncake set."""

_WITH_AGENTS: Final = {
    "refuses_writes": False,
    "proves_exit": False,
    "settles_writes": False,
    "drops_writes": True,
}
"""What holds for a library that writes one-sidedly through an agent, such as NIXL."""

TRANSPORTS: Final[dict[str, dict[str, Any]]] = {
    "shm": {"refuses_writes": False, "proves_exit": True, "settles_writes": True},
    "tcp": {"refuses_writes": True, "proves_exit": False, "settles_writes": True},
    "cuda_ipc": {"refuses_writes": True, "proves_exit": False, "settles_writes": True},
    "nixl": _WITH_AGENTS | {"fences_writes": True},
    "mooncake": _WITH_AGENTS | {"fences_writes": True},
    "unfenced": _WITH_AGENTS,
    "nvlink": {**_WITH_AGENTS, "fences_writes": True, "mapped": "*"},
}
"""What each shipped transport can prove by itself, without a shared host.

The defaults of a topology are shm's. "unfenced" is NIXL or Mooncake with the fence turned off, and
"nvlink" either of them where decode reads.

No preset has the proof by file lock on a shared host, which assumes that bytes land within 5 s of
the writer's exit (``runtime.hosting.host.PLACED_S``).
"""

SERIALS: Final[dict[str, Any]] = {"numbers_messages": True, "stall_s": 0.0}
"""The settings that make simulated channels behave like those of real ranks."""

STEPS_PER_STALL: Final = 4
"""How many scheduler steps may lie between two signs of progress of a healthy request."""

CHOICES: Final = {
    "load_balance": ("follow_bootstrap_room", "total_requests", "total_tokens"),
    "dispatch": ("concurrent", "prefill_first"),
    "scheduler": ("batch", "direct"),
}
"""The valid values of the topology's fields that take a name."""


@dataclass(frozen=True)
class Topology:
    """The ``[topology]`` table: the prefill and decode engines and the network between them.

    * page_tokens: the tokens in a KV page.
    * kv_bytes_per_token: over all layers and ranks (70,272 is DeepSeek-V3's MLA).
    * chunk_tokens: the size of a prefill chunk.
    * link_bytes_per_s: the bandwidth of one rank's network card.
    * latency_s, jitter: the one-way latency of a message, to which a random share of up to
      ``jitter`` times as much is added. Without jitter, messages arrive in the order in which they
      were sent.
    * dp_attention: data-parallel attention (True) or plain replicas.
    * load_balance: how prefill picks a DP rank: "follow_bootstrap_room", "total_requests" or
      "total_tokens".
    * dispatch: "concurrent" sends both legs at once (SGLang); "prefill_first" waits for prefill's
      response (vLLM).
    * scheduler: "batch" or "direct"; see ``sim/schedulers``.
    * counts_attempts: the engines pass attempt numbers to their ranks.
    * adapter: the engine adapter whose timeouts and limits apply (``as_adapter``), or "".
    * groups: the model's cache groups beside its attention cache.
    * numbers_messages: serials reveal every lost control message; without them only a broken
      connection does.
    * avoids_draining: the router sends no request to an engine that drains. If false, the engine
      has to reject it.
    * fails_over: the router gives a decode leg that was declined, or rejected during a drain, to
      the next decode engine.
    * has_digest: engines without attempt numbers compare a digest of the prompt. If false, no
      engine does, and S5 checks which request has computed the KV that decode commits.
    * stall_s: raises the bound of L9 and R1, for a loss that only a timeout ends.
    * answers_take_pages: an answer takes decode's pages as it grows; see
      ``sim/schedulers/answers.py``.
    * router: its health checks and circuit breakers.

    The guarantees of the transport, which ``TRANSPORTS`` has presets for:

    * refuses_writes: decode places the bytes itself, and can refuse them.
    * proves_exit: a rank can observe that a peer's process is gone.
    * settles_writes: a write that was cut off is eventually confirmed to have ended.
    * fences_writes: decode can close a generation of its transport.
    * drops_writes: prefill can stop a write that was cut off from reading its pages, by destroying
      its own agent.
    * mapped: with ``fences_writes``, the prefill engine or ranks ("*" for all) that decode reads
      from.
    * ends_reads: the reads of a failed request are confirmed to have ended. If not, only a fence
      ends them.
    """

    prefill: EngineShape = field(default_factory=EngineShape)
    decode: EngineShape = field(default_factory=EngineShape)
    page_tokens: int = 512
    kv_bytes_per_token: int = 70_272
    chunk_tokens: int = 8192
    link_bytes_per_s: float = 25e9
    latency_s: float = 0.0002
    http_latency_s: float = 0.002
    jitter: float = 1.0
    dp_attention: bool = True
    load_balance: str = "follow_bootstrap_room"
    mla: bool = False
    refuses_writes: bool = False
    proves_exit: bool = True
    settles_writes: bool = True
    dispatch: str = "concurrent"
    scheduler: str = "batch"
    counts_attempts: bool = True
    fences_writes: bool = False
    adapter: str = ""
    groups: tuple[CacheGroup, ...] = ()
    numbers_messages: bool = True
    stall_s: float = 0.0
    drops_writes: bool = False
    mapped: str = ""
    ends_reads: bool = True
    avoids_draining: bool = True
    fails_over: bool = False
    has_digest: bool = True
    answers_take_pages: bool = True
    router: RouterSettings = field(default_factory=RouterSettings)

    def as_adapter(self, name: str) -> Topology:
        """Return this topology with the settings of an adapter. Raises BadInput if unknown."""
        return replace(self, **settings_of(name))

    @property
    def prefill_first(self) -> bool:
        """Whether decode gets a request only when prefill has answered."""
        return self.dispatch == "prefill_first"

    @functools.cached_property
    def plan(self) -> Plan:
        """What decode learns of a prefill engine."""
        return Plan(self.prefill.sizes, self.follows_room, self.mla)

    @property
    def follows_room(self) -> bool:
        """Whether the prefill controller dispatches by room mod dp."""
        return self.load_balance == "follow_bootstrap_room"

    @functools.cached_property
    def tokens_per_s(self) -> float:
        """The prompt tokens that a replica computes and sends in a second, for a single prompt."""
        stages = self.prefill.sizes.pp
        # One prompt passes the stages one after the other, but all stages send at the same time.
        computed_per_s = self.prefill.tokens_per_s / stages
        links = stages * max(self.prefill.sizes.tp, self.decode.sizes.tp)
        sent_per_s = links * self.link_bytes_per_s / self.kv_bytes_per_token
        return min(computed_per_s, sent_per_s)

    def bounds(self, bounds: Bounds) -> Bounds:
        """Return the invariants' bounds, with a stall that suits the speed of these engines.

        A scheduler acts only between two steps, so less than several steps is no stall.
        """
        chunk_s = self.prefill.sizes.pp * self.chunk_tokens / self.prefill.tokens_per_s
        step_s = max(chunk_s, self.decode.iteration_s)
        stall_s = max(bounds.stall_s, self.stall_s, math.ceil(STEPS_PER_STALL * step_s))
        router_s = self.router.notices_failure_s if self.router.check_interval_s else None
        return bounds._replace(stall_s=stall_s, router_s=router_s or bounds.router_s)

    @property
    def ranks(self) -> list[str]:
        """The name of every rank, those of prefill first."""
        return [*rank_names("P", self.prefill), *rank_names("D", self.decode)]

    @property
    def engines(self) -> list[str]:
        """The name of every engine, those of prefill first."""
        prefill = [f"P{number}" for number in range(self.prefill.count)]
        return prefill + [f"D{number}" for number in range(self.decode.count)]

    @property
    def processes(self) -> set[str]:
        """Every node name that events can have: router, bootstrap servers, engines and ranks."""
        servers = (f"B{number}" for number in range(self.prefill.count))
        return {"R", *servers, *self.engines, *self.ranks}

    @property
    def node_names(self) -> set[str]:
        """The ``processes``, and the names of all groups of ranks, such as P0/dp1."""
        names = set()
        for process in self.processes:
            parts = process.split("/")
            for depth in range(1, len(parts) + 1):
                names.add("/".join(parts[:depth]))
        return names

    def mapping(self, decode_tp: int) -> Mapping:
        """Return the prefill ranks that the decode rank with this TP index contacts."""
        return map_ranks(self.prefill.sizes, self.decode.sizes, decode_tp, self.mla)

    def check(self) -> str | None:
        """Return why this topology is invalid, or None."""
        try:
            for tp in range(self.decode.sizes.tp):
                self.mapping(tp)
        except ValueError as error:
            return str(error)
        if self.chunk_tokens % self.page_tokens:
            return (
                f"chunk_tokens {self.chunk_tokens} is not a multiple of page_tokens "
                f"{self.page_tokens}"
            )
        for group in self.groups:
            if group.on == "decode" and not group.optional and self.prefill.sizes.pp > 1:
                return (
                    f"group {group.name!r} is only on decode; "
                    "with a prefill pipeline it must be optional"
                )
        prefill_ranks = rank_names("P", self.prefill)
        if self.mapped and not any(covers(self.mapped, rank) for rank in prefill_ranks):
            return (
                f'mapped = {self.mapped!r} names no prefill rank; give "*", '
                'an engine such as "P0", or a rank'
            )
        if self.fails_over and self.decode.count < 2:
            return "fails_over needs a second decode engine; set count = 2 in [topology.decode]"
        needs_collectives = not all(map(has_single_rank_replicas, (self.prefill, self.decode)))
        if self.scheduler == "direct" and needs_collectives:
            return (
                'scheduler = "direct" has no collectives; set pp, tp and cp to 1, '
                'or use scheduler = "batch"'
            )
        return None


def settings_of(adapter: str) -> dict[str, Any]:
    """Return the fields of a topology that an adapter of ``spec/adapters.toml`` sets.

    Raises BadInput for an unknown adapter.
    """
    declared = adapter_named(adapter)
    return {
        "adapter": adapter,
        "counts_attempts": declared.counts_attempts,
        "dispatch": declared.dispatch,
        **SERIALS,
        **WITHOUT_AGENTS,
        **TRANSPORTS[declared.transport],
    }


def has_single_rank_replicas(shape: EngineShape) -> bool:
    """Return whether each DP replica of an engine is a single rank, and so needs no collective."""
    return shape.sizes.pp == shape.sizes.tp == shape.sizes.cp == 1


def rank_names(side: str, shape: EngineShape) -> Iterator[str]:
    """Yield every rank of every engine of the side "P" or "D"."""
    for engine in range(shape.count):
        for dp in range(shape.sizes.dp):
            yield from replica_names(f"{side}{engine}", shape.sizes, dp)
