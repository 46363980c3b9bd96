"""The sweep's steps in which something happens to a request.

The kinds of fault come from the driver, and their traits in ``spec/faults.toml`` decide how each is
applied. One healthy request shows which steps, messages and library calls there are to hit.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvpoll.fuzzing.case import (
    ANSWER_MAX,
    ARMED_FAULTS,
    CALL_FAULTS,
    COMMANDS,
    LIBRARY_FAULTS,
    PROMPT_MAX,
    START_FAULTS,
    Abort,
    Case,
    Fault,
    Part,
    Request,
    Reset,
    Retry,
    Step,
    Target,
    Wait,
    faults_with,
)
from kvpoll.fuzzing.generation.traffic import ANSWERED, STORED, Script, eviction
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.spec import trace

BRIEF_S: Final = 0.5
"""Longer than a healthy request, and shorter than every timeout and heartbeat interval."""

LONG_S: Final = 1.5 * Case().timeout_s

REQUEST: Final = Request(tokens=40, answer=4)
"""Has several pages, two chunks, more than a window, and several steps on decode."""

WITH_OPTIONS: Final = replace(REQUEST, tokens=70)
"""Has a middle chunk, so that a transfer can begin after a disturbance of the first."""

TURNS_MAX: Final = 24
MESSAGES_MAX: Final = 6
"""Limits for a connector that polls, whose further steps and messages are all alike."""

CACHE_PROCESS_FAULTS: Final = ("crash", "pause", "starve", *COMMANDS)
"""The faults of a process that apply if the engines exchange no messages."""


class Healthy(NamedTuple):
    """What ``REQUEST`` does in the plain deployment. The defaults are for real processes.

    * turns: the scheduler steps until its answer.
    * messages: how many the busiest process of each target sends until then.
    * calls: each side's calls of the transfer library, as (side, name).
    * holds: the scripts that hold a thread before each access to a shared table.
    """

    turns: int = 6
    messages: Mapping[str, int] = {"bootstrap": 3, "prefill": 2, "decode": 2}
    calls: Sequence[tuple[str, str]] = ()
    holds: Sequence[Script] = ()


def healthy_request(case: Case, run: Run) -> Healthy:
    """Measure the run of an engine's case whose only step is ``REQUEST``."""
    sides = {node.name: node.side for node in case.topology.nodes()}
    since = itertools.dropwhile(lambda event: not isinstance(event, trace.Admitted), run.events)
    during = itertools.takewhile(lambda event: not isinstance(event, trace.Resulted), since)
    messages: dict[str, int] = {}
    for node, count in Counter(
        event.node for event in during if isinstance(event, trace.Sent)
    ).items():
        messages[sides[node]] = max(messages.get(sides[node], 0), min(count, MESSAGES_MAX))
    turns = sum(moment.step is not None for moment in run.trail)
    calls = {(sides[node], name) for node, name in run.evidence.made_calls}
    return Healthy(turns=min(turns, TURNS_MAX), messages=messages, calls=sorted(calls))


