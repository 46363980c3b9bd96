"""``kvpoll validate FOLDER``: checks what the watcher has recorded on a stock engine."""

from __future__ import annotations

import argparse
import contextlib
import shlex
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvpoll.commands.screen import Screen, plural
from kvpoll.commands.status import exit_status
from kvpoll.engines.watch.checks import Finding, Recordings, Report, has_recordings
from kvpoll.engines.watch.checks.findings import New
from kvpoll.runtime.system.log_escaping import escaped
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import BadInput

LOOK_S: Final = 1.0
STATUS_S: Final = 60.0
"""With --follow: the time between two readings, and between two lines that show progress."""

SHOWN_IDS: Final = 20
"""The most request ids of a finding that are printed without --verbose."""

ONLY_FOR_TRACES: Final = {
    "profile": "--profile",
    "defects": "--defect",
    "only": "--invariant or --no-invariants",
    "news_only": "--news-only",
    "part": "--part",
    "max_violations": "--max-violations",
}

TITLES: Final = {
    "likely": "Requests that may have got wrong KV:",
    "possible": "Requests that cannot be ruled out:",
    "none": "Broken rules, which by themselves harmed nobody:",
}
OUTCOMES: Final = {
    "likely": "may have got wrong KV",
    "possible": "cannot be ruled out",
    "none": "broke a rule",
}


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Check the recordings, and print the report."""
    _check_arguments(arguments)
    inputs = arguments.traces
    if arguments.follow:
        report = _follow(inputs, screen, as_json=arguments.json)
    else:
        with screen.progress("checking the recordings", " bytes") as advance:
            report = Recordings(inputs, progress=advance).finish()
    repeat = shlex.join(["kvpoll", "validate", *inputs])
    if arguments.json:
        screen.json({**report.as_json(), "repeat": repeat})
    else:
        show(report, screen, verbose=arguments.verbose)
        if report.findings:
            screen.command(shlex.join(["kvpoll", "view", *inputs]), "to see the first incident")
        screen.command(repeat)
    return exit_status(report.conclusion, screen, require_checked=arguments.require_checked)


def _check_arguments(arguments: argparse.Namespace) -> None:
    for option, spelling in ONLY_FOR_TRACES.items():
        if getattr(arguments, option) != arguments.parser.get_default(option):
            raise BadInput(f"{spelling} does not apply to the watcher's recordings; leave it out")
    if arguments.format != "auto":
        raise BadInput("--format does not apply to the watcher's recordings; leave it out")
    for name in arguments.traces:
        if not Path(name).exists():
            raise BadInput(f"{name}: no such file or folder; give the folder of KVPOLL_WATCH")
        is_trace = name.lower().endswith((".jsonl", ".gz")) and Path(name).is_file()
        if is_trace and not has_recordings([name]):
            remedy = "validate it alone, and without --follow"
            raise BadInput(f"{name}: is no recording of KVPOLL_WATCH; {remedy}")


def _follow(inputs: Sequence[str], screen: Screen, as_json: bool) -> Report:
    """Print what is new until Ctrl-C or SIGTERM, and return the report."""

    def show_new(new: New) -> None:
        if as_json:
            request = new.request and new.request.label
            fields = {"kind": new.kind.name, "harm": new.kind.harm, "node": new.node}
            screen.json({**fields, "request": request, "text": new.text})
            return
        subject = f"request {new.request.label} on {new.node}" if new.request else new.node
        text = f"{subject} {OUTCOMES[new.kind.harm]}: {new.text}"
        screen.say(escaped(text), "red" if new.kind.harm == "likely" else "yellow")

    # A signal must not end a reading halfway, so it only ends the loop.
    signals: list[int] = []
    recordings = Recordings(inputs, show_new)
    status = _Status(screen)
    with contextlib.ExitStack() as handlers:
        for number in (signal.SIGINT, signal.SIGTERM):
            earlier = signal.signal(number, lambda number, _: signals.append(number))
            handlers.callback(signal.signal, number, earlier)
        while not signals:
            recordings.look(time.monotonic())
            if not as_json:
                status.show(recordings.report())
            time.sleep(LOOK_S)
    return recordings.finish()


class _Status:
    """Prints the waits when they change, and now and then how much has been checked."""

    def __init__(self, screen: Screen) -> None:
        self._screen = screen
        self._due_s = 0.0
        self._shown: set[tuple[str, str]] = set()

    def show(self, report: Report) -> None:
        current = {(wait.node, wait.awaited) for wait in report.waits}
        current |= {(silence.node, "") for silence in report.silences}
        if current - self._shown:
            _show_waits(report, self._screen)
        self._shown = current
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + STATUS_S
            ranks = plural(len(report.ranks), "rank")
            self._screen.say(f"following {ranks}: {_moved(report)}; Ctrl-C prints the report")


def show(report: Report, screen: Screen, *, verbose: bool) -> None:
    """Print the findings, the waits, what was not checked, and the verdict."""
    for line in _servers(report):
        screen.say(escaped(line))
    for harm, title in TITLES.items():
        findings = [finding for finding in report.findings if finding.kind.harm == harm]
        if findings:
            screen.say()
            screen.say(title, "red" if harm == "likely" else "yellow")
        for finding in findings:
            _show_finding(finding, screen, verbose)
    if report.waits or report.silences:
        screen.say()
        _show_waits(report, screen)
    screen.say()
    screen.say("Not checked:")
    for text in (*report.missing, *report.incomplete, *report.unchecked):
        screen.wrap(escaped(text), 2, 4)
    screen.say()
    screen.say(_verdict(report), "green" if report.verdict == "holds" else "red")


def _servers(report: Report) -> list[str]:
    by_server: dict[str, list[str]] = {}
    for name in sorted(report.ranks, key=lambda name: (not name.startswith("P"), name)):
        by_server.setdefault(NodeName.parse(name).engine, []).append(name)
    lines = []
    for server, names in by_server.items():
        header = report.ranks[names[0]]
        started = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(header.started))
        lines.append(
            f"{server}: {header.engine} with {header.connector} at {header.server}, "
            f"{plural(len(names), 'rank')}, started {started}"
        )
    return lines


def _show_finding(finding: Finding, screen: Screen, verbose: bool) -> None:
    kind = finding.kind
    count = plural(finding.count, "request" if finding.requests else "time")
    screen.wrap(f"{count}: {kind.title} ({INVARIANTS[kind.invariant].label})", 2, 4)
    shown = finding.requests if verbose else finding.requests[:SHOWN_IDS]
    for request in shown:
        screen.say(escaped(f"    {request.label} on {request.node}"))
    if 0 < len(shown) < finding.count:
        screen.say(f"    and {finding.count - len(shown):,} more; --verbose lists them")
    screen.wrap(escaped(f"first, on {finding.first.node}: {finding.example}"), 4, 6)
    if kind.race:
        screen.say(f"    known race: kvpoll reproduce {kind.race}")
    if kind.known_as:
        screen.wrap(f"known as {kind.known_as}", 4, 6)


def _show_waits(report: Report, screen: Screen) -> None:
    screen.say("Long waits and silent ranks, which are no violations:")
    for wait in report.waits:
        text = (
            f"{wait.node} has {plural(len(wait.ids), 'request')} waiting for {wait.awaited}; "
            f"the longest is {wait.ids[0]}, for {wait.longest_s:,.0f} s"
        )
        screen.wrap(escaped(text), 2, 4)
    for silence in report.silences:
        replaced = f"; {silence.successor} has replaced it" if silence.successor else ""
        screen.say(
            escaped(f"  {silence.node} has been silent for {silence.for_s:,.0f} s{replaced}")
        )


def _moved(report: Report) -> str:
    return f"{plural(report.moved, 'request')} moved KV"


def _verdict(report: Report) -> str:
    if report.wrong_kv:
        outcome = f"{plural(len(report.wrong_kv), 'request')} may have got wrong KV"
    elif report.exposed:
        outcome = f"wrong KV cannot be ruled out for {plural(len(report.exposed), 'request')}"
    elif report.findings:
        outcome = "no request got wrong KV that the watcher can see, but rules were broken"
    elif report.missing:
        outcome = "inconclusive, because the recordings do not show a whole transfer or deployment"
    else:
        outcome = "no invariant broke"
    return f"{outcome} ({_moved(report)})"
