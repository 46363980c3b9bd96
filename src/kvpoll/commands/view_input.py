"""Turns the arguments of ``kvpoll view`` into runs: simulates a scenario, or reads traces."""

from __future__ import annotations

import argparse
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.commands.plan import doubts, plan_of
from kvpoll.commands.screen import Screen
from kvpoll.engines.watch.checks import has_recordings
from kvpoll.engines.watch.checks.incident import incident
from kvpoll.judge import Traces, Verdict, judge
from kvpoll.judge.excerpt import Excerpt, Salvaged
from kvpoll.judge.rows_taken import rows_taken
from kvpoll.reports.drawing.timeline import Timeline
from kvpoll.reports.viewer import Shown
from kvpoll.reports.viewer.tally import Tally
from kvpoll.sim.campaigns.causes import find_causes
from kvpoll.sim.campaigns.plan import (
    Prepared,
    chosen_profile,
    prepare,
    prepare_with_listed_hooks,
    recorded_profile,
)
from kvpoll.sim.inputs.scenario import is_toml
from kvpoll.sim.outcomes.results import by_importance, unlisted_messages
from kvpoll.sim.outcomes.run_checks import conclude_run
from kvpoll.sim.simulator.ordered import Missing
from kvpoll.spec.file_access import unpacked_name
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
    """What is viewed. ``name`` is the default name of the output file, without a suffix."""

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
        if Path(name).is_dir() and has_recordings([name]):
            found.append(name)
            continue
        inside = sorted(map(str, Path(name).glob("*.jsonl*"))) if Path(name).is_dir() else [name]
        if not inside:
            raise BadInput(
                f"{name}: the folder has no .jsonl trace; give a scenario or a trace file"
            )
        found += inside
    return list(dict.fromkeys(found))


def _is_recorded(name: str) -> bool:
    path = Path(name)
    if is_toml(unpacked_name(path).name):
        return False
    if name == "-" or path.suffix in TRACE_SUFFIXES or path.is_dir():
        return True
    with contextlib.suppress(OSError), path.open("rb") as file:
        return b"kvpoll_trace" in file.readline(1 << 16)
    return False


def simulated(arguments: argparse.Namespace, screen: Screen) -> Subject:
    """Run the scenario under one or two profiles. Raises BadInput."""
    (name,) = arguments.inputs
    plan = replace(plan_of(arguments), scenario=name)
    first = prepare(plan)
    scenario = first.scenario
    screen.warn(*doubts(first))

    expectations = scenario.expectations
    breaking = [expected.profile.name for expected in expectations if expected.violates]
    holding = [expected.profile.name for expected in expectations if not expected.violates]
    is_customized = bool(plan.profile or plan.defects or plan.changes or plan.hooks)
    shows_race = bool(breaking) and scenario.profile == REFERENCE and not is_customized
    if shows_race:
        first = prepare(replace(plan, profile=breaking[0]))

    # A bug is shown beside a profile that holds, unless only the first can follow the order.
    shows_bug = shows_race or (plan.hooks and not plan.profile)
    other = arguments.compare
    if not other and shows_bug and holding and not scenario.order:
        other = holding[0]
    runs = [first]
    if other is not None:
        beside = replace(plan, profile=other, defects=(), changes=())
        runs.append(prepare_with_listed_hooks(beside))
    shown = [_play(prepared, arguments.seed or 0, screen) for prepared in runs]
    return Subject(scenario.name, f"{scenario.name}: {scenario.title}", scenario.story, shown)


def _play(prepared: Prepared, seed: int, screen: Screen) -> Shown:
    excerpt = Excerpt()
    run = prepared.run(seed, listen=lambda stream: stream.subscribe_all(excerpt.append))
    notices = []
    outcome = None
    label = f"{prepared.scenario.name}, {prepared.profile.name}"
    with screen.progress(label, " simulated s") as run.progress:
        try:
            outcome = run()
        except Missing as error:
            notices.append(
                "The run stops early, because this profile cannot follow the scenario's order: "
                f"{error}"
            )
        else:
            if outcome.interrupted:
                raise KeyboardInterrupt
            conclusion = conclude_run(prepared, outcome)
            screen.warn(*conclusion.untested)
            screen.warn(*unlisted_messages(outcome, prepared.expectation))
    shown = _shown(prepared.profile.name, excerpt, notices, prepared.protocol, prepared.profile)
    if outcome is None:
        return shown

    about = _about(prepared)
    ranked = by_importance(list(shown.first_violations), about)
    with screen.status(f"{label}: finding the cause") as set_label:
        causes = find_causes(
            prepared,
            outcome,
            ranked[:1],
            further=ranked[1:],
            progress=lambda trials: set_label(f"{label}: finding the cause, trial {trials}"),
        )
    tally = Tally(outcome.requests, outcome.succeeded, outcome.causes)
    return replace(shown, about=about, causes=causes, tally=tally)


def _about(prepared: Prepared) -> list[str]:
    """Return the invariants that a scenario is meant to show, first those for the run's profile."""
    expectations = list(prepared.scenario.expectations)
    if prepared.expectation is not None:
        expectations.insert(0, prepared.expectation)
    return list(dict.fromkeys(name for expected in expectations for name in expected.shows))


