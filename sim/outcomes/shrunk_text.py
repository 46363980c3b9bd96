"""The scenario file of a shrunk run, with the expectations that running it confirms."""

from __future__ import annotations

from collections.abc import Iterable

from kvpoll.sim.campaigns.shrink import Judge
from kvpoll.sim.inputs.scenario_text import Document, read, write
from kvpoll.sim.outcomes.run_document import expected_of
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import REFERENCE


def shrunk_text(judge: Judge, document: Document, remarks: Iterable[str]) -> tuple[str, bool]:
    """The file's text, with ``remarks`` as its opening comment, and whether the reference holds in
    it.

    The file gets an expectation for the reference only if every invariant holds and every fault
    fires under it.
    """
    violated, profile, protocol = judge.seen, judge.profile, judge.protocol
    scenario, invariant = read(document, protocol), protocol.invariants[violated.invariant]
    expected = [expected_of(Run(protocol, scenario, profile)(), invariant.id)]
    reference = Run(protocol, scenario, protocol.profile(REFERENCE))()
    holds = reference.holds and not reference.unfired and not reference.interrupted
    if holds:
        expected.append(expected_of(reference))
    about = {
        "title": f"{invariant.id} {invariant.name} breaks under {profile.name}",
        "story": (
            f"{invariant.sentence} At {violated.t:,.3f} s it broke on {violated.node}: "
            f"{violated.text}."
        ),
    }
    return write(about | document | about | {"expect": expected}, remarks), holds
