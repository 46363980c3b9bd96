"""Defines the shape of an engine as routers and scenarios describe it."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvpoll.spec.protocol import Profile
from kvpoll.spec.timers import limiting
from kvpoll.statemachine.mapping import Sizes


@dataclass(frozen=True)
class EngineShape:
    """Describes the engines of one side: their number, parallel sizes, pools and speeds.

    kv_pages: pages of page_tokens tokens in each rank's pool.
    rows: aux (metadata) rows.
    slots: requests that a decode rank runs at once.
    tokens_per_s: prefill speed of one data-parallel replica.
    iteration_s: one decode step.
    idle_s: one turn of a scheduler loop with nothing to compute.
    skew: how far ranks differ (fraction).
    """

    count: int = 1
    sizes: Sizes = field(default_factory=Sizes)
    kv_pages: int = 4096
    rows: int = 256
    slots: int = 256
    tokens_per_s: float = 80_000.0
    iteration_s: float = 0.03
    idle_s: float = 0.001
    skew: float = 0.05


def share_of(
    tokens: int,
    page_tokens: int,
    prefill: EngineShape,
    decode: EngineShape,
    tokens_per_s: float,
    within_s: float,
) -> float:
    """Return the share of the scarcest resource that a prompt takes on one pair of replicas.

    The resources are the pages of either side, decode's request slots, and the tokens that can be
    computed and sent in ``within_s``.
    """
    pages = (tokens + page_tokens - 1) // page_tokens
    return max(
        pages / min(prefill.kv_pages, decode.kv_pages),
        1 / min(decode.rows, decode.slots),
        tokens / (tokens_per_s * within_s),
    )


def remembered_s(profile: Profile) -> float:
    """Return how long prefill may remember a room that decode has stopped renewing."""
    timers_s = profile.timers_s("sender")
    record_s = max(timers_s.pop(name) for name in limiting("record") & timers_s.keys())
    return record_s + max(timers_s.values())
