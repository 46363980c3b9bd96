"""What the benchmark and a side send each other, as lines of JSON.

A side first prints the address of the bootstrap server. It then answers each ``Run`` with a
``Report``, until its input ends.
"""

from __future__ import annotations

import gc
import json
import sys
from collections.abc import Iterator
from typing import Final, NamedTuple

from tools.bench.handshakes.thread_usage import Usage

LIMIT_S: Final = 60.0
"""The longest time for a side's start, and for one run."""


class Run(NamedTuple):
    """Asks for so many handshakes with consecutive rooms, ``window`` of them at once."""

    first_room: int
    requests: int
    window: int

    @property
    def rooms(self) -> range:
        return range(self.first_room, self.first_room + self.requests)


class Report(NamedTuple):
    """One side's times for a run. usage: by the role of the threads; empty for SGLang."""

    wall_s: float
    latencies_s: list[float]
    usage: dict[str, Usage]

    @classmethod
    def from_json(cls, fields: list) -> Report:
        wall_s, latencies_s, usage = fields
        return cls(wall_s, latencies_s, {role: Usage(*used) for role, used in usage.items()})


def requested_runs() -> Iterator[Run]:
    """In a side: yield each run, after hiding all existing objects from the garbage collector."""
    for line in sys.stdin:
        gc.collect()
        gc.freeze()
        yield Run(*json.loads(line))
