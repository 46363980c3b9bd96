"""Runs the monitors on a stream of events, or on a whole trace."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Final

from kvpoll.spec.invariants.catalogue import INVARIANTS, Invariant
from kvpoll.spec.invariants.coverage import CALLS, Coverage, RunTally
from kvpoll.spec.invariants.monitor import Bounds, Kind, Monitor, Recent, TimedMonitor
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.trace import Admitted, Assigned, Pair, Stepped, Stream, Violated

RECORDED: Final = 1_000
"""A Watch keeps this many violations of one invariant, and only counts the rest."""


class InvariantError(BadInput):
    """An unknown invariant id was requested. The message suggests the nearest valid one."""


class Watch:
    """Runs the invariants' monitors on a stream, and collects their violations.

    violations: the first violation of each (invariant, pair, node), in order of discovery, and at
        most ``RECORDED`` per invariant. They are also emitted on the stream if it has a subscriber
        for them.
    counts: invariant id -> the number of all its violations.
    first: invariant id -> its first violation.
    names: the router's ids of the requests that those first violations mention, where known.

    The producer must call ``advance(t)`` before it emits events of time t, and ``finish(t)`` at the
    end. Violations are then recorded in time order, including those found at a deadline.
    """

    COUNTS_COVERAGE: ClassVar = True

    def __init__(
        self,
        stream: Stream,
        bounds: Bounds,
        only: Iterable[str] | None = None,
        known: Mapping[str, Invariant] = INVARIANTS,
    ) -> None:
        """Subscribe the monitors of all ``known`` invariants, or of the ids in ``only``.

        bounds: the time limits that they enforce.

        Raises InvariantError for an unknown id.
        """
        self.violations: list[Violated] = []
        self.counts: dict[str, int] = {}
        self.first: dict[str, Violated] = {}
        self.monitors: dict[str, Monitor] = {}
        self._tallies: dict[str, RunTally] = {}
        self._calls: dict[str, int] = {}
        self.names: dict[Pair, str] = {}
        self._request_ids: Recent[Pair, str] = Recent()
        self._timed: list[Monitor] = []
        self._step_handlers: list[tuple[Monitor, Callable[[Stepped], None]]] = []
        self._handlers_by_kind: dict[tuple[Any, ...], list[Callable[[Stepped], None]]] = {}
        self._stream = stream
        self.due = math.inf
        self._recorded: dict[str, set[tuple[Pair | None, str]]] = {}
        self._held: list[Violated] | None = None
        for invariant in _chosen(only, known):
            if invariant.monitor is not None:
                self._subscribe(invariant.id, invariant.monitor(bounds, self._record, self._wake))
        if self._step_handlers:
            stream.subscribe(Stepped, self._step)
        if self.COUNTS_COVERAGE and stream.wants(Admitted):
            stream.subscribe(Admitted, self._note_request_id)
            stream.subscribe(Assigned, self._forget_ambiguous_id)

    def _note_request_id(self, event: Admitted) -> None:
        self._request_ids.remember(event.pair, event.rid)

    def _forget_ambiguous_id(self, event: Assigned) -> None:
        """Drop the request id of a pair that a rank has assigned to another request."""
        if event.incarnation.pair != event.request:
            self._request_ids.pop(event.incarnation.pair, None)

    @property
    def coverage(self) -> dict[str, Coverage]:
        """Return what each invariant has checked and exempted so far, by its id."""
        built_in = {name: tally.coverage for name, tally in self._tallies.items()}
        return built_in | {name: Coverage(CALLS, calls) for name, calls in self._calls.items()}

    def _subscribe(self, invariant_id: str, monitor: Monitor) -> None:
        self.monitors[invariant_id] = monitor
        if self.COUNTS_COVERAGE and invariant_id in INVARIANTS:
            monitor.report_to(self._tallies.setdefault(invariant_id, RunTally(invariant_id)))
        if isinstance(monitor, TimedMonitor):
            self._timed.append(monitor)
        for event_type, name in monitor.handles.items():
            handler = getattr(monitor, name)
            if invariant_id not in INVARIANTS:
                handler = self._counting(invariant_id, handler)
            if event_type is Stepped:
                self._step_handlers.append((monitor, handler))
            else:
                self._stream.subscribe(event_type, handler)

    def _counting(self, invariant_id: str, handler: Callable[[Any], None]) -> Callable[[Any], None]:
        """Wrap a handler of a user's invariant so that its calls are counted."""
        self._calls[invariant_id] = 0

        def count_and_call(event: Any) -> None:
            self._calls[invariant_id] += 1
            handler(event)

        return count_and_call

    def heeds(self, *kind: Any) -> bool:
        """Return whether any monitor wants steps of this kind."""
        step = Kind(*kind)
        return any(monitor.heeds(step) for monitor, _ in self._step_handlers)

    def _step(self, event: Stepped) -> None:
        """Pass a step to the monitors that want it. That list is cached for each kind of step."""
        addressed = event.fact_incarnation
        is_foreign = addressed is not event.incarnation and addressed != event.incarnation
        # This runs for every step, so the key is a plain tuple with the fields of a Kind.
        kind = (event.role, event.fact, event.poll_before, event.poll_after, is_foreign)
        try:
            handlers = self._handlers_by_kind[kind]
        except KeyError:
            step = Kind(*kind)
            handlers = [handler for monitor, handler in self._step_handlers if monitor.heeds(step)]
            self._handlers_by_kind[kind] = handlers
        for handler in handlers:
            handler(event)

    def _wake(self, due: float) -> None:
        if due < self.due:
            self.due = due

    def advance(self, t: float) -> None:
        """Check every deadline before ``t``, in seconds. Cheap if there is none."""
        if t > self.due:
            self._check_deadlines(
                t, [monitor.advance for monitor in self._timed if monitor.due < t]
            )

    def finish(self, t: float) -> None:
        """End the trace at ``t``. Deadlines up to and including it are checked."""
        self._check_deadlines(t, [monitor.finish for monitor in self.monitors.values()])

    def _check_deadlines(self, t: float, checks: list[Callable[[float], None]]) -> None:
        """Run several monitors' deadline checks, and record their violations in time order."""
        found: list[Violated] = []
        self._held = found
        for check in checks:
            check(t)
        self._held = None
        self.due = min([monitor.due for monitor in self._timed], default=math.inf)
        for violated in sorted(found, key=lambda violated: violated.t):
            self._record(violated)

    def _record(self, violated: Violated) -> None:
        if self._held is not None:
            self._held.append(violated)
            return
        invariant = violated.invariant
        self.counts[invariant] = self.counts.get(invariant, 0) + 1
        if invariant not in self.first:
            self.first[invariant] = violated
            for pair in (violated.pair, *violated.evidence.pairs):
                if pair is not None and pair in self._request_ids:
                    self.names[pair] = self._request_ids[pair]
        known = self._recorded.setdefault(invariant, set())
        key = (violated.pair, violated.node)
        if key in known or len(known) >= RECORDED:
            return
        known.add(key)
        self.violations.append(violated)
        if self._stream.wants(Violated):
            self._stream.emit(violated)


def _chosen(only: Iterable[str] | None, known: Mapping[str, Invariant]) -> list[Invariant]:
    if only is None:
        return list(known.values())
    wanted = set(only)
    unknown = wanted - known.keys()
    if unknown:
        name = min(unknown)
        raise InvariantError(f"{name!r} is not an invariant{nearest(name.upper(), known)}")
    return [invariant for invariant in known.values() if invariant.id in wanted]


def judge(events: Iterable[Any], bounds: Bounds, only: Iterable[str] | None = None) -> Watch:
    """Check a whole trace, whose events must be in time order, and return the finished ``Watch``.

    bounds: the time bounds, usually ``protocol.bounds_of(profile)``.
    only: the ids of the invariants to check; None checks all.

    Raises InvariantError for an unknown id.
    """
    stream = Stream()
    watch = Watch(stream, bounds, only)
    t = 0.0
    for event in events:
        t = event.t
        watch.advance(t)
        stream.emit(event)
    watch.finish(t)
    return watch
