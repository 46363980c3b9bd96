"""Counts what has become of the requests, groups their failures, and finds the outages.

An outage is judged for each pair of servers, and for each pair of their DP ranks. Either their
requests keep failing, or they have stalled, which ``stalls`` decides.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvpoll.engines.watch.checks import causes, stalls
from kvpoll.engines.watch.checks.causes import Result
from kvpoll.engines.watch.checks.ranks import Moment, Rank, iso_time
from kvpoll.engines.watch.checks.stalls import Stall, Starved
from kvpoll.engines.watch.checks.work import STOPPED_S
from kvpoll.spec.invariants.monitor import Recent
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

NEEDED_S: Final = 30.0
"""The outage of a silent server goes on for this long after a request last waited for it."""


class Timing(NamedTuple):
    """How a request has got its KV. A size is 0 if it is not recorded.

    queue_s: the rest of its wait, in the queues of both servers and in prefill's forward pass.
    unseen_s: by how much ``transfer_s`` may be too long.
    """

    transfer_s: float
    queue_s: float
    tokens: int
    size_bytes: int
    unseen_s: float


class Outcome(NamedTuple):
    """One request, at its end or during a wait.

    prefill, decode: a rank of each side, if it is known. number: no other request has it.
    """

    result: Result
    cause: str
    message: str
    id: str
    room: int
    prefill: Rank | None
    decode: Rank | None
    began: Moment
    ended: Moment
    number: int
    timing: Timing | None = None

    @property
    def dp_ranks(self) -> tuple[int, int]:
        """The DP ranks of its two sides."""
        return self.prefill.dp if self.prefill else 0, self.decode.dp if self.decode else 0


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
    def is_harmless(self) -> bool:
        """Whether their clients have left of their own accord, or decode is set up this way."""
        if self.first.result == "abandoned":
            return self.first.cause in (causes.ABORTED, causes.PIPELINE_ABORT)
        return self.first.cause in causes.INTENDED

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
    """A time in which the requests of a live pair kept getting no KV.

    opening_cause: the most frequent cause when it was recognized.
    recovered: when the pair served again.
    relapses: how often it has failed again soon after that.
    counted: the cause of each of its latest requests, by number.
    """

    first: Outcome
    latest: Outcome
    causes: Counter[str] = field(default_factory=Counter)
    opening_cause: str = ""
    recovered: Moment | None = None
    relapses: int = 0
    counted: Recent[int, str] = field(default_factory=Recent)

    @property
    def cause(self) -> str:
        """The most frequent cause."""
        return self.ranked_causes[0]

    @property
    def ranked_causes(self) -> list[str]:
        """The causes, the most frequent first. Any stall fills decode's queue, so that is last."""
        ranked = [cause for cause, count in self.causes.most_common() if count]
        return sorted(ranked, key=lambda cause: cause == stalls.DECODE_IDLE)

    @property
    def is_ongoing(self) -> bool:
        """Whether the pair has not served since, and both servers record or are waited for."""
        ranks = [rank for rank in (self.latest.prefill, self.latest.decode) if rank]
        if self.latest.cause in causes.STOPPED and self.latest.ended.age_s < NEEDED_S:
            return self.recovered is None
        return self.recovered is None and all(rank.is_recording for rank in ranks)

    def add(self, outcome: Outcome) -> None:
        """Count a request. If it has been counted during its wait, this is its cause now."""
        if earlier := self.counted.get(outcome.number):
            self.causes[earlier] -= 1
        self.counted.remember(outcome.number, outcome.cause)
        self.causes[outcome.cause] += 1
        if not self.recovered:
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