class Disturbances:
    """Yields scripts for one deployment. The sweep drops those that the driver cannot perform."""

    def __init__(self, driver: type[Cluster], base: Case, healthy: Healthy) -> None:
        self._driver = driver
        self._base = base
        self._healthy = healthy
        self._sides = base.topology.sides
        request = WITH_OPTIONS if base.setup.options else REQUEST
        # Only a shared text can be found in a cache again.
        self._request = replace(request, shared=request.tokens) if driver.cache_faults else request
        if issubclass(driver, EngineCluster):
            self._in_transfer = Wait(until="transfer")
        else:
            self._in_transfer = Wait(turns=healthy.turns // 2)

    # -- what the stages of the sweep ask for

    def common(self) -> Iterator[Script]:
        """Yield what every deployment meets daily: aborts, routing errors and failed transfers."""
        for side in self._sides:
            yield self._during_request(Abort(side))
        yield from self._misrouted()
        for fault in self._immediate_errors():
            yield fault, self._request

    def prefill_restart(self) -> Iterator[Script]:
        """Yield the restart of an idle prefill. The probe then meets what decode remembers."""
        if "prefill" in self._sides:
            yield self._request, ANSWERED, Fault("crash", "prefill", BRIEF_S)

    def brief(self) -> Iterator[Script]:
        """Yield each kind of disturbance on each side, ending before any timeout."""
        yield from self.common()
        yield from self._lasting(BRIEF_S)
        if self._driver.has_rooms:
            yield self._request, self._request
            yield self._request, ANSWERED, self._request

    def long(self) -> Iterator[Script]:
        """Yield each kind of disturbance that has a length, outlasting the timeouts."""
        # A worker may wait for its cache by design, so a long fault would count as a blocked step.
        if not self._driver.is_cache:
            yield from self._lasting(LONG_S)

    def at_start(self) -> Iterator[Script]:
        """Yield each fault that hits a process while it starts."""
        if self._driver.is_cache:
            return
        for target in self._targets("late_start"):
            yield Fault("late_start", target, BRIEF_S), self._request
        for kind, side in itertools.product(START_FAULTS, self._sides):
            yield (Fault(kind, side, BRIEF_S),)

    def at_each_message(self) -> Iterator[Script]:
        """Yield the loss and the delay of a process's messages, from each of them on."""
        for kind in () if self._driver.is_cache else faults_with("on_messages"):
            for target in self._targets(kind):
                for spared in range(self._healthy.messages.get(target, 0)):
                    yield Fault(kind, target, BRIEF_S, spared=spared), self._request

    def at_each_call(self) -> Iterator[Script]:
        """Yield the failure and the blocking of each call into the transfer library."""
        for kind, side in itertools.product(CALL_FAULTS, self._sides):
            if self._driver.is_cache and kind not in self._driver.cache_faults:
                continue
            for_s = 0.0 if kind in faults_with("errs") else BRIEF_S
            for caller, name in self._healthy.calls:
                if caller == side:
                    yield Fault(kind, side, for_s, call=name), self._request

    def at_each_access(self) -> Iterator[Script]:
        """Yield the hold of a background thread before each of its accesses to a shared table."""
        yield from self._healthy.holds

    def at_each_step(self) -> Iterator[Script]:
        """Yield each disturbance that acts at once, after each scheduler step of a request."""
        for step in self._immediate(BRIEF_S):
            yield from self._after_each_turn(step)

    def at_each_step_and_rank(self) -> Iterator[Script]:
        """Yield the same for a side that has several ranks, on each of them."""
        groups = [side for side in self._sides if len(self._base.topology.ranks(side)) > 1]
        for step in self._immediate(BRIEF_S):
            if not isinstance(step, Fault):
                if step.side in groups:
                    yield from self._after_each_turn(step)
            elif step.target in groups:
                for fault in (step, *self._on_other_ranks(step)):
                    yield from self._after_each_turn(fault)

    def on_each_rank(self) -> Iterator[Script]:
        """Yield each brief disturbance, and one that hits a single rank for each of the ranks."""
        for script in (*self.brief(), *self.at_start(), *self.at_each_call()):
            yield script
            for index, step in enumerate(script):
                if isinstance(step, Fault):
                    for other in self._on_other_ranks(step):
                        yield *script[:index], other, *script[index + 1 :]

    def in_slow_transfer(self) -> Iterator[Script]:
        """Yield what can end a request while a slow transfer keeps its bytes in flight."""
        part: Part | None = "cache" if self._driver.is_cache else None
        slow = Fault("transfer_slow", self._sides[0], BRIEF_S, part=part)
        for step in self._endings():
            yield slow, self._request, self._in_transfer, step
        if not self._driver.is_cache:
            yield slow, Fault("transfer_fail", "decode", 0.0), self._request

    def while_queued(self) -> Iterator[Script]:
        """Yield what can end a request while it waits for the pages of another on decode."""
        if self._driver.is_cache:
            return
        running = Request(room=2, tokens=PROMPT_MAX, answer=ANSWER_MAX)
        waiting = Request(tokens=PROMPT_MAX)
        for step in self._endings():
            yield running, self._in_transfer, waiting, Wait(turns=4, until="decode"), step

    def while_loading(self, script: Script) -> Script:
        """Return the same script for a prompt that a cache has, and the engine's pool has not."""
        earlier = replace(self._request, room=9)
        return earlier, STORED, *eviction(self._driver, self._base), *script

    def while_loading_from_storage(self, script: Script) -> Script:
        """Return the same script for a prompt that only a tier has which survives a reset."""
        wanted = replace(self._request, room=9)
        # A failed read leaves its buffer as it was, so another text has to take that buffer first.
        decoy = replace(wanted, room=8, text=1)
        storing: Script = (decoy, STORED, wanted, STORED, Wait(for_s=BRIEF_S))
        resetting: Script = (*map(Reset, self._sides), Wait(turns=2))
        return *storing, *resetting, *script

    def misrouted_during_fault(self) -> Iterator[Script]:
        """Yield each routing error with each library fault. Cleaning up needs the library too."""
        for misrouted, fault in itertools.product(self._misrouted(), self._library_faults(LONG_S)):
            # A lasting fault holds an earlier request up, and the cleanup may wait behind that.
            ahead = [replace(self._request, room=2)] if fault.for_s else []
            yield fault, *ahead, *misrouted

    def failed_calls_of_decode(self) -> Iterator[Script]:
        """Yield each immediate error on decode, which meets the calls of every prefill rank."""
        for fault in self._immediate_errors():
            yield replace(fault, target="decode"), self._request

    def aborted_with_heir(self) -> Iterator[Script]:
        """Yield an abort during a transfer, while the next request waits for the same pages."""
        requests = [Request(room=room, tokens=PROMPT_MAX) for room in (1, 2)]
        for side in self._sides:
            yield *requests, self._in_transfer, Abort(side, back=1)

    # -- the kinds

    def _immediate_errors(self) -> Iterator[Fault]:
        for fault in self._library_faults(BRIEF_S):
            if fault.has("errs_cleanly") and not fault.for_s:
                yield fault

    def _lasting(self, for_s: float) -> Iterator[Script]:
        for side in () if self._driver.is_cache else self._sides:
            yield (replace(self._request, late=side, late_s=for_s),)
        for fault in self._library_faults(for_s):
            yield fault, self._request
        for step in self._immediate(for_s):
            yield self._during_request(step)

    def _misrouted(self) -> Iterator[Script]:
        for route in () if self._driver.is_cache else self._driver.routes:
            yield (replace(self._request, route=route),)
        if self._driver.has_rooms and self._base.topology.prefill.dp > 1:
            yield (replace(self._request, dp_shift=1),)

    def _library_faults(self, for_s: float) -> Iterator[Fault]:
        """Yield each fault of the transfer library, for each part that a request transfers.

        Such a fault hits a call at either of its ends, so one side is enough.
        """
        driver = self._driver
        for kind in LIBRARY_FAULTS:
            faults = []
            if not driver.is_cache:
                parts = driver.parts(self._base.setup) if kind in faults_with("on_transfer") else ()
                faults += [Fault(kind, "prefill", for_s, part=part) for part in (None, *parts)]
            if kind in driver.cache_faults:
                faults += [Fault(kind, side, BRIEF_S, part="cache") for side in self._sides]
            for fault in faults:
                # A call that fails at once takes another path than one whose status fails later.
                if fault.has("errs_cleanly"):
                    yield replace(fault, for_s=0.0)
                if fault.has("on_transfer") or for_s > BRIEF_S:
                    yield fault

    def _immediate(self, for_s: float) -> Iterator[Abort | Retry | Reset | Fault]:
        """Yield the disturbances that act at once, without waiting for a call."""
        driver = self._driver
        yield from map(Abort, self._sides)
        if not driver.is_cache:
            yield from map(Retry, self._sides)
        if driver.cache_faults:
            yield from (Reset(side, preempts) for side in self._sides for preempts in (False, True))
        for kind in CACHE_PROCESS_FAULTS if driver.is_cache else driver.faults:
            if kind not in (*ARMED_FAULTS, "late_start"):
                for target in self._targets(kind):
                    yield Fault(kind, target, 0.0 if kind == "flush" else for_s)

    def _endings(self) -> Iterator[Step]:
        """Yield the immediate disturbances that do more than to delay a request."""
        for step in self._immediate(BRIEF_S):
            if not isinstance(step, Fault) or step.has("kills") or step.has("command"):
                yield step

    def _after_each_turn(self, step: Step) -> Iterator[Script]:
        yield self._request, step
        for turns in range(1, self._healthy.turns + 1):
            yield self._request, Wait(turns=turns), step

    def _during_request(self, step: Step) -> Script:
        if isinstance(step, Fault) and step.has("command") and step.target == "decode":
            # A command acts on the running requests, so this one has to be generating.
            return replace(self._request, answer=8), Wait(turns=4, until="transfer"), step
        return self._request, self._in_transfer, step

    def _targets(self, kind: str) -> Sequence[Target]:
        if kind == "slow":
            return ("bootstrap",)
        if kind == "busy":
            # The slow steps of a pipeline would add up to a timeout.
            return ("decode",) if self._base.topology.decode.pp == 1 else ()
        if kind in (*faults_with("on_server"), *faults_with("keeps_down")):
            return ("bootstrap", *self._sides)
        return self._sides

    def _on_other_ranks(self, fault: Fault) -> Iterator[Fault]:
        hits_whole_engine = fault.has("keeps_down") or fault.has("command") or fault.kind == "busy"
        if hits_whole_engine or fault.target == "bootstrap":
            return
        for side in self._sides if fault.has("in_library") else (fault.target,):
            for rank in range(1, len(self._base.topology.ranks(side))):
                yield replace(fault, target=side, rank=rank)
