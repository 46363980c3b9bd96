"""Finds by experiment which of a profile's defects cause a violation.

A profile of an engine has some thirty defects, and what each declares that it ``breaks`` says
little about one run. So the run is repeated, with the same seed, on the reference plus fewer and
fewer parts of the profile. A part is a defect, or a setting such as a timeout.

The search is deterministic: its budget counts simulator events, and not time.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.campaigns.plan import Prepared, prepare
from kvpoll.sim.simulator.ordered import Missing
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.sim.simulator.world import Enough
from kvpoll.spec.defects import Defect
from kvpoll.spec.invariants.catalogue import Severity, with_severity
from kvpoll.spec.protocol import REFERENCE, labelled
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Violated

EVENTS_MAX: Final = 400_000
"""The simulator events that all trials of one run may take, which is some ten seconds."""

LONG_RUN_EVENTS: Final = 20_000
"""Of a run with more events, only one violation is examined, and the trials end soon after it."""

AFTER_VIOLATION_S: Final = 60.0
"""How much later than in a long run a trial may break the invariant."""

OUTAGES: Final = frozenset(with_severity(Severity.OUTAGE))

Parts = tuple[str, ...]
"""Defects by name and settings as "name=value", as in the label of a profile."""


@dataclass(frozen=True)
class Cause:
    """The fewest parts of a profile with which a run still breaks an invariant.

    * defects, settings: those parts; a setting is "name=value". If there are none, the reference
      breaks the invariant too.
    * needed: the names of those defects without which the whole profile keeps the invariant.
    * alternatives: other sets of the profile's defects that are enough as well.
    * among: the number of defects in the profile.
    * is_minimal: no part can be left out. False if the search has used up its budget.
    * until_s: when the trials ended, if that was before the end of the run.
    * command: repeats the run with only these parts, or "" if no command does.
    * leave_outage: those of ``needed`` without which the run still ends in an outage.
    """

    invariant: str
    defects: tuple[Defect, ...]
    settings: tuple[str, ...]
    needed: tuple[str, ...]
    alternatives: tuple[tuple[Defect, ...], ...]
    among: int
    is_minimal: bool
    until_s: float | None = None
    command: str = ""
    leave_outage: tuple[str, ...] = ()

    @property
    def culprits(self) -> set[str]:
        """The names of its defects, and of those in its alternatives."""
        return {defect.name for defects in (self.defects, *self.alternatives) for defect in defects}

    def as_json(self) -> dict[str, Any]:
        """Return the entry of ``causes`` in the JSON of `kvpoll reproduce` and `kvpoll view`."""
        return {
            "invariant": self.invariant,
            "defects": _defects_json(self.defects),
            "settings": list(self.settings),
            "needed": list(self.needed),
            "leave_outage": list(self.leave_outage),
            "alternatives": [_defects_json(defects) for defects in self.alternatives],
            "minimal": self.is_minimal,
            "until_s": self.until_s,
            "repeat": self.command or None,
        }


def _defects_json(defects: Sequence[Defect]) -> list[dict[str, str]]:
    return [
        {"name": defect.name, "title": defect.title, "source": source_of(defect)}
        for defect in defects
    ]


def source_of(defect: Defect) -> str:
    """Return the report or code that a defect cites, or else the file and line that define it."""
    return defect.source or Path(defect.places["title"]).name


def find_causes(
    prepared: Prepared,
    outcome: Outcome,
    invariants: Sequence[str],
    *,
    further: Sequence[str] = (),
    progress: Callable[[int], None] = lambda trials: None,
) -> list[Cause]:
    """Return the cause of each invariant that a simulated run has broken, as the budget allows.

    * invariants: the most important first. A profile without defects has no causes.
    * further: invariants of less interest. Their search ends with the first set of which no part
      can be left out.
    * progress: called with the number of trials so far.

    Raises KeyboardInterrupt after Ctrl-C.
    """
    broken = [name for name in (*invariants, *further) if name in outcome.violations]
    if not broken or not prepared.profile.defects:
        return []
    until_s = None
    if outcome.events > LONG_RUN_EVENTS:
        broken = broken[:1]
        soon_after_s = outcome.violations[broken[0]].t + AFTER_VIOLATION_S
        until_s = soon_after_s if soon_after_s < outcome.simulated_s else None

    trials = _Trials(prepared, outcome, until_s, progress)
    causes: list[Cause] = []
    for invariant in broken:
        if trials.is_spent:
            break
        search = _Search(trials, invariant)
        with contextlib.suppress(_Spent):
            if invariant in invariants:
                search.find_smallest()
            else:
                search.find_one(likely={name for cause in causes for name in cause.culprits})
        causes.append(search.cause())
    return causes


class _Spent(Exception):
    """The trials have used up their budget."""


class _Trials:
    """Repeats one run with some parts of its profile, and remembers what each set has broken.

    impossible: the sets that could not be run. They break nothing, but they do not hold either.
    """

    def __init__(
        self,
        prepared: Prepared,
        outcome: Outcome,
        until_s: float | None,
        progress: Callable[[int], None],
    ) -> None:
        self.prepared = prepared
        self.seed = int(outcome.seed)
        self._had_outage = not OUTAGES.isdisjoint(outcome.violations)
        self.until_s = until_s
        self.defects = {defect.name: defect for defect in prepared.profile.defects}
        self.settings = tuple(f"{name}={value}" for name, value in prepared.profile.chosen.items())
        self.impossible: set[Parts] = set()
        self._protocol = prepared.protocol.with_defects(self.defects.values())
        self._progress = progress
        self._broken: defaultdict[Parts, set[str]] = defaultdict(set)
        self._completed: set[Parts] = set()
        self._events = 0

    @property
    def is_spent(self) -> bool:
        return self._events >= EVENTS_MAX

    def breaks(self, parts: Parts, invariant: str) -> bool:
        """Return whether an invariant breaks with only these parts. Raises ``_Spent``."""
        if invariant not in self._broken[parts] and parts not in self._completed:
            if self.is_spent:
                raise _Spent
            self._progress(len(self._broken))
            try:
                self._broken[parts] |= self._play(self._run_with(parts), invariant)
            except (BadInput, Missing):
                # A defect may patch another's rows, and an `order` may need one for its steps.
                self.impossible.add(parts)
            if invariant not in self._broken[parts]:
                self._completed.add(parts)
        return invariant in self._broken[parts]

    def has_outage(self, parts: Parts) -> bool:
        """Return whether a run with only these parts, which has been tried, ends in an outage."""
        if self.until_s is None or not self._had_outage:
            return not OUTAGES.isdisjoint(self._broken[parts])
        # The trials end before an outage can show.
        outcome = self._run_with(parts)()
        if outcome.interrupted:
            raise KeyboardInterrupt
        return not OUTAGES.isdisjoint(outcome.violations)

    def _run_with(self, parts: Parts) -> Run:
        prepared = self.prepared
        # The limits between timeouts are not enforced. Otherwise a defect that waives one could
        # never be left out, and would be blamed for what the timeouts do.
        profile = self._protocol.profile(
            labelled(REFERENCE, parts), prepared.scenario.topology.adapter
        )
        # The invariants' time bounds follow from the name, and must stay those of the run.
        same_bounds = replace(profile, name=prepared.profile.name)
        return replace(prepared, profile=same_bounds).run(self.seed)

    def _play(self, run: Run, invariant: str) -> set[str]:
        """Run until the invariant breaks, and return all that have broken."""

        def end_at_it(violation: Violated) -> None:
            if violation.invariant == invariant:
                raise Enough

        run.listen = lambda stream: stream.subscribe(Violated, end_at_it)
        if self.until_s is not None:
            run.progress = self._end_when_due
        outcome = run()
        if outcome.interrupted:
            raise KeyboardInterrupt
        self._events += outcome.events
        return set(outcome.violations)

    def _end_when_due(self, now_s: float, total_s: float) -> None:
        if self.until_s is not None and now_s >= self.until_s:
            raise Enough

    def command_for(self, parts: Parts, invariant: str) -> str:
        """Return the command that breaks an invariant with only these parts, or "" if none does."""
        plan = self.prepared.plan
        has_hooks = any(self.defects[part].hooks for part in parts if part in self.defects)
        reduced = replace(
            plan,
            profile=labelled(REFERENCE, parts),
            changes=(),
            # A defect in a file is known only if the command names that file.
            defects=[
                file for file in plan.defects if file not in parts and Path(file).stem in parts
            ],
            hooks=plan.hooks if has_hooks else (),
        )
        try:
            prepared = prepare(reduced)
            is_same = prepared.profile.name == reduced.profile
            is_repeated = is_same and invariant in self._play(prepared.run(self.seed), invariant)
        except (BadInput, Missing):
            return ""
        return reduced.line(self.seed) if is_repeated else ""


class _Search:
    """Looks for the cause of one invariant.

    found: the sets that break it, and of which no part can be left out.
    needed: the defects without which the profile does not break it.
    leave_outage: those of them without which it still has an outage.
    narrowest: the smallest set so far that breaks it, for a search that runs out of budget.
    """

    def __init__(self, trials: _Trials, invariant: str) -> None:
        self.trials = trials
        self.invariant = invariant
        self.found: list[Parts] = []
        self.needed: list[str] = []
        self.leave_outage: list[str] = []
        self.narrowest: Parts = (*trials.settings, *trials.defects)

    def cause(self) -> Cause:
        """Return the smallest set so far, with the others that were found."""
        best, *others = sorted(dict.fromkeys(self.found), key=self._size) or [self.narrowest]
        trials = self.trials
        # A set that needs settings as well is not enough by itself.
        alternatives = [parts for parts in others if set(parts) <= trials.defects.keys()]
        alternatives = [parts for parts in alternatives if not set(best) <= set(parts)]
        return Cause(
            invariant=self.invariant,
            defects=tuple(sorted(self._defects_in(best), key=self._importance)),
            settings=tuple(part for part in best if part in trials.settings),
            needed=tuple(name for name in self.needed if name in best),
            alternatives=tuple(map(self._defects_in, alternatives)),
            among=len(trials.defects),
            is_minimal=bool(self.found),
            until_s=trials.until_s,
            command=trials.command_for(best, self.invariant) if self.found else "",
            leave_outage=tuple(name for name in self.leave_outage if name in best),
        )

    def find_one(self, likely: Collection[str]) -> None:
        """Find one set, if possible among the ``likely`` defects. Raises ``_Spent``."""
        self._breaks(tuple(name for name in self.trials.defects if name in likely))
        self.found.append(self._reduce(self.narrowest))

    def find_smallest(self) -> None:
        """Find one set, and then look for others. Raises ``_Spent``."""
        everything = self.narrowest
        first = self._reduce(everything)
        self.found.append(first)
        defects = [part for part in first if part in self.trials.defects]
        # If the profile still breaks without one of these, it has a second cause.
        for defect in defects:
            rest = _without(everything, [defect])
            if self._breaks(rest):
                self.found.append(self._reduce(rest))
            elif rest not in self.trials.impossible:
                self.needed.append(defect)
                if self.trials.has_outage(rest):
                    self.leave_outage.append(defect)
        # The other defects may hide one that is enough by itself.
        if len(self._defects_in(min(self.found, key=self._size))) > 1:
            self.found += [(defect,) for defect in self.trials.defects if self._breaks((defect,))]

    def _reduce(self, parts: Parts) -> Parts:
        """Leave out ever smaller groups of parts, until not even a single one can go."""
        # These two guesses only save trials.
        unrelated = [
            defect.name for defect in self._defects_in(parts) if self.invariant not in defect.breaks
        ]
        for guess in (self.trials.settings, unrelated):
            if self._breaks(rest := _without(parts, guess)):
                parts = rest
        size = max(1, len(parts) // 2)
        while True:
            before = parts
            for group in _groups(before, size):
                if self._breaks(rest := _without(parts, group)):
                    parts = rest
            if size == 1 and parts == before:
                return parts
            size = max(1, min(size, len(parts)) // 2)

    def _breaks(self, parts: Parts) -> bool:
        is_broken = self.trials.breaks(parts, self.invariant)
        if is_broken and len(parts) < len(self.narrowest):
            self.narrowest = parts
        return is_broken

    def _defects_in(self, parts: Parts) -> tuple[Defect, ...]:
        return tuple(self.trials.defects[part] for part in parts if part in self.trials.defects)

    def _importance(self, defect: Defect) -> tuple[bool, bool]:
        """Order the needed defects first, and of those the ones that declare the invariant."""
        return defect.name not in self.needed, self.invariant not in defect.breaks

    def _size(self, parts: Parts) -> tuple[int, int, int]:
        """Order sets by their defects, their settings, and how much of the protocol they change."""
        defects = self._defects_in(parts)
        rows = sum(len(lines) for defect in defects for lines in defect.lines.values())
        values = sum(len(defect.values) for defect in defects)
        return len(defects), len(parts), rows + values


def _without(parts: Parts, left_out: Sequence[str]) -> Parts:
    return tuple(part for part in parts if part not in left_out)


def _groups(parts: Parts, size: int) -> Iterator[Parts]:
    for start in range(0, len(parts), size):
        yield parts[start : start + size]
