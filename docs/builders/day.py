"""Compares an operator's day with kvpoll and with a built-in connector, and writes its page.

    python -m builders.day FOLDER

makes ``day.md`` from ``day.json``, which ``make day`` records.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from builders.markdown import compact_table, escaped_row

# The outcomes of a request. Any other outcome is the text of an error.
RIGHT: Final = "right"
WRONG: Final = "wrong"
ABORTED: Final = "aborted"
"""The request was open while the operator aborted all requests."""

SLOWER_FACTOR: Final = 1.5
SLOWER_S: Final = 5.0
"""An operation is slower if it takes the built-in's time by this factor, plus these seconds.

The seconds are there because SGLang checks only every five seconds whether it has drained.
"""

ERROR_CHARS_MAX: Final = 120

TITLES: Final = {
    "vllm": "vLLM",
    "sglang": "SGLang",
    "nixl": "NixlConnector",
    "mooncake": "Mooncake",
}


class Episode(msgspec.Struct):
    """How one fleet has done in one episode.

    * outcomes: by request.
    * took: the seconds of each operation.
    * probes: how many health probes were sent. failed_probes: how many failed, by route.
    * ended: the servers that have exited by themselves.
    * error: with which an operation has failed, or "".
    * kvpoll: the release that has played it. The records of 0.6.0 name none.
    """

    name: str
    connector: str
    outcomes: dict[str, str]
    took: dict[str, float]
    probes: int
    failed_probes: dict[str, int]
    ended: list[str]
    error: str
    kvpoll: str = "0.6.0"


Days = dict[str, list[tuple[Episode, Episode]]]
"""By engine, each episode with kvpoll and with the built-in connector."""


def regressions(ours: Episode, theirs: Episode, slower_s: float = SLOWER_S) -> Iterator[str]:
    """Yield each way in which kvpoll has done worse, or in which the two cannot be compared."""
    if RIGHT not in theirs.outcomes.values() or not ours.probes:
        yield (
            "nothing to compare: the built-in connector has answered no request, "
            "or no server was probed"
        )
    for request, outcome in ours.outcomes.items():
        # If kvpoll's episode lasts longer, it gets steady requests that the built-in does not.
        should_succeed = theirs.outcomes.get(request, RIGHT) == RIGHT
        if outcome == WRONG or (should_succeed and outcome not in (RIGHT, ABORTED)):
            yield f"request {request!r}: {outcome}"
    for operation, our_s in ours.took.items():
        their_s = theirs.took.get(operation, our_s)
        if our_s > their_s * SLOWER_FACTOR + slower_s:
            yield f"{operation}: {our_s:g} s instead of {their_s:g}"
    has_pause = "pause" in ours.name or ours.name == "RL cycle"
    for route in ours.failed_probes.keys() - theirs.failed_probes.keys():
        # A paused server may well be not ready, and a probe may hit only one fleet's short pause.
        if not (route == "/ready" and has_pause):
            yield f"{route} has failed {ours.failed_probes[route]} times"
    for server in ours.ended:
        yield f"{server} has exited"
    if ours.error:
        yield ours.error


def cell(episode: Episode) -> str:
    """Return an episode in a few words."""
    kinds = Counter(
        outcome if outcome in (RIGHT, WRONG, ABORTED) else "errors"
        for outcome in episode.outcomes.values()
    )
    failed_probes = sorted(episode.failed_probes.items())
    parts = [
        [f"{count} {kind}" for kind, count in kinds.most_common()],
        [f"{operation} {seconds:g} s" for operation, seconds in episode.took.items()],
        [f"`{route}` failed {count} times" for route, count in failed_probes],
        [f"{server} exited" for server in episode.ended],
    ]
    if episode.error:
        parts.append([f"`{episode.error[:ERROR_CHARS_MAX]}`"])
    return "; ".join(", ".join(part) for part in parts if part)


def read(path: Path) -> Days:
    """Return the records in a file, or none if it does not exist."""
    return msgspec.json.decode(path.read_bytes(), type=Days) if path.exists() else {}


def store(path: Path, engine: str, played: tuple[Episode, Episode]) -> None:
    """Add an episode to a file, in place of an earlier run of it."""
    days = read(path)
    by_name = {ours.name: (ours, theirs) for ours, theirs in (*days.get(engine, ()), played)}
    days[engine] = list(by_name.values())
    # Each episode has a line of its own, so that a diff shows which ones have changed.
    sections = []
    for name in sorted(days, reverse=True):
        lines = ",\n".join(msgspec.json.encode(pair).decode() for pair in days[name])
        sections.append(f'"{name}": [\n{lines}\n]')
    path.write_text("{" + ",\n".join(sections) + "}\n", encoding="utf-8")


def page(days: Mapping[str, Sequence[tuple[Episode, Episode]]]) -> str:
    """Return the page as Markdown."""
    lines = [INTRODUCTION]
    for engine, day in days.items():
        _, built_in = day[0]
        headings = ["episode", "kvpoll", TITLES[built_in.connector], "kvpoll is worse"]
        releases = " or ".join(sorted({ours.kvpoll for ours, _ in day}))
        lines += [f"## {TITLES[engine]}", "", f"Measured with kvpoll {releases}.", ""]
        lines += compact_table(headings, rows=())
        for ours, theirs in day:
            worse = "; ".join(regressions(ours, theirs)) or "no"
            lines.append(escaped_row([ours.name, cell(ours), cell(theirs), worse]))
        lines.append("")
    return "\n".join(lines)


INTRODUCTION: Final = f"""\
# An operator's day

Generated by `make day`; do not edit.

Two fleets of each engine ran [the same episodes](../../tests/tools/day/episodes.py) at the same
time, on two CPU cores, with a tiny model and default timers: one with kvpoll over `tcp`, and one
with the built-in connector. Each was behind the engine's own router, got a request every second
beside those of the episode, and had `/health` and `/ready` probed throughout. vLLM's prefill had
two DP ranks under vLLM's supervisor, and its decode the failure policy `fail`. NixlConnector ran
without its compatibility check, and with a progress thread that sleeps instead of spinning.

Answers are checked against the model in float64. `aborted` requests were open while the operator
aborted all requests. kvpoll is worse if it gives a wrong answer, fails a request that the built-in
connector answers correctly, loses a server, fails a probe that the built-in connector passes, or
takes more than {SLOWER_FACTOR:g} times as long plus {SLOWER_S:g} s for an operation. Only `/ready`
may fail during a pause. Each row is one run, and a row can be played again by itself. The fleets
share the cores with each other and with any other work, so compare the times only within a row.
"""

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    (folder / "day.md").write_text(page(read(folder / "day.json")), encoding="utf-8")
