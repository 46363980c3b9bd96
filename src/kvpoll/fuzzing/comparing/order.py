"""Orders a fixed list of cases, so that those which bear on a change come first.

A case has *features*: its options, its parallel sizes and its disturbances. It comes early if

* it has features, or pairs of them, that few cases so far have had;
* the changed code names one of them, as ``mamba_pool`` names the option "mamba";
* earlier cases with one of them have reached changed statements that the others have not;
* its engines are already started.

The order only saves time. No case is left out or altered.
"""

from __future__ import annotations

import itertools
import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvpoll.fuzzing.case import (
    THREAD_HOLD,
    Case,
    Fault,
    Request,
    Wait,
    circumstances,
    deployment,
    ingredients,
)
from kvpoll.fuzzing.comparing.hunks import Hunk, Mark
from kvpoll.fuzzing.playing.runner import TEMPLATES_MAX

Numbers = NDArray[np.float64]
Feature = str | tuple[str, str]

SYNONYMS: Final = {
    "window": "swa sliding sw",
    "mamba": "ssm conv hybrid state states",
    "tp": "head heads replicated",
    "pp": "pipeline stage",
    "chunks": "chunk chunked",
    "hicache": "prefetch backup storage hierarchical",
    "cache": "radix prefix cached",
    "scheduling": "overlap",
    "speculation": "spec speculative draft eagle lookahead",
    "blocks": "ratio",
    "permuted": "layout permute",
    "parallel": "dcp cp",
    "bidirectional": "turn",
    "abort": "aborted cancel",
    "retract": "retracted retraction preempt preempted resume",
    "pools": "retracted retraction preempted evict budget allocatable",
    "crash": "heartbeat heartbeats stale dead disconnect reconnect restart",
    "fail": "failed failure error errors err",
    "timeout": "timeouts lease leases expired expiration deadline ttl",
    "notify": "notif notifs notification",
    "several": "batch",
}
"""The engines' words for a word in the name of a feature."""

TOO_COMMON: Final = frozenset(
    "prefill decode transfer request requests call kv a of the no one size 1 token".split()  # noqa: SIM905
)
"""The words in features that any change to a connector has."""

PAIR_WEIGHT: Final = 0.3
NAMED_WEIGHT: Final = 2.0
START_COST: Final = 3.0
"""A case whose engines have to be started takes about so many times as long."""

SURVEY_EVERY: Final = 3
"""Until each ingredient has been played, one case in so many ignores the change."""

_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+")


