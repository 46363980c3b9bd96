"""Counts what has become of the requests, groups their failures, and finds the outages.

An outage is judged for each pair of servers, and for each pair of their DP ranks.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvpoll.engines.watch.checks import causes
from kvpoll.engines.watch.checks.causes import Result
from kvpoll.engines.watch.checks.ranks import Moment, Rank, iso_time
from kvpoll.spec.messages import LogMessage, known_messages

LISTED_MAX: Final = 1000
"""A group lists so many requests, and only counts the rest."""

FAILURES: Final = 5
WINDOW: Final = 10
"""An outage begins when so many of a pair's last transfers have failed.

It ends with the first success, or with as many in a row if some have succeeded in between.
"""

RELAPSE_S: Final = 60.0
"""If a pair fails again this soon, it is the same outage."""

ONE_SIDED_S: Final = 10.0
"""Requests that no decode has recorded must have come over this long. Clients may leave at once."""

SERVED_MAX: Final = 1024
"""A prefill remembers so many seconds in which it has served. That outlasts any usual timeout."""


class Outcome(NamedTuple):
    """One concluded request. prefill, decode: a rank of each side, if it is known."""

    result: Result
    cause: str
    message: str
    id: str
    room: int
    prefill: Rank | None
    decode: Rank | None
    began: Moment
    ended: Moment


def server_json(rank: Rank | None) -> dict[str, str] | None:
    """Describe the server of a rank."""
    if rank is None:
        return None
    return {"node": rank.engine, "server": rank.header.server, "host": rank.header.host}


def explanation_json(cause: str) -> dict[str, str | None]:
    """Return what the log reader's catalogue says about a cause."""
    known = known_messages().get(cause)
    fields = ("means", "look_at", "remedy", "race")
    return {"cause": cause, **{name: getattr(known, name, "") or None for name in fields}}


@dataclass
class Group:
    """The requests of one pair of servers that have not moved KV for one cause."""

    first: Outcome
    latest: Outcome
    count: int = 0
    requests: list[Outcome] = field(default_factory=list)

    @property
    def explanation(self) -> LogMessage | None:
        """Its entry in the log reader's catalogue."""
        return known_messages().get(self.first.cause)

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        first = self.first
        return {
            "outcome": first.result,
            "count": self.count,
            **explanation_json(first.cause),
            "message": first.message or None,
            "prefill": server_json(first.prefill),
            "decode": server_json(first.decode),
            "from": iso_time(first.ended.wall_s),
            "until": iso_time(self.latest.ended.wall_s),
            "requests": [
                {"id": each.id, "room": each.room, **each.ended.as_json()} for each in self.requests
            ],
        }


@dataclass(eq=False)
class Outage:
    """A time in which the transfers of a live pair kept failing.

    opening_cause: the most frequent cause when it was recognized.
    recovered: when the pair served again.
    relapses: how often it has failed again soon after that.
    """

    first: Outcome
    latest: Outcome
    causes: Counter[str] = field(default_factory=Counter)
    opening_cause: str = ""
    recovered: Moment | None = None
    relapses: int = 0

    @property
    def cause(self) -> str:
        """The most frequent cause."""
        return self.causes.most_common(1)[0][0]

    @property
    def is_ongoing(self) -> bool:
        """Whether the pair has not served since, and both servers still record."""
        ranks = [rank for rank in (self.latest.prefill, self.latest.decode) if rank]
        return self.recovered is None and all(rank.is_recording for rank in ranks)

    def add(self, outcome: Outcome) -> None:
        """Count one more failure."""
        self.causes[outcome.cause] += 1
        self.latest = outcome

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        return {
            "count": self.causes.total(),
            **explanation_json(self.cause),
            "prefill": server_json(self.first.prefill),
            "decode": server_json(self.first.decode),
            "first_request": self.first.id,
            "from": iso_time(self.first.ended.wall_s),
            "until": iso_time(self.latest.ended.wall_s),
            "recovered": self.recovered and iso_time(self.recovered.wall_s),
            "ongoing": self.is_ongoing,
        }


class _Window:
    """The last transfers between two parties. None stands for a success."""

    def __init__(self) -> None:
        self.is_failing = False
        self._last: deque[Outcome | None] = deque(maxlen=WINDOW)
        self._needed = 1

    def fail(self, outcome: Outcome) -> list[Outcome]:
        """Add a failure. Return those that have now turned out to be part of an outage."""
        self._last.append(outcome)
        if self.is_failing:
            return [outcome]
        failures = [each for each in self._last if each]
        if len(failures) < FAILURES:
            return []
        self.is_failing = True
        self._needed = 1 if all(list(self._last)[-FAILURES:]) else FAILURES
        return failures

    def succeed(self) -> None:
        """Add a success."""
        self._last.append(None)
        if self.is_failing and not any(list(self._last)[-self._needed :]):
            self.is_failing = False
            self._last.clear()


