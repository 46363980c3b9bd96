"""The rows of ``engines`` and ``busy-prefill``, from ``servers/speed.py`` and ``busy_prefill.py``.

A *hand-over* is the time from the end of prefill's computation to decode's first token.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import Final, NamedTuple

from tools.bench.end_to_end.scripts import run_script
from tools.bench.environments import SGLANG, VLLM, Engine, not_installed
from tools.bench.rounds import Rounds
from tools.bench.rows import Row
from tools.bench.servers.records import LOAD_AT_ONCE, LOAD_REQUESTS, Timing

BASELINES: Final = {VLLM: "NixlConnector", SGLANG: "Mooncake over TCP"}


class Latency(NamedTuple):
    """The row of a timing. most: its target, as a multiple of the built-in connector's time."""

    timing: Timing
    title: str
    most: float | None = None


HAND_OVER: Final = "from prefill's last chunk to decode's first token"
LATENCIES: Final = (
    Latency(Timing.SHORT_HAND_OVER, f"{HAND_OVER}, 330 tokens", most=1.0),
    Latency(Timing.LONG_HAND_OVER, f"{HAND_OVER}, 8,000 tokens", most=1.0),
    Latency(Timing.BUSY_HAND_OVER, "the same for 8 prompts of 2,000 tokens at once"),
    Latency(Timing.SLOWEST_BUSY_HAND_OVER, "the slowest of those 8"),
    Latency(Timing.SHORT_FIRST_TOKEN, "first token of 330 tokens"),
    Latency(Timing.LONG_FIRST_TOKEN, "first token of 8,000 tokens"),
)

LOAD_RATIO_MAX: Final = 1.03
"""The target for the time of many requests. Two identical pairs of servers differ a little too."""


def engines(rounds: Rounds) -> Iterator[Row]:
    """Yield each timing beside the built-in connector's, with the same model and prompts."""
    for engine in BASELINES:
        yield from _engine_rows(engine, rounds)


def _engine_rows(engine: Engine, rounds: Rounds) -> Iterator[Row]:
    baseline = BASELINES[engine]
    if note := not_installed(engine.target):
        yield Row(f"{engine.title} with kvpoll beside {baseline}", None, "x the time", note=note)
        return
    rounds.show_progress(f"two {engine.title} servers, and two others, some minutes")
    ours, theirs = run_script(engine, "speed", engine.name, rounds.count)
    for latency in LATENCIES:
        our_s = median(ours[latency.timing])
        their_s = median(theirs[latency.timing])
        title = f"{engine.title}: {latency.title}, beside {baseline}"
        note = _against(our_s, their_s)
        yield Row(title, our_s / their_s, "x the time", note=note, most=latency.most)

    our_s = median(ours[Timing.LOAD])
    their_s = median(theirs[Timing.LOAD])
    title = f"{engine.title}: {LOAD_REQUESTS} requests, {LOAD_AT_ONCE} at once, beside {baseline}"
    note = f"{LOAD_REQUESTS / our_s:.1f} against {LOAD_REQUESTS / their_s:.1f} requests a second"
    yield Row(title, our_s / their_s, "x the time", note=note, most=LOAD_RATIO_MAX)


def busy_prefill(rounds: Rounds) -> Iterator[Row]:
    """Yield the hand-over with asynchronous scheduling, which is vLLM's default on a GPU."""
    title = "vLLM: hand-over from a busy prefill, beside NixlConnector"
    if note := not_installed(VLLM.target):
        yield Row(title, None, "x the time", note=note)
        return
    rounds.show_progress("two vLLM servers, and then two others, two minutes")
    ours, theirs = run_script(VLLM, "busy_prefill", rounds.count)
    our_s = median(ours)
    their_s = median(theirs)
    slowest = f"{max(ours) * 1000:,.0f} and {max(theirs) * 1000:,.0f} ms"
    note = f"{_against(our_s, their_s)}; the slowest of {len(ours)}: {slowest}"
    yield Row(title, our_s / their_s, "x the time", note=note, most=1.0)


def _against(our_s: float, their_s: float) -> str:
    return f"{our_s * 1000:,.1f} ms against {their_s * 1000:,.1f} ms"
