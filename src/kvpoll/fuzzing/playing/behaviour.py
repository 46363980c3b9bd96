"""What clients and operators see of a run, also where no invariant is violated."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvpoll.fuzzing.playing.router import Ending, Routed
from kvpoll.spec import trace
from kvpoll.spec.node_name import NodeName

NEVER: Final = Ending(cause=None, after_s=math.inf)

Leg = tuple[trace.Pair, str]
"""A request, and "prefill" or "decode"."""


class Behaviour(NamedTuple):
    """The outcome of a run.

    * endings: how each leg has ended, or ``NEVER``.
    * held_s: how long after it was sent the side's scheduler has released it.
    * cleanup_s: how long after the last answer the ranks have held anything, if that was checked.
    """

    endings: dict[Leg, Ending]
    held_s: dict[Leg, float]
    cleanup_s: float | None


def behaviour_of(
    requests: list[Routed], events: Iterable[object], cleanup_s: float | None
) -> Behaviour:
    """Sum up a run that has ended."""
    endings: dict[Leg, Ending] = {}
    for routed in requests:
        for side in sorted({*routed.legs, *routed.endings}):
            endings[routed.job.pair, side] = routed.endings.get(side, NEVER)
    sent_t = {routed.job.pair: routed.admitted_t for routed in requests}
    held_s: dict[Leg, float] = {}
    for event in events:
        if isinstance(event, trace.Released) and (pair := event.incarnation.pair) in sent_t:
            held_s[pair, str(NodeName.parse(event.node).role)] = event.t - sent_t[pair]
    return Behaviour(endings=endings, held_s=held_s, cleanup_s=cleanup_s)
