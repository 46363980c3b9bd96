"""Compares an episode of an operator's day with kvpoll and with a built-in connector."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

import msgspec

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


class Episode(msgspec.Struct):
    """How one fleet has done in one episode.

    * outcomes: by request.
    * took: the seconds of each operation.
    * probes: how many health probes were sent. failed_probes: how many failed, by route.
    * ended: the servers that have exited by themselves.
    * error: with which an operation has failed, or "".
    """

    name: str
    connector: str
    outcomes: dict[str, str]
    took: dict[str, float]
    probes: int
    failed_probes: dict[str, int]
    ended: list[str]
    error: str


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
