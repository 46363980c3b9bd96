"""``kvpoll view``: a run as an interactive HTML page, a figure, or a Perfetto trace."""

from __future__ import annotations

import argparse
import shlex
import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from kvpoll.commands import view_input
from kvpoll.commands.options import Parser, repeated
from kvpoll.commands.run import add_arguments
from kvpoll.commands.screen import HOLDS, Screen
from kvpoll.commands.verdict import show_causes
from kvpoll.commands.view_input import Subject
from kvpoll.reports.viewer import Shown, html
from kvpoll.sim.campaigns.causes import source_of
from kvpoll.sim.campaigns.plan import SWARM
from kvpoll.spec.extras import how_to_install
from kvpoll.spec.file_access import create_text, encoded_for, require_no_input, unpacked_name
from kvpoll.spec.source import BadInput, nearest

FIGURES: Final = (".png", ".svg", ".pdf")


def add(parser: Parser) -> None:
    """Declare the options of ``kvpoll view``: those of a run, and those of the output."""
    add_arguments(parser)
    actions = {action.dest: action for action in parser._actions}
    profile = actions["profile"]
    # The scenario of `kvpoll run` becomes a list of inputs.
    inputs = actions["scenario"]
    inputs.dest = "inputs"
    inputs.metavar = "INPUT"
    inputs.nargs = "+"
    inputs.required = True
    inputs.help = (
        "a race, scenario or counterexample; or recorded traces of one machine, as files, "
        "a folder or -; or the folders of KVPOLL_WATCH"
    )
    profile.help = (
        "profile to show (default: the trace's or scenario's; for a race, one that has the bug)"
    )
    parser.add_argument(
        "--out",
        metavar="FILE",
        help=(
            "the file to write: an .html page, or a .png, .svg or .pdf figure (default: NAME.html)"
        ),
    )
    parser.add_argument(
        "--perfetto",
        metavar="FILE",
        help="write a Perfetto trace; without --out, write nothing else",
    )
    parser.add_argument(
        "--compare",
        metavar="PROFILE",
        help=(
            "show this profile beside the first "
            "(default for a race without --profile: one that holds)"
        ),
    )
    parser.add_argument(
        "--request",
        metavar="ID",
        help="the request to show, by id or room number (default: that of the main violation)",
    )
    parser.add_argument(
        "--spacing",
        choices=("order", "time"),
        default="order",
        help="space the events by their order, with long waits widened (default), or by time",
    )
    parser.set_defaults(seed=None)
    parser.exit_status = (
        "Exit status: 0 if the files were written, whether or not the run violates an invariant."
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Simulate or read the runs, write the files, and print what they show."""
    traces = view_input.trace_files(arguments.inputs)
    _check_targets(arguments, [*traces, *arguments.inputs])
    if traces:
        subject = view_input.recorded(traces, arguments, screen)
    else:
        subject = view_input.simulated(arguments, screen)
    # Only now are all inputs known. Neither file is written if one would replace any of them.
    for target in filter(None, (arguments.out, arguments.perfetto)):
        require_no_input(Path(target))
    request = _request(subject, arguments.request)
    line = _repeat_command(arguments)
    by_order = arguments.spacing == "order"
    written = []
    if arguments.out or not arguments.perfetto:
        out = Path(arguments.out or f"{subject.name}.html")
        with screen.status(f"writing {out}"):
            if unpacked_name(out).suffix in FIGURES:
                _draw(subject, out, request, by_order)
            else:
                page = html(
                    subject.runs,
                    subject.title,
                    story=subject.story,
                    command=line,
                    request=request,
                    by_order=by_order,
                )
                with create_text(out) as file:
                    file.write(page)
        written.append(out)
    if arguments.perfetto:
        with screen.status(f"writing {arguments.perfetto}"):
            written.append(_export(subject, Path(arguments.perfetto)))
    if outputs := repeated(arguments, "out", "perfetto"):
        line += f" {shlex.join(outputs)}"
    _report(subject, written, line, arguments.json, screen)
    return HOLDS


def _check_targets(arguments: argparse.Namespace, inputs: list[str]) -> None:
    """Refuse, before any work, a file that cannot be made or that would replace an input.

    Raises BadInput.
    """
    suffix = unpacked_name(Path(arguments.out)).suffix if arguments.out else ".html"
    if suffix not in (".html", ".htm", *FIGURES):
        raise BadInput(
            f"--out {arguments.out}: the name must end in .html, .png, .svg or .pdf, "
            "with or without .gz"
        )
    for package, is_needed in (("matplotlib", suffix in FIGURES), ("perfetto", arguments.perfetto)):
        if is_needed and find_spec(package) is None:
            raise BadInput(
                f"this output needs {package}, which is missing: {how_to_install(package)}"
            )
    taken = {Path(name).resolve() for name in inputs}
    for target in filter(None, (arguments.out, arguments.perfetto)):
        if Path(target).resolve() in taken:
            raise BadInput(
                f"{target}: is already an input or output of this command; choose another name"
            )
        taken.add(Path(target).resolve())


def _request(subject: Subject, given: str | None) -> str | None:
    """The name of the request that --request means. Raises BadInput."""
    if given is None:
        return None
    names = subject.runs[0].timeline.names
    for pair, name in names.items():
        if given in (name, str(pair[0])):
            return name
    raise BadInput(
        f"--request: the run has no request {given!r}{nearest(given, list(names.values())[:1000])}"
    )


def _draw(subject: Subject, out: Path, request: str | None, by_order: bool) -> None:
    from kvpoll.reports.drawing.spacetime import Panel, draw

    first = subject.runs[0]
    if not request and first.focus:
        request = first.timeline.names.get(first.focus)
    panels = []
    for shown in subject.runs:
        pair = next((pair for pair, name in shown.timeline.names.items() if name == request), None)
        subtitle = " ".join([f"Shows {request}." if pair else "", *_cause(shown), *shown.notices])
        panels.append(Panel(shown.name, subtitle, list(shown.timeline.events), pair))
    create_text(out).close()
    with tempfile.TemporaryDirectory() as folder:
        figure = Path(folder, unpacked_name(out).name)
        draw(panels, figure, subject.title, by_order=by_order)
        out.write_bytes(encoded_for(out, figure.read_bytes()))


def _cause(shown: Shown) -> list[str]:
    """Name the defects behind the main violation in one sentence, if they are known."""
    if not shown.causes or not shown.causes[0].is_minimal or not shown.causes[0].defects:
        return []
    cause = shown.causes[0]
    named = [f"{defect.name} ({source_of(defect)})" for defect in cause.defects]
    return [f"Cause of {cause.invariant}: {', '.join(named)}."]


def _export(subject: Subject, out: Path) -> Path:
    from kvpoll.reports.drawing.perfetto import export

    data = export({shown.name: shown.timeline for shown in subject.runs})
    create_text(out).close()
    out.write_bytes(encoded_for(out, data))
    return out


def _repeat_command(arguments: argparse.Namespace) -> str:
    left_out = ("help", "json", "out", "perfetto", "faults")
    options = [action.dest for action in arguments.parser._actions if action.dest not in left_out]
    words = repeated(arguments, *options)
    if arguments.faults == SWARM:
        words.append("--swarm")
    elif arguments.faults is not None:
        words += ["--faults", arguments.faults]
    return shlex.join(["kvpoll", "view", *words])


def _report(
    subject: Subject, written: list[Path], line: str, as_json: bool, screen: Screen
) -> None:
    if as_json:
        runs = [
            {
                "profile": shown.name,
                "events": len(shown.timeline.events),
                "summary": shown.headline()[1],
                "notices": list(shown.notices),
                "causes": [cause.as_json() for cause in shown.causes],
            }
            for shown in subject.runs
        ]
        screen.json({"written": list(map(str, written)), "runs": runs, "repeat": line})
        return
    for shown in subject.runs:
        first, sentence = shown.headline()
        screen.wrap(f"{shown.name}: {sentence}", 0, 2, "green" if first is None else "red")
        if shown.losses:
            screen.wrap(shown.losses, 2, 4)
        show_causes(shown.causes[:1], screen, indent=2)
        for notice in shown.notices:
            screen.wrap(f"note: {notice}", 2, 4)
    for path in written:
        screen.say(f"wrote {path} ({path.stat().st_size / 1000:,.0f} kB)")
    screen.command(line)
