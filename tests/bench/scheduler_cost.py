"""What a request costs the engines' schedulers through kvpoll's adapter, beside the built-in one for the same library.

The KV is that of one TP8 rank of Llama-70B. In an engine's environment, as a script: ``scheduler_cost.py ENGINE ROUNDS``.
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

from measured import Rounds, Row, number

ROOT = Path(__file__).resolve().parents[2]
ALONE = ("unshare", "-rnpf", "--kill-child", "--mount-proc", "sh", "-ec", 'ip link set lo up; exec "$@"', "-")
TITLES = {"sglang": "SGLang", "vllm": "vLLM", "nixl": "NIXL", "mooncake": "Mooncake"}
FIGURES = {"gil_ms": ("GIL time", " ms"), "takes": ("GIL acquisitions", ""), "hand_over_ms": ("hand-over", " ms")}


class Load(NamedTuple):
    """Batches of requests. switch_s: Python's switch interval; 0 leaves the connector's own."""

    tokens: int
    is_scattered: bool = False
    at_once: int = 1
    switch_s: float = 0.0
    batches: int = 12

    def __str__(self):
        words = [f"{self.tokens:,} {'scattered ' * self.is_scattered}tokens"]
        words += [f"{self.at_once} at once"] * (self.at_once > 1)
        return ", ".join(words + [f"{self.switch_s * 1e3:g} ms switch interval"] * bool(self.switch_s))


SHORT, MANY, LONG = Load(512), Load(512, at_once=32, batches=3), Load(8192, is_scattered=True)
CASES = {
    "sglang": [
        ("nixl", SHORT, "gil_ms", 2),
        ("nixl", MANY, "gil_ms", None),
        ("nixl", SHORT._replace(switch_s=0.005), "hand_over_ms", None),
        ("nixl", LONG._replace(switch_s=0.005), "hand_over_ms", 1.2),
        ("mooncake", SHORT, "gil_ms", None),
        ("mooncake", MANY, "gil_ms", None),
        ("mooncake", LONG, "takes", 1),
        ("mooncake", SHORT._replace(switch_s=0.005), "hand_over_ms", None),
        ("mooncake", LONG._replace(switch_s=0.005), "hand_over_ms", 0.6),
    ],
    "vllm": [("nixl", SHORT, "gil_ms", None), ("nixl", MANY, "gil_ms", None)],
}
"""(library, load, figure, target as a multiple of the built-in's)."""


def scheduler_cost(rounds: Rounds) -> Iterator[Row]:
    """A row for each case."""
    for engine, cases in CASES.items():
        home = ROOT / f".venv-{engine}"
        if not (stamp := home / ("nixl/.unpacked" if engine == "vllm" else ".installed")).exists():
            yield Row(TITLES[engine], None, "x", note=f"make {stamp.relative_to(ROOT)}")
            continue
        rounds.tell(f"{TITLES[engine]}, a minute or two")
        for (library, load, figure, most), (theirs, ours) in zip(
            cases, in_engine(engine, home, rounds.count), strict=True
        ):
            what, unit = FIGURES[figure]
            note = f"{number(ours)}{unit}; built-in {number(theirs)}{unit}"
            yield Row(
                f"{TITLES[engine]}, {TITLES[library]}, {load}: {what}",
                round(ours / theirs, 2),
                "x",
                note=note,
                most=most,
            )


def in_engine(engine, home, rounds):
    with tempfile.TemporaryDirectory() as folder:
        meter = Path(folder, "meter.so")
        subprocess.run(
            ["cc", "-O2", "-shared", "-fPIC", Path(__file__).parent / "gil/meter.c", "-o", meter], check=True
        )
        paths = os.pathsep.join(map(str, (ROOT / "src", ROOT / "tests", ROOT / "tests/engines", home / "nixl")))
        variables = os.environ | {"PYTHONPATH": paths, "LD_PRELOAD": str(meter), "TMPDIR": folder}
        command = [*ALONE, home / "bin/python", __file__, engine, str(rounds)]
        ran = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout[-3000:] + ran.stderr[-3000:]
    return json.loads(ran.stdout.splitlines()[-1])


def measure(engine, rounds):
    """For each case, the built-in's figure and kvpoll's. The first round, which connects, does not count."""
    start = import_module(f"gil.on_{engine}").start
    for library in dict.fromkeys(case[0] for case in CASES[engine]):
        with ExitStack() as stack:
            pairs = [start(stack, Path(tempfile.gettempdir()), library, is_kvpoll) for is_kvpoll in (False, True)]
            for _, load, figure, _ in (case for case in CASES[engine] if case[0] == library):
                taken = [[play(load)[figure] for play in pairs] for _ in range(1 + rounds)]
                yield [median(each) for each in zip(*taken[1:], strict=True)]


if __name__ == "__main__":
    print(json.dumps([*measure(sys.argv[1], int(sys.argv[2]))]), flush=True)
    os._exit(0)
