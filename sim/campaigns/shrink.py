"""Minimizes a failing run: fewest faults first, then least reordering, then the shortest file.

It edits the data of the run's scenario file, by removing entries and moving numbers towards zero.
Any entry is a candidate, so a new key of a fault or topology needs no change here. A candidate is
accepted if it is simpler (`_weight`) and still violates the invariant (`Judge`).
"""

from __future__ import annotations

import copy
import functools
import json
import math
import operator
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvpoll.sim.inputs.scenario import Scenario, Timing
from kvpoll.sim.inputs.scenario_text import Document, read, write
from kvpoll.sim.outcomes.run_document import document_of
from kvpoll.sim.simulator.run import Enough, Progress, Run
from kvpoll.spec.invariants.monitor import GONE
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Admitted, Delivered, Stepped, Stream, Violated

DONE, BUDGET, INTERRUPTED = "done", "budget", "interrupted"
"""Why a search ended: no smaller run fails, the time budget is spent, or Ctrl-C. Each keeps the
best result so far.
"""


class Judge:
    """Checks whether a candidate still violates the invariant.

    seen: the violation in the last failing run. unfired: the faults that had no effect before it.
    """

    def __init__(self, run: Run, wanted: str | None = None) -> None:
        """Execute the original run.

        wanted: the invariant to preserve. None selects the first one violated, which must then stay
        the first.

        Raises BadInput if the run does not violate it. Like every later check, raises
        KeyboardInterrupt on Ctrl-C.
        """
        self.protocol, self.profile = run.protocol, run.profile
        self.document = document_of(run)
        self._wanted = run.protocol.invariants if wanted is None else (wanted,)
        seen = self._first_violation(self.document, progress=run.progress)
        if seen is None:
            what = f"{wanted} holds" if wanted else "every invariant holds"
            fix = "give a run that breaks it (`kvpoll run --seeds` finds some)"
            raise BadInput(f"nothing to shrink: {what} in `{run.line}`; {fix}")
        self.seen, self.unfired = seen

    def __call__(self, document: Document, collect: list[Any] | None = None) -> bool:
        """Run a candidate and return whether it violates the invariant. ``collect`` receives its
        events.
        """
        seen = self._first_violation(document, collect)
        if seen is None or seen[0].invariant != self.seen.invariant:
            return False
        self.seen, self.unfired = seen
        return True

    def _first_violation(
        self, document: Document, collect: list[Any] | None = None, progress: Progress | None = None
    ) -> tuple[Violated, set[str]] | None:
        found: list[Violated] = []

        def on_violation(violated: Violated) -> None:
            if not found and violated.invariant in self._wanted:
                found.append(violated)  # other violations at the same time came later
                raise Enough

        def listen(stream: Stream) -> None:
            stream.subscribe(Violated, on_violation)

        scenario = read(document, self.protocol)
        outcome = Run(
            self.protocol, scenario, self.profile, listen=listen, collect=collect, progress=progress
        )()
        if outcome.interrupted:
            raise KeyboardInterrupt
        return (found[0], {*outcome.unfired}) if found else None


@dataclass(frozen=True)
class Size:
    """The size of a failing run, up to the violation.

    departures: messages that overtook an earlier one to the same node, or were duplicated.
    steps: the steps of all room state machines.
    story: the steps of the violating request or, if the violation names none, of all unfinished
        requests.
    """

    faults: int
    departures: int
    requests: int
    ranks: int
    steps: int
    story: int


def size_of(document: Document, judge: Judge) -> Size:
    """Repeat a failing run and measure it."""
    events: list[Any] = []
    assert judge(document, events)
    scenario = read(document, judge.protocol)
    steps = [event for event in events if type(event) is Stepped]
    last = {(step.node, step.incarnation.pair): step.poll_after for step in steps}
    story = (
        {judge.seen.pair}
        if judge.seen.pair
        else {pair for (_, pair), poll in last.items() if poll not in GONE}
    )
    return Size(
        faults=_fault_count(scenario),
        departures=_departures([event for event in events if type(event) is Delivered]),
        requests=sum(type(event) is Admitted for event in events),
        ranks=len(scenario.topology.ranks),
        steps=len(steps),
        story=sum(
            step.incarnation.pair in story or step.fact_incarnation.pair in story for step in steps
        ),
    )


