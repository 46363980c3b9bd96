"""Plays every incident of ``sim/scenarios/engines`` on two servers of an engine, and keeps what
came of it.

    PYTHONPATH=tests python -m tools.incidents ENGINE CONNECTOR FILE.json [NAME ...]

``make incidents`` does it for both engines, with kvpoll and with what they have built in;
``builders.engines`` makes the page and the picture of the file. An incident that is in
the file already is measured anew. Servers that one has harmed are not used for the next. The
servers' logs are kept in ``out/incidents``.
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
from pathlib import Path
from typing import Any

from kvpoll.commands.engine import serving, stage
from kvpoll.commands.plan import Plan, prepare
from kvpoll.harness.incident_result import Result
from kvpoll.sim.inputs.scenario import names_available
from kvpoll.spec import RELEASE
from kvpoll.spec.source import BadInput


def measure(engine: str, connector: str, names: list[str], keep: Any) -> None:
    """One pair after the other, until each of the names has been played. keep(name, result, why
    not).
    """
    left = list(names)
    while left:
        folder = Path("out", "incidents", f"{engine}-{connector}-{left[0]}").resolve()
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        with serving(engine, connector, folder, print) as (pair, inside):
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


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], Path(sys.argv[3]), sys.argv[4:])
