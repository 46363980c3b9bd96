"""The matrix's section on transports: what the reference protocol guarantees with the proofs that each one offers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from kvpoll.sim.topology import TRANSPORTS

SCENARIOS: Final = ("late-write", "false-suspicion", "peer-restart-small", "stale-resume", "write-unsettled", "drain")
"""The small scenarios in which getting pages back depends on the transport."""

LEAK: Final = "R1"
LEAKS: Final = {
    True: "decode gets all its pages back through the fence. But if decode dies during a write, prefill keeps that "
    "write's source pages until `declare_dead` reports the exit.",
    False: "**pages that were granted to a writer cannot be reclaimed without a fence.** Nothing proves that a write "
    "has ended once it has failed or its writer is gone, so its pages stay quarantined until `declare_dead`.",
}
"""Why pages leak, by whether the transport has a fence."""


def groups() -> list[list[str]]:
    """The names of the presets, with equal ones together. The first of a group is explored."""
    named: dict[tuple[bool, ...], list[str]] = {}
    for name, proofs in TRANSPORTS.items():
        named.setdefault(tuple(proofs.values()), []).append(name)
    return list(named.values())


def cases() -> list[tuple[str, str]]:
    """(scenario, preset) of every exploration."""
    return [(scenario, group[0]) for group in groups() for scenario in SCENARIOS]


def section(found: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """The lines of the section."""
    results = {(each["scenario"], each["transport"]): each for each in found}
    yield "## The reference on each transport\n"
    yield "Each cell covers all invariants. To repeat one, copy the scenario, set `transport` under `[topology]`, and"
    yield "run `kvpoll explore` on the copy.\n"
    yield f"| transport | {' | '.join(SCENARIOS)} |"
    yield "|---" * (1 + len(SCENARIOS)) + "|"
    for group in groups():
        yield f"| {', '.join(group)} | {' | '.join(_cell(results.get((name, group[0]))) for name in SCENARIOS)} |"
    for group in groups():
        if any(LEAK in each["broken"] for each in found if each["transport"] == group[0]):
            yield f"\n{LEAK} on {' and '.join(group)}: {LEAKS[bool(TRANSPORTS[group[0]].get('fences_writes'))]}"


def _cell(result: Mapping[str, Any] | None) -> str:
    if result is None:
        return "-"
    broken = ", ".join(f"**{name}** in {steps} steps" for name, steps in result["broken"].items())
    return broken or ("holds" if result["whole"] else "holds so far")