class Window:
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
    """Judges one pair of servers, or the waits on a prefill for which no decode is known."""

    def __init__(self, outages: list[Outage]) -> None:
        self.outage: Outage | None = None
        self._outages = outages
        self._whole = Window()
        self._stall = Stall()
        # One broken pair of DP ranks can be a small share of the whole.
        self._by_dp: defaultdict[tuple[int, int], Window] = defaultdict(Window)
        self._stall_by_dp: defaultdict[tuple[int, int], Stall] = defaultdict(Stall)
        self._waiting: Recent[int, Outcome] = Recent()

    def serve(self, outcome: Outcome, dp_ranks: tuple[int, int]) -> None:
        self._whole.succeed()
        if dp_ranks in self._by_dp:
            self._by_dp[dp_ranks].succeed()
        if self._stall.is_failing:
            # Not every pair of DP ranks need be used again.
            self._stall_by_dp.clear()
        self._stall.arrive(outcome.ended)
        self._stall_by_dp[dp_ranks].arrive(outcome.ended)
        if self.outage and not self.outage.recovered:
            judges: list[Window | Stall] = [self._whole, *self._by_dp.values()]
            judges += self._stall_by_dp.values()
            if not any(each.is_failing for each in judges):
                self.outage.recovered = outcome.ended

    def fail(self, outcome: Outcome) -> None:
        failures = self._whole.fail(outcome)
        if failures:
            self._by_dp.clear()
        else:
            failures = self._by_dp[outcome.dp_ranks].fail(outcome)
        self._join([outcome] if self.outage and not self.outage.recovered else failures)

    def wait(self, outcome: Outcome, starved: Starved) -> None:
        self._waiting.remember(outcome.number, outcome)
        numbers = self._stall.add(outcome.number, starved)
        if not numbers:
            numbers = self._stall_by_dp[outcome.dp_ranks].add(outcome.number, starved)
        waits = [self._waiting[number] for number in numbers if number in self._waiting]
        if waits and self._join(waits):
            assert self.outage is not None
            first = min(waits, key=lambda wait: wait.began.on(starved.began.rank))
            self.outage.first = first._replace(ended=first.began)
            self.outage.latest = outcome

    def _join(self, outcomes: list[Outcome]) -> bool:
        """Count these requests in an outage, and return whether it is a new one."""
        outage = self.outage
        if not outcomes:
            return False
        if outage and outage.recovered and outage.recovered.until(outcomes[-1].ended) < RELAPSE_S:
            outage.recovered = None
            outage.relapses += 1
        if outage is None or outage.recovered:
            if outage:
                outage.counted.clear()
            self.outage = _begin(outcomes, self._outages)
            return True
        for outcome in outcomes:
            outage.add(outcome)
        return False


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
        stopped_s = outcome.ended.age_s + STOPPED_S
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
        pair = self._pair_of(outcome)
        if outcome.result == "moved":
            pair.serve(outcome, outcome.dp_ranks)
            self._pairs[prefill.engine, ""].serve(outcome, (prefill.dp, 0))
            self._prefills[prefill.engine].add(outcome)
        elif pair.outage and outcome.number in pair.outage.counted:
            # A timeout says less than the wait before it has shown.
            if outcome.cause not in (*causes.TIMEOUTS, causes.LEASE_EXPIRED, causes.UNKNOWN):
                pair.outage.add(outcome)
        elif decode:
            pair.fail(outcome)
        else:
            self._prefills[prefill.engine].add(outcome)

    def wait(self, outcome: Outcome, starved: Starved) -> None:
        """Add a request that waits in vain."""
        self._pair_of(outcome).wait(outcome, starved)

    def _pair_of(self, outcome: Outcome) -> _Pair:
        prefill, decode = (
            rank.engine if rank else "" for rank in (outcome.prefill, outcome.decode)
        )
        return self._pairs[prefill, decode]

    def _group(self, outcome: Outcome) -> None:
        engines = (rank.engine if rank else "" for rank in (outcome.prefill, outcome.decode))
        key = (outcome.result, outcome.cause, *engines)
        group = self.groups.setdefault(key, Group(outcome, outcome))
        group.count += 1
        group.latest = outcome
        if len(group.requests) < LISTED_MAX:
            group.requests.append(outcome._replace(message=""))
