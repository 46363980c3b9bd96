"""``kvpoll run FILE --engine NAME``: runs a scenario on two real servers and prints what the
clients received.
"""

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

from kvpoll.commands.screen import VIOLATED, Screen, seconds
from kvpoll.commands.verdict import report_untested, show_view_command
from kvpoll.harness.engine_run import check, pair_class, serving, stage
from kvpoll.harness.incident import LOOKS_S, SIDES, Result
from kvpoll.harness.signals import hearing
from kvpoll.moved import forward
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.outcomes.unapplied import unapplied
from kvpoll.spec.protocol import REFERENCE
from kvpoll.spec.source import BadInput

SHOWN: Final = 30
"""The most requests that are listed individually; more are grouped by result."""


def act(prepared: Prepared, arguments: argparse.Namespace, screen: Screen) -> int:
    """``kvpoll run FILE --engine NAME``."""
    scenario, engine = prepared.scenario, arguments.engine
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
        # so that SIGTERM stops the servers
        stack.enter_context(hearing(signal.default_int_handler, signal.SIGTERM))
        folder = stack.enter_context(scratch_folder(engine))
        tell = stack.enter_context(screen.status(f"{scenario.name} on {engine}"))
        pair, inside = stack.enter_context(
            serving(engine, connector, folder, tell, scenario.topology)
        )
        tell(f"{scenario.name}: sending requests, injecting faults, then checking memory")
        stage(pair, prepared, arguments.seed, result, inside)
        kept = _keep_traces(folder) if result.problems and not arguments.json else None
    line = prepared.plan.line(arguments.seed, "--engine", engine, "--connector", connector)
    if arguments.json:
        screen.json({**asdict(result), "problems": result.problems, "repeat": line})
    else:
        show(scenario, result, screen)
        if kept is not None:
            show_view_command(shlex.join(["kvpoll", "validate", kept]), screen)
        screen.say(line)
    status = report_untested(result.untested, screen, is_error=arguments.require_checked)
    return VIOLATED if result.problems else status


@contextlib.contextmanager
def scratch_folder(engine: str) -> Iterator[Path]:
    """Create a folder for the servers' files. It is removed afterwards, unless an error refers to a
    log in it.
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
    """Copy the endpoints' traces to a new temporary folder that outlives the run; None if there are
    none.
    """
    traces = sorted(folder.glob("*.jsonl"))
    if not traces:
        return None
    kept = tempfile.mkdtemp(prefix="kvpoll-traces-")
    for trace in traces:
        shutil.copy(trace, kept)
    return kept


def show(scenario: Scenario, result: Result, screen: Screen) -> None:
    """Print the clients' responses, the memory that stayed held, and any problems."""
    screen.prose(f"{scenario.name}: {scenario.title}")
    screen.say(f"two {result.engine} servers with the {result.connector} connector")
    if len(scenario.topology.ranks) > len(SIDES):
        screen.say("scaled down to at most two ranks in each dimension")
    screen.say()
    asked = [*result.answers, *result.probes]
    if len(asked) <= SHOWN:
        rows = [
            [each.rid, seconds(each.asked_s), seconds(each.took_s), each.told] for each in asked
        ]
        screen.table(
            ["request", "sent at", "latency", "result"], rows, right=["sent at", "latency"]
        )
    else:
        waits = {
            told: sorted(each.took_s for each in asked if each.told == told)
            for told in {a.told for a in asked}
        }
        rows = [
            [f"{len(took):,}", seconds(median(took)), seconds(took[-1]), told]
            for told, took in waits.items()
        ]
        columns = ["requests", "median latency", "max latency"]
        screen.table([*columns, "result"], sorted(rows, key=lambda row: row[3]), right=columns)
    screen.say()
    looks = [f"after {look_s} s" for look_s in LOOKS_S]
    rows = [
        [SIDES[name], *("no answer" if each is None else f"{each:,}" for each in held)]
        for name, held in result.held.items()
    ]
    screen.table(["KV tokens held after the last response", *looks], rows, right=looks)
    screen.say()
    if result.fired or result.marks:
        screen.say(
            f"faults that fired: {', '.join(result.fired) or 'none'}; marks: "
            f"{', '.join(result.marks) or 'none'}"
        )
    for problem in result.problems:
        screen.say(problem, "red")
    screen.say(*("FAILED", "red") if result.problems else ("passed", "green"))


__getattr__ = forward(__name__)
