"""``kvpoll fuzz``: search a vLLM connector or an SGLang backend for violations, or run a saved
finding again.
"""

from __future__ import annotations

import argparse
import itertools
import shlex
import signal
import sys
from collections import defaultdict
from dataclasses import asdict
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from kvpoll.commands.options import folder_to_write, lasting, whole
from kvpoll.commands.screen import HOLDS, INTERRUPTED, VIOLATED, Screen, plural
from kvpoll.harness.signals import handling_signals
from kvpoll.sim.inputs.user_files import importing_from, run_file
from kvpoll.spec.extras import how_to_install
from kvpoll.spec.source import BadInput, nearest

if TYPE_CHECKING:
    from kvpoll.fuzzing.findings.finding import Finding
    from kvpoll.fuzzing.searching.report import Report, SweptStage

BUDGET_S: Final = 60.0
PROGRESS_S: Final = 30.0
"""The interval of progress lines where standard error is no terminal."""

SEARCH_OPTIONS: Final = (
    "budget", "cases", "seed", "jobs", "known", "corpus", "no_coverage", "sweep", "no_sweep",
)  # fmt: skip

SIGHTINGS_FOLDER: Final = "unshrunk"

FILES_SHOWN, NAMES_SHOWN = 25, 40
"""The most files, and names in each, in the list of functions that never ran."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll fuzz``."""
    parser.epilog = (
        "Needs Linux, the engine and kvpoll[testing]. Everything runs in a new network namespace."
    )
    says = "vLLM: a connector's name, or its --kv-transfer-config; "
    says += "SGLang: mooncake, nixl, mori, kvpoll; your own: MODULE:NAME or FILE.py:NAME"
    parser.add_argument("backend", metavar="BACKEND", help=says)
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
    says = "run your own SGLang backend under the real schedulers, as the built-in ones do"
    mode.add_argument("--schedulers", action="store_true", help=says)
    says = "call an SGLang backend directly, in real processes over its real transfer library"
    mode.add_argument("--no-schedulers", action="store_true", help=says)
    _add_search_options(parser)


