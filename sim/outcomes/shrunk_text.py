"""The scenario file of a shrunk run, with the expectations that running it confirms."""

from __future__ import annotations

from collections.abc import Iterable

from kvpoll.sim.campaigns.shrink import Judge
from kvpoll.sim.inputs.scenario_text import Document, read, write
from kvpoll.sim.outcomes.run_document import expected_of
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import REFERENCE


def shrunk_text(judge: Judge, document: Document, remarks: Iterable[str]) -> tuple[str, bool]:
    """Return the file's text, and whether the scenario holds under the reference profile.

    ``remarks`` become its opening comment. It gets an expectation for the reference only if every
    invariant holds and every fault fires under that.
    """
    protocol = judge.protocol
    violation = judge.violation
    invariant = protocol.invariants[violation.invariant]
    scenario = read(document, protocol)
    failing = Run(protocol, scenario, judge.profile)()
    expectations = [expected_of(failing, about=invariant.id)]
    reference = Run(protocol, scenario, protocol.profile(REFERENCE))()
    reference_holds = reference.holds and not reference.unfired and not reference.interrupted
    if reference_holds:
        expectations.append(expected_of(reference))

    heading = {
        "title": f"{invariant.label} breaks under {judge.profile.name}",
        "story": (
            f"{invariant.sentence} At {violation.t:,.3f} s it broke on {violation.node}: "
            f"{violation.text}."
        ),
    }
    body = {key: value for key, value in document.items() if key not in heading}
    return write(heading | body | {"expect": expectations}, remarks), reference_holds
