"""What a request costs the engines' schedulers through kvpoll's adapter, beside the built-in one
for the same library.

The KV is that of one TP8 rank of Llama-70B. In an engine's environment, as a script:
``scheduler_cost.py ENGINE ROUNDS``.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tools.bench import children
from tools.bench.children import ROOT
from tools.bench.engines import not_installed
from tools.bench.gil.tombstones import tracked_objects
from tools.bench.measured import Rounds, Row, number

ALONE = (
    "unshare",
    "-rnpf",
    "--kill-child",
    "--mount-proc",
    "sh",
    "-ec",
    'ip link set lo up; exec "$@"',
    "-",
)
TITLES = {"sglang": "SGLang", "vllm": "vLLM", "nixl": "NIXL", "mooncake": "Mooncake"}
FIGURES = {
    "gil_ms": ("GIL time", " ms"),
    "hooks_ms": ("scheduler hooks", " ms"),
    "input_ms": ("digest in the input thread", " ms"),
    "pickling_ms": ("pickling", " ms"),
    "takes": ("GIL acquisitions", ""),
    "hand_over_ms": ("hand-over", " ms"),
    "steps": ("steps to the first token on a busy decode", ""),
    "bytes": ("control bytes", " bytes"),
    "polls": ("polls of a device event that takes 50 ms", ""),
}
OF_DECODE = ("hand_over_ms", "steps")
COUNTS = ("bytes", "polls")
ABSOLUTE = (*COUNTS, "input_ms", "steps")
"""Figures that are not given as ratios."""


class Load(NamedTuple):
    """A steady stream of ``per_s`` requests a second, or with 0, single requests under a scheduler
    that never sleeps.

    switch_s: Python's switch interval; 0 leaves the connector's own. event_s: how long a device
    event is pending.
    """

    tokens: int
    per_s: int = 0
    at_once: int = 1
    is_scattered: bool = False
    switch_s: float = 0.0
    length_s: float = 2.0
    step_s: float = 0.01
    event_s: float = 0.002
    counts_bytes: bool = False

    def __str__(self):
        words = [f"{self.tokens:,} {'scattered ' * self.is_scattered}tokens"]
        words += [
            f"{self.at_once} at once" if self.at_once > 1 else f"{self.per_s} a second"
        ] * bool(self.per_s)
        words += [f"steps of {self.step_s * 1e3:g} ms"] * (
            self.step_s != self._field_defaults["step_s"]
        )
        if self.step_s / 2 < self.event_s <= self.step_s:
            words.append(f"device events of {self.event_s * 1e3:g} ms")
        return ", ".join(
            words + [f"{self.switch_s * 1e3:g} ms switch interval"] * bool(self.switch_s)
        )


CALM, BUSY = Load(512, 20), Load(512, 200, length_s=1)
SLOW_STEPS = Load(512, 10, length_s=4, step_s=0.03)
GPU_WAITS = SLOW_STEPS._replace(length_s=3, event_s=0.025)
"""As with overlap scheduling on a GPU, an event is pending until the step's forward pass ends."""

COUNTED = Load(512, 5, step_s=0.2, counts_bytes=True)
WAITING = Load(512, 4, length_s=0.5, event_s=0.05)
SHORT, LONG = Load(512, switch_s=0.005), Load(8192, is_scattered=True, switch_s=0.005)
CASES = {
    "sglang": [
        ("nixl", COUNTED, {"steps": 2, "bytes": 1000}),
        ("nixl", CALM, {"gil_ms": 2.7, "steps": None}),
        ("nixl", SLOW_STEPS, {"gil_ms": None, "steps": None}),
        ("nixl", GPU_WAITS, {"gil_ms": None, "steps": None}),
        ("nixl", BUSY, {"gil_ms": None}),
        ("nixl", WAITING, {"polls": None}),
        ("nixl", WAITING._replace(per_s=128, at_once=32), {"polls": None}),
        ("nixl", SHORT, {"hand_over_ms": None}),
        ("nixl", LONG, {"hand_over_ms": 1.2}),
        ("mooncake", CALM, {"gil_ms": None}),
        ("mooncake", BUSY, {"gil_ms": None}),
        ("mooncake", LONG._replace(switch_s=0), {"takes": 1}),
        ("mooncake", SHORT, {"hand_over_ms": None}),
        ("mooncake", LONG, {"hand_over_ms": 0.6}),
    ],
    "vllm": [
        ("nixl", COUNTED, {"steps": 3, "bytes": 1000}),
        ("nixl", CALM, {"gil_ms": 3, "steps": None}),
        ("nixl", SLOW_STEPS, {"gil_ms": None, "steps": None}),
        ("nixl", GPU_WAITS, {"gil_ms": None, "steps": None}),
        ("nixl", BUSY, {"gil_ms": None}),
        (
            "nixl",
            Load(8192, 20, step_s=0.025),
            {"hooks_ms": 2, "pickling_ms": 2, "input_ms": None, "gil_ms": None},
        ),
    ],
}
"""(library, load, the target of each figure)."""


