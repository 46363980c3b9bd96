"""Turns the arguments of ``kvpoll view`` into runs to show: it simulates a scenario, or reads
recorded traces.
"""

from __future__ import annotations

import argparse
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.commands.plan import doubts, plan_of
from kvpoll.commands.screen import Screen
from kvpoll.judge import Traces, judge
from kvpoll.judge.excerpt import Excerpt, Salvaged
from kvpoll.judge.rows_taken import rows_taken
from kvpoll.reports.drawing.timeline import Timeline
from kvpoll.reports.viewer import Shown
from kvpoll.sim.campaigns.plan import (
    Prepared,
    chosen_profile,
    prepare,
    prepare_with_listed_hooks,
    recorded_profile,
)
from kvpoll.sim.outcomes.doubts import untested_in_run
from kvpoll.sim.simulator.ordered import Missing
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol, load
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Surveyed

TRACE_SUFFIXES: Final = (".jsonl", ".json", ".gz")

SIMULATION_ONLY: Final = {
    "trace": "--trace",
    "time_unit": "--time-unit",
    "minutes": "--minutes",
    "faults": "--faults or --swarm",
    "trace_fields": "--trace-fields",
    "seed": "--seed",
    "checks": "--check",
    "hooks": "--hooks",
}


class Subject(NamedTuple):
    """What is viewed. name: the default name of the output file, without a suffix."""

    name: str
    title: str
    story: str
    runs: list[Shown]


def trace_files(inputs: list[str]) -> list[str]:
    """The traces that the arguments name, those in folders included; none if they name a scenario.
    Raises BadInput.
    """
    if len(inputs) == 1 and not _is_recorded(inputs[0]):
        return []
    found = []
    for name in inputs:
        if not _is_recorded(name) and not Path(name).is_file():
            raise BadInput(f"{name}: not a trace file; give one scenario, or any number of traces")
        inside = sorted(map(str, Path(name).glob("*.jsonl*"))) if Path(name).is_dir() else [name]
        if not inside:
            raise BadInput(
                f"{name}: the folder has no .jsonl trace; give a scenario or a trace file"
            )
        found += inside
    return list(dict.fromkeys(found))


def _is_recorded(name: str) -> bool:
    path = Path(name)
    if name == "-" or path.suffix in TRACE_SUFFIXES or path.is_dir():
        return True
    with contextlib.suppress(OSError), path.open("rb") as file:
        return b"kvpoll_trace" in file.readline(1 << 16)
    return False


def simulated(arguments: argparse.Namespace, screen: Screen) -> Subject:
    """Run the scenario under one or two profiles. Raises BadInput."""
    (name,) = arguments.inputs
    plan = replace(plan_of(arguments), scenario=name)
    first, other = prepare(plan), arguments.compare
    scenario = first.scenario
    screen.warn(*doubts(first))
    breaking = [said.profile.name for said in scenario.expectations if said.violates]
    holding = [said.profile.name for said in scenario.expectations if not said.violates]
    if (
        breaking
        and scenario.profile == REFERENCE
        and not (plan.profile or plan.defects or plan.changes or plan.hooks)
    ):
        first = prepare(replace(plan, profile=breaking[0]))
        other = other or (holding[0] if holding and not scenario.order else None)
    elif plan.hooks and not (plan.profile or other or scenario.order):
        other = holding[0] if holding else None
    beside = replace(plan, profile=other, defects=(), changes=())
    runs = [first] if other is None else [first, prepare_with_listed_hooks(beside)]
    title = f"{scenario.name}: {scenario.title}"
    return Subject(
        scenario.name,
        title,
        scenario.story,
        [_play(each, arguments.seed or 0, screen) for each in runs],
    )


def _play(prepared: Prepared, seed: int, screen: Screen) -> Shown:
    excerpt = Excerpt()
    run, notices = (
        prepared.run(seed, listen=lambda stream: stream.subscribe_all(excerpt.append)),
        [],
    )
    with screen.progress(
        f"{prepared.scenario.name}, {prepared.profile.name}", " simulated s"
    ) as run.progress:
        try:
            if (outcome := run()).interrupted:
                raise KeyboardInterrupt
            screen.warn(
                *prepared.hook_warnings(outcome.uncalled), *untested_in_run(prepared, outcome)
            )
        except Missing as error:
            notices.append(
                "The run stops early, because this profile cannot follow the scenario's order: "
                f"{error}"
            )
    return _shown(prepared.profile.name, excerpt, notices, prepared.protocol, prepared.profile)


