"""``kvpoll run FILE --engine NAME``: runs a scenario on two real servers, and prints the result."""

from __future__ import annotations

import argparse
import contextlib
import shlex
import shutil
import signal
import tempfile
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Final

from kvpoll.commands.screen import Screen, seconds
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import show_view_command
from kvpoll.harness.engine_run import check, pair_class, serving, stage
from kvpoll.harness.incident import SIDES
from kvpoll.harness.incident_result import LOOKS_S, Answer, Result
from kvpoll.harness.signals import handling_signals
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.outcomes.doubts import NO_REQUEST
from kvpoll.sim.outcomes.run_checks import NO_DRAWN_FAULT, TO_FIRE
from kvpoll.sim.outcomes.unapplied import unapplied
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.protocol import REFERENCE
from kvpoll.spec.source import BadInput

SHOWN: Final = 30
"""The most requests that are listed individually; more are grouped by result."""


def act(prepared: Prepared, arguments: argparse.Namespace, screen: Screen) -> int:
    """``kvpoll run FILE --engine NAME``."""
    scenario = prepared.scenario
    engine = arguments.engine
    connector = arguments.connector or "kvpoll"
    if arguments.real or arguments.record is not None:
        raise BadInput("--engine cannot be combined with --real or --record")
    if prepared.profile.name != REFERENCE:
        raise BadInput(
            f"--engine: the servers can only run profile {REFERENCE}, not {prepared.profile.name}"
        )
    check(scenario, prepared.faults(arguments.seed), pair_class(engine), connector)
    result = Result(scenario.name, engine, connector, untested=unapplied(prepared, "engine"))
    if scenario.topology.adapter not in ("", engine):
        result.untested.append(f"--engine {engine} ignores any other adapter; leave it out")
    with contextlib.ExitStack() as stack:
        # As an exception, SIGTERM unwinds this stack, which stops the servers.
        stack.enter_context(handling_signals(signal.default_int_handler, signal.SIGTERM))
        folder = stack.enter_context(scratch_folder(engine))
        show_status = stack.enter_context(screen.status(f"{scenario.name} on {engine}"))
        pair, channel = stack.enter_context(
            serving(engine, connector, folder, show_status, scenario.topology)
        )
        show_status(f"{scenario.name}: sending requests, injecting faults, then checking memory")
        stage(pair, prepared, arguments.seed, result, channel)
        kept = _keep_traces(folder) if result.failures and not arguments.json else None
    line = prepared.plan.line(arguments.seed, "--engine", engine, "--connector", connector)
    conclusion = conclude(prepared, result)
    if arguments.json:
        screen.json(
            {**asdict(result), **conclusion.as_json(), "problems": result.problems, "repeat": line}
        )
    else:
        show(scenario, result, conclusion, screen)
        if kept is not None:
            show_view_command(shlex.join(["kvpoll", "validate", kept]), screen)
        screen.say(line)
    return exit_status(conclusion, screen, require_checked=arguments.require_checked)


def conclude(prepared: Prepared, result: Result) -> Conclusion:
    """Conclude a run on real servers."""
    idle = [] if result.answers or result.probes else [NO_REQUEST]
    misses = []
    if prepared.has_own_faults:
        idle += [f"your fault never fired: {name}; {TO_FIRE}" for name in result.unfired]
    elif result.unfired and not result.fired:
        idle.append(NO_DRAWN_FAULT)
    elif result.unfired:
        misses.append(f"drawn faults that never fired: {', '.join(result.unfired)}")
    return Conclusion(
        is_broken=bool(result.failures), idle=idle, doubts=result.untested, misses=misses
    )


@contextlib.contextmanager
def scratch_folder(engine: str) -> Iterator[Path]:
    """Create a folder for the servers' files.

    It is removed afterwards, unless an error refers to a log in it.
    """
    folder = Path(tempfile.mkdtemp(prefix=f"kvpoll-{engine}-"))
    is_referred_to = False
    try:
        yield folder
    except BadInput as error:
        is_referred_to = str(folder) in str(error)
        raise
    finally:
        if not is_referred_to:
            shutil.rmtree(folder, ignore_errors=True)


def _keep_traces(folder: Path) -> str | None:
    """Copy the endpoints' traces, if any, to a new folder that outlives the run, and return it."""
    traces = sorted(folder.glob("*.jsonl"))
    if not traces:
        return None
    kept = tempfile.mkdtemp(prefix="kvpoll-traces-")
    for trace in traces:
        shutil.copy(trace, kept)
    return kept


def show(scenario: Scenario, result: Result, conclusion: Conclusion, screen: Screen) -> None:
    """Print the clients' responses, the memory that stayed held, and any problems."""
    screen.prose(f"{scenario.name}: {scenario.title}")
    screen.say(f"two {result.engine} servers with the {result.connector} connector")
    if len(scenario.topology.ranks) > len(SIDES):
        screen.say("scaled down to at most two ranks in each dimension")
    screen.say()
    answers = [*result.answers, *result.probes]
    if len(answers) <= SHOWN:
        _list_answers(answers, screen)
    else:
        _summarize_answers(answers, screen)
    screen.say()
    _show_held(result, screen)
    screen.say()
    if result.fired or result.marks:
        fired = ", ".join(result.fired) or "none"
        marks = ", ".join(result.marks) or "none"
        screen.say(f"faults that fired: {fired}; marks: {marks}")
    for problem in result.failures:
        screen.say(problem, "red")
    if conclusion.is_broken:
        screen.say("FAILED", "red")
    elif conclusion:
        screen.say("passed", "green")
    else:
        screen.say("no verdict", "bold")


def _list_answers(answers: list[Answer], screen: Screen) -> None:
    rows = [
        [answer.rid, seconds(answer.asked_s), seconds(answer.took_s), answer.told]
        for answer in answers
    ]
    screen.table(["request", "sent at", "latency", "result"], rows, right=["sent at", "latency"])


def _summarize_answers(answers: list[Answer], screen: Screen) -> None:
    rows = []
    for outcome in sorted({answer.told for answer in answers}):
        took_s = [answer.took_s for answer in answers if answer.told == outcome]
        rows.append([f"{len(took_s):,}", seconds(median(took_s)), seconds(max(took_s)), outcome])
    figures = ["requests", "median latency", "max latency"]
    screen.table([*figures, "result"], rows, right=figures)


def _show_held(result: Result, screen: Screen) -> None:
    times = [f"after {look_s} s" for look_s in LOOKS_S]
    rows = []
    for name, held in result.held.items():
        cells = ["no answer" if tokens is None else f"{tokens:,}" for tokens in held]
        rows.append([SIDES[name], *cells])
    screen.table(["KV tokens held after the last response", *times], rows, right=times)
