"""``kvpoll fuzz``: searches a vLLM connector or an SGLang backend, or replays a finding.

The fuzzer is imported only in ``act``, so that the help works without its dependencies.
"""

from __future__ import annotations

import argparse
import shlex
import signal
import sys
from collections import defaultdict
from dataclasses import asdict, replace
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from kvpoll.commands.fuzz_files import check_outputs, plain_log, unused_path
from kvpoll.commands.options import folder_to_write, lasting, whole
from kvpoll.commands.screen import INTERRUPTED, Screen
from kvpoll.commands.status import exit_status
from kvpoll.harness.signals import handling_signals
from kvpoll.spec.extras import how_to_install
from kvpoll.spec.file_access import note_input
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from kvpoll.fuzzing.findings.finding import Finding
    from kvpoll.fuzzing.named import Named
    from kvpoll.fuzzing.searching.report import Report

BUDGET_S: Final = 60.0
PROGRESS_S: Final = 30.0
"""The interval of progress lines where standard error is no terminal."""

SEARCH_OPTIONS: Final = (
    "budget", "cases", "seed", "jobs", "known", "corpus", "no_coverage", "sweep", "no_sweep",
)  # fmt: skip

NOT_IN_COMPARISON: Final = (
    "seed", "jobs", "known", "update_known", "corpus", "no_coverage", "no_sweep", "real_time",
    "no_schedulers",
)  # fmt: skip

SIGHTINGS_FOLDER: Final = "unshrunk"


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll fuzz``."""
    parser.epilog = (
        "Needs Linux, the engine and kvpoll[testing]. Everything runs in a new network namespace."
    )
    parser.add_argument(
        "backend",
        metavar="BACKEND",
        help=(
            "vLLM: a connector's name, or its --kv-transfer-config; "
            "SGLang: mooncake, nixl, mori, kvpoll; your own: MODULE:NAME or FILE.py:NAME"
        ),
    )
    parser.add_argument(
        "--against",
        metavar="DIR",
        type=Path,
        help="play the same cases on the older source tree in DIR, and report only what differs",
    )
    parser.add_argument(
        "--decode", metavar="JSON", help="the --kv-transfer-config of vLLM's decode, if it differs"
    )
    parser.add_argument(
        "--flags", metavar="FLAGS", help="flags for both engines, as in --flags='--max-num-seqs 2'"
    )
    for side in ("prefill", "decode"):
        parser.add_argument(f"--{side}-flags", metavar="FLAGS", help=f"flags for {side} only")
    parser.add_argument(
        "--fields", metavar="JSON", help="fields for every request, as in the engine's HTTP API"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--schedulers",
        action="store_true",
        help="run your own SGLang backend under the real schedulers, as the built-in ones do",
    )
    mode.add_argument(
        "--no-schedulers",
        action="store_true",
        help="call an SGLang backend directly, in real processes over its real transfer library",
    )
    _add_search_options(parser)
    _add_file_options(parser)


def _add_search_options(parser: argparse.ArgumentParser) -> None:
    length = parser.add_mutually_exclusive_group()
    length.add_argument(
        "--budget",
        metavar="SECONDS",
        type=lasting,
        help=f"how long to search (default: {BUDGET_S:g}; with --against, 300 of CPU time)",
    )
    length.add_argument(
        "--cases", metavar="N", type=whole, help="run so many cases, however long they take"
    )
    sweep = parser.add_mutually_exclusive_group()
    sweep.add_argument(
        "--sweep",
        action="store_true",
        default=None,
        help="play every small case and no random one, however long that takes",
    )
    sweep.add_argument(
        "--no-sweep", action="store_true", default=None, help="play only random cases"
    )
    parser.add_argument(
        "--jobs", metavar="N", type=whole, help="how many cores to use (default: 1)"
    )
    parser.add_argument(
        "--known",
        metavar="FILE",
        type=Path,
        help="the findings in this file do not fail the search",
    )
    parser.add_argument(
        "--update-known",
        action="store_true",
        help="add the new findings to that file, or create it",
    )
    guidance = parser.add_mutually_exclusive_group()
    guidance.add_argument(
        "--corpus",
        metavar="FILE",
        type=Path,
        help=(
            "also mutate the cases that reach new branches, "
            "and keep them in this file for the next search"
        ),
    )
    guidance.add_argument(
        "--no-coverage",
        action="store_true",
        default=None,
        help="do not trace the branches of the tested code",
    )
    parser.add_argument(
        "--seed", metavar="N", type=whole, help="selects the random cases (default: 0)"
    )


def _add_file_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--out",
        metavar="FOLDER",
        help="where findings are saved (default: findings; none with --replay)",
    )
    parser.add_argument(
        "--replay", metavar="FILE", help="run the steps of a saved finding instead of searching"
    )
    parser.add_argument(
        "--real-time", action="store_true", help="with --replay: use the real clock and library"
    )
    parser.add_argument(
        "--log", metavar="FILE", type=Path, help="append the backend's own output to this file"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Search, compare or replay."""
    _check_options(arguments)
    try:
        api = import_module("kvpoll.fuzzing.api")
    except ModuleNotFoundError as error:
        raise BadInput(f"`kvpoll fuzz` needs {error.name}: {how_to_install(error.name)}") from None
    named = _named(arguments)
    # In a comparison, each tree loads the backend in a process of its own.
    backend = named.load() if arguments.against is None else None
    if named.file:
        note_input(named.file)
    check_outputs(arguments)
    # With SIGTERM treated as Ctrl-C, a CI job that times out still gets its summary.
    with (
        handling_signals(signal.default_int_handler, signal.SIGTERM),
        plain_log(arguments.log) as arguments.log,
    ):
        if arguments.against is not None:
            from kvpoll.commands.fuzz_against import compare

            return compare(named, arguments, screen)
        if arguments.replay is None:
            return _search(api, backend, arguments, screen)
        return _replay(api, backend, arguments, screen)


