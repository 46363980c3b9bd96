"""The result of running the same seeds under two profiles: only what differs between them."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from kvpoll.sim.campaigns.behaviour import SERVED, ViolationKey
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.campaigns.seed_store import CRASHED, Record
from kvpoll.sim.outcomes.findings import save_scenario
from kvpoll.sim.outcomes.offered import not_offered
from kvpoll.sim.outcomes.run_checks import conclude_seeds
from kvpoll.spec.conclusion import Conclusion

WAIT_FACTOR: Final = 1.25
WAIT_S: Final = 0.05
"""A wait has changed if it differs by both of these. Less may be the order of the random draws."""

TIMES_FACTOR: Final = 2
"""A violation has changed if it is in more or fewer seeds, or so much more or less frequent."""


class Count(NamedTuple):
    """How often one profile shows a violation."""

    seeds: int
    times: int


@dataclass(frozen=True)
class Difference:
    """A kind of violation that the two profiles do not show equally often.

    * invariant, evidence, side: its ``ViolationKey``.
    * before, after: under the baseline, and with the change.
    * seed, t, node, text: its first occurrence, under the baseline only if it is gone.
    * repeat: the command of that run.
    """

    invariant: str
    evidence: str
    side: str
    before: Count
    after: Count
    seed: int
    t: float
    node: str
    text: str
    repeat: str

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        return vars(self) | {"before": self.before._asdict(), "after": self.after._asdict()}


class Waits(NamedTuple):
    """The requests with one result under one profile, in all seeds. Times are 0 for none."""

    requests: int
    mean_s: float
    longest_s: float


class ResultChange(NamedTuple):
    """result: "served", "unanswered", or a first cause of failure."""

    result: str
    before: Waits
    after: Waits

    @property
    def is_changed(self) -> bool:
        """Whether the number of requests differs, or their wait by more than chance would."""
        before, after = self.before, self.after
        pairs = ((before.mean_s, after.mean_s), (before.longest_s, after.longest_s))
        return before.requests != after.requests or any(
            max(pair) > max(min(pair) * WAIT_FACTOR, min(pair) + WAIT_S) for pair in pairs
        )

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        sides = {"before": self.before._asdict(), "after": self.after._asdict()}
        return {"result": self.result, "changed": self.is_changed, **sides}


@dataclass(frozen=True, repr=False)
class Comparison:
    """The result of ``kvpoll.sim.compare``. It is true only if it ``holds``.

    * seeds: those that it was given.
    * records: of each seed that has run, as ``kvpoll run --json`` prints it, with the baseline's
      under "baseline".
    """

    prepared: Prepared
    seeds: range
    records: Sequence[Record]

    @property
    def new(self) -> tuple[Difference, ...]:
        """The violations that the baseline shows in none of the seeds."""
        return tuple(each for each in self._violations if not each.before.seeds)

    @property
    def gone(self) -> tuple[Difference, ...]:
        """The violations that only the baseline shows."""
        return tuple(each for each in self._violations if not each.after.seeds)

    @property
    def changed(self) -> tuple[Difference, ...]:
        """The violations that both show, but not equally often."""
        return tuple(each for each in self._shared if _is_changed(each.before, each.after))

    @property
    def unchanged(self) -> int:
        """How many further kinds of violation both show."""
        return len(self._shared) - len(self.changed)

    @property
    def _shared(self) -> list[Difference]:
        return [each for each in self._violations if each.before.seeds and each.after.seeds]

    @functools.cached_property
    def _violations(self) -> list[Difference]:
        before = _by_key(record["baseline"] for record in self._finished)
        after = _by_key(self._finished)
        differences = []
        for key in {**after, **before}:
            record, first = (after[key] or before[key])[0]
            place = (record["seed"], first["t"], first["node"], first["text"], record["repeat"])
            differences.append(Difference(*key, _count(before[key]), _count(after[key]), *place))
        return differences

    @functools.cached_property
    def results(self) -> tuple[ResultChange, ...]:
        """The requests by their result, also where nothing has changed."""
        before = _waits(record["baseline"] for record in self._finished)
        after = _waits(self._finished)
        none = Waits(0, 0.0, 0.0)
        return tuple(
            ResultChange(name, before.get(name, none), after.get(name, none))
            for name in sorted({*before, *after}, key=lambda name: (name != SERVED, name))
        )

    @property
    def not_offered(self) -> list[str]:
        """Your settings for which the profile's engine has no option."""
        return list(not_offered(self.prepared.protocol, self.prepared.profile))

    @property
    def _finished(self) -> list[Record]:
        return [record for record in self.records if record["verdict"] != CRASHED]

    @functools.cached_property
    def conclusion(self) -> Conclusion:
        """Its ``verdict``, and what is ``missing`` for one. Only a new violation breaks it."""
        if len(self._finished) < len(self.seeds):  # Another seed of the baseline may show it.
            return Conclusion(undecided=["not every seed has ended; run them again"])
        if self.new:
            return Conclusion(is_broken=True)
        return conclude_seeds(self.prepared, [each | {"violations": []} for each in self._finished])

    @property
    def holds(self) -> bool:
        """Whether every seed has run, your change took effect, and no violation is new."""
        return bool(self.conclusion)

    @property
    def repeat(self) -> str:
        """The command that repeats the comparison."""
        save_scenario(self.prepared)
        plan = self.prepared.plan
        count = ["--seeds", str(len(self.seeds))] if len(self.seeds) > 1 else []
        return plan.line(self.seeds.start, *count, *plan.filters)

    def as_json(self) -> dict[str, Any]:
        """Return what `kvpoll run --against --json` prints."""
        differences = {"new": self.new, "gone": self.gone, "changed": self.changed}
        return {
            **self.conclusion.as_json(),
            "profile": self.prepared.profile.name,
            "against": self.prepared.plan.against,
            "seeds": len(self._finished),
            **{name: [each.as_json() for each in found] for name, found in differences.items()},
            "unchanged": self.unchanged,
            "results": [each.as_json() for each in self.results],
            "not_offered": self.not_offered,
            "runs": list(self.records),
            "repeat": self.repeat,
        }

    def __repr__(self) -> str:
        counts = f"{len(self.new)} new, {len(self.gone)} gone, {len(self.changed)} changed"
        return f"<Comparison of {len(self.records):,} seeds: {self.conclusion.verdict}; {counts}>"

    def __bool__(self) -> bool:
        return self.holds


Occurrences = list[tuple[Record, Record]]
"""Each run that shows a violation, with its entry for that."""


def _by_key(records: Iterable[Record]) -> defaultdict[ViolationKey, Occurrences]:
    found: defaultdict[ViolationKey, Occurrences] = defaultdict(list)
    for record in records:
        for violation in record["behaviour"]["violations"]:
            found[ViolationKey.of_json(violation)].append((record, violation))
    return found


def _count(occurrences: Occurrences) -> Count:
    return Count(len(occurrences), sum(violation["times"] for _, violation in occurrences))


def _is_changed(before: Count, after: Count) -> bool:
    fewer, more = sorted((before.times, after.times))
    return before.seeds != after.seeds or more >= TIMES_FACTOR * fewer


def _waits(records: Iterable[Record]) -> dict[str, Waits]:
    by_result = defaultdict(list)
    for record in records:
        for result, waits in record["behaviour"]["waits"].items():
            by_result[result].append(waits)
    merged = {}
    for result, seeds in by_result.items():
        requests = sum(each["requests"] for each in seeds)
        mean_s = sum(each["total_s"] for each in seeds) / requests
        merged[result] = Waits(requests, mean_s, max(each["longest_s"] for each in seeds))
    return merged
