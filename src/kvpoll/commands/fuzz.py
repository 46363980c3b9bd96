"""``kvpoll fuzz``: search a real backend for violations, or run a saved finding again."""

from __future__ import annotations

import argparse
import shlex
import sys
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from kvpoll.commands.options import folder_to_write, lasting, whole
from kvpoll.commands.screen import HOLDS, INTERRUPTED, VIOLATED, Screen, plural
from kvpoll.sim.inputs.user_files import importing_from, run_file
from kvpoll.spec.source import BadInput, nearest

if TYPE_CHECKING:
    from kvpoll.testing.fuzzing.finding import Finding
    from kvpoll.testing.fuzzing.search import Report

BUDGET_S: Final = 60.0
PROGRESS_S: Final = 30.0
"""The interval of progress lines where standard error is no terminal."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll fuzz``."""
    parser.epilog = "Needs Linux, SGLang and kvpoll[testing]. Everything runs in a new network namespace."
    parser.add_argument("backend", metavar="BACKEND", help="mooncake, nixl, kvpoll, MODULE:NAME or FILE.py:NAME")
    parser.add_argument("--schedulers", action="store_true", help="run SGLang's real schedulers over the backend")
    parser.add_argument("--budget", metavar="SECONDS", type=lasting, help=f"how long to search (default: {BUDGET_S:g})")
    parser.add_argument("--seed", metavar="N", type=whole, help="selects the generated cases (default: 0)")
    parser.add_argument(
        "--out", metavar="FOLDER", help="where findings are saved (default: findings; none with --replay)"
    )
    parser.add_argument("--replay", metavar="FILE", help="run the steps of a saved finding instead of searching")
    parser.add_argument("--real-time", action="store_true", help="with --replay: do not control the clock")
    parser.add_argument("--log", metavar="FILE", type=Path, help="append the backend's own output to this file")


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Search or replay."""
    if arguments.replay is None and arguments.real_time:
        raise BadInput("--real-time needs --replay FILE; a search always controls the clock")
    if arguments.replay is not None and (arguments.budget, arguments.seed) != (None, None):
        raise BadInput("--budget and --seed apply to a search; leave them out with --replay")
    if arguments.log:
        try:
            arguments.log.open("a").close()
        except OSError as error:
            raise BadInput(f"{arguments.log}: cannot be written: {error.strerror}; choose another path") from None
    try:
        api = import_module("kvpoll.testing.fuzzing.api")
    except ModuleNotFoundError as error:
        raise BadInput(f"`kvpoll fuzz` needs {error.name}: pip install '/path/to/kvpoll[testing]'") from None
    backend = api.schedulers_over(arguments.backend) if arguments.schedulers else _backend(arguments.backend)
    return (_search if arguments.replay is None else _replay)(api, backend, arguments, screen)


def _backend(given: str) -> Any:
    """Load the object that MODULE:NAME or FILE.py:NAME names. Any other text is returned as a built-in's name."""
    where, _, name = given.rpartition(":")
    if given.endswith(".py"):
        raise BadInput(f"{given}: name the backend's class too, as in {given}:MyBackend")
    if not where:
        return given
    import_module("kvpoll.staging.servers.cpu_stubs")  # the module may import SGLang
    found = run_file("backend", given)[0] if where.endswith(".py") else _module(where)
    if name not in found:
        raise BadInput(f"{where} has no {name!r}{nearest(name, [each for each in found if each[0] != '_'])}")
    return found[name]


def _module(name: str) -> dict[str, Any]:
    """What a module defines. It may be in the working directory."""
    try:
        with importing_from(Path.cwd()):
            return vars(import_module(name))
    except Exception as error:
        raise BadInput(f"{name} cannot be imported: {type(error).__name__}: {error}") from None


def _search(api: Any, backend: Any, arguments: argparse.Namespace, screen: Screen) -> int:
    api.driver_of(backend)
    folder, budget_s = folder_to_write(Path(arguments.out or "findings")), arguments.budget or BUDGET_S
    paths: list[Path] = []
    printed_s = 0.0
    with screen.status("importing the backend") as tell:

        def progress(report: Report) -> None:
            nonlocal printed_s
            for finding in report.findings[len(paths) :]:
                paths.append(_save(finding, folder, arguments.backend))
                if not arguments.json:
                    screen.say(f"{finding!r}\n  saved as {paths[-1]}\n")
            tell(line := f"{report.elapsed_s:,.0f} of {budget_s:,.0f} s: {_counts(report)}")
            if screen.err is None and report.elapsed_s >= printed_s + PROGRESS_S:
                printed_s = report.elapsed_s
                print(line, file=sys.stderr, flush=True)

        report = api.fuzz(backend, budget_s=budget_s, seed=arguments.seed or 0, progress=progress, log=arguments.log)
    if arguments.json:
        findings = [_as_json(finding, path) for finding, path in zip(report.findings, paths, strict=False)]
        screen.json(vars(report) | {"findings": findings})
    else:
        screen.say(f"{_counts(report)} in {report.elapsed_s:,.0f} s ({report.cpu_s:,.0f} s of CPU)", "bold")
        if report.unrepeatable:
            screen.say(f"{plural(report.unrepeatable, 'violation')} did not show again and did not count", "yellow")
        if paths:
            target = [arguments.backend, *["--schedulers"] * arguments.schedulers]
            screen.say(shlex.join(["kvpoll", "fuzz", *target, "--replay", str(paths[0]), "--real-time"]))
    return INTERRUPTED if report.interrupted else VIOLATED if report.findings else HOLDS


def _replay(api: Any, backend: Any, arguments: argparse.Namespace, screen: Screen) -> int:
    folder = arguments.out and folder_to_write(Path(arguments.out))
    with screen.status(f"replaying {arguments.replay}"):
        finding = api.replay(backend, arguments.replay, real_time=arguments.real_time, log=arguments.log)
    if unchecked := [each for each in api.checked_in(Path(arguments.replay)) if each not in finding.invariants]:
        remedy = f"{'leave out' if arguments.schedulers else 'add'} --schedulers to run it as it was found"
        print(f"kvpoll: this run did not check {', '.join(unchecked)}, unlike the saved one; {remedy}", file=sys.stderr)
    path = _save(finding, folder, arguments.backend) if folder else None
    if arguments.json:
        screen.json(_as_json(finding, path))
    else:
        screen.say(repr(finding) if finding.violations else f"every invariant holds\n{finding!r}")
        if path:
            screen.say(shlex.join(["kvpoll", "view", str(path)]))
    return VIOLATED if finding.violations else HOLDS


def _counts(report: Report) -> str:
    return (
        f"{plural(len(report.findings), 'finding')} from {plural(report.cases, 'case')}, {plural(report.runs, 'run')}"
    )


def _save(finding: Finding, folder: Path, backend: str) -> Path:
    """Save a finding in ``folder`` under an unused file name, and return its path."""
    name, count = finding.name or "holds", 1
    while (path := folder / f"{name}{f'-{count}' * (count > 1)}.jsonl").exists():
        count += 1
    finding.save(path, backend)
    return path


def _as_json(finding: Finding, path: Path | None) -> dict[str, Any]:
    return finding.summary() | {"file": path and str(path)}
