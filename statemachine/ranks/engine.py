"""Defines the shape of an engine as routers and scenarios describe it, and the timers of its
ranks.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from kvpoll.spec.protocol import Profile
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


MEMORIES = ("tombstone",)
"""These timers only delete a record, and fail no request.

They are longer than any message can be in flight.
"""


def prefill_timers(profile: Profile) -> dict[str, float]:
    """Return the duration of each timer of a prefill rank, in seconds."""
    timers = {
        name: profile.number(f"{name}_timeout_s")
        for name in ("bootstrap", "announced", "tombstone")
    }
    return timers | {"transfer": profile.number("waiting_timeout_s")}


def decode_timers(profile: Profile) -> dict[str, float]:
    """Return the duration of each timer of a decode rank, in seconds."""
    names: Iterable[str] = ("bootstrap", "admission", "waiting", "drain")
    timers = {name: profile.number(f"{name}_timeout_s") for name in names}
    return timers | {"tombstone": profile.number("decode_tombstone_timeout_s")}


def remembered_s(profile: Profile) -> float:
    """Return how long prefill may remember a room that decode has stopped renewing."""
    timers = prefill_timers(profile)
    tombstone_s = timers.pop("tombstone")
    return tombstone_s + max(timers.values())
