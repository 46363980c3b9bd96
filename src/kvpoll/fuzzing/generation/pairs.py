"""Covers all pairs of features with few deployments, by building a covering array greedily.

A feature is given as the simplest deployment that has it. Starting a deployment costs several
cases, and one with six features covers fifteen pairs.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from msgspec.structs import replace

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.generation.deployments import Deployments

Pair = tuple[int, int]


class Pairs:
    """The pairs of some features that can run together."""

    def __init__(self, deployments: Deployments, features: Sequence[Case]) -> None:
        self._deployments = deployments
        self._features = features
        # The pairs that each deployment is responsible for, as indices of features.
        self._covered: dict[Case, set[Pair]] = {}

    def covering(self) -> list[Case]:
        """Return deployments that together have all pairs."""
        features = self._features
        possible = {
            (first, second)
            for first, second in itertools.combinations(range(len(features)), 2)
            if _joined(self._deployments, features[first], features[second])
        }
        return self._cover(possible, size_max=len(features))

    def smaller(self, deployment: Case) -> list[Case]:
        """Return deployments of half the size with the pairs of one. Empty if it has only one.

        If a deployment fails or is refused, one of its features has hidden the other pairs.
        """
        pairs = self._covered.get(deployment, set())
        size = len({feature for pair in pairs for feature in pair})
        return self._cover(pairs, size_max=(size + 1) // 2) if size > 2 else []

    def _cover(self, pairs: set[Pair], size_max: int) -> list[Case]:
        found = []
        while pairs:
            deployment, members = self._grow(pairs, size_max)
            covered = {pair for pair in pairs if members.issuperset(pair)}
            self._covered[deployment] = covered
            pairs = pairs - covered
            found.append(deployment)
        return list(dict.fromkeys(found))

    def _grow(self, pairs: set[Pair], size_max: int) -> tuple[Case, set[int]]:
        """Begin with one feature, and keep adding that which completes the most of these pairs."""
        first, _ = min(pairs)
        deployment = self._features[first]
        members = {first}
        candidates = [index for index in range(len(self._features)) if index != first]

        def gain(index: int) -> int:
            return sum((min(index, member), max(index, member)) in pairs for member in members)

        while len(members) < size_max and any(map(gain, candidates)):
            best = max(candidates, key=gain)
            candidates.remove(best)
            if larger := _joined(self._deployments, deployment, self._features[best]):
                deployment = larger
                members.add(best)
        return deployment, members


def _joined(deployments: Deployments, one: Case, other: Case) -> Case | None:
    """Return the deployment with the features of both, if there is one."""
    plain = deployments.plain.topology
    if one.topology == plain:
        one = replace(one, topology=other.topology)
    elif other.topology not in (plain, one.topology):
        return None
    return deployments.build(one, other.setup.options)
