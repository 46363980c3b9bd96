"""``kvpoll validate FOLDER``: checks what the watcher has recorded on a stock engine."""

from __future__ import annotations

import argparse
import contextlib
import re
import shlex
import signal
import time
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path
from typing import Final

from kvpoll.commands import validate_report
from kvpoll.commands.screen import Screen, plural
from kvpoll.commands.status import exit_status
from kvpoll.engines.watch.checks import Recordings, Report, has_recordings, metrics, notices
from kvpoll.engines.watch.checks.files import STARTED_MAX
from kvpoll.engines.watch.checks.holes import local_time
from kvpoll.engines.watch.checks.ranks import iso_time
from kvpoll.runtime.system.log_escaping import escaped
from kvpoll.spec.source import BadInput

LOOK_S: Final = 1.0
STATUS_S: Final = 60.0
"""With --follow: the time between two readings, and between two lines that show progress."""

SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}

ONLY_FOR_TRACES: Final = {
    "profile": "--profile",
    "defects": "--defect",
    "only": "--invariant or --no-invariants",
    "news_only": "--news-only",
    "part": "--part",
    "max_violations": "--max-violations",
}


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options that only the watcher's recordings have."""
    parser.add_argument(
        "--follow",
        action="store_true",
        help="keep checking the recordings of KVPOLL_WATCH while they grow, until Ctrl-C",
    )
    parser.add_argument(
        "--metrics",
        metavar="[HOST:]PORT",
        type=_address,
        help="with --follow, serve Prometheus metrics there (default host: 127.0.0.1)",
    )
    parser.add_argument(
        "--since",
        metavar="TIME",
        type=_wall_time,
        help="report on the recordings only from then on: an age such as 15m, 2h or 1d, "
        "or a time such as 2027-01-31T14:00",
    )


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not re.fullmatch("[0-9]{1,5}", port) or int(port) >= 1 << 16:
        raise argparse.ArgumentTypeError(f"{text!r} has no port; give 9464 or 0.0.0.0:9464")
    return host.strip("[]") or "127.0.0.1", int(port)


def _wall_time(text: str) -> float:
    """Return seconds since 1970. A time without an offset is local."""
    try:
        if age := re.fullmatch(r"([0-9]+(?:\.[0-9]+)?)([smhd])", text):
            return max(0.0, time.time() - float(age[1]) * SECONDS[age[2]])
        wall_s = datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError):
        remedy = "give an age such as 15m, 2h or 1d, or a time such as 2027-01-31T14:00"
        raise argparse.ArgumentTypeError(f"{text!r} is no time; {remedy}") from None
    return min(max(0.0, wall_s), STARTED_MAX)


def is_wanted(arguments: argparse.Namespace) -> bool:
    """Return whether the command is about the watcher's recordings. Raises BadInput."""
    if arguments.metrics and not arguments.follow:
        raise BadInput("--metrics serves only while the recordings are followed; add --follow")
    if arguments.follow or has_recordings(arguments.traces):
        return True
    if arguments.since is not None and not any(Path(name).is_dir() for name in arguments.traces):
        raise BadInput("--since applies only to the recordings of KVPOLL_WATCH; leave it out")
    return arguments.since is not None


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Check the recordings, and print the report."""
    _check_arguments(arguments)
    inputs = arguments.traces
    if arguments.follow:
        report = _follow(inputs, arguments, screen)
    else:
        with screen.progress("checking the recordings", " bytes") as advance:
            report = Recordings(inputs, progress=advance, since=arguments.since).finish()
        screen.warn(*map(escaped, report.warnings))
    since = [] if arguments.since is None else ["--since", iso_time(arguments.since)]
    repeat = shlex.join(["kvpoll", "validate", *inputs, *since])
    if arguments.json:
        screen.json({**report.as_json(), "repeat": repeat})
    else:
        validate_report.show(report, screen, verbose=arguments.verbose)
        if report.findings or report.outages:
            screen.command(_view_command(inputs, report), "to see the first incident")
        screen.command(repeat)
    return exit_status(report.conclusion, screen, require_checked=arguments.require_checked)


def _view_command(inputs: Sequence[str], report: Report) -> str:
    """The page knows no --since, so a limited report names its first request by its room."""
    rooms = [request.pair[0] for finding in report.findings for request in finding.requests]
    rooms += [outage.first.room for outage in report.outages if outage.first.room]
    chosen = ["--request", str(rooms[0])] if rooms and report.since is not None else []
    return shlex.join(["kvpoll", "view", *inputs, *chosen])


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

    if not arguments.follow and not has_recordings(arguments.traces):
        raise BadInput("--since needs a recording of KVPOLL_WATCH, and these folders have none")


def _follow(inputs: Sequence[str], arguments: argparse.Namespace, screen: Screen) -> Report:
    """Print what is new until Ctrl-C or SIGTERM, and return the report."""
    stream = _Stream(screen, as_json=arguments.json)
    recordings = Recordings(
        inputs, lambda new: stream.show(notices.of_finding(new)), since=arguments.since
    )
    served = metrics.Metrics()
    # A signal must not end a reading halfway, so it only ends the loop.
    signals: list[int] = []
    with contextlib.ExitStack() as stack:
        if arguments.metrics:
            host, port = arguments.metrics
            port = stack.enter_context(metrics.serving(served, host, port))
            address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            screen.error(f"serving metrics at http://{address}/metrics")
        for number in (signal.SIGINT, signal.SIGTERM):
            earlier = signal.signal(number, lambda number, _: signals.append(number))
            stack.callback(signal.signal, number, earlier)
        while not signals:
            recordings.look(time.monotonic())
            report = recordings.report()
            served.update(report)
            stream.update(report)
            time.sleep(LOOK_S)
    return recordings.finish()


class _Stream:
    """Prints each notice, and now and then how much has been checked."""

    def __init__(self, screen: Screen, *, as_json: bool) -> None:
        self._screen = screen
        self._as_json = as_json
        self._notices = notices.Notices()
        self._warned: set[str] = set()
        self._due_s = 0.0

    def show(self, notice: notices.Notice) -> None:
        if self._as_json:
            self._screen.json(notice.as_json())
            return
        moment = notice.moment
        line = f"{local_time(moment.wall_s)} {moment.rank.header.server}: {notice.sentence}"
        is_alarm = notice.harm == "likely" or notice.kind == "outage"
        self._screen.say(escaped(line), "red" if is_alarm else "yellow")

    def update(self, report: Report) -> None:
        self._screen.warn(*(escaped(text) for text in report.warnings if text not in self._warned))
        self._warned.update(report.warnings)
        for notice in self._notices.new_in(report):
            self.show(notice)
        if not self._as_json and time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + STATUS_S
            ranks = plural(len(report.recording), "rank")
            requests = validate_report.requests_in_words(report)
            self._screen.say(f"following {ranks}: {requests}; Ctrl-C prints the report")