def recorded(paths: list[str], arguments: argparse.Namespace, screen: Screen) -> Subject:
    """Read the traces as one run, and check it as ``kvpoll validate`` does. Raises BadInput."""
    for option, spelling in SIMULATION_ONLY.items():
        if getattr(arguments, option) not in (None, []):
            raise BadInput(
                f"{spelling} applies to a scenario, not to a recorded trace; leave it out"
            )
    if arguments.compare and "-" in paths:
        raise BadInput("--compare reads the trace twice; save standard input to a file first")
    header, shown = _read(paths, arguments.profile, arguments.defects, arguments.changes, screen)
    runs = (
        [shown, _read(paths, arguments.compare, [], [], screen)[1]]
        if arguments.compare
        else [shown]
    )
    names = ["trace" if path == "-" else Path(path).name for path in paths]
    title = (
        f"{header.get('scenario', names[0])}: {header['title']}"
        if "title" in header
        else ", ".join(names)
    )
    return Subject(names[0].partition(".")[0] or "trace", title, "", runs)


def _read(
    paths: list[str], label: str | None, defects: list[str], changes: list[str], screen: Screen
) -> tuple[dict[str, Any], Shown]:
    files, protocol, excerpt = [Salvaged(path) for path in paths], load(), Excerpt()
    trace = files[0] if len(files) == 1 else Traces(files)
    name, profile = label or recorded_profile(trace.header), None
    # steps that were inferred or left out may fail to replay, but are not forbidden
    has_forbidden_step = False
    try:
        profile = chosen_profile(
            protocol, name, defects, changes, adapter=str(trace.header.get("adapter", ""))
        )
    except BadInput:
        if label or defects or changes:
            raise
    if profile is None:
        notices = [
            f"Profile {name} is not known here: the violations are those recorded, "
            "and table rows are missing."
        ]
        for event in trace:
            excerpt.append(event)
    else:
        with screen.progress(f"reading {trace.name}", " bytes") as advance:
            verdict = judge(trace, protocol, profile, advance, excerpt.append)
        if verdict.interrupted:
            raise KeyboardInterrupt
        name, notices = profile.name, [f"{note[0].upper()}{note[1:]}." for note in verdict.notes]
        has_forbidden_step = trace.format == "kvpoll" and verdict.first is not None
        if verdict.first is not None and not has_forbidden_step:
            notices.insert(
                0, f"{name} does not explain line {verdict.line}: {verdict.first.event}."
            )
    damage = [
        f"The trace is truncated or damaged, and is shown up to {file.damage}."
        for file in files
        if file.damage
    ]
    is_finished = excerpt.notices or any(isinstance(event, Surveyed) for event in excerpt.events)
    if not damage and "workload" in trace.header and not is_finished:
        damage = ["The trace is truncated: it ends before the run's final check for leaks."]
    if len(files) > 1:
        notices.append('"Process stops" also marks the end of each trace file.')
    if "kvpoll_fuzz" in trace.header:  # no profile has run
        name, profile = (
            str(trace.header.get("tested") or trace.header.get("backend") or "the tested backend"),
            None,
        )
        logged = trace.header.get("logged")
        notices = (
            [f"Logged in {where} by {text}" for where, text in logged.items()]
            if isinstance(logged, dict)
            else []
        )
    shown = _shown(name, excerpt, [*damage, *notices], protocol, profile)
    if "kvpoll_fuzz" in trace.header:
        leaked = trace.header.get("leaked_rooms")
        shown = replace(shown, is_shrunk=True, leaked=leaked if isinstance(leaked, list) else ())
    return trace.header, shown if has_forbidden_step else replace(shown, unexplained={})


def _shown(
    name: str, excerpt: Excerpt, notices: list[str], protocol: Protocol, profile: Profile | None
) -> Shown:
    # a missed deadline may be reported after its time
    events = sorted(excerpt.events, key=lambda event: event.t)
    rows, unexplained = rows_taken(events, protocol, profile) if profile else ({}, {})
    return Shown(
        name,
        Timeline(events),
        profile,
        [*notices, *excerpt.notices],
        rows,
        unexplained,
        protocol.invariants,
    )
