"""Pipeline stages on decode, in the simulator.

``kvpoll explore decode-pipeline`` tries every interleaving.
"""

from __future__ import annotations

from kvpoll import sim
from kvpoll.spec.trace import Committed
from kvpoll.testing import assert_holds, invariant


def test_each_decode_stage_commits_what_the_prefill_stage_of_its_number_wrote() -> None:
    writers = set()

    @invariant("Record who wrote what a rank commits.")
    def record(event: Committed) -> None:
        writers.add((event.node, *event.components))

    assert_holds(sim.run("decode-pipeline", invariants=[record], faults="none"))
    assert writers == {("D0/pp0", "P0/pp0"), ("D0/pp1", "P0/pp1")}
