"""Draws cases from a seed. The generator reads what a driver can do, and knows no particular race."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import replace

from kvpoll.testing.fuzzing.case import (
    ANSWER_MAX,
    COMMANDS,
    FAULTS,
    LIBRARY_FAULTS,
    PAGE_TOKENS,
    PROMPT_MAX,
    SIDES,
    Abort,
    Case,
    Engine,
    Fault,
    Request,
    Retry,
    Setup,
    Step,
    Topology,
    Wait,
)
from kvpoll.testing.fuzzing.cluster import Cluster
from kvpoll.testing.fuzzing.engine_cluster import EngineCluster

DURATIONS_S: Final = (0.5, 3.0, 8.0, 20.0, 45.0)
"""From below a heartbeat interval to above the timeouts."""

MOMENTS_S: Final = (0.0, 0.03, 0.1)
"""A few scheduler steps."""

TURNS: Final = (1, 2, 3, 4, 5, 6, 10)
"""A healthy request takes about six scheduler steps."""

LENGTHS: Final = (1, 2, *(end + by for end in range(PAGE_TOKENS, PROMPT_MAX, PAGE_TOKENS) for by in (-1, 0, 1)))
"""Around the ends of pages, which include those of the window and of chunks."""

REQUESTS_ENOUGH: Final = 6
"""A case with more gets no further episode."""

SERVER_FAULTS: Final = ("crash", "message_drop", "late_start", "pause", "slow")

RARE_GAP: Final = 7
RARE: Final[tuple[dict[Any, Any], ...]] = (
    *({side: Engine(4)} for side in SIDES), dict.fromkeys(SIDES, Engine(pp=2)), {"prefill": Engine(dp=2, pp=2)},
    {"decode": Engine(2, 2)},
)  # fmt: skip
"""Sizes that cost more than they usually show. They take turns, with ``RARE_GAP`` other deployments between."""

Kind = tuple[str, Any]
"""A kind of disturbance, and whom it hits."""


def generate(seed: int, driver: type[Cluster] = Cluster) -> Iterator[Case]:
    """An endless stream of cases, the same for the same seed and driver."""
    return itertools.chain.from_iterable(batches(seed, driver))


def batches(seed: int, driver: type[Cluster]) -> Iterator[list[Case]]:
    """The same stream, in runs of cases that have one topology and set-up."""
    draw = _Draw(seed, driver)
    while True:
        base = draw.deployment()
        if driver.accepts(base.topology) and driver.accepts_setup(base.topology, base.setup):
            yield [draw.case(base) for _ in range(getattr(driver, "batch", 1))]


class _Draw:
    """The kinds of disturbance lead a case in turn, so that none depends on luck. A case has only a few kinds, so that
    a frequent violation does not hide the others.
    """

    def __init__(self, seed: int, driver: type[Cluster]) -> None:
        self._driver, self._is_engine, self._random = driver, issubclass(driver, EngineCluster), random.Random(seed)
        kinds: list[Kind] = [(kind, "bootstrap") for kind in SERVER_FAULTS if "bootstrap" in driver.targets]
        kinds += [(kind, None) for kind in driver.faults if kind != "slow"]
        kinds += [("message_drop", "bootstrap" if "bootstrap" in driver.targets else None), ("message_drop", None)]
        kinds += [("abort", side) for side in SIDES] + [("late", None)] + [("route", each) for each in driver.routes]
        kinds += [("room", None), ("dp_shift", None)] * getattr(driver, "has_rooms", True)
        kinds += [("retry", None), *[("load", None), ("abort", None), ("transfer_slow", None)] * 3] * self._is_engine
        self._kinds = [each for each in kinds if each[0] not in FAULTS or each[0] in driver.faults]
        self._round: list[Kind] = []
        rare: list[Any] = [each for each in RARE if driver.accepts(Topology(**each))]
        self._random.shuffle(rare)
        gap: list[Any] = [None] * RARE_GAP
        self._rare = itertools.cycle([sizes for each in rare for sizes in (*gap, each)] or gap)

    def _pick(self, *choices: Any) -> Any:
        return self._random.choice(choices)

    def deployment(self) -> Case:
        """Seldom more than two ranks along an axis, small pools, and half of the groups of options."""
        pick, engines = self._pick, []
        for side in SIDES:
            axis = pick(None, None, "dp", "pp") if side == "prefill" else pick(None, None, None, None, None, "dp")
            sizes: dict[str, Any] = {axis: 2} if axis else {}
            engines.append(Engine(pick(1, 1, 2) if side == "prefill" or not axis else 1, **sizes))
        balance = pick("follow_bootstrap_room", "round_robin") if engines[0].dp > 1 else Topology().balance
        topology = Topology(engines[0], engines[1], balance)
        if not self._is_engine:
            return Case(topology)
        if sizes := next(self._rare):
            topology = Topology(**sizes)
        options = sorted(pick(*group) for group in self._driver.options if self._random.random() < 0.5)
        setup = Setup(pick(10, 14, 24, 40), pick(10, 10, 14, 24), pick(1, 2, 4, 4, 8), tuple(options))
        return Case(replace(topology, second=pick(*[None] * 8, *SIDES)), setup=setup)

    def case(self, base: Case) -> Case:
        """Steps for a deployment: up to three episodes, each a request with one or two disturbances around it."""
        pick, topology = self._pick, replace(base.topology, router_cancels=self._pick(True, False))
        can_shift = topology.prefill.dp > 1 and topology.balance == Topology().balance
        if all(kind == "dp_shift" for kind, _ in self._round):
            self._round = self._round[:1] + self._random.sample(self._kinds, len(self._kinds))
        first = next(each for each in self._round if can_shift or each[0] != "dp_shift")
        self._round.remove(first)
        others = [each for each in self._kinds if each[0] not in ("late_start", "dp_shift")]
        kinds = [first, *self._random.sample(others, pick(0, 0, 0, 1, 1, 2))]
        kinds += [(kind, None) for kind in ("abort", "load") if self._is_engine and pick(False, False, True)]
        self._topology, self._rooms, self._shares = topology, itertools.count(1), pick(False, True)
        steps: list[Step] = [self._request(), self._wait()] if pick(True, False) else []
        for number in range(pick(1, 1, 2, 3)):
            if sum(isinstance(each, Request | Retry) for each in steps) > REQUESTS_ENOUGH:
                break
            steps += [self._wait()] * bool(number)
            steps += self._episode(self._random.sample(kinds, pick(1, len(kinds))) if number else kinds)
            kinds = [("load", None) if kind[0] in ("late_start", "crash") else kind for kind in kinds]
        interleaving = pick(0, self._random.randrange(1, 1000)) * self._is_engine
        return replace(
            base, topology=topology, steps=tuple(each for each in steps if each != Wait()), interleaving=interleaving
        )

    def _episode(self, kinds: list[Kind]) -> list[Step]:
        """A fault begins before its request or in the middle of it. More requests follow, and reuse what is freed."""
        pick, request = self._pick, self._request()
        before: list[Step] = []
        after: list[Step] = []
        for kind, whom in kinds:
            if kind in ("abort", "retry"):
                after += [
                    self._moment(),
                    (Abort if kind == "abort" else Retry)(whom or pick(*SIDES, "decode"), pick(0, 0, 0, 1)),
                ]
            elif kind == "load":
                before += [self._request(is_long=True) for _ in range(pick(1, 2, 2, 3))]
                if pick(False, False, False, True):  # the pool stays full
                    before[-1] = replace(before[-1], late=pick(*SIDES), late_s=20.0)
            elif kind == "late":
                request = replace(request, late=pick(*SIDES), late_s=self._duration(3))
            elif kind in ("route", "room", "dp_shift"):
                request = replace(request, **{kind: {"route": whom, "room": pick(1, 2), "dp_shift": 1}[kind]})
            else:
                spared = pick(0, 1, 2) if "message" in kind else pick(0, 0, 0, 1, 1, 2) if "transfer" in kind else 0
                fault = Fault(
                    pick(kind),
                    whom or pick(*SIDES),
                    0.0 if kind == "flush" or (kind == "transfer_fail" and pick(True, False)) else self._duration(),
                    pick(0, 1, 2, 3),
                    spared,
                )
                if kind in LIBRARY_FAULTS or (kind not in COMMANDS and pick(True, False)):
                    before.insert(0, fault)
                else:
                    after += [self._moment(), fault]
        for _ in range(pick(0, 1, 1, 2)):
            route = pick("both", *self._driver.routes) if self._random.random() < 0.1 else "both"
            after += [Wait(pick(0, 0, *TURNS)), replace(self._request(), route=route)]
        return [*before, request, *after]

    def _request(self, is_long: bool = False) -> Request:
        pick, request = self._pick, Request(next(self._rooms))
        if not self._is_engine:
            return request
        tokens = pick(*LENGTHS[8 * is_long :], *(self._random.randint(3, PROMPT_MAX) for _ in range(4)))
        shared = pick(0, PAGE_TOKENS, 40, 4 * PAGE_TOKENS, tokens, tokens) * self._shares
        answer = pick(2, 18, ANSWER_MAX) if is_long else pick(1, 2, 2, 2, 3, 6)
        second = bool(self._topology.second) and pick(False, True)
        return replace(request, tokens=tokens, answer=answer, shared=min(shared, tokens), second=second)

    def _duration(self, count: int = len(DURATIONS_S)) -> float:
        return float(self._pick(*(MOMENTS_S * 2 + DURATIONS_S if self._is_engine else DURATIONS_S[:count])))

    def _moment(self) -> Wait:
        """Some point in the life of the latest request."""
        until = self._pick(None, "decode", "transfer", "transfer") if self._is_engine else None
        return Wait(self._pick(0, 0, 1, 2, 4) if until else self._pick(0, *TURNS), until=until)

    def _wait(self) -> Wait:
        ends = [Wait(until="answer")] * 3 * self._is_engine
        return self._random.choice([Wait(), self._moment(), self._moment(), Wait(for_s=self._duration()), *ends])
