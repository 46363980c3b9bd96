"""How fast kvpoll is, each figure beside a named peer that is measured in the same run on the same
machine.

    kvpoll bench [PART ...]

A part is a function that takes ``Rounds`` and yields rows. To measure something new, write one and
name it in PARTS. Speeds of one machine say little about another, ratios more: every round measures
all subjects in turn, and a figure is the median of the rounds. Nothing fails because a machine is
slow; a figure that misses its target is shown as such.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from tools.bench.campaigns import campaigns
from tools.bench.children import ROOT
from tools.bench.end_to_end import serving
from tools.bench.engines import busy_prefill, engines
from tools.bench.exploring import exploring
from tools.bench.first_token import first_token, tokenize_once
from tools.bench.fleet import fleet
from tools.bench.fuzzing import fuzzing
from tools.bench.handshakes import costs, handshakes, watching
from tools.bench.host_cost import host_cost
from tools.bench.long_prompts import long_prompts
from tools.bench.measured import Rounds, Row
from tools.bench.peers import peers
from tools.bench.plots import PLOTS
from tools.bench.scheduler_cost import scheduler_cost
from tools.bench.simulation import simulation
from tools.bench.steps import steps
from tools.bench.transfers import transfers

from kvpoll.commands.options import counted, open_to_write
from kvpoll.commands.screen import HOLDS, Screen, plural
from kvpoll.spec import RELEASE
from kvpoll.spec.source import BadInput, nearest

PARTS: Final[dict[str, Callable[[Rounds], Iterator[Row]]]] = {
    "serving": serving,
    "steps": steps,
    "simulation": simulation,
    "exploring": exploring,
    "campaigns": campaigns,
    "transfers": transfers,
    "long-prompts": long_prompts,
    "host-cost": host_cost,
    "scheduler": scheduler_cost,
    "handshakes": handshakes,
    "watching": watching,
    "costs": costs,
    "peers": peers,
    "fleet": fleet,
    "engines": engines,
    "busy-prefill": busy_prefill,
    "first-token": first_token,
    "tokenize-once": tokenize_once,
    "fuzz": fuzzing,
}

MEASURED_ONCE: Final = {"long-prompts"}
"""Parts that take too long for several rounds."""

STORE: Final = ROOT / "reports" / "results" / "bench.json"
PAGE: Final = ROOT / "docs" / "benchmarks.md"
BEGIN, END = "<!-- written by kvpoll bench --save -->", "<!-- end of the figures -->"
COLUMNS: Final = ("figure", "measured", "target", "note")

Part = dict[str, Any]
"""One part as it is kept: "on" which machine, in how many "rounds", and its "rows"."""


def add(parser: argparse.ArgumentParser) -> None:
    """The options of ``kvpoll bench``."""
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
    text = f"send N requests in each run of the part serving (default: {Rounds().requests})"
    parser.add_argument(
        "--requests", metavar="N", type=counted, default=Rounds().requests, help=text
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
    """Measure, show each part as soon as it is there, and keep what was asked for."""
    for name in arguments.parts:
        if name not in PARTS:
            raise BadInput(f"there is no part {name!r}{nearest(name, PARTS)}")
    found: dict[str, Part] = {}
    for name in dict.fromkeys(arguments.parts) or PARTS:
        rounds = 1 if name in MEASURED_ONCE else arguments.rounds
        with screen.status(f"measuring {name}") as show_progress:
            rows = list(
                PARTS[name](Rounds(rounds, arguments.trace, show_progress, arguments.requests))
            )
        found[name] = {"on": machine(), "rounds": rounds, "rows": rows}
        if not arguments.json:
            screen.say(title(name, found[name]), "bold")
            screen.table(COLUMNS, [row.cells for row in rows], right=["measured"])
            screen.say()
    if arguments.json:
        screen.json(found)
    else:
        command = ["kvpoll", "bench", *arguments.parts, "--rounds", str(arguments.rounds)]
        if "serving" in found:
            command += ["--requests", str(arguments.requests)]
        screen.say(" ".join(command))
    if arguments.out:
        with open_to_write(Path(arguments.out)) as file:
            json.dump(found, file)
    if arguments.save:
        save(found)
    return HOLDS


def title(name: str, part: Part) -> str:
    """What stands above a part's table."""
    return f"{name}: medians of {plural(part['rounds'], 'round')}, {part['on']}"


def machine() -> str:
    """What the figures were measured on."""
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    processor = next(
        (line.partition(": ")[2] for line in lines if line.startswith("model name")),
        platform.machine(),
    )
    cores = plural(len(os.sched_getaffinity(0)), "core")
    return f"{processor} ({cores}), {platform.python_implementation()} {platform.python_version()}, kvpoll {RELEASE}"


def save(found: dict[str, Part]) -> None:
    """Put the parts that were measured in the place of the former ones, in the file and on the
    page.
    """
    kept = json.loads(STORE.read_text(encoding="utf-8")) | found
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(part)}" for name, part in kept.items())
    STORE.write_text(f"{{\n{lines}\n}}\n", encoding="utf-8")
    PAGE.write_text(with_figures(PAGE.read_text(encoding="utf-8"), kept), encoding="utf-8")
    for name in found.keys() & PLOTS.keys():
        PLOTS[name].draw(
            [Row(*row) for row in found[name]["rows"]], STORE.parent / "figures" / f"{name}.png"
        )


def with_figures(page: str, kept: dict[str, Part]) -> str:
    """The page with its results written anew. It leaves out the project's targets, which only the
    command shows.
    """
    before, _, rest = page.partition(BEGIN)
    tables = []
    for name in filter(kept.__contains__, PARTS):
        plot, rows = PLOTS.get(name), [Row(*row) for row in kept[name]["rows"]]
        tables.append(f"**{title(name, kept[name])}**")
        if plot:
            tables.append(f"![{plot.caption}](../reports/results/figures/{name}.png)")
        if lines := [
            f"| {row.what} | {row.cells[1]} | {row.note} |"
            for row in rows
            if not (plot and plot.shows(row))
        ]:
            tables.append("\n".join(["| figure | measured | note |", "|---|---:|---|", *lines]))
    return f"{before}{BEGIN}\n\n" + "\n\n".join(tables) + f"\n\n{END}{rest.partition(END)[2]}"
