"""Draws the steps of a case. It reads what a driver can do, and knows no particular race."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import (
    ANSWER_MAX,
    CALL_FAULTS,
    COMMANDS,
    FAULTS,
    LIBRARY_FAULTS,
    PAGE_TOKENS,
    PROMPT_MAX,
    SIDES,
    START_FAULTS,
    Abort,
    Case,
    Fault,
    Request,
    Reset,
    Retry,
    Side,
    Step,
    Topology,
    Wait,
    faults_with,
)
from kvpoll.fuzzing.generation.deployments import deck
from kvpoll.fuzzing.given import CONTEXT
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster

DURATIONS_S: Final = (0.5, 3.0, 8.0, 20.0, 45.0)
"""From below a heartbeat interval to above the timeouts."""

MOMENTS_S: Final = (0.0, 0.03, 0.1)
"""A few scheduler steps."""

TURNS: Final = (1, 2, 3, 4, 5, 6, 10)
"""A healthy request takes about six scheduler steps."""

LENGTHS: Final = (
    1,
    2,
    *(end + by for end in range(PAGE_TOKENS, PROMPT_MAX, PAGE_TOKENS) for by in (-1, 0, 1)),
)
"""Around the ends of pages, which include those of the window and of chunks."""

REQUESTS_ENOUGH: Final = 3
"""A case with more gets no further episode."""

CALL_POSITIONS: Final = (0, 0, 0, 1, 1, 2, 2, 3, 3, 4, 5, 6, 7)
"""For ``Fault.call``. A request takes one or two different calls of Mooncake, and many of NIXL."""

WEIGHTS: Final = {
    "abort": 4,
    "burst": 2,
    "load": 4,
    "transfer_fail": 4,
    "call_fail": 6,
    "call_block": 2,
    "crash": 4,
    "retract": 2,
    "late": 2,
    "route": 2,
}
"""How often a kind leads a case in each round, if more than once. These can hit a request in many
different states.
"""

DELAYS: Final = (
    "transfer_slow",
    "transfer_slow",
    "transfer_slow",
    "transfer_block",
    "message_delay",
    "starve",
)
"""Faults that keep one rank in a state which is otherwise brief, so that another disturbance meets
it there.
"""

QUEUED: Final = ("abort", "crash", "route")
"""The kinds that may also hit a request while it waits for decode's memory."""

MARGINS: Final = (0, 1, 2, 5, 6, 7, PAGE_TOKENS, PAGE_TOKENS + 1, PAGE_TOKENS + 2)
"""How far below a pool or a context an engine may draw its limit: a few reserved tokens, or
a page.
"""

Kind = tuple[str, Any]
"""A kind of disturbance, and whom it hits."""


