"""The rows of ``long-prompts``."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from itertools import product
from typing import Final

from tools.bench import children
from tools.bench.environments import SGLANG
from tools.bench.long_prompts.case import LAYERS, Case, Cost
from tools.bench.rounds import Rounds
from tools.bench.rows import Row

CASES: Final = tuple(
    Case(tokens, page_tokens, decode_ranks)
    for tokens, page_tokens, decode_ranks in product((32 << 10, 128 << 10), (1, 16, 64), (1, 2))
)

MILLION_TOKENS: Final = Case(1 << 20, page_tokens=1, decode_ranks=2, head_dim=8)
"""Its heads are small, so that the pools fit into memory. The number of ranges is unchanged."""

STALL_MAX_MS: Final = 87.0
EXTRA_MAX_MIB: Final = 256
SPEED_UP_MIN: Final = 2

COMPARED_RANGES: Final = 400_000
"""SGLang needs minutes for millions of ranges. So both are compared on about this many."""


def long_prompts(rounds: Rounds) -> Iterator[Row]:
    """Measure each case once, whatever the number of rounds. That takes about ten minutes."""
    for case in CASES:
        rounds.show_progress(str(case))
        cost = cost_of("kvpoll", case)
        yield Row(f"{case}: longest stall", cost.stall_ms, " ms", most=STALL_MAX_MS)
        yield Row(f"{case}: extra memory", cost.extra_mib, " MiB", most=EXTRA_MAX_MIB)
        yield _speed_up_row(case, cost)

    rounds.show_progress(str(MILLION_TOKENS))
    cost = cost_of("kvpoll", MILLION_TOKENS)
    yield Row(
        f"{MILLION_TOKENS}: extra memory",
        cost.extra_mib,
        " MiB",
        note=f"head size {MILLION_TOKENS.head_dim}; stall {cost.stall_ms:.0f} ms",
        most=EXTRA_MAX_MIB,
    )


def _speed_up_row(case: Case, cost: Cost) -> Row:
    """Compare with SGLang. cost: kvpoll's, for all layers."""
    note = f"{LAYERS} layers take {cost.seconds:.2f} s"
    speed_up = None
    if SGLANG.python.exists():
        compared = _with_fewer_layers(case)
        ours = cost if compared == case else cost_of("kvpoll", compared)
        theirs = cost_of("sglang", compared)
        note += f"; {compared.layers} compared: {ours.seconds:.2f} s against {theirs.seconds:.2f} s"
        speed_up = theirs.seconds / ours.seconds
    title = f"{case}: beside SGLang's Mooncake classes"
    return Row(title, speed_up, "x the speed", least=SPEED_UP_MIN, note=note)


def _with_fewer_layers(case: Case) -> Case:
    """Return the case with as many layers as give about ``COMPARED_RANGES``."""
    # At equal TP sizes a range is a page. Otherwise it is one token's head for one decode rank.
    is_sliced = case.decode_ranks > 1
    ranges_per_plane = case.decode_ranks * case.tokens if is_sliced else case.page_count
    layers = COMPARED_RANGES // (2 * ranges_per_plane)
    return case._replace(layers=min(LAYERS, max(1, layers)))


def cost_of(subject: str, case: Case) -> Cost:
    """Run ``measure.py`` for "kvpoll" or "sglang"."""
    arguments = ("long_prompts.measure", subject, json.dumps(case))
    if subject == "sglang":
        command = [*children.PRIVATE_NETWORK, *children.command(SGLANG.python, *arguments)]
    else:
        command = children.command(sys.executable, *arguments)
    process = subprocess.run(command, capture_output=True, text=True, env=children.environment())
    assert process.returncode == 0, process.stderr[-2000:]
    return Cost(*children.result_in(process.stdout))
