"""The ``[model]`` table of a scenario: optional behaviour of its engines, off by default."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Final

from kvpoll.sim.inputs.topology import Topology, has_single_rank_replicas
from kvpoll.spec.protocol import Profile

ON_PREFILL: Final = ("optimistic_prefill", "chunked_reservation", "cached_tokens", "min_batch")
"""The switches that a prefill rank applies without agreement, so its replica must be one rank."""

ON_DECODE: Final = ("cached_tokens", "min_batch", "staging_slots", "async_steps")
"""The same for a decode rank."""

PULL_SETTINGS: Final = (
    "transfer",
    "lease_renewal",
    "lease_check",
    "lease_reaper",
    "early_release",
    "rejection_notice",
    "kv_lease_s",
)
"""The settings of ``spec/engine.toml`` that belong to the pull protocol."""


@dataclass(frozen=True)
class Model:
    """Optional behaviour of the simulated engines. A number of 0 is off.

    * optimistic_prefill: prefill computes a prompt before decode has memory for it.
    * chunked_reservation: prefill reserves the pages of one chunk at a time.
    * max_prompt_tokens: prefill's own limit of a prompt.
    * cached_tokens: decode has this prefix of every prompt in its cache.
    * cache_groups: a transfer has this many components, each with its own write and completion.
    * staging_slots: decode receives through a ring of this many slots.
    * min_batch: decode waits for this many requests.
    * async_steps: decode launches a step before it has seen the result of the one before.
    * ephemeral_ports: a restarted prefill listens on other ports.
    * recompute: decode computes a prompt itself if its transfer fails.
    """

    optimistic_prefill: bool = False
    chunked_reservation: bool = False
    max_prompt_tokens: int = 0
    cached_tokens: int = 0
    cache_groups: int = 1
    staging_slots: int = 0
    min_batch: int = 0
    async_steps: bool = False
    ephemeral_ports: bool = False
    recompute: bool = False

    @property
    def in_use(self) -> list[str]:
        """The names of the switches that differ from their defaults."""
        return [field.name for field in fields(self) if getattr(self, field.name) != field.default]

    def check(self, topology: Topology, profile: Profile) -> str | None:
        """Return why this model and profile cannot be simulated on the topology, or None."""
        problem = self.problem_with(topology) or self._check_computing(topology, profile)
        return problem or (self._check_pull(topology) if profile["transfer"] == "pull" else None)

    def problem_with(self, topology: Topology) -> str | None:
        """Return why the optional mechanisms cannot run on the topology, or None."""
        if topology.scheduler != "batch":
            return 'needs scheduler = "batch"'
        if topology.groups:
            return "it has only the attention cache; leave [topology.groups] out"
        sides = (("prefill", topology.prefill, ON_PREFILL), ("decode", topology.decode, ON_DECODE))
        for side, shape, switches in sides:
            for name in self.in_use:
                if name in switches and not has_single_rank_replicas(shape):
                    return f"{name} needs pp = tp = cp = 1 on {side}"
        return None

    def _check_computing(self, topology: Topology, profile: Profile) -> str | None:
        if profile["transfer_params"] == "dropped" and not topology.prefill_first:
            return 'transfer_params=dropped needs dispatch = "prefill_first"'
        ways = {
            "recompute": self.recompute,
            "transfer_params=dropped": profile["transfer_params"] == "dropped",
            "load_lookup=misses": profile["load_lookup"] == "misses",
        }
        name = next(filter(ways.get, ways), None)
        return f"{name} needs pp = 1 on decode" if name and topology.decode.sizes.pp > 1 else None

    def _check_pull(self, topology: Topology) -> str | None:
        for name in self.in_use:
            if name != "cache_groups":
                return f"transfer=pull does not support {name}"
        if not has_single_rank_replicas(topology.prefill) or topology.decode.sizes.pp > 1:
            return "transfer=pull needs pp = tp = cp = 1 on prefill, and pp = 1 on decode"
        return None