class Draw:
    """The kinds of disturbance lead a case in turn. A case has only a few kinds, so that a frequent
    violation does not hide the others.
    """

    def __init__(self, driver: type[Cluster], order: random.Random) -> None:
        self._driver, self._is_engine, self._random = (
            driver,
            issubclass(driver, EngineCluster),
            order,
        )
        self._kinds = self._disturbances()
        later = [each for each in self._kinds if each[0] != "late_start"]
        self._later = deck(
            later + [("busy", "decode")] * 2 * ("busy" in driver.faults and not driver.is_cache),
            order,
        )
        self._leads: dict[Topology | None, Iterator[Kind]] = {}

    def _disturbances(self) -> list[Kind]:
        driver = self._driver
        kinds: list[Kind] = [
            (kind, "bootstrap")
            for kind in driver.faults
            if kind in faults_with("on_server") and "bootstrap" in driver.targets
        ]
        kinds += [
            ("message_drop", "bootstrap" if "bootstrap" in driver.targets else None),
            ("message_drop", None),
        ]
        own: list[Kind] = [
            (kind, None) for kind in driver.faults if kind not in ("slow", "busy", *START_FAULTS)
        ]
        own += (
            [("abort", side) for side in SIDES]
            + [("late", None)]
            + [("route", each) for each in driver.routes]
        )
        own += [("room", None)] * getattr(driver, "has_rooms", True)
        own += [("retry", None), ("load", None), ("burst", None)] * self._is_engine
        kinds += [
            each for each in own for _ in range(WEIGHTS.get(each[0], 1) if self._is_engine else 1)
        ]
        return [each for each in kinds if each[0] not in FAULTS or each[0] in driver.faults]

    def _begin(self, base: Case) -> None:
        """Forget the previous case. ``_limits`` are the sizes in tokens that some prompts do not
        fit into.
        """
        self._topology, self._shares = base.topology, False
        self._rooms: Iterator[int] = itertools.count(1)
        self._sides: tuple[Side, ...] = SIDES[base.topology.alone :]
        self._parts, self._limits = self._driver.parts(base.setup), list[int]()
        for side in self._sides:
            sizes = base.setup.pages(side) * PAGE_TOKENS, base.given.number(side, CONTEXT)
            self._limits += [size for size in sizes if size and size <= PROMPT_MAX]
        names = sorted(self._driver.fields)
        self._fields = (
            [self._pick(*names), self._pick(*names)] if names and self._chance(0.35) else []
        )

    def _pick(self, *choices: Any) -> Any:
        return self._random.choice(choices)

    def _chance(self, share: float) -> bool:
        return self._random.random() < share

    def traffic(self, base: Case) -> Case:
        """No fault: a long prompt, and then others that find none, some and all of theirs in the
        prefix caches.
        """
        self._begin(base)
        first, *later = (self._request(is_long) for is_long in (True, True, False))
        first = replace(first, shared=first.tokens)
        later[0] = replace(later[0], shared=self._pick(PAGE_TOKENS, 40, later[0].tokens))
        later.append(replace(first, room=next(self._rooms), fields=later[0].fields))
        self._random.shuffle(later)
        return replace(base, steps=(first, Wait(until="answer"), *later))

    def case(self, base: Case) -> Case:
        """Steps for a deployment: one or two episodes, each a request with a few disturbances
        around it.
        """
        pick, topology = self._pick, replace(base.topology, router_cancels=self._chance(0.4))
        shape = base.topology if self._is_engine else None
        kinds = [next(self._leads.setdefault(shape, deck(self._kinds, self._random)))]
        if (
            topology.prefill.dp > 1
            and getattr(self._driver, "has_rooms", True)
            and topology.balance == Topology().balance
            and self._chance(0.25)
        ):
            kinds = [("dp_shift", None)]
        kinds += self._random.sample(
            [each for each in self._kinds if each[0] != "late_start"], pick(0, 0, 0, 1, 1, 2)
        )
        kinds += [("abort", None)] * (
            self._is_engine and self._chance(0.35 if kinds[0][0] in ("load", "retract") else 0.1)
        )
        self._begin(base)
        steps = self._history(base, kinds[0][0])
        is_queued = "busy" in self._driver.faults and kinds[0][0] in QUEUED and self._chance(0.2)
        is_queued &= (
            base.setup.decode_pages <= 14 or base.setup.slots == 1
        ) and base.topology.decode.pp == 1
        is_queued &= not self._limits and not self._driver.is_cache
        steps += self._queued(*kinds[0]) if is_queued else self._episode(kinds)
        again = [each for each in kinds if each[0] not in ("late_start", "crash", "load", "burst")]
        if (
            self._chance(0.25)
            and sum(isinstance(each, Request) for each in steps) <= REQUESTS_ENOUGH
        ):
            steps += [self._wait(), *self._episode(again)]
        interleaving = pick(0, self._random.randrange(1, 1000)) * self._is_engine
        return replace(
            base,
            topology=topology,
            steps=tuple(each for each in steps if each != Wait()),
            interleaving=interleaving,
        )

    def resume(self, case: Case) -> None:
        """Draw further steps for this case from now on."""
        self._begin(case)
        requests = [each for each in case.steps if isinstance(each, Request)]
        used, self._shares = {each.room for each in requests}, any(each.shared for each in requests)
        self._rooms = (room for room in itertools.count(1) if room not in used)

    def allows(self, step: Step) -> bool:
        """Whether a step suits the deployment. Slow steps would time out a pipeline, or a request
        near a limit.
        """
        if isinstance(step, Fault) and step.kind == "busy":
            return self._topology.decode.pp == 1 and not self._limits
        return not isinstance(step, Fault) or step.part in (None, "cache", *self._parts)

    def disturbance(self, before: tuple[Step, ...]) -> list[Step]:
        """One or two disturbances that act at once after these steps, and perhaps a request for
        what they free.
        """
        sent = [each for each in before if isinstance(each, Request | Retry)] or [Request()]
        steps = self._at_once(*next(self._later), sent)
        if self._chance(0.3) or getattr(steps[0], "kind", None) == "busy":
            steps += [Wait(self._pick(0, 0, 1, 2)), *self._at_once(*next(self._later), sent)]
        if self._chance(0.2) and (delay := self._delay()):
            steps.insert(0, delay)
        if self._chance(0.3):
            steps += [Wait(self._pick(0, 0, 1, 3)), self._request(is_long=self._chance(0.5))]
        return list(filter(self.allows, steps))

    def _at_once(self, kind: str, whom: Any, sent: list[Request | Retry]) -> list[Step]:
        pick, count = self._pick, min(len(sent), 4)
        if kind in ("abort", "retry"):
            return [
                (Abort if kind == "abort" else Retry)(
                    whom or pick(*self._sides), self._random.randrange(count)
                )
            ]
        if kind == "burst":
            return [*self._burst(count), self._request()]
        if kind == "reset":
            return [Reset(pick(*self._sides), pick(False, True))]
        if kind == "load":
            return [
                replace(self._request(is_long=True), answer=pick(6, 18, ANSWER_MAX))
                for _ in range(pick(1, 2))
            ]
        if kind in FAULTS:
            return [
                Fault(kind, whom, DURATIONS_S[-1]) if kind == "busy" else self._fault(kind, whom)
            ]
        late = {"late": pick(*SIDES), "late_s": self._duration()}
        changes = {
            "late": late,
            "route": {"route": whom},
            "room": {"room": getattr(pick(*sent), "room", 1)},
        }
        return [replace(self._request(), **changes[kind])]

    def varied(self, step: Step) -> Step:
        """The same kind of step with other values."""
        pick = self._pick
        if isinstance(step, Request):
            new = self._request()
            length = {"tokens": new.tokens, "shared": min(step.shared, new.tokens)}
            prefix = {"shared": pick(min(PAGE_TOKENS, step.tokens), step.tokens), "answered": 0}
            return replace(
                step,
                **pick(
                    length, prefix, {"answer": pick(1, 6, 18, ANSWER_MAX), "fields": new.fields}
                ),
            )
        if isinstance(step, Wait):
            return (
                replace(step, turns=abs(step.turns + pick(-2, -1, 1, 2)))
                if pick(True, False)
                else self._wait()
            )
        if not isinstance(step, Fault):
            return replace(step, side=pick(*self._sides))
        other = self._fault(step.kind, step.target if step.target == "bootstrap" else None)
        # a cache's faults have their own lengths
        is_alike = (other.part == "cache") == (step.part == "cache")
        return other if is_alike and step.kind not in ("late_start", "busy") else step

    def _history(self, base: Case, lead: str) -> list[Step]:
        """What has happened before the first episode. lead: the main kind of the case."""
        self._shares = (
            any("cache" in each for each in base.setup.options) and self._chance(0.6)
        ) or self._chance(0.2)
        if self._shares and (pages := self._driver.evicting_pages(base)):
            stored, *others = (
                self._request(is_long=True)
                for _ in range(2 + min(pages, 24) * PAGE_TOKENS // PROMPT_MAX)
            )
            evicting = [
                replace(each, shared=0, tokens=each.tokens if self._limits else PROMPT_MAX)
                for each in others
            ]
            return [
                replace(stored, shared=stored.tokens),
                Wait(2, until="answer"),
                *evicting,
                Wait(until="answer"),
            ]
        has_history = self._chance(0.6 if self._shares or lead == "crash" else 0.25)
        steps: list[Step] = [self._request(), self._wait()] if has_history else []
        if "transfer_slow" in self._driver.faults and self._chance(
            0.3 if lead in ("route", "late") else 0.04
        ):
            # it outlasts the timeouts
            stuck = Fault("transfer_slow", self._pick(*SIDES), DURATIONS_S[-1])
            steps += [stuck, self._request(), Wait(until="transfer")]
        return steps

    def _episode(self, kinds: list[Kind]) -> list[Step]:
        """A fault begins before its request or in the middle of it. Other requests wait for what is
        freed.
        """
        pick, names = self._pick, {kind for kind, _ in kinds}
        is_crowded = self._is_engine and ("load" in names or self._chance(0.25))
        request = self._request(is_crowded)
        others = [self._request(is_long=True) for _ in range(pick(1, 2, 2) * is_crowded)]
        if "burst" in names:
            others += [self._request() for _ in range(pick(2, 2, 3) - len(others))]
        if names & {"load", "retract"}:  # they outgrow the pool, or are still running
            answer = pick(6, 18, 18, ANSWER_MAX) if "load" in names else 6
            fitting = {"tokens": pick(*LENGTHS[5:14])} if pick(True, False) else {}
            # many are admitted, and then grow together
            if "load" in names and (self._limits or self._chance(0.2)):
                fitting, others = (
                    {"tokens": pick(*LENGTHS[2:8])},
                    [self._request() for _ in range(pick(2, 3))],
                )
            request, *others = (
                replace(each, answer=answer, **fitting) for each in (request, *others)
            )
        ahead = pick(0, 0, 1, len(others))
        before, behind, after = list[Step](others[:ahead]), others[ahead:], list[Step]()
        for kind, whom in kinds:
            if kind in ("abort", "retry"):
                back = pick(len(behind), len(behind), self._random.randint(0, len(others)))
                step = (Abort if kind == "abort" else Retry)(
                    whom or pick(*self._sides, "decode"), back
                )
                after += [self._moment(request), step]
            elif kind == "burst":
                after += [self._moment(request), *self._burst(1 + len(others)), self._request()]
            elif kind == "reset":
                after += [
                    self._moment(request),
                    Reset(pick(*self._sides), pick(False, True)),
                    self._request(),
                ]
            elif kind == "late":
                request = replace(request, late=pick(*SIDES), late_s=self._duration(3))
            elif kind in ("route", "room", "dp_shift"):
                request = replace(
                    request, **{kind: {"route": whom, "room": pick(1, 2), "dp_shift": 1}[kind]}
                )
            elif kind in CALL_FAULTS:
                # Only one side makes most of the calls, and the generator does not know which.
                before[:0] = [self._fault(kind, side) for side in self._sides]
            elif kind in LIBRARY_FAULTS or (
                kind not in (*COMMANDS, "load") and self._chance(0.2 if kind == "crash" else 0.5)
            ):
                before.insert(0, self._fault(kind, whom))
            elif kind != "load":
                after += [self._moment(request), self._fault(kind, whom)]
        if (
            names.intersection(faults_with("on_cleanup"))
            and self._driver.routes
            and self._chance(0.4)
        ):
            request = replace(request, route=pick(*self._driver.routes))  # its calls only clean up
        if self._is_engine and self._chance(0.45) and (delay := self._delay()):
            before.insert(pick(0, int(bool(before))), delay)
        if "room" in names or self._chance(0.3):
            route = (
                pick("both", *self._driver.routes)
                if self._chance(0.3) and not self._driver.is_cache
                else "both"
            )
            after += [Wait(pick(0, 0, *TURNS)), replace(self._request(), route=route)]
        return [*before, request, *behind, *after]

    def _delay(self) -> Fault | None:
        kind, for_s = (
            self._pick(*DELAYS),
            self._pick(0.03, 0.1, 0.1, 0.5, 0.5, 3.0, DURATIONS_S[-1]),
        )
        return (
            replace(self._fault(kind, None), for_s=for_s) if kind in self._driver.faults else None
        )

    def _burst(self, count: int) -> Iterator[Step]:
        """The clients of all, or all but one, of the latest requests leave within a step or two."""
        sides, gap = (
            self._pick(self._sides, self._sides[:1], self._sides[-1:]),
            Wait(self._pick(0, 0, 1)),
        )
        for back in self._random.sample(range(count), count - self._pick(0, 1)):
            yield from (Abort(side, back) for side in sides)
            yield gap

    def _queued(self, kind: str, whom: Any) -> list[Step]:
        """A request waits for the pages of a long answer on decode, and is disturbed meanwhile."""
        running, waiting = (
            replace(self._request(), tokens=PROMPT_MAX, shared=0, second=False) for _ in range(2)
        )
        steps: list[Step] = [
            replace(running, answer=ANSWER_MAX),
            Wait(until="transfer"),
            waiting,
            Wait(4, until="decode"),
        ]
        steps.append(Fault("busy", "decode", DURATIONS_S[-1]))
        if kind == "route":
            return [*steps, replace(self._request(), route=whom)]
        return [*steps, Abort(whom) if kind == "abort" else self._fault(kind, "prefill")]

    def _fault(self, kind: Any, whom: Any) -> Fault:
        pick = self._pick
        starts = [start for start in START_FAULTS if start in self._driver.faults]
        # These restart the engine too.
        if kind == "crash" and whom != "bootstrap" and starts and self._chance(0.5):
            kind = pick(*starts)
        part = None
        call = None
        spared = 0
        has_calls = any(fault in self._driver.faults for fault in CALL_FAULTS)
        if kind in CALL_FAULTS or (kind == "init_fail" and has_calls and self._chance(0.5)):
            call = pick(*CALL_POSITIONS)
            spared = pick(0, 0, 0, 1, 1, 2) if kind in CALL_FAULTS else 0
        elif kind in faults_with("on_transfer"):
            part = pick(None, None, *self._parts)
            spared = 0 if part else pick(0, 0, 0, 0, 1, 2)
        elif kind in faults_with("on_messages"):
            spared = pick(0, 1, 2)
        elif kind in starts and kind != "init_fail":
            spared = pick(0, 0, 1, 1, 2, 9)
        is_instant = kind == "flush" or (kind in faults_with("errs_cleanly") and pick(True, False))
        return Fault(
            kind=kind,
            for_s=0.0 if is_instant else self._duration(),
            target=whom or pick(*self._sides),
            rank=pick(0, 1, 2, 3),
            spared=spared,
            part=part,
            call=call,
        )

    def _request(self, is_long: bool = False) -> Request:
        pick, request = self._pick, Request(next(self._rooms))
        if not self._is_engine:
            return request
        others = (self._random.randint(50 if is_long else 3, PROMPT_MAX) for _ in range(4))
        tokens = pick(*(LENGTHS[8:] if is_long else (1, *LENGTHS)), *others)
        if self._limits and self._chance(0.4):
            tokens = min(PROMPT_MAX, pick(*self._limits) - pick(*MARGINS) + pick(-1, 0, 0, 1))
        elif self._limits:
            tokens = (tokens - 1) % (min(self._limits) - 2 * PAGE_TOKENS) + 1
        request = replace(
            request, fields=tuple(sorted({each for each in self._fields if self._chance(0.5)}))
        )
        shared = pick(0, PAGE_TOKENS, 40, 4 * PAGE_TOKENS, tokens, tokens) * self._shares
        second = bool(self._topology.second) and pick(False, True)
        return replace(
            request,
            tokens=tokens,
            answer=pick(1, 2, 2, 2, 2, 3),
            shared=min(shared, tokens),
            second=second,
        )

    def _duration(self, count: int = len(DURATIONS_S)) -> float:
        """With schedulers, a fault may also end just when a timeout does."""
        timed = (*MOMENTS_S, *MOMENTS_S[1:], *DURATIONS_S, Case().timeout_s, DURATIONS_S[-1])
        return float(self._pick(*(timed if self._is_engine else DURATIONS_S[:count])))

    def _moment(self, request: Request | None = None) -> Wait:
        """Some point in the life of the latest request."""
        if request and request.answer > 3 and self._chance(0.5):
            return Wait(self._random.randint(3, request.answer + 2), until="transfer")
        until = self._pick(None, "decode", "transfer", "transfer") if self._is_engine else None
        return Wait(
            self._pick(0, 0, 0, 1, 1, 2, 3, 4) if until else self._pick(0, *TURNS), until=until
        )

    def _wait(self) -> Wait:
        ends = [Wait(until="answer")] * 4 * self._is_engine
        return self._random.choice(
            [Wait(), self._moment(), self._moment(), Wait(for_s=self._duration()), *ends]
        )
