"""Making a failing run small: fewest faults, then fewest departures from in-order delivery, then least to read.

A run is made smaller as the data of its scenario file: entries are left out, and numbers come nearer to nothing.
Whatever a scenario file may say is a candidate, so nothing here knows the keys of a fault or of a cluster. A candidate
counts if it is simpler (`_weight`) and still breaks the invariant (`Judge`).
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
"""How a search ended: nothing smaller fails; its time was up; Ctrl-C. All leave the smallest failure so far."""


class Judge:
    """The question: does a run still break the invariant?

    seen: how the last one did. unfired: the faults that had done nothing by then.
    """

    def __init__(self, run: Run, wanted: str | None = None) -> None:
        """Make the run. wanted: which invariant; None is the first that breaks, and none may break before it then.

        Raises BadInput where it holds, and KeyboardInterrupt as every question does when its run is interrupted.
        """
        self.protocol, self.profile = run.protocol, run.profile
        self.document = document_of(run)
        self._heeded = run.protocol.invariants if wanted is None else (wanted,)
        seen = self._look(self.document, progress=run.progress)
        if seen is None:
            what = f"{wanted} holds" if wanted else "every invariant holds"
            told = "give a run that breaks it (`kvpoll run --seeds` finds some)"
            raise BadInput(f"nothing to shrink: {what} in `{run.line}`; {told}")
        self.seen, self.unfired = seen

    def __call__(self, document: Document, collect: list[Any] | None = None) -> bool:
        """Run it. ``collect`` receives its events."""
        seen = self._look(document, collect)
        if seen is None or seen[0].invariant != self.seen.invariant:
            return False
        self.seen, self.unfired = seen
        return True

    def _look(
        self, document: Document, collect: list[Any] | None = None, progress: Progress | None = None
    ) -> tuple[Violated, set[str]] | None:
        found: list[Violated] = []

        def heard(violated: Violated) -> None:
            if not found and violated.invariant in self._heeded:
                found.append(violated)  # what else breaks at this very moment came later
                raise Enough

        def listen(stream: Stream) -> None:
            stream.subscribe(Violated, heard)

        scenario = read(document, self.protocol)
        outcome = Run(self.protocol, scenario, self.profile, listen=listen, collect=collect, progress=progress)()
        if outcome.interrupted:
            raise KeyboardInterrupt
        return (found[0], {*outcome.unfired}) if found else None


@dataclass(frozen=True)
class Size:
    """How much there is of a failure, up to the violation.

    departures: messages that overtook one sent to the same node before them, or came twice. steps: facts that
    room machines took. story: those of the violating request alone; where a violation names none, those of the
    requests that had not come to an end everywhere.
    """

    faults: int
    departures: int
    requests: int
    ranks: int
    steps: int
    story: int


def size_of(document: Document, judge: Judge) -> Size:
    """Make a failing run once more, recorded, and measure it."""
    events: list[Any] = []
    assert judge(document, events)
    scenario = read(document, judge.protocol)
    steps = [event for event in events if type(event) is Stepped]
    last = {(step.node, step.incarnation.pair): step.poll_after for step in steps}
    story = {judge.seen.pair} if judge.seen.pair else {pair for (_, pair), poll in last.items() if poll not in GONE}
    return Size(
        faults=_struck(scenario),
        departures=_departures([event for event in events if type(event) is Delivered]),
        requests=sum(type(event) is Admitted for event in events),
        ranks=len(scenario.topology.ranks),
        steps=len(steps),
        story=sum(step.incarnation.pair in story or step.fact_incarnation.pair in story for step in steps),
    )


def _struck(scenario: Scenario) -> int:
    """Faults, and clients that leave."""
    return len(scenario.faults) + sum(arrival.leaves_at_s is not None for arrival in scenario.requests or ())


def _departures(delivered: Sequence[Delivered]) -> int:
    """Seen from the end: a message is out of order when one with a lower number, or itself, still comes."""
    lowest: dict[str, int] = {}
    count = 0
    for event in reversed(delivered):
        still = lowest.get(event.node, event.serial + 1)
        count += still <= event.serial
        lowest[event.node] = min(still, event.serial)
    return count


# ------------------------------------------------------------------------------------------------- the search

EVEN: Final = {"random": 0.0, "delay_s": 0.0, "late_s": 0.0, "factor": 1.0, "share": 1.0}
"""Parameters of faults that upset the order of things or leave them to chance -> where they do neither."""


def _weight(scenario: Scenario, text: str) -> tuple[float, ...]:
    """Of two runs the simpler one has less of the first of these in which they differ. So every search has an end."""
    topology, parameters = scenario.topology, [fault.parameters for fault in scenario.faults]
    upset = sum(abs(each[name] - even) for each in parameters for name, even in EVEN.items() if name in each)
    return (
        _struck(scenario),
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
    """What came of it. tried: how many runs were made; crashed: how many of them made the simulator raise."""

    document: Document
    tried: int
    crashed: int
    ended: str


def shrink(judge: Judge, tell: Tell = lambda what, tried, best: None, budget_s: float = math.inf) -> Shrunk:
    """Make the run that fails smaller, until nothing smaller does."""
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
    """One search: the best so far, what has been asked, how long it may take."""

    def __init__(self, judge: Judge, tell: Tell, until_s: float) -> None:
        self.best, self.judge = _spoken_out(judge.document, read(judge.document, judge.protocol)), judge
        self.tried = self.crashed = 0
        self._weight = _weight(read(self.best, judge.protocol), write(self.best))
        self._asked: set[int] = set()
        self._tell, self._until_s, self._what = tell, until_s, ""

    def improves(self) -> bool:
        """One round of all that can be tried, what weighs most first; did it change anything?"""
        before = self._weight
        self._leave_out("steps of the order", r"order\.\d+")
        self._take("the phase after the faults", self._cut)
        self._leave_out("faults", r"fault\.\d+")
        self._leave_out("leaving clients", r".*leaves_at_s")
        self._take("ranks", _fewer_ranks)
        self._take("one request", _asked_anew)
        self._leave_out("requests", r"workload\.requests\.\d+")
        self._take("moments", _sooner)
        self._lessen("numbers", r"seed|timing\.probes|topology\..*(jitter|skew)|(workload|fault)\..*")
        self._leave_out("optional settings", r"(?!format|order|faults|defect|profile|workload).*[a-z_]")
        return self._weight < before

    def _fails(self, document: Document) -> bool:
        """Is this one simpler, and does it fail, too? Then it is the best so far."""
        text = write(document)
        if hash(text) in self._asked:
            return False
        self._asked.add(hash(text))
        try:
            weight = _weight(read(document, self.judge.protocol), text)
            if weight >= self._weight:
                return False
            if time.monotonic() > self._until_s:
                raise _OutOfTime
            self._tell(self._what, self.tried, self.best)
            self.tried += 1
            if not self.judge(document):
                return False
        except BadInput:  # it is no scenario, or its order cannot be played
            return False
        except Exception:
            self.crashed += 1
            return False
        self.best, self._weight = document, weight
        return True

    def _take(self, what: str, smaller: Callable[[Document], Iterable[Document]]) -> None:
        """Go on with the first of the smaller ones that fails, and with those that are smaller than that."""
        self._what = what
        while any(map(self._fails, smaller(self.best))):
            pass

    def _leave_out(self, what: str, entries: str) -> None:
        """Leave out as many entries as can go: all of them, then halves, at last one by one."""
        self._what = what
        size = len(_paths(self.best, entries))
        while size:
            paths = _paths(self.best, entries)
            for end in range(len(paths), 0, -size):  # from the end, so that the others keep their places
                self._fails(_with(self.best, dict.fromkeys(paths[max(end - size, 0) : end])))
            size //= 2

    def _lessen(self, what: str, entries: str) -> None:
        """Bring numbers nearer to nothing: those of one name together, and each by itself where they are few."""
        self._what = what
        alike: dict[str | int, list[Path]] = {}
        for path in _paths(self.best, entries):
            if isinstance(_at(self.best, path), int | float):
                alike.setdefault(path[-1], []).append(path)
        for paths in alike.values():
            for some in [paths, *([path] for path in paths if 1 < len(paths) <= FEW)]:
                for lesser in LESSER:
                    while self._fails(_with(self.best, {path: lesser(_at(self.best, path)) for path in some})):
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


# ------------------------------------------------------------------------------------------------- smaller ones

FEW: Final = 8
"""Up to so many requests or faults each is simplified by itself; with more it takes long and helps little."""

BEFORE_S: Final = (
    -0.1, -0.01, 0.001, 0.002, 0.005, 0.01, 0.015, 0.02, 0.03, 0.05, 0.07, 0.1, 0.15, 0.2, 0.3, 0.5, 1.0, 2.0,
)  # fmt: skip
"""How long before a fault begins or ends a request may have to come to be struck in one state or another."""


def _spoken_out(document: Document, scenario: Scenario) -> Document:
    """With the numbers that a file need not name, though a run would be simpler without them."""
    topology, timing = scenario.topology, {"probes": scenario.timing.probes, **document.get("timing", {})}
    said = {"jitter": topology.jitter, **document.get("topology", {})}
    said |= {side: {"skew": getattr(topology, side).skew, **said.get(side, {})} for side in ("prefill", "decode")}
    return {**document, "topology": said, "timing": timing}


Path = tuple[str | int, ...]
"""Where an entry stands in a document: keys, and places in lists."""


def _paths(value: Any, wanted: str, path: Path = ()) -> list[Path]:
    """Where the entries stand whose path, written like fault.0.at_s, matches."""
    entries = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    found = []
    for key, entry in entries:
        here = (*path, key)
        found += [here] if re.fullmatch(wanted, ".".join(map(str, here))) else []
        found += _paths(entry, wanted, here)
    return found


def _at(document: Document, path: Path) -> Any:
    return functools.reduce(operator.getitem, path, document)  # type: ignore[arg-type]


def _with(document: Document, changes: dict[Path, Any]) -> Document:
    """The document with other values in these places; what becomes None is left out."""
    changed = copy.deepcopy(document)
    for (*above, key), value in reversed(changes.items()):
        table = _at(changed, tuple(above))
        if value is None:
            del table[key]
        else:
            table[key] = value
    return changed


def _rounded(by: float, digits: int) -> Callable[[Any], Any]:
    """A part of a number, in so many digits; never longer to write than the number itself."""

    def lesser(number: Any) -> Any:
        found = type(number)(float(f"{number / by:.{digits}g}"))
        return found if len(repr(found)) <= len(repr(number)) else number

    return lesser


LESSER: Final = (
    lambda number: type(number)(0),
    lambda number: type(number)(1),
    *(_rounded(by, digits) for by in (2, 1) for digits in (1, 2, 3)),
)
"""Ways to bring a number nearer to nothing, the boldest first."""


def _fewer_ranks(document: Document) -> Iterator[Document]:
    """One engine, replica, stage or rank, or half of them; where the target of a fault is gone, the first is struck."""
    first = json.loads(re.sub(r'"([PDB])\d[^"]*"', r'"\g<1>0"', json.dumps(document.get("fault", []))))
    for size in ("count", "dp", "pp", "cp", "tp"):
        paths = _paths(document, rf"topology\..*\.{size}")
        for some in (paths, *([path] for path in paths)):
            for by in (math.inf, 2):
                fewer = _with(document, {path: max(1, int(_at(document, path) / by)) for path in some})
                yield from (fewer, {**fewer, "fault": first})


def _asked_anew(document: Document) -> Iterator[Document]:
    """One short request near the beginning or the end of a fault, instead of many: most races need no more.

    Leaving out requests one by one does not find it, because what was struck stood in a queue behind others.
    """
    timed, timing = [entry for entry in document.get("fault", []) if "trigger" not in entry], document.get("timing", {})
    moments = {entry.get("at_s", 0.0) + late_s for entry in timed for late_s in (0.0, entry.get("for_s", 0.0))}
    if len(document["workload"]["requests"]) + timing.get("probes", Timing.probes) > 1:
        for at_s in (round(moment - before_s, 3) for moment in sorted(moments) for before_s in BEFORE_S):
            request = {"at_s": at_s, "input_tokens": 1, "output_tokens": 1}
            workload = {"kind": "requests", "requests": [request]}
            yield {**document, "workload": workload, "timing": {**timing, "probes": 0}}


def _sooner(document: Document) -> Iterator[Document]:
    """The story begins after a second."""
    moments = _paths(document, r".*(at_s|hostile_s)")
    by_s = min((_at(document, path) for path in moments), default=0.0) - 1.0
    if by_s > 0:
        yield _with(document, {path: round(_at(document, path) - by_s, 6) for path in moments})