def scheduler_cost(rounds: Rounds) -> Iterator[Row]:
    """A row for each figure of each case."""
    for engine, cases in CASES.items():
        if note := not_installed(engine):
            yield Row(TITLES[engine], None, "x the time", note=note)
            continue
        rounds.show_progress(f"{TITLES[engine]}, two or three minutes")
        results = in_engine(engine, ROOT / f".venv-{engine}", rounds.count)
        for (library, load, targets), taken in zip(cases, results, strict=True):
            for figure, most in targets.items():
                yield row(f"{TITLES[engine]}, {TITLES[library]}, {load}", figure, most, taken)
    for side, count in zip(("prefill", "decode"), tracked_objects(), strict=True):
        yield Row(
            f"GC-tracked objects of a finished request on {side}",
            max(0, round(count, 1)),
            "",
            most=2,
        )


class Sides(NamedTuple):
    """What one connector cost in one round: the figures of each side, by their keys in FIGURES."""

    prefill: dict[str, float]
    decode: dict[str, float]


def medians_by_side(figure: str, rounds: list[Sides]) -> dict[str, float]:
    """Return the figure's median over the rounds, for each side on which it is measured."""
    decode = median(sides.decode.get(figure, 0) for sides in rounds)
    if figure in OF_DECODE:
        return {"decode": decode}
    prefill = median(sides.prefill.get(figure, 0) for sides in rounds)
    return {"prefill": prefill, "decode": decode}


def row(case, figure, most, taken):
    """Return a figure's row. taken: the figures by round, connector (built-in first) and side."""
    what, unit = FIGURES[figure]
    theirs = medians_by_side(figure, [Sides(*built_in) for built_in, _ in taken])
    ours = medians_by_side(figure, [Sides(*kvpoll) for _, kvpoll in taken])
    if figure in OF_DECODE:
        note = number(ours["decode"]) + unit
    else:
        note = f"prefill {number(ours['prefill'])}, decode {number(ours['decode'])}{unit}"
    if any(theirs.values()):
        note += f"; built-in {' and '.join(map(number, theirs.values()))}{unit}"
    value = sum(ours.values())
    if figure not in ABSOLUTE:
        value /= sum(theirs.values())
        unit = "x as many" if figure == "takes" else "x the time"
    return Row(f"{case}: {what}", round(value, 2), unit, note=note, most=most)


def in_engine(engine, home, rounds):
    with tempfile.TemporaryDirectory() as folder:
        meter = Path(folder, "meter.so")
        subprocess.run(
            ["cc", "-O2", "-shared", "-fPIC", Path(__file__).parent / "gil/meter.c", "-o", meter],
            check=True,
        )
        variables = children.environment(home / "nixl")
        variables |= {"LD_PRELOAD": str(meter), "TMPDIR": folder}
        command = [*ALONE, *children.command(home / "bin/python", "scheduler_cost", engine, rounds)]
        ran = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout[-3000:] + ran.stderr[-3000:]
    return json.loads(ran.stdout.splitlines()[-1])


def measure(engine, rounds):
    """For each case, what ``row`` takes. A first stream connects each pair."""
    start = import_module(f"tools.bench.gil.on_{engine}").start
    for library in dict.fromkeys(case[0] for case in CASES[engine]):
        with ExitStack() as stack:
            pairs = [
                start(stack, Path(tempfile.gettempdir()), library, is_kvpoll)
                for is_kvpoll in (False, True)
            ]
            for play in pairs:
                play(CALM._replace(length_s=0.5))
            for _, load, targets in (case for case in CASES[engine] if case[0] == library):
                is_timed = targets.keys().isdisjoint(COUNTS)
                yield [[play(load) for play in pairs] for _ in range(rounds if is_timed else 1)]


if __name__ == "__main__":
    print(json.dumps([*measure(sys.argv[1], int(sys.argv[2]))]), flush=True)
    os._exit(0)
