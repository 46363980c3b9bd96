"""Which loads each engine gets, and which figures are reported for them."""

from __future__ import annotations

from typing import Final, NamedTuple

from tools.bench.scheduler import loads
from tools.bench.scheduler.figures import (
    BYTES,
    DIGEST,
    GIL_SHARE,
    GIL_TAKES,
    GIL_TIME,
    HAND_OVER,
    HOOKS,
    PICKLING,
    POLLS,
    STEPS,
    Figure,
)
from tools.bench.scheduler.loads import Load

NO_TARGET: Final = None

GIL: Final = {GIL_TIME: NO_TARGET, GIL_SHARE: NO_TARGET}


class Case(NamedTuple):
    """A load on the built-in connector, and on kvpoll's.

    * targets: the figures that become rows, each with the highest value that it should have.
    * is_watched: kvpoll only watches a second pair of the built-in connector.
    * writes: kvpoll has the transport option ``reads: false``. Only for SGLang.
    """

    library: str
    load: Load
    targets: dict[Figure, float | None]
    is_watched: bool = False
    writes: bool = False


def watched(library: str) -> list[Case]:
    """Return the cases of the watcher, whose streams are longer because its share is small."""
    return [
        Case(library, load._replace(length_s=3), {GIL_TIME: 1.1}, is_watched=True)
        for load in (loads.CALM, loads.BUSY)
    ]


CASES: Final = {
    "sglang": [
        Case("nixl", loads.COUNTED, {STEPS: 2, BYTES: 1000}),
        Case("nixl", loads.CALM, GIL | {STEPS: NO_TARGET}),
        Case("nixl", loads.SLOW_STEPS, {GIL_TIME: NO_TARGET, STEPS: NO_TARGET}),
        Case("nixl", loads.GPU_WAITS, GIL | {STEPS: 2.5}),
        Case("nixl", loads.PIPELINE, {STEPS: NO_TARGET}),
        Case("nixl", loads.DEFERRED_PUBLISH, {STEPS: NO_TARGET}),
        Case("nixl", loads.BUSY, GIL),
        Case("nixl", loads.SLOW_EVENTS, {POLLS: NO_TARGET}),
        Case("nixl", loads.SLOW_EVENTS_IN_BATCHES, {POLLS: NO_TARGET}),
        Case("nixl", loads.SINGLE_SHORT, {HAND_OVER: NO_TARGET}),
        Case("nixl", loads.SINGLE_LONG, {HAND_OVER: 1.2}),
        Case("mooncake", loads.CALM, GIL),
        Case("mooncake", loads.BUSY, GIL),
        Case("mooncake", loads.SINGLE_LONG._replace(switch_s=0), {GIL_TAKES: 1}),
        Case("mooncake", loads.SINGLE_SHORT, {HAND_OVER: NO_TARGET}),
        Case("mooncake", loads.SINGLE_LONG, {HAND_OVER: 0.6}),
        Case("mooncake", loads.CALM, GIL, writes=True),
        Case("mooncake", loads.BUSY, GIL, writes=True),
        *watched("nixl"),
        *watched("mooncake"),
    ],
    "vllm": [
        Case("nixl", loads.COUNTED, {STEPS: 3, BYTES: 1000}),
        Case("nixl", loads.CALM, GIL | {STEPS: NO_TARGET}),
        Case("nixl", loads.SLOW_STEPS, {GIL_TIME: NO_TARGET, STEPS: NO_TARGET}),
        Case("nixl", loads.GPU_WAITS, GIL | {STEPS: NO_TARGET}),
        Case("nixl", loads.BUSY, GIL),
        Case(
            "nixl",
            loads.LONG_PROMPTS,
            {HOOKS: 2, PICKLING: 2, DIGEST: NO_TARGET, GIL_TIME: NO_TARGET},
        ),
        *watched("nixl"),
    ],
}
"""Consecutive cases with the same library and options run on the same processes."""
