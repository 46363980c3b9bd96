"""Draws single steps: the lengths of a request, the parameters of a fault, a point in time.

A value that is listed several times is drawn more often.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence
from typing import Final, TypeVar

from msgspec.structs import replace

from kvpoll.fuzzing.case import (
    CALL_FAULTS,
    PAGE_TOKENS,
    PROMPT_MAX,
    START_FAULTS,
    Case,
    Fault,
    Request,
    Side,
    Target,
    Wait,
    faults_with,
)
from kvpoll.fuzzing.given import CONTEXT
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster

Item = TypeVar("Item")

DURATIONS_S: Final = (0.5, 3.0, 8.0, 20.0, 45.0)
"""From below a heartbeat interval to above the timeouts."""

ENGINE_DURATIONS_S: Final = (0.0, 0.03, 0.03, 0.1, 0.1, *DURATIONS_S, float(Case().timeout_s))
"""With schedulers, a fault may also last a few steps, or end just when a timeout does."""

TURNS: Final = (1, 2, 3, 4, 5, 6, 10)
"""A healthy request takes about six scheduler steps."""

LENGTHS: Final = tuple(
    end + offset for end in range(PAGE_TOKENS, PROMPT_MAX, PAGE_TOKENS) for offset in (-1, 0, 1)
)
"""Around the ends of pages, which include those of the window and of chunks."""

LONG_TOKENS: Final = 3 * PAGE_TOKENS - 1
"""Three prompts of at least this length crowd a small pool."""

MARGINS: Final = (0, 1, 2, 5, 6, 7, PAGE_TOKENS, PAGE_TOKENS + 1, PAGE_TOKENS + 2)
"""How far below a pool or a context an engine may draw its limit: a few tokens, or a page."""

CALL_POSITIONS: Final = (0, 0, 0, 1, 1, 2, 2, 3, 3, 4, 5, 6, 7)
"""For ``Fault.call``. A request takes one or two different calls of Mooncake, and many of NIXL."""

DELAYS: Final = ("transfer_slow", "transfer_slow", "transfer_block", "message_delay", "starve")
"""Faults that keep a rank in a brief state, so that another disturbance meets it there."""


class Random(random.Random):
    """A random source with three more ways to choose."""

    def pick(self, *items: Item) -> Item:
        """Return one of the arguments."""
        return self.choice(items)

    def chance(self, probability: float) -> bool:
        """Return True with this probability."""
        return self.random() < probability

    def rounds(self, items: Sequence[Item]) -> Iterator[Item]:
        """Yield all items in a random order, again and again, so that none depends on luck."""
        while True:
            yield from self.sample(items, len(items))


class Values:
    """Draws further steps for one case, which may have none yet.

    * limits: the sizes of pools and contexts, in tokens, that some prompts do not fit into.
    * shares_prefixes: whether new requests may begin with the shared text.
    """

    def __init__(self, driver: type[Cluster], case: Case, rng: Random) -> None:
        self.driver = driver
        self.case = case
        self.rng = rng
        self.is_engine = issubclass(driver, EngineCluster)
        requests = [step for step in case.steps if isinstance(step, Request)]
        used_rooms = {request.room for request in requests}
        self._rooms = (room for room in itertools.count(1) if room not in used_rooms)

        self.limits: list[int] = []
        for side in case.topology.sides:
            sizes = (case.setup.pages(side) * PAGE_TOKENS, case.given.number(side, CONTEXT))
            self.limits += [size for size in sizes if size and size <= PROMPT_MAX]

        has_cache = any("cache" in option for option in case.setup.options)
        has_shared = any(request.shared for request in requests)
        self.shares_prefixes = has_shared or rng.chance(0.7 if has_cache else 0.2)
        self._fields: list[str] = []
        if driver.fields and rng.chance(0.25):
            self._fields = sorted(set(rng.choices(sorted(driver.fields), k=2)))

    @property
    def may_slow_decode(self) -> bool:
        """False if slow steps would time out a pipeline, or a request near a limit."""
        is_declared = "busy" in self.driver.faults and not self.driver.is_cache
        return is_declared and self.case.topology.decode.pp == 1 and not self.limits

    def side(self) -> Side:
        """Draw prefill or decode."""
        return self.rng.choice(self.case.topology.sides)

    def request(self, is_long: bool = False) -> Request:
        """Draw a request in a new room."""
        rng = self.rng
        if not self.is_engine:
            return Request(room=next(self._rooms))
        tokens = self._prompt_length(is_long)
        shared = rng.pick(0, PAGE_TOKENS, 40, 4 * PAGE_TOKENS, tokens, tokens)
        return Request(
            room=next(self._rooms),
            tokens=tokens,
            answer=rng.pick(1, 2, 2, 2, 2, 3),
            shared=min(shared, tokens) if self.shares_prefixes else 0,
            second=self.case.topology.second is not None and rng.chance(0.5),
            fields=tuple(name for name in self._fields if rng.chance(0.5)),
        )

    def _prompt_length(self, is_long: bool) -> int:
        rng = self.rng
        if self.limits and rng.chance(0.4):
            near_limit = rng.choice(self.limits) - rng.choice(MARGINS) + rng.pick(-1, 0, 0, 1)
            return min(PROMPT_MAX, near_limit)
        shortest = LONG_TOKENS if is_long else 1
        tokens = rng.choice([length for length in (1, 1, 2, *LENGTHS) if length >= shortest])
        if rng.chance(0.25):
            tokens = rng.randint(shortest, PROMPT_MAX)
        if self.limits:
            surely_fitting = min(self.limits) - 2 * PAGE_TOKENS
            return (tokens - 1) % surely_fitting + 1
        return tokens

    def fault(self, kind: str, target: Target | None = None) -> Fault:
        """Draw a fault of this kind. A crash may become a fault of the restart that follows it."""
        rng = self.rng
        start_faults = [start for start in START_FAULTS if start in self.driver.faults]
        if kind == "crash" and target != "bootstrap" and start_faults and rng.chance(0.4):
            kind = rng.choice(start_faults)
        is_instant = kind == "flush" or (kind in faults_with("errs_cleanly") and rng.chance(0.5))
        for_s = 0.0 if is_instant else self.duration_s()
        return self._aimed(Fault(kind, target or self.side(), for_s, rank=rng.randrange(4)))

    def _aimed(self, fault: Fault) -> Fault:
        """Choose the call, transfer or message that a fault waits for."""
        rng = self.rng
        if fault.has("in_call"):
            spared = rng.pick(0, 0, 0, 1, 1, 2)
            return replace(fault, call=rng.choice(CALL_POSITIONS), spared=spared)
        if fault.has("on_transfer"):
            part = rng.pick(None, None, *self.driver.parts(self.case.setup))
            return replace(fault, part=part, spared=0 if part else rng.pick(0, 0, 0, 0, 1, 2))
        if fault.has("on_messages"):
            return replace(fault, spared=rng.pick(0, 1, 2))
        if fault.kind == "init_fail":
            has_calls = any(kind in self.driver.faults for kind in CALL_FAULTS)
            if has_calls and rng.chance(0.5):
                return replace(fault, call=rng.choice(CALL_POSITIONS))
        elif fault.has("in_setup"):
            return replace(fault, spared=rng.pick(0, 0, 1, 1, 2, 9))
        return fault

    def delay(self) -> list[Fault]:
        """Draw one of ``DELAYS``, unless the driver has none."""
        kinds = [kind for kind in DELAYS if kind in self.driver.faults]
        if not kinds:
            return []
        for_s = self.rng.pick(0.03, 0.1, 0.1, 0.5, 0.5, 3.0, DURATIONS_S[-1])
        return [replace(self.fault(self.rng.choice(kinds)), for_s=for_s)]

    def duration_s(self) -> float:
        """Draw the length of a fault."""
        return self.rng.choice(ENGINE_DURATIONS_S if self.is_engine else DURATIONS_S)

    def lateness_s(self) -> float:
        """Draw how late a leg is. Without schedulers, it stays well within the timeouts."""
        return self.duration_s() if self.is_engine else self.rng.choice(DURATIONS_S[:3])

    def moment(self, answer: int = 0) -> Wait:
        """Draw a wait that ends during the latest request, whose answer has this length."""
        rng = self.rng
        if answer > 3 and rng.chance(0.5):
            return Wait(turns=rng.randint(3, answer + 2), until="transfer")
        if not self.is_engine or rng.chance(0.25):
            return Wait(turns=rng.pick(0, *TURNS))
        turns = rng.pick(0, 0, 0, 1, 1, 2, 3, 4)
        return Wait(turns=turns, until="decode" if rng.chance(0.33) else "transfer")

    def gap(self) -> Wait:
        """Draw a wait between two requests."""
        if self.is_engine and self.rng.chance(0.5):
            return Wait(until="answer")
        return self.rng.pick(Wait(), self.moment(), self.moment(), Wait(for_s=self.duration_s()))
