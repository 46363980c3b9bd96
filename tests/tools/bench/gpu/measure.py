"""Drives the two sides, in the environment that has torch and the libraries.

    PYTHONPATH=tests python -m tools.bench.gpu.measure cuda|hollow|host ROUNDS

It prints the rows. ``scheduler/meter.c`` must be preloaded.
"""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from statistics import median
from typing import Any, Final

from tools.bench import children
from tools.bench.gpu import cases
from tools.bench.gpu.cases import Cost, Shape, Way
from tools.bench.rounds import significant
from tools.bench.rows import Row, number

from kvpoll.runtime.transports.nixl.ipc_cache import MODULES

BEST: Final = Way("cuda_ipc", has_kernel=True)
"""The way for which the targets are set."""

WAYS: Final = (BEST, Way("cuda_ipc"), Way("nixl", has_kernel=True), Way("nixl"))

BARE_DESCRIPTORS_MAX: Final = 1 << 20
"""Beyond this many, bare NIXL takes too long to be measured."""

STEP: Final = (64, 8192)
"""The layers and the width of a busy decode's step: 8.6 GB of weights."""


class Pair:
    """The two processes. repeats: how many requests a figure is the median of."""

    def __init__(self, stack: ExitStack, memory: str, repeats: int) -> None:
        self.memory = memory
        self.repeats = repeats
        self._rooms = itertools.count(1)
        self._sides = {
            role: children.Child(stack, children.command(sys.executable, "gpu.side", role, memory))
            for role in ("decode", "prefill")
        }

    def call(self, role: str, *call: Any) -> Any:
        self._sides[role].send(call)
        return self._sides[role].receive()

    def both(self, *call: Any) -> list[Any]:
        """Return the results of decode and of prefill."""
        for side in self._sides.values():
            side.send(call)
        return [side.receive() for side in self._sides.values()]

    @contextmanager
    def opened(self, shape: Shape, way: Way) -> Iterator[None]:
        self.call("decode", "open", shape, way, self.call("prefill", "open", shape, way, None))
        yield
        for role in self._sides:
            self.call(role, "close")

    def request(self, tokens: int, is_scattered: bool = True) -> Cost:
        self.both("admit", next(self._rooms), tokens, is_scattered)
        self.both("get_ready")
        (ended_s, *of_decode), (began_s, *of_prefill) = self.both("transfer")
        return Cost(1e3 * (ended_s - began_s), *map(sum, zip(of_decode, of_prefill, strict=True)))

    def cost(self, tokens: int, is_scattered: bool = True) -> Cost:
        """Return the medians, without a first request that connects and checks the path."""
        _, *costs = (self.request(tokens, is_scattered) for _ in range(1 + self.repeats))
        if self.memory == "cuda":
            arrived, sent = self.both("checksums")
            assert arrived == sent, "wrong bytes"
        ms, cpu_ms, gil_ms, launches, descriptors = map(median, zip(*costs, strict=True))
        return Cost(ms, cpu_ms, gil_ms, round(launches), round(descriptors))

    def costs(self, shape: Shape, ways: Sequence[Way]) -> dict[Way, dict[int, Cost]]:
        """Return the cost of each length of prompt on each way."""
        found = {}
        for way in ways:
            with self.opened(shape, way):
                found[way] = {tokens: self.cost(tokens) for tokens in cases.TOKENS}
        return found


def bare_descriptors(shape: Shape, tokens: int) -> int:
    """Return the pieces of a scattered prompt: a page, or with unequal TP a token's heads."""
    planes = len(shape.layouts(is_prefill=True)[0].planes)
    pieces = tokens * 2 if shape.is_unequal else tokens // shape.page_tokens
    return planes * pieces


def counted(pair: Pair) -> Iterator[Row]:
    """Yield what each transport costs the host, with the kernel and without."""
    for shape in cases.SHAPES:
        costs = pair.costs(shape, WAYS)
        for tokens, transport in itertools.product(cases.TOKENS, ("cuda_ipc", "nixl")):
            kernel, strided = (costs[Way(transport, each)][tokens] for each in (True, False))
            note = (
                f"{kernel.launches:,} launches; "
                f"strided {number(strided.gil_ms)} ms, {strided.launches:,} launches"
            )
            if transport == "nixl":
                bare = bare_descriptors(shape, tokens)
                note += f"; {kernel.descriptors:,} descriptors, bare NIXL {bare:,}"
            title = f"{shape}, {tokens:,} tokens, {transport} with the kernel"
            yield Row(title, significant(kernel.gil_ms), " ms under the GIL", note=note)


