"""Plays every incident of ``sim/scenarios/engines`` on two servers of an engine, and keeps what
came of it.

    PYTHONPATH=tests python -m tools.incidents ENGINE CONNECTOR FILE.json [NAME ...]
    PYTHONPATH=tests python -m tools.incidents --behind-rust ENGINE [NAME ...]

``make incidents`` does it for both engines, with kvpoll and with what they have built in;
``builders.engines`` makes the page and the picture of the file. An incident that is in
the file already is measured anew. Servers that one has harmed are not used for the next. The
servers' logs are kept in ``out/incidents``.

The second form is a check: it runs kvpoll behind the engine's Rust frontend, keeps no result, and
fails if an incident has a problem.
"""

from __future__ import annotations

import fcntl
import json
import os
import platform
import shutil
import sys
import time
from dataclasses import asdict
from importlib.metadata import version
from pathlib import Path
from typing import Any

from kvpoll.commands.engine import serving, stage
from kvpoll.harness.incident_result import Result
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.inputs.scenario import names_available
from kvpoll.spec import RELEASE
from kvpoll.spec.source import BadInput


def measure(
    engine: str, connector: str, names: list[str], keep: Any, rust: tuple[str, ...] = ()
) -> None:
    """One pair after the other, until each of the names has been played. keep(name, result, why
    not). rust: the servers that run behind the Rust frontend.
    """
    left = list(names)
    while left:
        title = f"{engine}-rust" if rust else engine
        folder = Path("out", "incidents", f"{title}-{connector}-{left[0]}").resolve()
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        with serving(engine, connector, folder, print, rust=rust) as (pair, inside):
            is_sound = True
            while left and is_sound:
                name, begun = left.pop(0), time.monotonic()
                result = Result(name, engine, connector)
                try:
                    stage(pair, prepare(Plan(name)), 0, result, inside)
                except BadInput as error:
                    keep(name, None, str(error).partition(": ")[2])
                    continue
                keep(name, result, None)
                is_sound = not result.problems
                told = ", ".join(sorted({answer.told for answer in result.answers}))
                print(
                    f"{name} on {engine} with {connector}: {told} ({time.monotonic() - begun:.0f} s)",
                    flush=True,
                )


def main(engine: str, connector: str, path: Path, names: list[str]) -> None:
    """Measure, and write the file after each."""

    def keep(name: str, result: Result | None, why: str | None) -> None:
        place = {"scenario": name, "engine": engine, "connector": connector}
        cell = (
            {**place, "why_not": why}
            if result is None
            else {**asdict(result), "problems": result.problems}
        )
        cell["kvpoll"] = RELEASE
        cell["engine_release"] = version(engine).partition("+")[0]
        machine = {
            "python": platform.python_version(),
            "cores": len(os.sched_getaffinity(0)),
            "kvpoll": RELEASE,
        }
        with path.open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # the other engine may be writing
            known = json.loads(path.read_text() or '{"cells": []}')["cells"]
            lines = ",\n".join(
                map(
                    json.dumps,
                    [*(each for each in known if not place.items() <= each.items()), cell],
                )
            )
            path.write_text(f'{{"machine": {json.dumps(machine)}, "cells": [\n{lines}\n]}}\n')

    measure(engine, connector, names or names_available("engines"), keep)


def check_behind_rust(engine: str, names: list[str]) -> int:
    """Return the exit status: 1 if an incident has a problem, or if none could run."""
    problems_by_name: dict[str, list[str]] = {}

    def keep(name: str, result: Result | None, why: str | None) -> None:
        if result is None:
            print(f"{name} cannot run on {engine}: {why}", flush=True)
        else:
            problems_by_name[name] = result.problems

    measure(engine, "kvpoll", names or names_available("engines"), keep, ("prefill", "decode"))
    failed = {name: problems for name, problems in problems_by_name.items() if problems}
    for name, problems in failed.items():
        print(f"{name}: {'; '.join(problems)}")
    print(f"{len(problems_by_name)} incidents have run, and {len(failed)} had problems")
    return 1 if failed or not problems_by_name else 0


if __name__ == "__main__":
    if sys.argv[1] == "--behind-rust":
        sys.exit(check_behind_rust(sys.argv[2], sys.argv[3:]))
    main(sys.argv[1], sys.argv[2], Path(sys.argv[3]), sys.argv[4:])