class Queue:
    """The cases that have not been played.

    total: the number of all cases so far.
    """

    def __init__(self, sweep: Iterable[Case], witnesses: Collection[Case]) -> None:
        self.total = 0
        self._cases: dict[Case, int] = {}
        self._listed: list[Case] = []
        self._witnesses = set(witnesses)
        self._columns: dict[Feature, int] = {}
        self._deployments: dict[Case, int] = {}
        # The features of all cases, as the rows and columns of a sparse matrix.
        self._rows = self._features = self._deployment_of = np.zeros(0, np.intp)
        self._is_left = np.zeros(0, bool)
        self._started = deque[int](maxlen=TEMPLATES_MAX)
        self._untried: set[str] = set()
        self._names: set[str] = set()
        self._marks: dict[Mark, int] = {}
        self._reached: dict[int, NDArray[np.intp]] = {}
        self.add([*sweep, *witnesses])

    @property
    def untried(self) -> list[str]:
        """The ingredients that a case has, and that no case so far has had."""
        return sorted(self._untried)

    def add(self, cases: Iterable[Case]) -> None:
        """Add the cases that it does not have yet."""
        new = [case for case in dict.fromkeys(cases) if case not in self._cases]
        rows, columns, deployments = [], [], []
        for case in new:
            self._cases[case] = row = len(self._cases)
            self._listed.append(case)
            for feature in _features_of(case, row, case in self._witnesses):
                rows.append(row)
                columns.append(self._columns.setdefault(feature, len(self._columns)))
            started = self._deployments.setdefault(deployment(case), len(self._deployments))
            deployments.append(started)
            if not self.total:
                self._untried |= ingredients(case)
        self.total = len(self._cases)
        self._rows = np.append(self._rows, np.array(rows, np.intp))
        self._features = np.append(self._features, np.array(columns, np.intp))
        self._deployment_of = np.append(self._deployment_of, np.array(deployments, np.intp))
        self._is_left = np.append(self._is_left, np.ones(len(new), bool))
        self._is_pair = np.array([isinstance(feature, tuple) for feature in self._columns])
        self.aim([])

    def aim(self, hunks: Iterable[Hunk]) -> None:
        """Prefer the cases whose features these hunks name, as well as those of earlier calls."""
        for hunk in hunks:
            self._names |= hunk.names
        words = {word.lower() for name in self._names for word in _WORD.findall(name)}
        share = np.array([_share_named(feature, self._names, words) for feature in self._columns])
        # A feature that few cases have says more.
        rarity = np.log(self.total / np.maximum(np.bincount(self._features), 1))
        self._named = self._sum_by_case(share * np.minimum(rarity / 3, 1))

    def take(self) -> Case | None:
        """Return the next case, or None if none is left."""
        if not self._is_left.any():
            return None
        counts = self._sum_by_feature(~self._is_left)
        score = np.sqrt(
            self._sum_by_case(np.where(self._is_pair, PAIR_WEIGHT, 1) / (1 + counts) ** 2)
        )
        if self._untried and len(self._reached) % SURVEY_EVERY == 0:
            is_untried = np.array([feature in self._untried for feature in self._columns])
            score *= self._sum_by_case(is_untried)
        else:
            score *= (1 + NAMED_WEIGHT * self._named) * self._promise(counts)
        score /= np.where(np.isin(self._deployment_of, self._started), 1, START_COST)
        row = int(np.argmax(np.where(self._is_left, score, -1)))
        self._is_left[row] = False
        self._reached[row] = np.zeros(0, np.intp)
        self._untried -= ingredients(self._listed[row])
        started = int(self._deployment_of[row])
        if started in self._started:
            self._started.remove(started)
        self._started.append(started)
        return self._listed[row]

    def note(self, case: Case, marks: Iterable[Mark]) -> None:
        """Record what a case has reached."""
        numbers = [self._marks.setdefault(mark, len(self._marks)) for mark in marks]
        self._reached[self._cases[case]] = np.array(numbers, np.intp)

    def _promise(self, counts: Numbers) -> Numbers:
        """Return, for each case, how much more than usual its best feature has reached."""
        promise = np.ones(self.total)
        if not self._marks:
            return promise
        rarity = 1 / np.bincount(np.concatenate(list(self._reached.values())))
        value = np.zeros(self.total)
        for row, numbers in self._reached.items():
            value[row] = rarity[numbers].sum()
        value *= len(self._reached) / value.sum()
        # With two imagined cases of the usual value, one lucky case does not decide.
        by_feature = (self._sum_by_feature(value) + 2) / (counts + 2)
        np.maximum.at(promise, self._rows, by_feature[self._features])
        return promise

    def _sum_by_case(self, by_feature: Numbers | NDArray[np.bool_]) -> Numbers:
        return np.bincount(self._rows, by_feature[self._features], self.total).astype(float)

    def _sum_by_feature(self, by_case: Numbers | NDArray[np.bool_]) -> Numbers:
        return np.bincount(self._features, by_case[self._rows], len(self._columns)).astype(float)


def _features_of(case: Case, row: int, is_witness: bool) -> list[Feature]:
    names = sorted({*ingredients(case), *circumstances(case), *_details_of(case)})
    deployed = ingredients(deployment(case))
    # A case with many options has more pairs of them than it is worth.
    pairs = [pair for pair in itertools.combinations(names, 2) if not deployed.issuperset(pair)]
    return [*names, *pairs, *([f"#{row}"] if is_witness else [])]


def _details_of(case: Case) -> Iterator[str]:
    if sum(isinstance(step, Request) for step in case.steps) > 1:
        yield "several requests"
    for step in case.steps:
        if isinstance(step, Fault) and step.rank:
            yield "later rank"
        elif isinstance(step, Wait) and step.turns and not step.until:
            yield f"#{step.turns} steps"
        elif isinstance(step, Request) and step.late:
            yield f"{step.late} late"


def _share_named(feature: Feature, names: set[str], words: set[str]) -> float:
    """Return how clearly the changed code names a feature, from 0 to 1."""
    if isinstance(feature, tuple) or feature.startswith("#") or feature == THREAD_HOLD:
        return 0.0
    if " > " in feature:  # The access of a held thread: CALLER > FUNCTION OPERATION TABLE call.
        _, _, function, *_, table, _ = feature.split()
        return ((function in names) + (table in names)) / 2
    own = [word for word in _WORD.findall(feature) if word not in TOO_COMMON]
    if feature.endswith(" call"):
        return float(feature.removesuffix(" call") in names)
    is_named = [not words.isdisjoint([word, *SYNONYMS.get(word, "").split()]) for word in own]
    return sum(is_named) / len(own) if own else 0.0
