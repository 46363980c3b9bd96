"""The matrix's sections on settings: what the reference protocol guarantees with each adapter and
each transport.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from kvpoll.sim.inputs.topology import TRANSPORTS
from kvpoll.spec.adapters import ADAPTERS

SCENARIOS: Final = (
    "late-write",
    "false-suspicion",
    "peer-restart-small",
    "stale-resume",
    "write-unsettled",
    "drain",
)
"""The small scenarios in which getting pages back depends on the transport."""

LEAK: Final = "R1"
WHY_PAGES_LEAK: Final = (
    "**pages that were granted to a writer cannot be reclaimed without a fence.** Nothing proves "
    "that a write has ended once it has failed or its writer is gone, "
    "so its pages stay quarantined until `declare_dead`."
)


def groups() -> list[list[str]]:
    """The names of the presets, with equal ones together. The first of a group is explored."""
    named: dict[tuple[bool, ...], list[str]] = {}
    for name, proofs in TRANSPORTS.items():
        named.setdefault(tuple(proofs.values()), []).append(name)
    return list(named.values())


def cases() -> list[tuple[str, str]]:
    """(scenario, preset) of every exploration."""
    return [(scenario, group[0]) for group in groups() for scenario in SCENARIOS]


def adapters(found: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """The section on adapters. found: the results of the reference."""
    results = {
        (each["how"], each["scenario"], each.get("adapter", "")): each
        for each in found
        if not each["transport"]
    }
    settings = {"": "own settings"} | {
        name: f"as {adapter.title}" for name, adapter in ADAPTERS.items()
    }
    yield "## The reference with each adapter's settings\n"
    yield "Each cell covers all invariants, and gives the number of states. To repeat one, run"
    yield "`kvpoll explore SCENARIO --adapter NAME --states N` with a larger N.\n"
    yield f"| scenario | {' | '.join(settings.values())} |"
    yield "|---" * (1 + len(settings)) + "|"
    for how, name in sorted({key[:2] for key in results}):
        cells = [results.get((how, name, adapter)) for adapter in settings]
        if how == "explored":
            yield f"| {name} | {' | '.join(_cell(each) + _size(each) for each in cells)} |"
        else:
            yield f"| {name} (simulated) | {' | '.join(map(_run_cell, cells))} |"


def _size(result: Mapping[str, Any] | None) -> str:
    return f" ({result['states']:,})" if result else ""


def _run_cell(result: Mapping[str, Any] | None) -> str:
    return (
        "-" if result is None else ", ".join(f"**{name}**" for name in result["broken"]) or "holds"
    )


def section(found: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """The section on transports."""
    results = {(each["scenario"], each["transport"]): each for each in found}
    yield "## The reference on each transport\n"
    yield (
        "Each cell covers all invariants. To repeat one, copy the scenario, "
        "set `transport` under `[topology]`, and"
    )
    yield "run `kvpoll explore` on the copy.\n"
    yield f"| transport | {' | '.join(SCENARIOS)} |"
    yield "|---" * (1 + len(SCENARIOS)) + "|"
    for group in groups():
        yield (
            f"| {', '.join(group)} | "
            f"{' | '.join(_cell(results.get((name, group[0]))) for name in SCENARIOS)} |"
        )
    for group in groups():
        if any(LEAK in each["broken"] for each in found if each["transport"] == group[0]):
            yield f"\n{LEAK} on {' and '.join(group)}: {WHY_PAGES_LEAK}"


def _cell(result: Mapping[str, Any] | None) -> str:
    if result is None:
        return "-"
    broken = ", ".join(f"**{name}** in {steps} steps" for name, steps in result["broken"].items())
    return broken or ("holds" if result["whole"] else "holds so far")