def _fault_count(scenario: Scenario) -> int:
    """The number of faults, counting each client that leaves as one."""
    return len(scenario.faults) + sum(
        arrival.leaves_at_s is not None for arrival in scenario.requests or ()
    )


def _departures(delivered: Sequence[Delivered]) -> int:
    """Count the reordered messages: those after which the same or an earlier serial
    is delivered.
    """
    lowest: dict[str, int] = {}
    count = 0
    for event in reversed(delivered):
        still = lowest.get(event.node, event.serial + 1)
        count += still <= event.serial
        lowest[event.node] = min(still, event.serial)
    return count


# --------------------------------------------------------------------------------------- the search

EVEN: Final = {"random": 0.0, "delay_s": 0.0, "late_s": 0.0, "factor": 1.0, "share": 1.0}
"""Fault parameters that reorder or randomize events -> the value at which they do neither."""


def _weight(scenario: Scenario, text: str) -> tuple[float, ...]:
    """The complexity of a run, compared lexicographically. Every accepted step lowers it, so the
    search ends.
    """
    topology, parameters = scenario.topology, [fault.parameters for fault in scenario.faults]
    upset = sum(
        abs(each[name] - even) for each in parameters for name, even in EVEN.items() if name in each
    )
    return (
        _fault_count(scenario),
        topology.jitter + topology.prefill.skew + topology.decode.skew + upset,
        len(topology.ranks),
        len(scenario.requests or ()) + scenario.timing.probes,
        scenario.timing.hostile_s,
        len(text),
        math.fsum(map(float, re.findall(r"\d+\.?\d*", text))),
    )


Tell = Callable[[str, int, Document], None]
"""Called with (what is being tried, how many runs there have been, the smallest failure so far)."""


@dataclass(frozen=True)
class Shrunk:
    """The result of a search. tried: the number of runs. crashed: how many of them made the
    simulator raise.
    """

    document: Document
    tried: int
    crashed: int
    ended: str


def shrink(
    judge: Judge, tell: Tell = lambda what, tried, best: None, budget_s: float = math.inf
) -> Shrunk:
    """Minimize the failing run until no smaller one fails, or for at most ``budget_s`` seconds."""
    search = _Search(judge, tell, time.monotonic() + budget_s)
    ended = DONE
    try:
        while search.improves():
            pass
    except _OutOfTime:
        ended = BUDGET
    except KeyboardInterrupt:
        ended = INTERRUPTED
    return Shrunk(search.best, search.tried, search.crashed, ended)


class _OutOfTime(BaseException):
    """The budget is spent."""


