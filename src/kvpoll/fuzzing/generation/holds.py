"""The sweep's scripts that hold a background thread before each access to a shared table.

A few runs first show which accesses there are: those of a healthy request, and those that only an
abort or a failed transfer causes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import THREAD_HOLD, Abort, Case, Fault, Wait
from kvpoll.fuzzing.generation.disturbances import REQUEST
from kvpoll.fuzzing.generation.traffic import Script
from kvpoll.fuzzing.playing.player import Run

HOLD_S: Final = 0.3
"""Long enough for a request to end and be cleared, and shorter than any timeout."""

REPEATS_MAX: Final = 3
"""A function may use one table several times. Later repeats come from a loop, and are all alike."""

ONLY_WATCH: Final = Fault(THREAD_HOLD, "decode", 0.0, call="no access")


def scripts_with_holds(base: Case, play: Callable[[Case], Run]) -> Iterator[Script]:
    """Yield a script for each access, and each way in which the request can end meanwhile."""

    def holds_in(script: Script) -> list[Fault]:
        return list(_holds(base, play(replace(base, steps=(ONLY_WATCH, *script)))))

    aborts = [Abort(side) for side in base.topology.sides]
    when_healthy = holds_in((REQUEST,))
    for hold in when_healthy:
        yield hold, REQUEST
        for abort in aborts:
            yield hold, REQUEST, Wait(until="hold"), abort

    failures: list[Script] = [(REQUEST, Wait(until="transfer"), abort) for abort in aborts]
    failures.append((Fault("transfer_fail", "prefill", 0.0), REQUEST))
    for script in failures:
        for hold in holds_in(script):
            if hold not in when_healthy:
                yield hold, *script


def _holds(base: Case, run: Run) -> Iterator[Fault]:
    counts = Counter(run.evidence.accesses)
    for side in base.topology.sides:
        first_rank = base.topology.ranks(side)[0].name
        for (node, access), count in sorted(counts.items()):
            if node == first_rank:
                for spared in range(min(count, REPEATS_MAX)):
                    yield Fault(THREAD_HOLD, side, HOLD_S, spared=spared, call=access)
