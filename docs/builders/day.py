"""The records of an operator's day with kvpoll and with a built-in connector: their comparison, and
their page.

``python -m builders.day FOLDER`` makes ``day.md`` from ``day.json``, which ``make day``
writes.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

RIGHT, WRONG, ABORTED = "right", "wrong", "aborted"
"""Outcomes of a request. ABORTED: it was open while the operator aborted all requests. Any other is
an error's text.
"""

SLOWER_FACTOR, SLOWER_S = 1.5, 5.0
"""An operation is clearly slower if it takes more than the built-in connector's time by this
factor, plus these seconds. SGLang checks only every five seconds whether it has drained.
"""

TITLES: Final = {
    "vllm": "vLLM",
    "sglang": "SGLang",
    "nixl": "NixlConnector",
    "mooncake": "Mooncake",
}


class Episode(msgspec.Struct):
    """What one fleet made of one episode.

    outcomes: by request. took: seconds, by operation. failed_probes: by route. ended: the servers
    that have exited without being told to. error: with which an operation has failed, or "".
    """

    name: str
    connector: str
    outcomes: dict[str, str]
    took: dict[str, float]
    probes: int
    failed_probes: dict[str, int]
    ended: list[str]
    error: str


Days = dict[str, list[tuple[Episode, Episode]]]
"""By engine, each episode with kvpoll and with the built-in connector."""


def regressions(ours: Episode, theirs: Episode, slower_s: float = SLOWER_S) -> Iterator[str]:
    """In what kvpoll has done worse than the built-in connector, and what keeps the two from being
    compared.
    """
    if RIGHT not in theirs.outcomes.values() or not ours.probes:
        yield (
            "nothing to compare: the built-in connector has answered no request, "
            "or no server was probed"
        )
    for request, outcome in ours.outcomes.items():
        # Only kvpoll gets the steady requests of the time by which its episode is longer.
        is_due = theirs.outcomes.get(request, RIGHT) == RIGHT
        if outcome == WRONG or (is_due and outcome not in (RIGHT, ABORTED)):
            yield f"request {request!r}: {outcome}"
    for operation, seconds in ours.took.items():
        if seconds > theirs.took.get(operation, seconds) * SLOWER_FACTOR + slower_s:
            yield f"{operation}: {seconds:g} s instead of {theirs.took[operation]:g}"
    # a probe may hit only one fleet's short pause
    has_pause = "pause" in ours.name or ours.name == "RL cycle"
    for route in ours.failed_probes.keys() - theirs.failed_probes.keys():
        if route != "/ready" or not has_pause:  # a paused server may well be not ready
            yield f"{route} has failed {ours.failed_probes[route]} times"
    yield from (f"{server} has exited" for server in ours.ended)
    if ours.error:
        yield ours.error


def cell(episode: Episode) -> str:
    """An episode in a few words."""
    kinds = Counter(
        each if each in (RIGHT, WRONG, ABORTED) else "errors" for each in episode.outcomes.values()
    )
    parts = [
        ", ".join(f"{count} {kind}" for kind, count in kinds.most_common()),
        ", ".join(f"{operation} {seconds:g} s" for operation, seconds in episode.took.items()),
        ", ".join(
            f"`{route}` failed {count} times"
            for route, count in sorted(episode.failed_probes.items())
        ),
        ", ".join(f"{server} exited" for server in episode.ended),
        episode.error and f"`{episode.error[:120]}`",
    ]
    return "; ".join(filter(None, parts))


def read(path: Path) -> Days:
    """The records in a file; none if it does not exist."""
    return msgspec.json.decode(path.read_bytes(), type=Days) if path.exists() else {}


def store(path: Path, engine: str, played: tuple[Episode, Episode]) -> None:
    """Add an episode to a file, in place of an earlier run of it. Each has a line of its own."""
    days = read(path)
    days[engine] = [*{each[0].name: each for each in (*days.get(engine, ()), played)}.values()]
    lines = {
        name: ",\n".join(msgspec.json.encode(each).decode() for each in day)
        for name, day in days.items()
    }
    text = ",\n".join(
        f'"{name}": [\n{episodes}\n]' for name, episodes in sorted(lines.items(), reverse=True)
    )
    path.write_text(f"{{{text}}}\n", encoding="utf-8")


def page(days: Mapping[str, Sequence[tuple[Episode, Episode]]]) -> str:
    """The page in Markdown."""
    lines = [INTRODUCTION]
    for engine, day in days.items():
        lines += [
            f"## {TITLES[engine]}",
            "",
            f"| episode | kvpoll | {TITLES[day[0][1].connector]} | kvpoll is worse |",
        ]
        lines.append("|---|---|---|---|")
        for ours, theirs in day:
            row = ours.name, cell(ours), cell(theirs), "; ".join(regressions(ours, theirs)) or "no"
            lines.append("| " + " | ".join(each.replace("|", "\\|") for each in row) + " |")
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
    Path(sys.argv[1], "day.md").write_text(
        page(read(Path(sys.argv[1], "day.json"))), encoding="utf-8"
    )
