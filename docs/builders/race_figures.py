"""One figure per race, from real runs: the same request before and after the fix, with what an
operator sees.

`draw_all` runs every race scenario under the profiles named here, records the events, and draws
them. Nothing in a figure is typed in by hand but the choice of the request to follow.
``python -m builders.race_figures FOLDER`` does it.
"""

from __future__ import annotations

import dataclasses
import math
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from kvpoll.reports.drawing.gauges import draw_success_curve, gauge_row
from kvpoll.reports.drawing.spacetime import Panel, draw
from kvpoll.reports.drawing.timeline import Timeline
from kvpoll.sim.inputs.scenario import Expectation, Scenario, find, load_scenario
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import Protocol, load
from kvpoll.spec.trace import Admitted, Pair, Violated, is_of

Progress = Callable[[str], None]


@dataclass(frozen=True)
class Figure:
    """What to draw of one scenario: the expectations side by side, the request to follow, a gauge
    below.

    hidden: the messages and routes that play no part in the race. "HTTP" hides the HTTP requests,
        except for those whose answer changes the request's state.
    hidden_nodes: the nodes or engines that play no part in it.
    until_s: when the figure ends, if only consequences follow.
    """

    scenario: str
    labels: tuple[str, ...]
    rid: str
    gauge: str | None = None
    hidden: tuple[str, ...] = ()
    hidden_nodes: tuple[str, ...] = ()
    until_s: float = math.inf


PIPELINE_ROUTINE = ("HTTP", "GET /route", "StageStatus", "AbortAck")

FIGURES = (
    Figure("sglang-24772", ("before-sglang-24772", "after-sglang-24772"), "r0"),
    Figure(
        "sglang-26912",
        ("before-sglang-27028", "after-sglang-27028"),
        "r2",
        "num_prefill_bootstrap_queue_reqs",
        hidden=PIPELINE_ROUTINE,
    ),
    Figure(
        "sglang-34572",
        ("after-sglang-27028", "reference"),
        "r21",
        "num_prefill_bootstrap_queue_reqs",
        hidden=("HTTP", "GET /route", "AbortAck"),
    ),
    Figure(
        "sglang-22901",
        ("before-sglang-22901", "after-sglang-22901", "after-sglang-22901+dp_lookup=query"),
        "r1",
        hidden=("HTTP", "GET /route", "Abort", "AbortAck", "Cancel"),
    ),
    Figure("sglang-25125", ("before-sglang-25125", "after-sglang-25125"), "r0"),
    Figure(
        "sglang-21299",
        ("before-sglang-21299", "after-sglang-21299"),
        "r6",
        hidden=("HTTP", "Metadata", "Status Success"),
        hidden_nodes=("P0",),
    ),
    Figure("sglang-29725", ("sglang-0.5.23", "reference"), ""),
    Figure(
        "bootstrap-double-put",
        ("sglang-0.5.23", "reference"),
        "r0",
        hidden=("Abort", "AbortAck", "Error", "Metadata", "Status Success", "FirstToken"),
        until_s=22.1,
    ),
)

LATENESS_S = (0.0, 0.5, 1, 2, 3, 5, 7, 9, 11, 12, 13, 14, 15, 16, 18, 20, 25, 30, 40, 50, 60)
LATENESS_PROFILES = ("before-sglang-25125", "after-sglang-25125", "reference")


def draw_all(out: Path, progress: Progress = lambda line: None, trials: int = 40) -> list[Path]:
    """Run and draw every race; returns the files written under ``out``."""
    out.mkdir(parents=True, exist_ok=True)
    protocol = load()
    drawn = []
    for figure in FIGURES:
        progress(f"{figure.scenario}: {' | '.join(figure.labels)}")
        drawn.append(draw_race(protocol, figure, out / f"{figure.scenario}.png"))
    progress(f"success against lateness: {trials} seeds at each of {len(LATENESS_S)} points")
    curve = out / "registration-lateness.png"
    draw_success_curve(
        lateness_points(protocol, trials),
        curve,
        "bootstrap server late by (s)",
        "requests that succeed once it listens",
        "sglang#25125: five attempts cover about 12 s, reference any lateness",
    )
    return [*drawn, curve]


def draw_race(protocol: Protocol, figure: Figure, out: Path, captions: bool = True) -> Path:
    """Run one scenario under the chosen expectations and draw one request under each."""
    scenario = load_scenario(find(figure.scenario), protocol)
    runs = [_recorded(protocol, scenario, _expectation(scenario, label)) for label in figure.labels]
    focus = _pair_to_follow(figure, runs[0])
    panels = []
    for label, (events, outcome) in zip(figure.labels, runs, strict=True):
        expectation = _expectation(scenario, label)
        shown = _events_of_race(events, figure, expectation, focus)
        panels.append(Panel(_heading(label), _said_of(expectation, outcome), shown, focus))
    title = f"{scenario.race or scenario.name}: {scenario.title}"
    extra = [gauge_row(figure.gauge)] if figure.gauge else None
    return draw(panels, out, title, extra, by_order=True, captions=captions)