def _add_search_options(parser: argparse.ArgumentParser) -> None:
    length = parser.add_mutually_exclusive_group()
    length.add_argument(
        "--budget",
        metavar="SECONDS",
        type=lasting,
        help=f"how long to search (default: {BUDGET_S:g})",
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
    says = (
        "also mutate the cases that reach new branches, "
        "and keep them in this file for the next search"
    )
    guidance.add_argument("--corpus", metavar="FILE", type=Path, help=says)
    says = "do not trace the branches of the tested code"
    guidance.add_argument("--no-coverage", action="store_true", default=None, help=says)
    parser.add_argument(
        "--seed", metavar="N", type=whole, help="selects the random cases (default: 0)"
    )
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
    """Search or replay."""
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
    if arguments.log:
        try:
            arguments.log.open("a").close()
        except OSError as error:
            raise BadInput(
                f"{arguments.log}: cannot be written: {error.strerror}; choose another path"
            ) from None
    try:
        api = import_module("kvpoll.fuzzing.api")
    except ModuleNotFoundError as error:
        raise BadInput(f"`kvpoll fuzz` needs {error.name}: {how_to_install(error.name)}") from None
    backend = _backend(arguments.backend)
    if arguments.decode:
        backend = api.vllm_connector(backend, arguments.decode)
    if arguments.schedulers or arguments.no_schedulers:
        backend = api.driver_of(backend, arguments.schedulers)
    if given := _given(arguments):
        backend = api.configured(backend, **given)
    # a CI job that times out still gets its summary
    with handling_signals(signal.default_int_handler, signal.SIGTERM):
        return (_search if arguments.replay is None else _replay)(api, backend, arguments, screen)


def _given(arguments: argparse.Namespace) -> dict[str, str]:
    """The user's engine flags and request fields."""
    names = "flags", "prefill_flags", "decode_flags", "fields"
    return {name: value for name in names if (value := getattr(arguments, name))}


def _target(arguments: argparse.Namespace) -> list[str]:
    """The arguments that name the tested code."""
    mode = ["--schedulers"] * arguments.schedulers + ["--no-schedulers"] * arguments.no_schedulers
    mode += [f"--{name.replace('_', '-')}={value}" for name, value in _given(arguments).items()]
    return [arguments.backend, *["--decode", arguments.decode] * bool(arguments.decode), *mode]


def _backend(given: str) -> Any:
    """Load the object that MODULE:NAME or FILE.py:NAME names. Any other text is returned as
    it is.
    """
    where, _, name = given.rpartition(":")
    if given.endswith(".py"):
        raise BadInput(f"{given}: name the backend's class too, as in {given}:MyBackend")
    if not where or given.lstrip().startswith("{"):
        return given
    import_module("kvpoll.harness.servers.cpu_stubs")  # the module may import SGLang
    found = run_file("backend", given)[0] if where.endswith(".py") else _module(where)
    if name not in found:
        raise BadInput(
            f"{where} has no {name!r}{nearest(name, [each for each in found if each[0] != '_'])}"
        )
    return found[name]


def _module(name: str) -> dict[str, Any]:
    """What a module defines. It may be in the working directory."""
    try:
        with importing_from(Path.cwd()):
            return vars(import_module(name))
    except Exception as error:
        raise BadInput(f"{name} cannot be imported: {type(error).__name__}: {error}") from None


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
            self._say(f"seen: {first.invariant} on {first.node}: {first.text}\n  saved as {path}")
        for finding in report.findings[len(self.paths) :]:
            path = _save(finding, self._folder, self._arguments)
            self.paths.append(path)
            self._say(
                f"\n{finding!r}\n  saved as {path}\n  bug report: {path.with_suffix('.md')}\n"
            )
        for finding, path in zip(report.findings, self.paths, strict=True):
            for variant in finding.variants[len(self.variants[path]) :]:
                saved = _save(variant, folder_to_write(path.with_suffix("")), self._arguments)
                self.variants[path].append(saved)
                _write_report(finding, path, self._arguments)
                more = ", ".join(name for name in variant.broken if name not in finding.broken)
                remark = f", and it also breaks {more}" if more else ""
                self._say(f"probably the same cause as {path.name}{remark}: {saved}")

    def _say(self, text: str) -> None:
        if not self._arguments.json:
            self._screen.say(text)


def _search(api: Any, backend: Any, arguments: argparse.Namespace, screen: Screen) -> int:
    api.driver_of(backend)
    saver = _Saver(arguments, screen)
    budget_s = arguments.budget or BUDGET_S
    add_known = import_module("kvpoll.fuzzing.findings.known").add_known
    if arguments.update_known:
        add_known(arguments.known, [])
    names = ("seed", "cases", "jobs", "known", "log", "corpus")
    options = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.sweep or arguments.no_sweep:
        options["sweep"] = "only" if arguments.sweep else "skip"
    limit = "" if arguments.cases or arguments.sweep else f" of {budget_s:,.0f}"
    printed_s = 0.0
    with screen.status("importing the backend") as tell:

        def progress(report: Report) -> None:
            nonlocal printed_s
            saver.save_new(report)
            line = f"{report.elapsed_s:,.0f}{limit} s: {_counts(report)}"
            if report.sweep:
                line += f"; {_sweep_counts(report)}"
            tell(line)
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
    reading_order = import_module("kvpoll.fuzzing.searching.grouping").reading_order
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
        }
        screen.json(vars(report) | converted)
    else:
        _summarize(report, arguments, screen)
        _list_findings(saved, screen)
        if saved:
            _, worst = saved[0]
            screen.say(shlex.join(["kvpoll", "fuzz", *_target(arguments), "--replay", str(worst)]))
    return (
        INTERRUPTED
        if report.interrupted
        else VIOLATED
        if report.findings and not arguments.update_known
        else HOLDS
    )


def _list_findings(saved: list[tuple[Finding, Path]], screen: Screen) -> None:
    """Print the title and the report of each finding. They are in reading order."""
    headline = import_module("kvpoll.fuzzing.findings.markdown").headline
    for is_intended, group in itertools.groupby(saved, lambda pair: bool(pair[0].intended)):
        screen.say("intended by the engine:" if is_intended else "findings, the worst first:")
        for finding, path in group:
            invariants = ", ".join(dict.fromkeys(cause.invariant for cause in finding.causes))
            screen.say(f"  {headline(finding)} ({invariants})\n    {path.with_suffix('.md')}")


def _show_coverage(report: Report, screen: Screen) -> None:
    if report.untraced:
        screen.say(f"no coverage was measured, because {report.untraced}")
    if not report.branches:
        return
    left, (own, around) = sum(map(len, report.never_ran.values())), report.branches.values()
    screen.say(
        f"branches reached: {own:,} in the connector"
        + f", {around:,} in the scheduler" * bool(around)
    )
    screen.say(
        f"{left:,} of the connector's {plural(report.functions, 'function')} never "
        f"ran{':' * bool(left)}"
    )
    for file, names in list(report.never_ran.items())[:FILES_SHOWN]:
        screen.say(f"  {file}")
        for owner, group in itertools.groupby(
            names[:NAMES_SHOWN], lambda name: name.rpartition(".")[0]
        ):
            screen.say(
                "    "
                f"{owner}{': ' * bool(owner)}{', '.join(name.rpartition('.')[2] for name in group)}"
            )
        left -= len(names[:NAMES_SHOWN])
    if left:
        screen.say(f"  and {left:,} more, which --json lists")


def _sweep_counts(report: Report) -> str:
    played = sum(stage.played for stage in report.sweep)
    return (
        f"the sweep has played {played:,} of {sum(stage.cases for stage in report.sweep):,} cases"
    )