def _check_options(arguments: argparse.Namespace) -> None:
    """Raise BadInput for options that contradict each other."""
    for name in NOT_IN_COMPARISON if arguments.against is not None else ():
        if (value := getattr(arguments, name)) is not None and value is not False:
            raise BadInput(
                "--against plays a fixed list of cases on a virtual clock, one at a time; "
                f"leave out --{name.replace('_', '-')}"
            )
    if arguments.replay is None and arguments.real_time:
        raise BadInput("--real-time needs --replay FILE; a search always controls the clock")
    for name in ("budget", "seed", "corpus"):
        if arguments.sweep and getattr(arguments, name) is not None:
            raise BadInput(f"--sweep always plays the same cases; leave out --{name}, or --sweep")
    for name in SEARCH_OPTIONS:
        if arguments.replay is not None and getattr(arguments, name) is not None:
            raise BadInput(
                f"--{name.replace('_', '-')} applies to a search; leave it out with --replay"
            )
    if arguments.update_known and not arguments.known:
        raise BadInput("--update-known needs --known FILE")


def _named(arguments: argparse.Namespace) -> Named:
    """The arguments that name the tested code."""
    from kvpoll.fuzzing.named import SETTINGS, Named

    is_chosen = arguments.schedulers or arguments.no_schedulers
    texts = {name: getattr(arguments, name) or "" for name in ("backend", "decode", *SETTINGS)}
    return Named(**texts, schedulers=arguments.schedulers if is_chosen else None)


def _target_words(arguments: argparse.Namespace) -> list[str]:
    return _named(arguments).words()


class _Saver:
    """Saves and prints what a search reports, as it comes.

    * paths, sightings: the files of the report's findings, and of its sightings.
    * variants: the files of each finding's variants.
    """

    def __init__(self, arguments: argparse.Namespace, screen: Screen) -> None:
        self._arguments = arguments
        self._screen = screen
        self._folder = folder_to_write(Path(arguments.out or "findings"))
        self.paths: list[Path] = []
        self.sightings: list[Path] = []
        self.variants: defaultdict[Path, list[Path]] = defaultdict(list)

    def save_new(self, report: Report) -> None:
        for sighting in report.sightings[len(self.sightings) :]:
            path = _save(
                sighting, folder_to_write(self._folder / SIGHTINGS_FOLDER), self._arguments
            )
            self.sightings.append(path)
            first = sighting.violations[0]
            self._print(f"seen: {first.invariant} on {first.node}: {first.text}\n  saved as {path}")
        for finding in report.findings[len(self.paths) :]:
            path = _save(finding, self._folder, self._arguments)
            self.paths.append(path)
            self._print(
                f"\n{finding!r}\n  saved as {path}\n  bug report: {path.with_suffix('.md')}\n"
            )
        for finding, path in zip(report.findings, self.paths, strict=True):
            for variant in finding.variants[len(self.variants[path]) :]:
                saved = _save(variant, folder_to_write(path.with_suffix("")), self._arguments)
                self.variants[path].append(saved)
                _write_report(finding, path, self._arguments)
                more = ", ".join(name for name in variant.broken if name not in finding.broken)
                remark = f", and it also breaks {more}" if more else ""
                self._print(f"probably the same cause as {path.name}{remark}: {saved}")

    def _print(self, text: str) -> None:
        if not self._arguments.json:
            self._screen.say(text)