def _heading(label: str) -> str:
    """Spell out a profile's name, whose number is that of a fix and may differ from
    the report's.
    """
    return re.sub(r"^(before|after)-sglang-(\d+)", r"\1 the fix in sglang#\2", label).replace(
        "+", ", with "
    )


def _events_of_race(
    events: list[Any], figure: Figure, expectation: Expectation, focus: Pair | None
) -> list[Any]:
    """Leave out the hidden messages, and the violations that merely follow from the race."""

    def is_hidden(node: str) -> bool:
        return any(is_of(node, hidden) for hidden in figure.hidden_nodes)

    names = {event.pair: event.rid for event in events if isinstance(event, Admitted)}
    kept: list[Any] = []
    reported = set()
    idle_calls = _idle_calls(events, focus) if "HTTP" in figure.hidden else set()
    for index, event in enumerate(events):
        if index in idle_calls or event.t > figure.until_s or is_hidden(event.node):
            continue
        if any(is_hidden(getattr(event, field, "")) for field in ("to", "peer", "sender")):
            continue
        if isinstance(event, Admitted):
            shown_ranks = tuple(rank for rank in event.prefill if not is_hidden(rank))
            kept.append(msgspec.structs.replace(event, prefill=shown_ranks))
            continue
        if isinstance(event, Violated):
            # A request that hangs does so on every rank. Once is enough.
            subject = (event.invariant, event.pair or event.node)
            if event.invariant in expectation.shows and subject not in reported:
                reported.add(subject)
                text = event.evidence.plain(names)
                kept.append(msgspec.structs.replace(event, text=text))
            continue
        message = getattr(event, "route", None) or getattr(event, "message", None)
        if message not in figure.hidden:
            kept.append(event)
    return kept


def _idle_calls(events: list[Any], focus: Pair | None) -> set[int]:
    """Return the events of the HTTP requests whose answer leaves a request's state as it is."""
    timeline = Timeline(events)
    changes = {(span.node, events[span.begin].t) for span in timeline.spans if span.pair == focus}
    idle = {index for index, event in enumerate(events) if hasattr(event, "route")}
    for link in timeline.links:
        if (link.source, events[link.end].t) in changes:
            idle -= {link.begin, link.end}
    return idle


def _expectation(scenario: Scenario, label: str) -> Expectation:
    found = scenario.expectation(label)
    assert found is not None, f"{scenario.name} says nothing of {label}"
    return found


def _recorded(
    protocol: Protocol, scenario: Scenario, expectation: Expectation
) -> tuple[list[Any], Any]:
    events: list[Any] = []
    outcome = Run(protocol, scenario, expectation.profile, 0, collect=events)()
    return sorted(events, key=lambda event: event.t), outcome


def _pair_to_follow(figure: Figure, run: tuple[list[Any], Any]) -> tuple[int, int] | None:
    """The named request, or else the first that a violation names, from the first violation on."""
    events, outcome = run
    if figure.rid:
        return next(
            event.pair
            for event in events
            if isinstance(event, Admitted) and event.rid == figure.rid
        )
    for violation in sorted(outcome.violations.values(), key=lambda violation: violation.t):
        if violation.pair is not None:
            return (violation.pair[0], violation.pair[1])
    return None


def _said_of(expectation: Expectation, outcome: Any) -> str:
    if not outcome.violations:
        return f"every invariant holds; {outcome.succeeded} of {outcome.requests} requests succeed"
    symptoms = "; ".join(map(symptom, expectation.shows))
    return f"{symptoms}; {outcome.succeeded} of {outcome.requests} requests succeed"


def lateness_points(protocol: Protocol, trials: int) -> dict[str, list[tuple[float, int, int]]]:
    """(seconds late, requests that succeeded, requests) for each profile; requests come 45 s after
    it listens.
    """
    scenario = load_scenario(find("sglang-25125"), protocol)
    points: dict[str, list[tuple[float, int, int]]] = {}
    for label in LATENESS_PROFILES:
        profile = protocol.profile(label)
        points[label] = []
        for late_s in LATENESS_S:
            wins = sum(
                _succeeds_when_late(protocol, scenario, profile, late_s, seed)
                for seed in range(trials)
            )
            points[label].append((float(late_s), wins, trials))
    return points


def _succeeds_when_late(
    protocol: Protocol, scenario: Scenario, profile: Any, late_s: float, seed: int
) -> bool:
    timing = dataclasses.replace(scenario.timing, hostile_s=late_s + 80.0, probes=0, quiet_s=1.0)
    late = tuple(dataclasses.replace(fault, for_s=late_s) for fault in scenario.faults)
    run = Run(
        protocol,
        dataclasses.replace(scenario, timing=timing),
        profile,
        seed,
        arrivals=[Arrival(late_s + 45.0, 2000, 8)],
        faults=late,
    )
    return run().succeeded == 1


if __name__ == "__main__":
    folder = Path(sys.argv[1] if len(sys.argv) > 1 else "reports/results/figures")
    print(*draw_all(folder, lambda line: print(line, file=sys.stderr, flush=True)), sep="\n")