class _Search:
    """The state of one search: the best run so far, the candidates already tried, and
    the deadline.
    """

    def __init__(self, judge: Judge, tell: Tell, until_s: float) -> None:
        self.best, self.judge = (
            _with_defaults(judge.document, read(judge.document, judge.protocol)),
            judge,
        )
        self.tried = self.crashed = 0
        self._weight = _weight(read(self.best, judge.protocol), write(self.best))
        self._seen_texts: set[int] = set()
        self._progress, self._until_s, self._what = tell, until_s, ""

    def improves(self) -> bool:
        """Try every kind of simplification once, the most important first. Returns whether any
        succeeded.
        """
        before = self._weight
        self._leave_out("steps of the order", r"order\.\d+")
        self._take("the phase after the faults", self._cut)
        self._leave_out("faults", r"fault\.\d+")
        self._leave_out("leaving clients", r".*leaves_at_s")
        self._take("ranks", _fewer_ranks)
        self._take("one request", _single_request)
        self._leave_out("requests", r"workload\.requests\.\d+")
        self._take("moments", _shifted_earlier)
        self._lessen(
            "numbers", r"seed|timing\.probes|topology\..*(jitter|skew)|(workload|fault)\..*"
        )
        self._leave_out(
            "optional settings", r"(?!format|order|faults|defect|profile|workload).*[a-z_]"
        )
        return self._weight < before

    def _fails(self, document: Document) -> bool:
        """Whether a candidate is simpler and still fails. If so, it becomes the best run."""
        text = write(document)
        if hash(text) in self._seen_texts:
            return False
        self._seen_texts.add(hash(text))
        try:
            weight = _weight(read(document, self.judge.protocol), text)
            if weight >= self._weight:
                return False
            if time.monotonic() > self._until_s:
                raise _OutOfTime
            self._progress(self._what, self.tried, self.best)
            self.tried += 1
            if not self.judge(document):
                return False
        except BadInput:  # not a valid scenario, or its order cannot be executed
            return False
        except Exception:
            self.crashed += 1
            return False
        self.best, self._weight = document, weight
        return True

    def _take(self, what: str, smaller: Callable[[Document], Iterable[Document]]) -> None:
        """Accept the first failing candidate from ``smaller``, and repeat until there is none."""
        self._what = what
        while any(map(self._fails, smaller(self.best))):
            pass

    def _leave_out(self, what: str, entries: str) -> None:
        """Remove as many matching entries as possible: all at once, then halves, and finally one by
        one.
        """
        self._what = what
        size = len(_paths(self.best, entries))
        while size:
            paths = _paths(self.best, entries)
            # from the end, so that the other indices stay valid
            for end in range(len(paths), 0, -size):
                self._fails(_with(self.best, dict.fromkeys(paths[max(end - size, 0) : end])))
            size //= 2

    def _lessen(self, what: str, entries: str) -> None:
        """Move numbers towards zero: all with the same key together, and also one by one if they
        are few.
        """
        self._what = what
        alike: dict[str | int, list[Path]] = {}
        for path in _paths(self.best, entries):
            if isinstance(_at(self.best, path), int | float):
                alike.setdefault(path[-1], []).append(path)
        for paths in alike.values():
            for some in [paths, *([path] for path in paths if 1 < len(paths) <= FEW)]:
                for lesser in LESSER:
                    while self._fails(
                        _with(self.best, {path: lesser(_at(self.best, path)) for path in some})
                    ):
                        pass

    def _cut(self, document: Document) -> Iterator[Document]:
        """Leave out what begins after the violation, and faults that had done nothing by then."""
        t = self.judge.seen.t
        requests = [entry for entry in document["workload"]["requests"] if entry["at_s"] <= t]
        numbered, unfired = enumerate(document.get("fault", [])), self.judge.unfired
        faults = [entry for number, entry in numbered if f"{entry['kind']}-{number}" not in unfired]
        began = max([0.0, *(entry.get("at_s", 0.0) for entry in (*requests, *faults))])
        for hostile_s in (math.ceil(began + 1), math.ceil(t * 10 + 1) / 10):
            timing = {**document.get("timing", {}), "hostile_s": hostile_s}
            workload = {**document["workload"], "requests": requests}
            yield {**document, "timing": timing, "workload": workload, "fault": faults}


# --------------------------------------------------------------------------------------- candidates

FEW: Final = 8
"""The most requests or faults that are simplified one by one. With more it is slow and gains
little.
"""

BEFORE_S: Final = (
    -0.1, -0.01, 0.001, 0.002, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.07, 0.1, 0.15, 0.2, 0.3, 0.5,
    1.0, 2.0,
)  # fmt: skip
"""How long before a fault's start or end to try a request, so that the fault hits it in different
states.
"""


def _with_defaults(document: Document, scenario: Scenario) -> Document:
    """The document with the defaults for jitter, skew and probes written out, so that they can be
    reduced.
    """
    topology, timing = (
        scenario.topology,
        {"probes": scenario.timing.probes, **document.get("timing", {})},
    )
    table = {"jitter": topology.jitter, **document.get("topology", {})}
    table |= {
        side: {"skew": getattr(topology, side).skew, **table.get(side, {})}
        for side in ("prefill", "decode")
    }
    return {**document, "topology": table, "timing": timing}


