"""Writes the matrix's sections on what the reference guarantees with each adapter and transport."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from tools.matrix.matrix import EXPLORED, Result, Task, task_of
from tools.matrix.presets import SCENARIOS, groups

from builders.markdown import compact_table
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import REFERENCE

COVERS: Final = "A cell covers the invariants that its scenario exercises; its command lists them."

LEAK: Final = "R1"
WHY_PAGES_LEAK: Final = (
    "**pages that were granted to a writer cannot be reclaimed without a fence.** Nothing proves "
    "that a write has ended once it has failed or its writer is gone, "
    "so its pages stay quarantined until `declare_dead`."
)


def adapters(results: Sequence[Result]) -> Iterator[str]:
    """Yield the lines of the section on adapters."""
    by_task = {
        task_of(result): result
        for result in results
        if result["profile"] == REFERENCE and not result["transport"]
    }
    titles = {"": "own settings"} | {name: adapter_column(name) for name in ADAPTERS}
    rows = []
    for how, scenario in sorted({(task.how, task.scenario) for task in by_task}):
        cells = [by_task.get(Task(how, scenario, REFERENCE, adapter=name)) for name in titles]
        if how == EXPLORED:
            rows.append([scenario, *(_exploration(cell) + _states(cell) for cell in cells)])
        else:
            rows.append([f"{scenario} (simulated)", *map(_run, cells)])
    yield "## The reference with each adapter's settings\n"
    yield f"{COVERS} It also gives the number of states. To repeat one, run"
    yield "`kvpoll explore SCENARIO --adapter NAME --states N` with a larger N.\n"
    yield from compact_table(["scenario", *titles.values()], rows)


def adapter_column(adapter: str) -> str:
    """Return the heading for the reference with an adapter's settings."""
    return f"as {ADAPTERS[adapter].title}"


def transports(results: Sequence[Result]) -> Iterator[str]:
    """Yield the lines of the section on transports."""
    by_task = {task_of(result): result for result in results}
    rows = []
    leaking = []
    for group in groups():
        cells = [by_task.get(Task(EXPLORED, name, REFERENCE, group[0])) for name in SCENARIOS]
        rows.append([", ".join(group), *map(_exploration, cells)])
        if any(cell and LEAK in cell["broken"] for cell in cells):
            leaking.append(group)
    yield "## The reference on each transport\n"
    yield (f"{COVERS} To repeat one, copy the scenario, set `transport` under `[topology]`, and")
    yield "run `kvpoll explore` on the copy.\n"
    yield from compact_table(["transport", *SCENARIOS], rows)
    for group in leaking:
        yield f"\n{LEAK} on {' and '.join(group)}: {WHY_PAGES_LEAK}"


def _exploration(result: Result | None) -> str:
    if result is None:
        return "-"
    if result["broken"]:
        return ", ".join(f"**{name}** in {steps} steps" for name, steps in result["broken"].items())
    if result["not_played"]:
        return ", ".join(f"**{name}** not replayed" for name in result["not_played"])
    return "holds" if result["whole"] else "holds so far"


def _states(result: Result | None) -> str:
    return f" ({result['states']:,})" if result else ""


def _run(result: Result | None) -> str:
    if result is None:
        return "-"
    return ", ".join(f"**{name}**" for name in result["broken"]) or "holds"
