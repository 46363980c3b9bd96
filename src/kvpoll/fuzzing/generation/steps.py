"""Draws the steps of a random case: one request, the few around it, and what disturbs it.

A case has at most two kinds of disturbance, and perhaps a delay that widens their race. With more,
a frequent violation would end it before a rare one, and it would take long to run and to shrink.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvpoll.fuzzing.case import (
    ANSWER_MAX,
    CALL_FAULTS,
    COMMANDS,
    FAULTS,
    LIBRARY_FAULTS,
    PAGE_TOKENS,
    PROMPT_MAX,
    START_FAULTS,
    THREAD_HOLD,
    Abort,
    Case,
    Fault,
    Request,
    Reset,
    Retry,
    Step,
    Target,
    Wait,
    faults_with,
)
from kvpoll.fuzzing.generation.values import DURATIONS_S, LENGTHS, TURNS, Random, Values
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster

FREQUENT: Final = ("abort", "route", "load", "crash", "transfer_fail", "call_fail")
"""The kinds that can hit a request in the most states."""

FREQUENT_WEIGHT: Final = 4

ROUTING: Final = ("late", "route", "room", "dp_shift")
"""The kinds that change how the router sends a request."""

EVICTED_PAGES_MAX: Final = 24
"""Emptying a larger pool would take too many requests."""


class Kind(NamedTuple):
    """A kind of disturbance.

    * name: a fault, one of ``ROUTING``, "abort", "retry", "reset", "burst" (of aborts), or "load"
      (answers that outgrow the pool).
    * target: whom a fault hits. None leaves that to chance.
    """

    name: str
    target: Target | None = None


@dataclass
class _Episode:
    """The request that is disturbed, and the steps around it, in the order in which they run."""

    faults: list[Step]
    ahead: list[Request]
    request: Request
    behind: list[Request]
    later: list[Step] = field(default_factory=list)


class RandomSteps:
    """Draws cases for a transfer connector. Each of ``kinds`` is the main one in turn."""

    def __init__(self, driver: type[Cluster], rng: Random) -> None:
        self._driver = driver
        self._rng = rng
        self.kinds = self._weighted_kinds()
        self._main_kinds = rng.rounds(self.kinds)

    def _weighted_kinds(self) -> list[Kind]:
        driver = self._driver
        # The others come with a crash, on the bootstrap server, or in ``_queued``.
        names = [
            name
            for name in driver.faults
            if name not in (*START_FAULTS, THREAD_HOLD, "slow", "busy")
        ]
        names += ["abort", "late"]
        if driver.routes:
            names.append("route")
        if driver.has_rooms:
            names.append("room")
        if issubclass(driver, EngineCluster):
            names += ["retry", "load", "burst"]
        kinds: list[Kind] = []
        for name in names:
            kinds += [Kind(name)] * (FREQUENT_WEIGHT if name in FREQUENT else 1)
        if "bootstrap" in driver.targets:
            on_server = (name for name in driver.faults if name in faults_with("on_server"))
            kinds += [Kind(name, "bootstrap") for name in on_server]
        return kinds

    def values_for(self, case: Case) -> Values:
        """Return what draws single steps for a case."""
        return Values(self._driver, case, self._rng)

    def traffic(self, base: Case) -> Case:
        """Draw a case without a fault, whose prompts are in the prefix caches in part or whole."""
        values = self.values_for(base)
        first = values.request(is_long=True)
        first = replace(first, shared=first.tokens)
        similar = values.request(is_long=True)
        similar = replace(similar, shared=self._rng.pick(PAGE_TOKENS, 40, similar.tokens))
        same = replace(values.request(), tokens=first.tokens, shared=first.tokens)
        later = self._rng.sample([similar, same], 2)
        return replace(base, steps=(first, Wait(until="answer"), *later))

    def case(self, base: Case) -> Case:
        """Draw a case with disturbances."""
        rng = self._rng
        values = self.values_for(base)
        main = self._main_kind(base)
        fits_one_request = base.setup.decode_pages <= 14 or base.setup.slots == 1
        can_queue = fits_one_request and values.may_slow_decode
        if can_queue and main.name in ("abort", "crash", "route") and rng.chance(0.2):
            steps = self._queued(values, main)
        else:
            kinds = [main]
            # A late start would need a cluster of its own.
            second = rng.choice(self.kinds)
            if second.name != "late_start" and rng.chance(0.5):
                kinds.append(second)
            steps = self._history(values, main) + self._episode(values, kinds)
        return replace(
            base,
            topology=replace(base.topology, router_cancels=rng.chance(0.4)),
            steps=tuple(step for step in steps if step != Wait()),
            interleaving=rng.randrange(1, 1000) if values.is_engine and rng.chance(0.5) else 0,
        )

    def _main_kind(self, base: Case) -> Kind:
        topology = base.topology
        room_decides_rank = topology.prefill.dp > 1 and topology.balance == "follow_bootstrap_room"
        if self._driver.has_rooms and room_decides_rank and self._rng.chance(0.25):
            return Kind("dp_shift")
        return next(self._main_kinds)

    def _history(self, values: Values, main: Kind) -> list[Step]:
        """Draw what has happened before, which has left prefixes, connections or timers."""
        if values.shares_prefixes and (pages := self._driver.evicting_pages(values.case)):
            return _evicted_prefix(values, min(pages, EVICTED_PAGES_MAX))
        can_stall = "transfer_slow" in self._driver.faults
        if can_stall and main.name in ("route", "late") and self._rng.chance(0.3):
            stalled = Fault("transfer_slow", values.side(), DURATIONS_S[-1])
            return [stalled, values.request(), Wait(until="transfer")]
        if self._rng.chance(0.6 if values.shares_prefixes or main.name == "crash" else 0.15):
            return [values.request(), values.gap()]
        return []

    def _episode(self, values: Values, kinds: list[Kind]) -> list[Step]:
        rng = self._rng
        names = {kind.name for kind in kinds}
        request, *others = self._requests(values, names)
        split = rng.pick(0, 0, 1, len(others))
        episode = _Episode(faults=[], ahead=others[:split], request=request, behind=others[split:])
        for kind in kinds:
            if kind.name in FAULTS:
                self._add_fault(values, episode, kind)
            elif kind.name in ROUTING:
                episode.request = misrouted(values, episode.request, kind.name)
            elif kind.name != "load":
                self._add_action(values, episode, kind.name)
        if values.is_engine and rng.chance(0.5 if len(kinds) == 1 else 0.2):
            episode.faults[:0] = values.delay()
        if names & {"room", "burst", "reset"} or rng.chance(0.2):
            # This request gets the pages or the room that the disturbance has freed.
            episode.later += [Wait(turns=rng.pick(0, 0, *TURNS)), values.request()]
        return [*episode.faults, *episode.ahead, episode.request, *episode.behind, *episode.later]

    def _requests(self, values: Values, names: set[str]) -> list[Request]:
        """Draw the requests that are sent together."""
        rng = self._rng
        if "load" in names:
            # They are admitted together, and then outgrow the pool.
            count = rng.pick(2, 2, 3, 4)
            longest = 2 * PAGE_TOKENS + 1 if values.limits or count == 4 else 5 * PAGE_TOKENS + 1
            tokens = rng.choice([length for length in LENGTHS if longest // 3 < length <= longest])
            answer = rng.pick(6, 18, 18, ANSWER_MAX)
            return [replace(values.request(), tokens=tokens, answer=answer) for _ in range(count)]
        if "burst" in names:
            requests = [values.request() for _ in range(rng.pick(2, 3, 4))]
        elif values.is_engine and rng.chance(0.25):
            requests = [values.request(is_long=True) for _ in range(rng.pick(2, 2, 3))]
        else:
            requests = [values.request()]
        if "retract" in names:
            # Only a request that is still running can be retracted.
            return [replace(request, answer=6) for request in requests]
        return requests

    def _add_fault(self, values: Values, episode: _Episode, kind: Kind) -> None:
        if kind.name in CALL_FAULTS:
            # One side makes most of the calls, and the generator does not know which.
            episode.faults += [values.fault(kind.name, side) for side in values.case.topology.sides]
            return
        fault = values.fault(kind.name, kind.target)
        needs_request = kind.name in (*COMMANDS, "crash")
        if kind.name in LIBRARY_FAULTS or (not needs_request and self._rng.chance(0.5)):
            episode.faults.append(fault)
        else:
            episode.later += [values.moment(episode.request.answer), fault]
        if fault.has("on_cleanup") and self._driver.routes and self._rng.chance(0.4):
            # Some connectors make this call only for a request that they do not serve.
            episode.request = misrouted(values, episode.request, "route")

    def _add_action(self, values: Values, episode: _Episode, name: str) -> None:
        sent = len(episode.ahead) + 1 + len(episode.behind)
        episode.later.append(values.moment(episode.request.answer))
        episode.later += action(values, name, sent)

    def _queued(self, values: Values, kind: Kind) -> list[Step]:
        """Draw a request that is disturbed while it waits for the pages of a slow, long answer."""
        steps: list[Step] = [
            Request(room=values.request().room, tokens=PROMPT_MAX, answer=ANSWER_MAX),
            Wait(until="transfer"),
            Request(room=values.request().room, tokens=PROMPT_MAX),
            Wait(turns=4, until="decode"),
            Fault("busy", "decode", DURATIONS_S[-1]),
        ]
        if kind.name == "route":
            return [*steps, misrouted(values, values.request(), "route")]
        if kind.name == "abort":
            return [*steps, Abort(values.side())]
        return [*steps, values.fault(kind.name, "prefill")]


def misrouted(values: Values, request: Request, name: str) -> Request:
    """Return a request that is sent with one of the mistakes in ``ROUTING``."""
    if name == "late":
        return replace(request, late=values.side(), late_s=values.lateness_s())
    if name == "route":
        return replace(request, route=values.rng.choice(values.driver.routes))
    if name == "room":
        return replace(request, room=values.rng.pick(1, 2))
    return replace(request, dp_shift=1)


def action(values: Values, name: str, sent: int) -> Iterator[Step]:
    """Yield an "abort", "retry", "reset" or "burst" that concerns the latest ``sent`` requests."""
    rng = values.rng
    if name == "abort":
        yield Abort(values.side(), back=rng.randrange(sent))
    elif name == "retry":
        yield Retry(values.side(), back=rng.randrange(sent))
    elif name == "reset":
        yield Reset(values.side(), preempts=rng.chance(0.5))
    else:
        # The clients of all requests, or of all but one, leave within a few steps.
        sides = values.case.topology.sides if rng.chance(0.33) else (values.side(),)
        gap = Wait(turns=rng.pick(0, 0, 1))
        for back in rng.sample(range(sent), sent - rng.pick(0, 1)):
            yield from (Abort(side, back) for side in sides)
            yield gap


def _evicted_prefix(values: Values, pages: int) -> list[Step]:
    """Draw the shared text, and enough other prompts to push it out of a pool of this size."""
    stored = values.request(is_long=True)
    steps: list[Step] = [replace(stored, shared=stored.tokens), Wait(turns=2, until="answer")]
    for _ in range(1 + pages * PAGE_TOKENS // PROMPT_MAX):
        other = values.request(is_long=True)
        steps.append(replace(other, shared=0, tokens=other.tokens if values.limits else PROMPT_MAX))
    return [*steps, Wait(until="answer")]