def _search(api: ModuleType, backend: Any, arguments: argparse.Namespace, screen: Screen) -> int:
    from kvpoll.commands.fuzz_summary import progress_line
    from kvpoll.fuzzing.findings.known import add_known

    api.driver_of(backend)  # An unknown backend is reported before any folder is made.
    saver = _Saver(arguments, screen)
    budget_s = arguments.budget or BUDGET_S
    if arguments.update_known:
        add_known(arguments.known, [])
    names = ("seed", "cases", "jobs", "known", "log", "corpus")
    options = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.sweep or arguments.no_sweep:
        options["sweep"] = "only" if arguments.sweep else "skip"
    shown_budget_s = None if arguments.cases or arguments.sweep else budget_s
    printed_s = 0.0
    with screen.status("importing the backend") as show_status:

        def progress(report: Report) -> None:
            nonlocal printed_s
            saver.save_new(report)
            line = progress_line(report, shown_budget_s)
            show_status(line)
            if screen.err is None and report.elapsed_s >= printed_s + PROGRESS_S:
                printed_s = report.elapsed_s
                print(line, file=sys.stderr, flush=True)

        coverage = not arguments.no_coverage
        report = api.fuzz(
            backend, budget_s=budget_s, progress=progress, coverage=coverage, **options
        )
        # An interruption adds the findings that were not shrunk yet.
        saver.save_new(report)
    if arguments.update_known:
        causes = [cause for finding in report.findings for cause in finding.causes]
        add_known(arguments.known, causes, report.outcomes)
    return _conclude(report, saver, arguments, screen)


def _conclude(
    report: Report,
    saver: _Saver,
    arguments: argparse.Namespace,
    screen: Screen,
) -> int:
    """Print the result of a search. Returns the exit status."""
    from kvpoll.commands.fuzz_summary import list_findings, show_summary
    from kvpoll.fuzzing.searching.grouping import reading_order

    conclusion = report.conclusion
    if arguments.update_known:  # The findings are known now.
        conclusion = replace(conclusion, is_broken=False)
    saved = list(zip(report.findings, saver.paths, strict=False))
    saved.sort(key=lambda pair: reading_order(pair[0]))
    if arguments.json:
        findings = [
            _as_json(finding, path)
            | {"variants": list(map(_as_json, finding.variants, saver.variants[path]))}
            for finding, path in saved
        ]
        converted = {
            "findings": findings,
            "sightings": list(map(_as_json, report.sightings, saver.sightings)),
            "sweep": list(map(asdict, report.sweep)),
            "corpus": len(report.corpus),
            "gaps": sorted(report.gaps),
        }
        screen.json(vars(report) | converted | conclusion.as_json())
    else:
        show_summary(report, arguments, screen)
        list_findings(saved, screen)
        if saved:
            _, worst = saved[0]
            screen.say(
                shlex.join(["kvpoll", "fuzz", *_target_words(arguments), "--replay", str(worst)])
            )
    if report.interrupted:
        return INTERRUPTED
    return exit_status(conclusion, screen)


def _replay(api: ModuleType, backend: Any, arguments: argparse.Namespace, screen: Screen) -> int:
    folder = arguments.out and folder_to_write(Path(arguments.out))
    with screen.status(f"replaying {arguments.replay}"):
        finding = api.replay(
            backend, arguments.replay, real_time=arguments.real_time, log=arguments.log
        )
    path = _save(finding, folder, arguments) if folder else None
    if arguments.json:
        screen.json(_as_json(finding, path) | finding.conclusion.as_json())
    else:
        if not finding.violations:
            screen.say("every invariant holds" if finding.conclusion else "no verdict")
        screen.say(repr(finding))
        for outcome in finding.requests:
            screen.say(str(outcome))
        if path:
            screen.say(shlex.join(["kvpoll", "view", str(path)]))
    return exit_status(finding.conclusion, screen)


def _save(finding: Finding, folder: Path, arguments: argparse.Namespace) -> Path:
    """Save a finding and its bug report under an unused name in ``folder``. Return its path."""
    path = unused_path(folder, finding.name or "holds")
    finding.save(path, shlex.join(_target_words(arguments)))
    if finding.violations:
        _write_report(finding, path, arguments)
    return path


def _write_report(finding: Finding, path: Path, arguments: argparse.Namespace) -> None:
    from kvpoll.fuzzing.findings import markdown

    text = markdown.report(finding, shlex.join(_target_words(arguments)))
    path.with_suffix(".md").write_text(text, encoding="utf-8")


def _as_json(finding: Finding, path: Path | None) -> dict[str, Any]:
    return finding.summary() | {"file": path and str(path)}
