"""``kvpoll validate``: does the profile explain a trace, and does every invariant hold in it?"""

from __future__ import annotations

import argparse
import shlex
from pathlib import Path
from typing import Any, Final

from kvpoll.commands import validate_watched
from kvpoll.commands.options import (
    add_defects,
    add_profile,
    add_require_checked,
    add_verbose,
    counted,
)
from kvpoll.commands.screen import INTERRUPTED, Screen, plural
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import show_checked, show_view_command
from kvpoll.engines.watch.checks.files import trace_paths
from kvpoll.judge import Trace, Traces, Verdict, judge
from kvpoll.sim.campaigns.plan import chosen_profile, recorded_profile
from kvpoll.sim.outcomes.results import violation_objects
from kvpoll.sim.outcomes.symptoms import with_names
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.invariants.coverage import coverage_json
from kvpoll.spec.protocol import Profile, Protocol, load
from kvpoll.spec.source import BadInput, nearest

SHOWN: Final = 4
"""The most profiles that are listed as explaining an event; --json has all."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll validate``."""
    parser.add_argument(
        "traces",
        metavar="TRACE",
        nargs="+",
        help=(
            "a trace of kvpoll or SGLang (may be .gz), - for standard input, "
            "several endpoint traces of one machine, or the folders of KVPOLL_WATCH"
        ),
    )
    validate_watched.add(parser)
    add_profile(parser, None, "profile to check against (default: the one in the trace header)")
    add_defects(parser)
    add_require_checked(parser)
    add_verbose(parser, "also show exact rooms and table names, and what each invariant checked")
    parser.add_argument(
        "--format",
        choices=("auto", "kvpoll", "sglang"),
        default="auto",
        help="require this kind of trace (default: detect it)",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--invariant",
        metavar="ID",
        action="append",
        dest="only",
        help="check only this invariant (repeatable)",
    )
    which.add_argument(
        "--no-invariants",
        action="store_const",
        const=[],
        dest="only",
        help="check only that the profile explains the trace",
    )
    parser.add_argument(
        "--news-only",
        action="store_true",
        help="the trace leaves out steps that change no state: check only the invariants",
    )
    parser.add_argument(
        "--part",
        action="store_true",
        help="the trace covers only some ranks: skip the invariants that compare ranks",
    )
    parser.add_argument("--max-violations", metavar="N", type=counted, help="stop after N findings")


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Validate the trace and print the verdict."""
    if validate_watched.is_wanted(arguments):
        return validate_watched.act(arguments, screen)
    trace = _open(arguments)
    for name in arguments.only or ():
        if name not in INVARIANTS:
            suggestion = nearest(name.upper(), INVARIANTS)
            raise BadInput(f"--invariant: unknown invariant {name!r}{suggestion}")
    protocol = load()
    profile = _profile(protocol, trace, arguments)
    with screen.progress(f"validating {trace.name}", " bytes") as advance:
        verdict = judge(
            trace, protocol, profile, advance, None, arguments.only, arguments.max_violations
        )

    command = _command(arguments, profile)
    repeat = " ".join([command, *_scope_flags(arguments)])
    if arguments.json:
        screen.json(as_object(trace, verdict, repeat))
    else:
        show(trace, verdict, screen, verbose=arguments.verbose, pulls=profile["transfer"] == "pull")
        if verdict.conclusion.is_broken:
            show_view_command(command, screen)
        screen.command(repeat)
    if verdict.interrupted:
        return INTERRUPTED
    return exit_status(verdict.conclusion, screen, require_checked=arguments.require_checked)


def _open(arguments: argparse.Namespace) -> Trace | Traces:
    """Open the traces as one. --part and --news-only state what its header does not."""
    traces = [Trace(path) for name in arguments.traces for path in _files(name)]
    trace = traces[0] if len(traces) == 1 else Traces(traces)
    if arguments.format not in ("auto", trace.format):
        problem = f"{trace.name}:1: this is a trace of {trace.format}"
        raise BadInput(f"{problem}; leave out --format {arguments.format}")
    if arguments.part:
        trace.header["part"] = True
    if arguments.news_only:
        trace.header["steps"] = "news"
    return trace


def _files(name: str) -> list[str]:
    """Return the traces in a folder, or else the name itself. Raises BadInput."""
    if not Path(name).is_dir():
        return [name]
    inside = list(map(str, trace_paths([name])))
    if not inside:
        raise BadInput(
            f"{name}: the folder has no recording; start the servers with KVPOLL_WATCH={name}, "
            'and look for "kvpoll watch" in their logs'
        )
    return inside


def _command(arguments: argparse.Namespace, profile: Profile) -> str:
    """Return the command for these traces and this profile, whose label names bundled defects."""
    words = ["kvpoll", "validate", *arguments.traces, "--profile", profile.name]
    for defect in arguments.defects:
        if defect.lower().endswith(".toml"):
            words += ["--defect", defect]
    return shlex.join(words)


def _scope_flags(arguments: argparse.Namespace) -> list[str]:
    """Return the flags that limit what is checked. `kvpoll view` does not have them."""
    flags = [f"--invariant {name}" for name in arguments.only or ()]
    if arguments.only == []:
        flags.append("--no-invariants")
    if arguments.part:
        flags.append("--part")
    if arguments.news_only:
        flags.append("--news-only")
    return flags


def _profile(protocol: Protocol, trace: Trace | Traces, arguments: argparse.Namespace) -> Profile:
    """The profile from --profile, or else from the trace's header. Raises BadInput."""
    try:
        named = arguments.profile or recorded_profile(trace.header)
        return chosen_profile(
            protocol, str(named), arguments.defects, adapter=str(trace.header.get("adapter", ""))
        )
    except BadInput as error:
        if arguments.profile:
            raise
        raise BadInput(f"{trace.name}:1: {error}") from None


