"""Shrinks a run with a status line, and prints the result, for ``shrink`` and ``run --first``."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from kvpoll import sim
from kvpoll.commands.screen import Screen, plural, seconds
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.campaigns.shrink import BUDGET, Tell
from kvpoll.sim.campaigns.shrink import INTERRUPTED as BY_CTRL_C
from kvpoll.sim.inputs.scenario_text import Document
from kvpoll.sim.outcomes.symptoms import symptom

STOPPED: Final = {BY_CTRL_C: "interrupted", BUDGET: "time budget used up"}


def shrink_with_status(
    prepared: Prepared, seed: int, wanted: str | None, budget_s: float, screen: Screen
) -> sim.ShrinkResult:
    """Shrink the run of one seed, and show the progress."""
    with shrinking_status(screen) as progress:
        return sim.shrink(
            prepared, seed=seed, invariant=wanted, budget_s=budget_s, progress=progress
        )


@contextlib.contextmanager
def shrinking_status(screen: Screen) -> Iterator[Tell]:
    """Yield a function that shows the progress of shrinking."""
    with screen.status("looking for the violation") as show_status:

        def progress(what: str, tried: int, best: Document) -> None:
            faults = len(best.get("fault", ()))
            requests = len(best["workload"]["requests"])
            left = f"{plural(faults, 'fault')}, {plural(requests, 'request')} left"
            show_status(
                f"{what}; {left} after {plural(tried, 'run')}; Ctrl-C keeps the smallest so far"
            )

        yield progress


def show_shrunk(
    prepared: Prepared, result: sim.ShrinkResult, screen: Screen, *, verbose: bool
) -> None:
    """Print the violation of a shrunk run, and its size."""
    shrunk = result.shrunk
    violated = result.judge.violation
    if shrunk.ended in STOPPED:
        screen.say(f"{STOPPED[shrunk.ended]}: this is the smallest run so far", "bold")
    what = symptom(violated.invariant, prepared.protocol.invariants)
    evidence = violated.text
    if not verbose:
        evidence = violated.evidence.plain(result.names, pulls=prepared.pulls)
    screen.prose(f"{what}, at {seconds(violated.t)}, {violated.node}: {evidence}")
    screen.say(result.changes if verbose else _sizes(result))
    if shrunk.crashed:
        crashed = plural(shrunk.crashed, "smaller run")
        screen.say(f"{crashed} crashed the simulator and did not count", "yellow")


def _sizes(result: sim.ShrinkResult) -> str:
    """Say what is left of the run, with the earlier number where it has changed."""
    nouns = {
        "faults": "fault",
        "departures": "reordered message",
        "requests": "request",
        "ranks": "rank",
    }
    parts = []
    for name, noun in nouns.items():
        before = getattr(result.before, name)
        after = getattr(result.after, name)
        parts.append(plural(after, noun) + ("" if before == after else f" (was {before:,})"))
    return f"shrunk to {', '.join(parts)}"
