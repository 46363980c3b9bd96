"""Validates a trace in one pass, against a profile's state machines and the invariants."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvpoll.judge.merged import Traces
from kvpoll.judge.rooms import Finding, StepChecker
from kvpoll.judge.sglang import SglangChecker
from kvpoll.judge.trace import Trace
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.invariants import INVARIANTS, Bounds, Coverage, Watch
from kvpoll.spec.invariants.catalogue import Observer, observed_by
from kvpoll.spec.invariants.coverage import unchecked
from kvpoll.spec.own_rows import own_rows
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.rows import Row
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Pair, Stream, Violated

OBSERVERS: Final[dict[bool | str, tuple[Observer, ...]]] = {
    True: (Observer.ONE_RANK,),
    "both": (Observer.ONE_RANK, Observer.BOTH_SIDES),
}
"""What a partial trace can show, by the field ``part`` of its header."""

PARTIAL_NOTES: Final[dict[Any, str]] = {
    True: "the trace covers only some ranks: invariants that compare ranks were not checked",
    "both": (
        "there is no router trace: "
        "invariants that follow a request from its client were not checked"
    ),
}

CUT: Final = (
    "the trace lacks the end mark of its run, so the file is cut or the run was interrupted; "
    "record it again"
)

TICK: Final = 1 << 16
"""The number of lines between two calls of ``progress``."""


class Broken(NamedTuple):
    """The first violation of an invariant, with the line and the trace in which it was found."""

    line: int
    violated: Violated
    trace: str


@dataclass
class Verdict:
    """The result of validating a trace.

    * profile: the label of the profile that was used.
    * lines, steps: how many lines were read, and how many state machine steps were checked.
    * first: the first event that the profile does not explain, if any. It is at ``line`` of the
      file ``trace``.
    * unexplained: the number of such events.
    * broken, counts: invariant id -> its first violation, and the number of its violations.
    * notes: caveats, such as what could not be checked.
    * interrupted: Ctrl-C ended the validation early.
    * is_cut: the trace lacks the end mark that its header promises.
    * coverage: invariant id -> how many requests it checked and exempted.
    * selected: the invariants that were asked for by name.
    * idle_rows: a sentence for each row of the user's defects that no checked step took.

    It is true only if it ``holds``.
    """

    profile: str
    lines: int = 0
    steps: int = 0
    line: int = 0
    trace: str = ""
    first: Finding | None = None
    unexplained: int = 0
    broken: dict[str, Broken] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    interrupted: bool = False
    coverage: dict[str, Coverage] = field(default_factory=dict)
    names: dict[Pair, str] = field(default_factory=dict)
    selected: tuple[str, ...] = ()
    idle_rows: list[str] = field(default_factory=list)
    is_cut: bool = False

    @property
    def conclusion(self) -> Conclusion:
        """The verdict on the whole, and what is missing for one."""
        if self.first is not None or self.broken:
            return Conclusion(is_broken=True)
        if self.interrupted:
            return Conclusion(undecided=["the validation was interrupted; let it end"])
        if self.is_cut:
            return Conclusion(undecided=[CUT])
        return Conclusion(idle=[*self._idle(), *self.idle_rows])

    def _idle(self) -> Iterator[str]:
        """Say if the trace has no request, or name each selected invariant that checked nothing."""
        of_requests = [counts for counts in self.coverage.values() if counts.unit == "requests"]
        if not self.steps and not any(counts.checked for counts in of_requests):
            yield "the trace has no request to check; record one while requests are served"
        reasons = unchecked(self.coverage)
        for name in self.selected:
            if name in reasons:
                yield f"{name} checked nothing: {reasons[name]}; record a trace that has some"
            elif name not in self.coverage:
                yield f"{name} checked nothing; it needs a trace of all nodes"

    @property
    def holds(self) -> bool:
        """Whether the trace has requests, the profile explains it, and no invariant broke."""
        return bool(self.conclusion)

    def __bool__(self) -> bool:
        return self.holds


def _checks_for(
    trace: Trace | Traces, bounds: Bounds, only: Collection[str] | None
) -> tuple[set[str], Bounds]:
    """Return the invariants that this kind of trace can show, and their time bounds."""
    part = trace.header.get("part", False)
    checked = set(INVARIANTS if only is None else only)
    if part:
        checked &= set(observed_by(*OBSERVERS[part]))
    if "kvpoll_fuzz" in trace.header:
        named, bounds = _fuzzer_checks(trace)
        checked &= named
    for name in ("stall_s", "router_s"):
        bound_s = trace.header.get(name)
        if isinstance(bound_s, int | float) and 0 < bound_s < 1e9:
            own_bound: dict[str, Any] = {name: bound_s}
            bounds = bounds._replace(**own_bound)
    is_simulated = "scenario_digest" in trace.header and not trace.header.get("real")
    return checked, bounds._replace(is_real=not is_simulated)


def judge(
    trace: Trace | Traces,
    protocol: Protocol,
    profile: Profile,
    progress: Callable[[int, int], None] = lambda done, whole: None,
    collect: Callable[[Any], None] | None = None,
    only: Collection[str] | None = None,
    findings_max: int | None = None,
) -> Verdict:
    """Replay a trace under ``profile`` and check the invariants.

    Raises BadInput for an invalid line.

    Ctrl-C ends it early, with ``interrupted`` set in the result.

    * progress: called now and then with the bytes read so far and the total.
    * collect: receives every event and every violation that is found, in order.
    * only: the ids of the invariants to check; None checks all.
    * findings_max: stop after this many unexplained events and violated invariants together.
    """
    verdict = Verdict(profile.name, selected=tuple(only or ()))
    stream = Stream()
    if collect is not None:
        stream.subscribe_all(collect)
    checked, bounds = _checks_for(trace, protocol.bounds_of(profile), only)
    watch = Watch(stream, bounds, checked)

    def violated(event: Violated) -> None:
        if event.invariant in checked:
            verdict.broken.setdefault(event.invariant, Broken(trace.line, event, trace.name))

    stream.subscribe(Violated, violated)
    reader: _SglangReader | _KvpollReader
    if trace.format == "sglang":
        reader = _SglangReader(trace, protocol, profile, watch, stream)
    else:
        reader = _KvpollReader(trace, protocol, profile, watch, stream)
    try:
        for event in trace:
            finding = reader.take(event)
            if finding is not None:
                _count_unexplained(verdict, finding, trace)
            if findings_max and verdict.unexplained + len(verdict.broken) >= findings_max:
                verdict.notes.append(
                    f"stopped at line {trace.line:,}, after as many findings as were asked for"
                )
                break
            if not trace.lines % TICK:
                progress(trace.read(), trace.size)
        else:
            # Events that meet a deadline at the time of the cut may be missing.
            (watch.advance if trace.is_cut else watch.finish)(reader.t)
    except KeyboardInterrupt:
        verdict.interrupted = True
        verdict.notes.append(f"interrupted at line {trace.line:,}")
    verdict.lines = trace.lines
    verdict.is_cut = trace.is_cut
    verdict.steps = reader.checker.steps
    verdict.counts = dict.fromkeys(verdict.broken, 1) | watch.counts
    verdict.coverage = watch.coverage
    verdict.names = watch.names
    verdict.idle_rows = list(_idle_rows(profile, reader.checker.fired))
    verdict.notes += [*reader.notes(), *_header_notes(trace, profile)]
    return verdict


def _count_unexplained(verdict: Verdict, finding: Finding, trace: Trace | Traces) -> None:
    verdict.unexplained += 1
    if verdict.first is None:
        verdict.first = finding
        verdict.line = trace.line
        verdict.trace = trace.name


def _idle_rows(profile: Profile, fired: Mapping[str, Collection[Row]]) -> Iterator[str]:
    """Describe the user's rows that were not taken. ``fired`` has the tables that are replayed."""
    for table in profile.roles:
        rows = [row for row in own_rows(profile, table) if row not in fired.get(table, ())]
        for place in dict.fromkeys(row.place for row in rows):
            if table in fired:
                yield (
                    f"your row at {place} never fired in this trace; record a run that reaches it, "
                    "with all of its steps"
                )
            else:
                yield (
                    f"your row at {place} was not checked: a trace has no steps of [{table}]; "
                    "check it with `kvpoll run`"
                )


