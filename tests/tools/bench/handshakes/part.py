"""The rows of ``handshakes``, ``watching`` and ``costs``."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Final

from tools.bench.environments import SGLANG
from tools.bench.handshakes.kvpoll_side import Options
from tools.bench.handshakes.pair import Pair, kvpoll_pair, sglang_pair
from tools.bench.rounds import Rounds, significant
from tools.bench.rows import Row

REQUESTS_BY_WINDOW: Final = {32: 3000, 1: 500}
"""The length of a run, by the number of requests that are open at once."""

BUSY_REQUESTS: Final = 5
"""A run with busy engines is short, because every step of a request waits for the GIL."""


def handshakes(rounds: Rounds) -> Iterator[Row]:
    """Yield kvpoll's rate beside SGLang's, with many requests at once and with one at a time."""
    with ExitStack() as stack:
        pairs = {"kvpoll": kvpoll_pair(stack, Options())}
        if SGLANG.python.exists():
            pairs["SGLang"] = sglang_pair(stack)
        for window in REQUESTS_BY_WINDOW:
            yield from _handshake_rows(rounds, pairs, window)


def _handshake_rows(rounds: Rounds, pairs: dict[str, Pair], window: int) -> Iterator[Row]:
    load = f"{window} at once" if window > 1 else "one at a time"
    by_title = {f"handshakes of {name}, {load}": pair for name, pair in pairs.items()}
    rates = _median_rates(rounds, by_title, window)
    for title, pair in by_title.items():
        yield Row(title, rates[title], "/s", note=pair.describe_latency())

    title = f"kvpoll beside SGLang, {load}"
    if "SGLang" in pairs:
        ours, theirs = rates.values()
        yield Row(title, ours / theirs, "x the speed")
    else:
        yield Row(title, None, "x the speed", note="`make engines` installs SGLang")


def watching(rounds: Rounds) -> Iterator[Row]:
    """Yield the rates with the invariants checked at run time, and with a trace file.

    The baseline is kvpoll with neither.
    """
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        pairs = {
            "plain": kvpoll_pair(stack, Options()),
            "monitored": kvpoll_pair(stack, Options(is_monitored=True)),
            "traced": kvpoll_pair(stack, Options(trace_folder=folder)),
        }
        rates = _median_rates(rounds, pairs, window=32)
        for name in ("monitored", "traced"):
            ratio = rates[name] / rates["plain"]
            yield Row(f"handshakes, {name}", ratio, "x the speed of plain ones")


def costs(rounds: Rounds) -> Iterator[Row]:
    """Yield what a single request of 1.4 MB costs both processes, and in which threads."""
    for transport in ("shm", "tcp"):
        options = Options(shape="1.4 MB", transport=transport)
        title = f"{options.shape} over {transport}"
        yield from _usage_rows(rounds, title, options)
        busy_ms = _busy_request_ms(rounds, options)
        yield Row(f"{title}, both engines computing in Python without a pause", busy_ms, " ms")


def _usage_rows(rounds: Rounds, title: str, options: Options) -> Iterator[Row]:
    with ExitStack() as stack:
        pair = kvpoll_pair(stack, options)
        _median_rates(rounds, {options.transport: pair}, window=1)  # The pair records the usage.
    usages = pair.median_usage()
    cpu_us = sum(usage.cpu_us for usage in usages.values())
    wake_ups = sum(usage.wake_ups for usage in usages.values())
    yield Row(f"{title}, processor time", significant(cpu_us), " us", note=pair.describe_latency())
    yield Row(f"{title}, wake-ups", significant(wake_ups), "")

    for threads in sorted(usages, key=lambda threads: usages[threads].cpu_us, reverse=True):
        usage = usages[threads]
        if usage.cpu_us >= cpu_us / 100:
            yield Row(
                f"of it {threads.side}, {threads.role}",
                significant(usage.cpu_us),
                " us",
                note=f"{usage.wake_ups:.1f} wake-ups",
            )


def _busy_request_ms(rounds: Rounds, options: Options) -> float:
    """Return the time of one request while both main threads hold the GIL as long as they can."""
    with ExitStack() as stack:
        pair = kvpoll_pair(stack, options._replace(is_busy=True))
        pair.warm_up(window=1, requests=1)

        def request_ms() -> float:
            return 1e3 / pair.handshakes_per_s(window=1, requests=BUSY_REQUESTS)

        return rounds.medians({options.transport: request_ms})[options.transport]


def _median_rates(rounds: Rounds, pairs: dict[str, Pair], window: int) -> dict[str, float]:
    """Warm up each pair, and return its median handshakes per second under the same name."""
    requests = REQUESTS_BY_WINDOW[window]
    for pair in pairs.values():
        pair.warm_up(window, requests)
    return rounds.medians(
        {name: partial(pair.handshakes_per_s, window, requests) for name, pair in pairs.items()}
    )