Path = tuple[str | int, ...]
"""The path of an entry in a document: keys and list indices."""


def _paths(value: Any, wanted: str, path: Path = ()) -> list[Path]:
    """The paths whose dotted form, such as fault.0.at_s, matches the regular
    expression ``wanted``.
    """
    entries = (
        value.items()
        if isinstance(value, dict)
        else enumerate(value)
        if isinstance(value, list)
        else ()
    )
    found = []
    for key, entry in entries:
        here = (*path, key)
        found += [here] if re.fullmatch(wanted, ".".join(map(str, here))) else []
        found += _paths(entry, wanted, here)
    return found


def _at(document: Document, path: Path) -> Any:
    return functools.reduce(operator.getitem, path, document)  # type: ignore[arg-type]


def _with(document: Document, changes: dict[Path, Any]) -> Document:
    """A copy of the document with these entries replaced. None removes an entry."""
    changed = copy.deepcopy(document)
    for (*above, key), value in reversed(changes.items()):
        table = _at(changed, tuple(above))
        if value is None:
            del table[key]
        else:
            table[key] = value
    return changed


def _rounded(by: float, digits: int) -> Callable[[Any], Any]:
    """A function that divides a number and rounds it to ``digits`` digits, unless that makes its
    text longer.
    """

    def lesser(number: Any) -> Any:
        found = type(number)(float(f"{number / by:.{digits}g}"))
        return found if len(repr(found)) <= len(repr(number)) else number

    return lesser


LESSER: Final = (
    lambda number: type(number)(0),
    lambda number: type(number)(1),
    *(_rounded(by, digits) for by in (2, 1) for digits in (1, 2, 3)),
)
"""Ways to move a number towards zero, the largest step first."""


def _fewer_ranks(document: Document) -> Iterator[Document]:
    """Candidates with one or half of the engines, replicas, stages or ranks, also with faults moved
    to the first.
    """
    first = json.loads(
        re.sub(r'"([PDB])\d[^"]*"', r'"\g<1>0"', json.dumps(document.get("fault", [])))
    )
    for size in ("count", "dp", "pp", "cp", "tp"):
        paths = _paths(document, rf"topology\..*\.{size}")
        for some in (paths, *([path] for path in paths)):
            for by in (math.inf, 2):
                fewer = _with(
                    document, {path: max(1, int(_at(document, path) / by)) for path in some}
                )
                yield from (fewer, {**fewer, "fault": first})


def _single_request(document: Document) -> Iterator[Document]:
    """Candidates with a single short request near the start or end of a fault. Most races need no
    more.

    Removing requests one by one does not find these, because the affected request was queued behind
    the others.
    """
    timed, timing = (
        [entry for entry in document.get("fault", []) if "trigger" not in entry],
        document.get("timing", {}),
    )
    moments = {
        entry.get("at_s", 0.0) + late_s
        for entry in timed
        for late_s in (0.0, entry.get("for_s", 0.0))
    }
    if len(document["workload"]["requests"]) + timing.get("probes", Timing.probes) > 1:
        for at_s in (
            round(moment - before_s, 3) for moment in sorted(moments) for before_s in BEFORE_S
        ):
            request = {"at_s": at_s, "input_tokens": 1, "output_tokens": 1}
            workload = {"kind": "requests", "requests": [request]}
            yield {**document, "workload": workload, "timing": {**timing, "probes": 0}}


def _shifted_earlier(document: Document) -> Iterator[Document]:
    """A candidate that is shifted in time so that its first event is at one second."""
    moments = _paths(document, r".*(at_s|hostile_s)")
    by_s = min((_at(document, path) for path in moments), default=0.0) - 1.0
    if by_s > 0:
        yield _with(document, {path: round(_at(document, path) - by_s, 6) for path in moments})