def timed(pair: Pair) -> Iterator[Row]:
    """Yield the time of each way beside the baselines, and the targets."""
    has_nixl = any(map(find_spec, MODULES))
    ways = [way for way in (*WAYS, Way("tcp", True), Way("tcp")) if has_nixl or way[0] != "nixl"]
    best_ms = {}
    for shape in cases.SHAPES:
        costs = pair.costs(shape, ways)
        bare_ms = _bare_nixl_ms(pair, shape) if has_nixl and not shape.is_unequal else {}
        for tokens in cases.TOKENS:
            title = f"{shape}, {tokens:,} tokens"
            ms = best_ms[shape, tokens] = significant(costs[BEST][tokens].ms)
            others = {str(way): costs[way][tokens].ms for way in ways if way != BEST}
            others["one copy"] = pair.call("decode", "contiguous_ms", shape.nbytes(tokens))
            note = ", ".join(f"{name} {number(each)} ms" for name, each in others.items())
            yield Row(f"{title}, {BEST}", ms, " ms", note=note, most=1 if tokens == 128 else None)
            if tokens in bare_ms:
                ratio = significant(bare_ms[tokens] / ms)
                least = 2 if tokens >= 1000 else None
                note = f"{number(bare_ms[tokens])} ms"
                yield Row(f"{title}, beside bare NIXL", ratio, "x the speed", least, note)
    for (shape, tokens), ms in best_ms.items():
        if shape.page_tokens == 1:
            ratio = significant(best_ms[shape._replace(page_tokens=64), tokens] / ms)
            yield Row(f"{shape}, {tokens:,} tokens, beside page size 64", ratio, "x the speed", 0.8)
    for way in ways:
        yield from _beside_steps(pair, way)


def _bare_nixl_ms(pair: Pair, shape: Shape) -> dict[int, float]:
    with pair.opened(shape, Way("tcp")):
        pair.call("decode", "start_bare_nixl", pair.call("prefill", "start_bare_nixl", None))
        return {
            tokens: median(
                [pair.call("decode", "bare_nixl_ms", room, tokens) for room in range(4)][1:]
            )
            for tokens in cases.TOKENS
            if bare_descriptors(shape, tokens) <= BARE_DESCRIPTORS_MAX
        }


def _beside_steps(pair: Pair, way: Way) -> Iterator[Row]:
    """Yield how much longer a busy decode's step gets while KV arrives, and the KV's own time."""
    nbytes = cases.BUSY_SHAPE.nbytes(cases.BUSY_TOKENS)
    with pair.opened(cases.BUSY_SHAPE, way):
        pair.request(cases.BUSY_TOKENS)
        pair.call("decode", "start_steps", *STEP)
        for _warm_up_and_measure in range(2):
            time.sleep(0.5)
            alone_ms = pair.call("decode", "step_ms")
        began_s, times_ms = time.monotonic(), []
        while time.monotonic() < began_s + pair.repeats / 4:
            times_ms.append(pair.request(cases.BUSY_TOKENS).ms)
            due_s = began_s + len(times_ms) * nbytes / cases.BUSY_BYTES_PER_S
            time.sleep(max(0.0, due_s - time.monotonic()))
        rate = len(times_ms) * nbytes / (time.monotonic() - began_s)
        ratio = significant(pair.call("decode", "step_ms") / alone_ms)
        pair.call("decode", "stop_steps")
    note = (
        f"{number(alone_ms)} ms alone; KV arrives at {number(rate / 1e9)} GB/s, "
        f"{cases.BUSY_TOKENS:,} tokens in {number(median(times_ms))} ms"
    )
    most = 1.05 if way == BEST else None
    yield Row(f"decode's step while KV arrives, {way}", ratio, "x the time", note=note, most=most)


def on_host(pair: Pair) -> Iterator[Row]:
    """Yield what scattered pages of one token cost beside adjacent ones, on each transport."""
    for transport in cases.HOST_TRANSPORTS:
        with pair.opened(cases.HOST_SHAPE, Way(transport)):
            adjacent, scattered = (pair.cost(cases.HOST_TOKENS, each) for each in (False, True))
        yield Row(
            f"host memory, {cases.HOST_TOKENS:,} scattered pages of one token, {transport}",
            significant(scattered.cpu_ms / adjacent.cpu_ms),
            "x the CPU of adjacent ones",
            note=f"{number(scattered.cpu_ms)} ms",
            most=4,
        )


ROWS: Final[dict[str, Callable[[Pair], Iterator[Row]]]] = {
    "cuda": timed,
    "hollow": counted,
    "host": on_host,
}


def main(memory: str, rounds: str) -> None:
    repeats = int(rounds) * (1 if memory == "hollow" else 3)
    with ExitStack() as stack:
        rows = list(ROWS[memory](Pair(stack, memory, repeats)))
    children.print_json(rows)


if __name__ == "__main__":
    main(*sys.argv[1:])