def show(
    trace: Trace | Traces,
    verdict: Verdict,
    screen: Screen,
    *,
    verbose: bool = True,
    pulls: bool = False,
) -> None:
    """Print the first unexplained event, then every violated invariant and a summary."""
    finding = verdict.first
    if finding is not None:
        screen.say(f"{verdict.trace}:{verdict.line}: {finding.event}", "red")
        screen.say(f"  before: {finding.before}")
        screen.say(f"  why: {finding.why}")
        for text in finding.allowed:
            screen.say(f"  allowed: {text}")
        names = list(finding.explained_by[:SHOWN])
        if len(finding.explained_by) > SHOWN:
            names.append("...")
        screen.say(f"  explained by: {', '.join(names) or 'no profile'}")
    for invariant, (line, violated, name) in sorted(
        verdict.broken.items(), key=lambda item: item[1].line
    ):
        times = verdict.counts[invariant]
        more = "" if times == 1 else f" ({times:,} in all)"
        evidence = violated.text if verbose else violated.evidence.plain(verdict.names, pulls=pulls)
        screen.say(f"{name}:{line}: {invariant} breaks on {violated.node}: {evidence}{more}", "red")
        screen.say(f"  {INVARIANTS[invariant].name} requires: {INVARIANTS[invariant].sentence}")
    for note in verdict.notes:
        screen.say(f"note: {note}")
    explanation = f"explained by {verdict.profile}"
    if finding is not None:
        explanation = f"not explained by {verdict.profile}: {plural(verdict.unexplained, 'event')}"
    broke = (
        f"{with_names(', '.join(verdict.broken))} broke" if verdict.broken else "no invariant broke"
    )
    extent = f"{plural(verdict.lines, 'line')}, {plural(verdict.steps, 'step')} checked"
    is_broken = verdict.conclusion.is_broken
    summary = f"{explanation}; {broke} ({extent})"
    if not verdict.holds and not is_broken:
        summary = f"no verdict: {summary}"
    screen.say(summary, "green" if verdict.holds else "red")
    if not is_broken or verbose:
        show_checked(verdict.coverage, "on this trace", screen, verbose=verbose)


def as_object(trace: Trace | Traces, verdict: Verdict, line: str) -> dict[str, Any]:
    """A verdict as one JSON object."""
    first = {name: broken.violated for name, broken in verdict.broken.items()}
    violations = []
    for violation in violation_objects(first, verdict.counts):
        broken = verdict.broken[violation["invariant"]]
        violations.append({**violation, "trace": broken.trace, "line": broken.line})
    finding = None
    if verdict.first is not None:
        finding = {"line": verdict.line, **verdict.first._asdict()}
    return {
        "format": trace.format,
        "trace": trace.name,
        "profile": verdict.profile,
        **verdict.conclusion.as_json(),
        "interrupted": verdict.interrupted,
        "lines": verdict.lines,
        "steps": verdict.steps,
        "unexplained": verdict.unexplained,
        "first": finding,
        "violations": violations,
        **coverage_json(verdict.coverage),
        "notes": verdict.notes,
        "repeat": line,
    }
