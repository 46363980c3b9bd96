"""Finds the prefill engines with which every request of this decode rank fails.

Such a rank is ready and live, since it may serve other engines, and its peer answers heartbeats. So
nothing else shows that the pair is broken (O2). This module only reports: no request is refused.
"""

from __future__ import annotations

from typing import ClassVar, Final, NamedTuple

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.trace import Marked
from kvpoll.spec.vocabulary import FAILING_PEER
from kvpoll.statemachine.decisions import names_failing_peers
from kvpoll.statemachine.decode.receipts import OTHER_PROMPT
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.rank import Rank

FAILURES: Final = 3
LASTS_S: Final = 10.0
"""An engine is named after this many failures in a row, if they are spread over this time.

A restart fails many requests, but all at once.
"""

KEPT_S: Final = 300.0
"""A streak ends after this long without a failure, because the engine may be gone for good."""

ENGINES_MAX: Final = 256
"""Most engines with a streak. Requests can name any number of them."""

COUNTED: Final = frozenset(
    {
        "allocation_failed", "decode_lost", "dp_conflict", "epoch_conflict", "illegal_fact",
        "internal_error", "memory_quarantined", "never_opened", "not_computed", "page_in_use",
        "prefill_lost", "too_many_rooms", "transfer_error", OTHER_PROMPT.partition(":")[0],
    }
)  # fmt: skip
COUNTED_PREFIXES: Final = ("room_", "route_", "topology_", "wrong_")
COUNTED_SUFFIXES: Final = ("_mismatch", "_timeout")
"""The causes that count. An engine may give any text for an abort, so the others are not listed."""


class Streak(NamedTuple):
    """Records the failures with one engine since the last success. cause: that of the latest."""

    failures: int
    first_s: float
    last_s: float
    cause: str

    @property
    def is_lasting(self) -> bool:
        """Return whether the engine is to be named."""
        return self.failures >= FAILURES and self.last_s - self.first_s >= LASTS_S


class FailingPeers:
    """Keeps the streaks of one decode rank, by engine. No decision of the protocol reads them."""

    FORGETTABLE: ClassVar = {"streaks"}

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.streaks: dict[str, Streak] = {}

    def failed(self, entry: Entry) -> None:
        """Count a request's failure, unless somebody has given the request up."""
        rank = self.rank
        cause = (rank.cause_of(entry.incarnation) or "").partition(":")[0]
        if not is_counted(cause) or not names_failing_peers(rank.host.profile):
            return
        now_s = rank.timers.clock_s()
        before = self.streaks.get(entry.engine)
        if before is None or now_s - before.last_s > KEPT_S:
            before = Streak(failures=0, first_s=now_s, last_s=now_s, cause=cause)
        streak = before._replace(failures=before.failures + 1, last_s=now_s, cause=cause)
        put_newest(self.streaks, entry.engine, streak, ENGINES_MAX)
        if streak.is_lasting:
            mark = FAILING_PEER + entry.engine
            rank.host.emit(Marked(t=rank.host.now, node=rank.node, mark=mark))

    def succeeded(self, entry: Entry) -> None:
        """End the streak of a request's engine."""
        self.streaks.pop(entry.engine, None)

    def named(self) -> dict[str, Streak]:
        """Return the engines with which every request fails now."""
        now_s = self.rank.timers.clock_s()
        return {
            engine: streak
            for engine, streak in self.streaks.items()
            if streak.is_lasting and now_s - streak.last_s <= KEPT_S
        }


def is_counted(cause: str) -> bool:
    """Return whether a failure with this cause counts against the pair of engines."""
    is_of_a_family = cause.startswith(COUNTED_PREFIXES) or cause.endswith(COUNTED_SUFFIXES)
    return is_of_a_family or cause in COUNTED
