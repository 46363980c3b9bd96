"""Simulates the scenario of one seed, and judges its safety."""

from __future__ import annotations

import functools
import traceback
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from tools.identity.cases import Table
from tools.identity.checks import StaleMessageInert, WritesWereInvited

from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.evidence import safety
from kvpoll.spec.protocol import REFERENCE, Protocol, load
from kvpoll.spec.trace import Violated

CRASH: Final = "crash"

Violations = Mapping[str, Violated]


def _page_held(found: Violations) -> object:
    """Return what a committed page or aux row held instead of its data, if S5 reports one."""
    return getattr(found["S5"].evidence, "found", None) if "S5" in found else None


def _has_other_prompt(found: Violations) -> bool:
    held = _page_held(found)
    return isinstance(held, safety.OtherData) and isinstance(held.request, safety.OtherRequest)


def _lacks_data(found: Violations) -> bool:
    """Return whether a committed page, or the aux row, was never written."""
    held = _page_held(found)
    return "S5" in found and (held is None or isinstance(held, safety.NoData))


SIGNS: Final[dict[str, Callable[[Violations], bool]]] = {
    "decode commits a share of another prompt's KV": _has_other_prompt,
    "decode commits a transfer that nobody wrote": _lacks_data,
    "prefill writes to freed pages that were sent to its predecessor": lambda found: (
        "S1" in found and WritesWereInvited.id in found
    ),
    "a message for prefill's predecessor fails a request": lambda found: StaleMessageInert.id in found,
}  # fmt: skip
"""The faults of the ranks of 0.9.0, and how each shows among a run's first violations."""


class Verdict(NamedTuple):
    """Holds what one run has shown.

    problems: the text of a crash, or of the first violation of each safety invariant, by its id.
    signs: the keys of ``SIGNS`` that it shows.
    fired: the kinds of fault that have had an effect.
    """

    problems: dict[str, str]
    signs: list[str]
    fired: set[str]


@functools.cache
def _protocol() -> Protocol:
    return load().with_invariants([StaleMessageInert, WritesWereInvited])


def judge(document: Table) -> Verdict:
    """Run a scenario as ``kvpoll run --check`` does with ``checks.py``."""
    protocol = _protocol()
    run = Run(protocol, read(document, protocol), protocol.profile(REFERENCE))
    try:
        outcome = run()
    except Exception as error:
        place = traceback.extract_tb(error.__traceback__)[-1]
        return Verdict({CRASH: f"{error!r} in {place.name}"}, [], set())
    if outcome.interrupted:
        raise KeyboardInterrupt
    found = {
        name: violated
        for name, violated in outcome.violations.items()
        if protocol.invariants[name].klass == "safety"
    }
    return Verdict(
        problems={name: f"on {each.node}: {each.text}" for name, each in found.items()},
        signs=[sign for sign, shows in SIGNS.items() if shows(found)],
        # The early restart that gives a replica its epoch meets no request, and does not count.
        fired={
            fault.kind.name
            for fault in outcome.faults
            if fault.id not in outcome.unfired and fault.at_s > 1
        },
    )
