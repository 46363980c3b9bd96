"""The command ``kvpoll bench [PART ...]``: its options, its parts, and what it prints.

``kvpoll.commands.bench`` finds this file by its path, and calls ``add`` and ``act``.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from tools.bench import results
from tools.bench.checking.campaigns import campaigns
from tools.bench.checking.exploring import exploring
from tools.bench.checking.fuzzing import fuzzing
from tools.bench.checking.hunting import hunting
from tools.bench.checking.simulation import simulation
from tools.bench.checking.steps import steps
from tools.bench.end_to_end.first_token import first_token, tokenize_once
from tools.bench.end_to_end.hand_overs import busy_prefill, engines
from tools.bench.end_to_end.serving import serving
from tools.bench.fleet.part import fleet
from tools.bench.gpu.part import gpu
from tools.bench.handshakes.part import costs, handshakes, watching
from tools.bench.host_cost.part import host_cost
from tools.bench.long_prompts.part import long_prompts
from tools.bench.peers.part import peers
from tools.bench.results import Result
from tools.bench.rounds import Rounds
from tools.bench.rows import COLUMNS, Row
from tools.bench.scheduler.part import scheduler_cost
from tools.bench.transfers.part import transfers
from tools.bench.watcher.part import watcher

from kvpoll.commands.options import counted
from kvpoll.commands.screen import HOLDS, Screen
from kvpoll.spec.file_access import create_text, note_input, require_no_input
from kvpoll.spec.source import BadInput, nearest

PARTS: Final[dict[str, Callable[[Rounds], Iterator[Row]]]] = {
    "serving": serving,
    "steps": steps,
    "simulation": simulation,
    "exploring": exploring,
    "campaigns": campaigns,
    "hunting": hunting,
    "transfers": transfers,
    "long-prompts": long_prompts,
    "host-cost": host_cost,
    "gpu": gpu,
    "scheduler": scheduler_cost,
    "handshakes": handshakes,
    "watching": watching,
    "watcher": watcher,
    "costs": costs,
    "peers": peers,
    "fleet": fleet,
    "engines": engines,
    "busy-prefill": busy_prefill,
    "first-token": first_token,
    "tokenize-once": tokenize_once,
    "fuzz": fuzzing,
}
"""The parts by name, in the order in which they run and the manual shows them."""

MEASURED_ONCE: Final = {"hunting", "long-prompts", "watcher"}
"""Parts that take too long for several rounds."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll bench``."""
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)} (default: all)"
    )
    parser.add_argument(
        "--rounds",
        metavar="N",
        type=counted,
        default=3,
        help="report the median of N rounds (default: 3)",
    )
    requests = Rounds().requests
    parser.add_argument(
        "--requests",
        metavar="N",
        type=counted,
        default=requests,
        help=f"send N requests in each run of the part serving (default: {requests})",
    )
    parser.add_argument(
        "--trace", metavar="FILE", help="simulate this recorded workload, in the Mooncake format"
    )
    parser.add_argument(
        "--save",
        action="store_true",
        help="save the results in reports/results/ and docs/benchmarks.md",
    )
    parser.add_argument(
        "--out", metavar="FILE", help="also write the results to this file, as JSON"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Measure the chosen parts, print each one as it ends, and save the results if asked to."""
    if arguments.trace and arguments.out:
        note_input(arguments.trace)
        require_no_input(Path(arguments.out))
    measured: dict[str, Result] = {}
    for name in _chosen_parts(arguments.parts):
        result = _measure(name, arguments, screen)
        measured[name] = result
        if not arguments.json:
            screen.say(result.title(name), "bold")
            screen.table(COLUMNS, [row.cells for row in result.rows], right=["measured"])
            screen.say()

    document = results.as_json(measured)
    if arguments.json:
        screen.json(document)
    else:
        screen.say(_command_to_repeat(arguments))
    if arguments.out:
        with create_text(Path(arguments.out)) as file:
            json.dump(document, file)
    if arguments.save:
        results.save(measured, order=PARTS)
    return HOLDS


def _chosen_parts(names: list[str]) -> list[str]:
    """Return each of these names once, or all parts if there is none. Raises BadInput."""
    for name in names:
        if name not in PARTS:
            raise BadInput(f"there is no part {name!r}{nearest(name, PARTS)}")
    return list(dict.fromkeys(names or PARTS))


def _measure(name: str, arguments: argparse.Namespace, screen: Screen) -> Result:
    count = 1 if name in MEASURED_ONCE else arguments.rounds
    with screen.status(f"measuring {name}") as show_progress:
        rounds = Rounds(count, arguments.trace, show_progress, arguments.requests)
        rows = list(PARTS[name](rounds))
    return Result(on=results.this_machine(), rounds=count, rows=rows)


def _command_to_repeat(arguments: argparse.Namespace) -> str:
    words = ["kvpoll", "bench", *arguments.parts, "--rounds", str(arguments.rounds)]
    if "serving" in _chosen_parts(arguments.parts):
        words += ["--requests", str(arguments.requests)]
    return " ".join(words)