def _show_sweep(report: Report, screen: Screen) -> None:
    """Print what the sweep has covered, which is what a search without findings has shown."""
    if not report.sweep:
        return
    screen.say(f"{_sweep_counts(report)}:")
    for stage in report.sweep:
        screen.say(f"  {_describe_stage(stage)}")
    if any(stage.played + stage.refused < stage.cases for stage in report.sweep):
        screen.say("--sweep without --cases plays them all")


def _describe_stage(stage: SweptStage) -> str:
    if stage.covered == stage.cases:
        extent = "complete"
    elif stage.played or stage.refused:
        extent = "in part"
    else:
        extent = "not reached"
    counts = f"{stage.covered:,} of {stage.cases:,}"
    if stage.refused:
        counts += f"; {stage.refused:,} refused"
    if stage.unfired:
        counts += f"; in {stage.unfired:,} more, the fault never fired"
    return f"{extent:<12} {stage.title} ({counts})"


def _summarize(report: Report, arguments: argparse.Namespace, screen: Screen) -> None:
    _show_coverage(report, screen)
    _show_sweep(report, screen)
    for reason, count in report.refused.items():
        verb = (
            "finish"
            if reason.startswith(import_module("kvpoll.fuzzing.checks.gaps").LACKS)
            else "start"
        )
        screen.say(
            f"not tested, because {plural(count, 'deployment')} did not {verb}: {reason}", "yellow"
        )
    if report.shrinking_cpu_s:
        screen.say(
            f"CPU time: {report.exploring_cpu_s:,.0f} s for new cases, "
            f"{report.shrinking_cpu_s:,.0f} s for shrinking"
        )
    tested = f"{report.tested}: " * bool(report.tested)
    screen.say(
        f"{tested}{_counts(report)} in {report.elapsed_s:,.0f} s ({report.cpu_s:,.0f} s of CPU)",
        "bold",
    )
    if report.unexamined:
        left = plural(report.unexamined, "more violation")
        screen.say(
            f"there was no time to shrink {left} with these symptoms; they may have other causes",
            "yellow",
        )
    if report.corpus:
        screen.say(f"{arguments.corpus} has {plural(len(report.corpus), 'case')}")
    if arguments.known:
        added = f"; {plural(len(report.findings), 'finding')} added" * arguments.update_known
        screen.say(f"{arguments.known} explains {plural(report.known, 'violation')}{added}")
        for entry, count in sorted(report.matched.items(), key=lambda each: -each[1]):
            screen.say(f"{count:6,}  {entry}")


def _replay(api: Any, backend: Any, arguments: argparse.Namespace, screen: Screen) -> int:
    folder = arguments.out and folder_to_write(Path(arguments.out))
    with screen.status(f"replaying {arguments.replay}"):
        finding = api.replay(
            backend, arguments.replay, real_time=arguments.real_time, log=arguments.log
        )
    if unchecked := [
        each for each in api.checked_in(Path(arguments.replay)) if each not in finding.invariants
    ]:
        remedy = (
            "add --schedulers to run it as it was found"
            if "S7" in unchecked
            else "it was found with another backend"
        )
        print(
            f"kvpoll: this run did not check {', '.join(unchecked)}, unlike the saved one; "
            f"{remedy}",
            file=sys.stderr,
        )
    if finding.unfired and not finding.violations:
        screen.warn(f"faults that never fired: {', '.join(finding.unfired)}")
    path = _save(finding, folder, arguments) if folder else None
    if arguments.json:
        screen.json(_as_json(finding, path))
    else:
        screen.say(repr(finding) if finding.violations else f"every invariant holds\n{finding!r}")
        for outcome in finding.requests:
            screen.say(str(outcome))
        if path:
            screen.say(shlex.join(["kvpoll", "view", str(path)]))
    return VIOLATED if finding.violations else HOLDS


def _counts(report: Report) -> str:
    return (
        f"{plural(len(report.findings), 'finding')} from {plural(report.cases, 'case')}, "
        f"{plural(report.runs, 'run')}"
    )


def _save(finding: Finding, folder: Path, arguments: argparse.Namespace) -> Path:
    """Save a finding and its bug report in ``folder`` under an unused file name, and return its
    path.
    """
    name, count = finding.name or "holds", 1
    while (path := folder / f"{name}{f'-{count}' * (count > 1)}.jsonl").exists():
        count += 1
    finding.save(path, shlex.join(_target(arguments)))
    if finding.violations:
        _write_report(finding, path, arguments)
    return path


def _write_report(finding: Finding, path: Path, arguments: argparse.Namespace) -> None:
    text = import_module("kvpoll.fuzzing.findings.markdown").report(
        finding, shlex.join(_target(arguments))
    )
    path.with_suffix(".md").write_text(text, encoding="utf-8")


def _as_json(finding: Finding, path: Path | None) -> dict[str, Any]:
    return finding.summary() | {"file": path and str(path)}