def recorded(paths: list[str], arguments: argparse.Namespace, screen: Screen) -> Subject:
    """Read the traces as one run, and check it as ``kvpoll validate`` does. Raises BadInput."""
    for option, spelling in SIMULATION_ONLY.items():
        if getattr(arguments, option) not in (None, []):
            raise BadInput(
                f"{spelling} applies to a scenario, not to a recorded trace; leave it out"
            )
    if has_recordings(paths):
        return _watched(paths, arguments, screen)
    if arguments.compare and "-" in paths:
        raise BadInput("--compare reads the trace twice; save standard input to a file first")
    header, shown = _read(paths, arguments.profile, arguments.defects, arguments.changes, screen)
    runs = [shown]
    if arguments.compare:
        _, beside = _read(paths, arguments.compare, [], [], screen)
        runs.append(beside)
    names = ["trace" if path == "-" else Path(path).name for path in paths]
    title = ", ".join(names)
    if "title" in header:
        title = f"{header.get('scenario', names[0])}: {header['title']}"
    return Subject(names[0].partition(".")[0] or "trace", title, "", runs)


def _watched(paths: list[str], arguments: argparse.Namespace, screen: Screen) -> Subject:
    """Show one incident from the recordings of a stock engine. Raises BadInput."""
    if arguments.profile or arguments.compare or arguments.defects or arguments.changes:
        raise BadInput("a profile does not apply to the watcher's recordings; leave it out")
    with screen.progress("reading the recordings", " bytes") as advance:
        events, report, started, suffering = incident(paths, arguments.request, advance)
    if not events and arguments.request:
        raise BadInput(
            f"--request: the recordings have no request {arguments.request!r}; "
            "give an id that kvpoll validate or the engine's log shows"
        )
    header = next(iter(report.ranks.values()))
    name = f"{header.engine} with {header.connector}"
    notices = [
        "Only this incident and a few requests near it are shown; kvpoll validate checks all.",
        "The ranks' clocks are aligned by their messages.",
        *(["Decode's reads are drawn as writes of prefill."] if header.pulls else []),
        *(f"Not checked: {text}." for text in report.missing),
    ]
    # The watcher does not see the clients' answers.
    tally = Tally(requests=0, succeeded=0, causes={})
    shown = Shown(
        name,
        Timeline(events),
        notices=notices,
        is_shrunk=suffering is None,
        tally=tally,
        suffering=suffering,
        started=started,
        hosts={node: rank.host for node, rank in report.ranks.items()},
    )
    return Subject("incident", f"A recording of {name}", "", [shown])


def _read(
    paths: list[str], label: str | None, defects: list[str], changes: list[str], screen: Screen
) -> tuple[dict[str, Any], Shown]:
    """Read the traces under one profile. Return their header, and the run to show."""
    files = [Salvaged(path) for path in paths]
    trace = files[0] if len(files) == 1 else Traces(files)
    header = trace.header
    protocol = load()
    excerpt = Excerpt()
    name = label or recorded_profile(header)
    try:
        adapter = str(header.get("adapter", ""))
        profile = chosen_profile(protocol, name, defects, changes, adapter=adapter)
    except BadInput:
        if label or defects or changes:
            raise
        profile = None

    # Steps that were inferred or left out may fail to replay, but are not forbidden.
    has_forbidden_step = False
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
        name = profile.name
        notices = _verdict_notices(verdict, trace.format)
        has_forbidden_step = trace.format == "kvpoll" and verdict.first is not None
    if len(files) > 1:
        notices.append('"Process stops" also marks the end of each trace file.')

    damage = _damage_notices(files, header, excerpt)
    if "kvpoll_fuzz" in header:
        shown = _shown_finding(header, excerpt, damage, protocol)
    else:
        shown = _shown(name, excerpt, [*damage, *notices], protocol, profile)
    return header, shown if has_forbidden_step else replace(shown, unexplained={})


def _verdict_notices(verdict: Verdict, trace_format: str) -> list[str]:
    notices = [f"{note[0].upper()}{note[1:]}." for note in verdict.notes]
    if verdict.first is None or trace_format == "kvpoll":  # Its steps are marked one by one.
        return notices
    unexplained = f"{verdict.profile} does not explain line {verdict.line}: {verdict.first.event}."
    return [unexplained, *notices]


def _damage_notices(files: list[Salvaged], header: dict[str, Any], excerpt: Excerpt) -> list[str]:
    damaged = [file.damage for file in files if file.damage]
    if damaged:
        return [f"The trace is truncated or damaged, and is shown up to {at}." for at in damaged]
    # A scenario's run ends with a survey. An excerpt of a long one may have left that out.
    is_finished = excerpt.notices or any(isinstance(event, Surveyed) for event in excerpt.events)
    if "workload" in header and not is_finished:
        return ["The trace is truncated: it ends before the run's final check for leaks."]
    return []


def _shown_finding(
    header: dict[str, Any], excerpt: Excerpt, damage: list[str], protocol: Protocol
) -> Shown:
    """Prepare a finding of the fuzzer, in which an engine's code has run and no profile."""
    name = str(header.get("tested") or header.get("backend") or "the tested backend")
    notices = list(damage)
    logged = header.get("logged")
    if isinstance(logged, dict):
        notices += [f"Logged in {where} by {text}" for where, text in logged.items()]
    shown = _shown(name, excerpt, notices, protocol, profile=None)
    leaked = header.get("leaked_rooms")
    return replace(shown, is_shrunk=True, leaked=leaked if isinstance(leaked, list) else ())


def _shown(
    name: str, excerpt: Excerpt, notices: list[str], protocol: Protocol, profile: Profile | None
) -> Shown:
    # A missed deadline may be reported after its time.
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