def _header_notes(trace: Trace | Traces, profile: Profile) -> Iterator[str]:
    if trace.is_cut:
        yield "the trace ends before its run does"
    if part := trace.header.get("part"):
        yield PARTIAL_NOTES[part]
    if trace.header.get("spec", profile.digest) != profile.digest:
        yield "the trace was recorded with different state machines, decisions or timeouts"


def _fuzzer_checks(trace: Trace | Traces) -> tuple[set[str], Bounds]:
    """Return the invariants and bounds that a fuzzer's trace names. Raises BadInput."""
    invariants: Any = trace.header.get("invariants")
    bounds: Any = trace.header.get("bounds")
    with contextlib.suppress(TypeError, AttributeError):
        if all(isinstance(value, int | float) for value in bounds.values()):
            return set(invariants), Bounds(**{"isolates": False, **bounds})
    problem = f'{trace.name}:1: the header has no valid "invariants" and "bounds"'
    raise BadInput(
        f"{problem}; write the file again with `kvpoll fuzz BACKEND --replay FILE --out FOLDER`"
    )


class _KvpollReader:
    """Hands the events of a kvpoll trace to the monitors, and replays its steps."""

    def __init__(
        self,
        trace: Trace | Traces,
        protocol: Protocol,
        profile: Profile,
        watch: Watch,
        stream: Stream,
    ) -> None:
        self.checker = StepChecker(protocol, profile)
        self.t = 0.0
        self._watch = watch
        self._emit = stream.emit
        self._has_gaps = trace.header.get("steps") == "news"
        self._not_machines = trace.header.get("not_machines") or ()

    def take(self, event: Any) -> Finding | None:
        self.t = event.t
        if event.t > self._watch.due:
            self._watch.advance(event.t)
        if type(event) is not Violated:  # A recorded violation is not trusted, but found again.
            self._emit(event)
        if self._has_gaps or event.node in self._not_machines:
            return None
        return self.checker(event)

    def notes(self) -> list[str]:
        if self._has_gaps:
            return ["the trace leaves out steps, so only the invariants were checked"]
        if older := self.checker.older:
            return [f"{older:,} rooms are older than the trace; their steps were not checked"]
        return []


class _SglangReader:
    """Infers the steps behind the lines of an instrumented SGLang, for the monitors."""

    def __init__(
        self,
        trace: Trace | Traces,
        protocol: Protocol,
        profile: Profile,
        watch: Watch,
        stream: Stream,
    ) -> None:
        self.checker = SglangChecker(protocol, profile, self._emit)
        self.t = 0.0
        self._trace = trace
        self._watch = watch
        self._stream = stream

    def _emit(self, event: Any) -> None:
        self._watch.advance(event.t)
        self._stream.emit(event)

    def take(self, event: Any) -> Finding | None:
        finding = self.checker.check(self._trace.line, event)
        self.t = self.checker.seconds
        return finding

    def notes(self) -> list[str]:
        notes = [
            f"{kind} are not in the trace, and were taken on trust"
            for kind in sorted(self.checker.assumed)
        ]
        if missing := self.checker.missing:
            notes.append(f"{missing:,} events are missing from the trace (seq has gaps)")
        left = [f"room {room} on {node} ({poll})" for node, room, poll in self.checker.left_open()]
        if left:
            notes.append(f"{len(left):,} rooms are still in a status table: {', '.join(left[:5])}")
        return notes
