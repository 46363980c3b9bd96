"""Drives a prefill and a decode process that make handshakes with each other."""

from __future__ import annotations

import itertools
import json
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from statistics import median
from typing import Final, NamedTuple

from tools.bench import children
from tools.bench.children import Child
from tools.bench.environments import SGLANG
from tools.bench.handshakes.kvpoll_side import Options
from tools.bench.handshakes.messages import Report, Run
from tools.bench.handshakes.thread_usage import Usage
from tools.bench.rounds import highest_percentile, percentile

ROOMS_PER_RUN: Final = 1_000_000
"""Each run gets new rooms, so that no request meets the tombstone of an earlier one."""


class Threads(NamedTuple):
    """The threads of one side that have one role."""

    side: str
    role: str


class Pair:
    """Two sides, and what they have measured since the last warm-up.

    command: runs a side. options: follow the side's name and the address on its command line.
    """

    def __init__(self, stack: ExitStack, command: Sequence[str], *options: str) -> None:
        self._first_rooms = itertools.count(1, ROOMS_PER_RUN)
        self._latencies_s: list[float] = []
        self._usage_by_run: list[dict[Threads, Usage]] = []
        self._sides: dict[str, Child] = {}
        address = ""
        for side in ("prefill", "decode"):
            arguments = [*command, side, address, *options]
            self._sides[side] = Child(stack, arguments, name=repr(" ".join(arguments[-3:])))
            address = self._sides[side].receive()

    def warm_up(self, window: int, requests: int) -> None:
        """Make a run that does not count, and forget all earlier ones."""
        self.handshakes_per_s(window, requests)
        self._latencies_s.clear()
        self._usage_by_run.clear()

    def handshakes_per_s(self, window: int, requests: int) -> float:
        """Make one run. It lasts until the slower side has finished."""
        run = Run(next(self._first_rooms), requests, window)
        for child in self._sides.values():
            child.send(run)
        reports = {side: Report.from_json(child.receive()) for side, child in self._sides.items()}

        self._latencies_s += reports["decode"].latencies_s
        per_request = {}
        for side, report in reports.items():
            for role, usage in report.usage.items():
                per_request[Threads(side, role)] = Usage(
                    usage.cpu_us / requests, usage.wake_ups / requests
                )
        self._usage_by_run.append(per_request)
        return requests / max(report.wall_s for report in reports.values())

    def describe_latency(self) -> str:
        """Return the median of decode's latencies in all runs, and a tail if there are enough."""
        percents = [50]
        if tail := highest_percentile(len(self._latencies_s)):
            percents.append(tail)
        return ", ".join(
            f"p{percent} {1e3 * percentile(self._latencies_s, percent):.2f} ms"
            for percent in percents
        )

    def median_usage(self) -> dict[Threads, Usage]:
        """Return what each kind of thread uses for one request, as the median over the runs."""
        medians = {}
        for threads in self._usage_by_run[0]:
            runs = [usage[threads] for usage in self._usage_by_run]
            medians[threads] = Usage(
                cpu_us=median(usage.cpu_us for usage in runs),
                wake_ups=median(usage.wake_ups for usage in runs),
            )
        return medians


def kvpoll_pair(stack: ExitStack, options: Options) -> Pair:
    command = children.command(sys.executable, "handshakes.kvpoll_side")
    return Pair(stack, command, json.dumps(options))


def sglang_pair(stack: ExitStack) -> Pair:
    return Pair(stack, children.command(SGLANG.python, "handshakes.sglang_side"))