class _Pair:
    """Judges one pair of servers."""

    def __init__(self, outages: list[Outage]) -> None:
        self._outages = outages
        self._outage: Outage | None = None
        self._whole = _Window()
        # One broken pair of DP ranks can be a small share of the whole.
        self._by_dp: defaultdict[tuple[int, int], _Window] = defaultdict(_Window)

    def add(self, outcome: Outcome, dp_ranks: tuple[int, int]) -> None:
        outage = self._outage
        if outcome.result == "moved":
            self._whole.succeed()
            if dp_ranks in self._by_dp:
                self._by_dp[dp_ranks].succeed()
            windows = (self._whole, *self._by_dp.values())
            if outage and not outage.recovered and not any(each.is_failing for each in windows):
                outage.recovered = outcome.ended
            return
        failures = self._whole.fail(outcome)
        if failures:
            self._by_dp.clear()
        else:
            failures = self._by_dp[dp_ranks].fail(outcome)
        if outage and not outage.recovered:
            outage.add(outcome)
        elif failures and outage and outage.recovered and outage.recovered.age_s < RELAPSE_S:
            outage.recovered = None
            outage.relapses += 1
            for failure in failures:
                outage.add(failure)
        elif failures:
            self._outage = _begin(failures, self._outages)


class _Prefill:
    """Judges the requests of one prefill that no decode has recorded.

    They end only at a timeout, after later ones have been served, so they count by arrival.
    """

    def __init__(self, outages: list[Outage]) -> None:
        self._outages = outages
        self._outage: Outage | None = None
        self._failures: list[Outcome] = []
        self._served: deque[Moment] = deque(maxlen=SERVED_MAX)
        self._decodes: set[Rank] = set()

    def add(self, outcome: Outcome) -> None:
        if outcome.decode:
            self._decodes.add(outcome.decode)
            if not self._served or self._served[-1].age_s > outcome.began.age_s + 1:
                self._served.append(outcome.began)
        elif self._has_live_decode(outcome):
            self._fail(outcome)
        if self._outage and not self._outage.recovered:
            self._outage.recovered = self._served_after(self._outage.latest)

    def _fail(self, outcome: Outcome) -> None:
        served = self._served_after(self._failures[-1]) if self._failures else None
        if served and served.age_s > outcome.began.age_s:
            self._failures = []
            self._outage = None
        if self._outage:
            self._failures = [outcome]
            self._outage.add(outcome)
            return
        self._failures.append(outcome)
        span_s = self._failures[0].began.age_s - outcome.began.age_s
        if len(self._failures) >= FAILURES and span_s >= ONE_SIDED_S:
            self._outage = _begin(self._failures, self._outages)

    def _served_after(self, failure: Outcome) -> Moment | None:
        age_s = failure.began.age_s
        later = itertools.takewhile(lambda served: served.age_s < age_s, reversed(self._served))
        return max(later, key=lambda served: served.age_s, default=None)

    def _has_live_decode(self, outcome: Outcome) -> bool:
        stopped_s = outcome.ended.age_s + causes.STOPPED_S
        return not self._decodes or any(rank.silent_s < stopped_s for rank in self._decodes)


def _begin(failures: list[Outcome], outages: list[Outage]) -> Outage:
    outage = Outage(failures[0], failures[0])
    for failure in failures:
        outage.add(failure)
    outage.opening_cause = outage.cause
    outages.append(outage)
    return outage


class Outcomes:
    """All concluded requests.

    counts: by the addresses of prefill and decode, the result and the cause.
    """

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str, Result, str]] = Counter()
        self.groups: dict[tuple[str, ...], Group] = {}
        self.outages: list[Outage] = []
        self._pairs: defaultdict[tuple[str, str], _Pair] = defaultdict(lambda: _Pair(self.outages))
        self._prefills: defaultdict[str, _Prefill] = defaultdict(lambda: _Prefill(self.outages))

    @property
    def totals(self) -> dict[Result, int]:
        """The number of requests, by result."""
        totals = dict.fromkeys(causes.RESULTS, 0)
        for (_, _, result, _), count in self.counts.items():
            totals[result] += count
        return totals

    def add(self, outcome: Outcome) -> None:
        """Count a request."""
        prefill, decode = outcome.prefill, outcome.decode
        servers = (prefill.header.server if prefill else "", decode.header.server if decode else "")
        self.counts[*servers, outcome.result, outcome.cause] += 1
        if outcome.result not in ("moved", "cached"):
            self._group(outcome)
        if not prefill or outcome.result in ("abandoned", "cached"):
            return
        if outcome.cause in causes.NO_OUTAGE:
            return
        if decode:
            self._pairs[prefill.engine, decode.engine].add(outcome, (prefill.dp, decode.dp))
        if outcome.result == "moved" or not decode:
            self._prefills[prefill.engine].add(outcome)

    def _group(self, outcome: Outcome) -> None:
        engines = (rank.engine if rank else "" for rank in (outcome.prefill, outcome.decode))
        key = (outcome.result, outcome.cause, *engines)
        group = self.groups.setdefault(key, Group(outcome, outcome))
        group.count += 1
        group.latest = outcome
        if len(group.requests) < LISTED_MAX:
            group.requests.append(outcome._replace(message=""))
