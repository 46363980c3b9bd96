"""The loop of a comparison: play each case on both trees, and then shrink what differs."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, get_args

from msgspec.structs import replace

from kvpoll.fuzzing.case import THREAD_HOLD, Case, Fault
from kvpoll.fuzzing.comparing.differences import Change, Kind, changes_between, name_of, renamed
from kvpoll.fuzzing.comparing.order import Queue
from kvpoll.fuzzing.comparing.reach import Reach
from kvpoll.fuzzing.comparing.renames import is_renamed, shown_in
from kvpoll.fuzzing.comparing.result import Comparison, Difference
from kvpoll.fuzzing.comparing.side import Order, Seen, Side
from kvpoll.fuzzing.comparing.trees import Trees, trees_of
from kvpoll.fuzzing.generation.shrinker import shrink
from kvpoll.fuzzing.named import Named
from kvpoll.spec.source import BadInput

ONE_SHRINK_CPU_S: Final = 30.0
NAMES_SHOWN: Final = 5


class Limits(NamedTuple):
    """When no further case is played. Shrinking may then take half as long again."""

    cpu_s: float = math.inf
    cases: float = math.inf


@contextlib.contextmanager
def started(named: Named, folder: Path, log: Path | None, only: Case | None) -> Iterator[Session]:
    """Import both trees, each in a process of its own, and end them later.

    only: a case to replay. Raises BadInput.
    """
    sweeps = only is None or _hold_of(only) is not None  # The sweeps list each tree's holds.
    began_s = time.process_time()
    trees = trees_of(folder, named.file, has_own_module=bool(named.where))
    with (
        contextlib.closing(Side(Order(named, trees, "old", log, sweeps))) as old,
        contextlib.closing(Side(Order(named, trees, "new", log, sweeps))) as new,
    ):
        yield Session(trees, old, new, began_s)


class Session:
    """One comparison. Raises BadInput.

    result: is complete after ``conclude``.
    """

    def __init__(self, trees: Trees, old: Side, new: Side, began_s: float) -> None:
        self._trees, self._old, self._new, self._began_s = trees, old, new, began_s
        was, now = old.ready, new.ready
        loaded = {name: trees.packages[name] for name in sorted({*was.packages, *now.packages})}
        if all(package.old == package.new for package in loaded.values()):
            problem = "is the tested code itself" if loaded else "has nothing that the target loads"
            raise BadInput(f"--against {trees.folder} {problem}; give a checkout of the old code")
        trees.check_working_directory(list(loaded))
        self.result = Comparison(old_title=was.title, new_title=now.title, packages=loaded)
        self._reach = Reach(trees, was, now)
        self._cases = [*now.sweep, *was.sweep]
        self._witnesses = [*now.witnesses, *was.witnesses]
        self._old_holds = [case for case in dict.fromkeys(was.sweep) if _hold_of(case)]
        self._new_cases = set(now.sweep)
        self._found: dict[tuple[Kind, str], Difference] = {}
        self._has_loaded = False
        # While every case reaches the change, both trees play at the same time.
        self._needs_both = True

    @property
    def cpu_s(self) -> float:
        """The CPU time of all its processes."""
        return time.process_time() - self._began_s + self._old.cpu_s + self._new.cpu_s

    def search(self, limits: Limits, progress: Callable[[Comparison], object]) -> None:
        """Play cases until a limit is reached, or ``progress`` returns true."""
        result = self.result
        if not self._trees.changed:
            return
        queue = Queue(self._cases, self._witnesses)
        queue.aim(self._reach.most_telling)
        while self.cpu_s < limits.cpu_s and result.cases < limits.cases:
            # An option may import further files, so each is tried even if no loaded one differs.
            case = queue.take() if self._reach.hunks or queue.untried else None
            if case is None:
                break
            hunks = len(self._reach.hunks)
            runs = self._play(case)
            queue.note(case, {mark for run in runs for mark in run.marks if mark.kind != "loaded"})
            if smaller := [other for run in runs for other in run.smaller]:
                queue.add(smaller)
            if len(self._reach.hunks) > hunks:
                queue.aim(self._reach.most_telling)
            result.total, result.cpu_s = queue.total, self.cpu_s
            if progress(result):
                break
        if untried := queue.untried:
            names = ", ".join(untried[:NAMES_SHOWN]) + (", ..." if untried[NAMES_SHOWN:] else "")
            result.gaps.append(f"no case has had {names}; raise --budget or --cases")
        elif not self._has_loaded:
            result.gaps.append("no KV was transferred in any case; read the output with --log FILE")

    def replay(self, case: Case) -> None:
        """Play one case on both trees. Raises BadInput if neither can run it."""
        old, new = self._old.play(case), self._new.play(case)
        if old.refusal and new.refusal:
            raise new.refusal
        self._play(case)
        self.result.total = 1
        for kind in sorted(new.unfired):
            self.result.gaps.append(
                f"your fault never fired: {kind}; it needs a call that this code makes"
            )
        for difference in self._found.values():
            self._record(difference)

    def shrink(self, limits: Limits) -> None:
        """Shrink each difference, the most important first, and record its run."""
        end_s = self.cpu_s + limits.cpu_s / 2
        smallest: list[Case] = []
        for difference in self.result.differences:
            key = difference.kind, difference.what
            # One mistake often shows in several ways, which then share a case.
            for case in smallest:
                if change := self._changes(case).get(key):
                    _show_in(difference, case, change)
                    difference.is_shrunk = True
                    break
            else:
                limit_s = self.cpu_s + ONE_SHRINK_CPU_S
                self._shrink(difference, limit_s if key[0] == "new" else min(limit_s, end_s))
                smallest += [difference.case] if difference.is_shrunk else []
            self._record(difference)

    def conclude(self) -> Comparison:
        """Label the hunks, and return the result."""
        result = self.result
        for difference in result.differences:
            if difference.kind != "renamed":  # Both runs are stored, so nothing is played.
                runs = self._old.play(difference.case), self._new.play(difference.case)
                self._reach.note_difference(runs[0].marks | runs[1].marks)
        result.hunks = self._reach.labelled()
        result.unloaded = self._reach.unloaded()
        result.cpu_s = self.cpu_s
        return result

    def _play(self, case: Case) -> list[Seen]:
        """Play a case, and enter its differences. Returns its runs."""
        result = self.result
        result.cases += 1
        if self._needs_both:
            self._old.begin(case)
        new = self._new.play(case)
        self._reach.note(new.marks)
        self._has_loaded |= new.has_loaded
        # The verdict never depends on this shortcut: a run without a violation has no new one.
        may_differ = self._reach.may_differ(new.marks)
        was_begun, self._needs_both = self._needs_both, self._needs_both and may_differ
        if not (may_differ or was_begun or new.violations or new.refusal):
            return [new]
        old = self._old.play(case)
        self._reach.note(old.marks)
        were = shown_in(old.violations)
        both = [name_of(shown) for key, shown in shown_in(new.violations).items() if key in were]
        result.standing = list(dict.fromkeys([*result.standing, *both]))
        for key, change in self._changes(case).items():
            if key in self._found:
                self._found[key].cases += 1
                continue
            self._found[key] = Difference(*change, case=case, found_cpu_s=self.cpu_s)
            if change.kind == "refused" and new.refusal:
                result.gaps.append(change.what)
        ranks = get_args(Kind)
        result.differences = sorted(self._found.values(), key=lambda each: ranks.index(each.kind))
        return [old, new]

    def _changes(self, case: Case) -> dict[tuple[Kind, str], Change]:
        old, new = self._old.play(case), self._new.play(case)
        changes = changes_between(case, old, new, self._reach.hunks)
        if THREAD_HOLD in old.unfired - new.unfired:
            changes = [self._under_old_name(case, new, change) for change in changes]
        return {change.key: change for change in reversed(changes)}

    def _under_old_name(self, case: Case, new: Seen, change: Change) -> Change:
        """Look for a new violation under the holds that only the old tree has.

        A hold names a function and a table, so after a rename it fires in only one tree.
        """
        if change.kind != "new":
            return change
        shown = next(s for s in shown_in(new.violations).values() if name_of(s) == change.what)
        for other in self._counterparts(case):
            for earlier in shown_in(self._old.play(other).violations).values():
                if is_renamed(earlier, shown, self._reach.hunks):
                    return renamed(earlier, shown)
        return change

    def _counterparts(self, case: Case) -> Iterator[Case]:
        """Yield a case with each hold in its place that the new tree no longer has."""
        hold = _hold_of(case)
        holds = (_hold_of(other) for other in self._old_holds if other not in self._new_cases)
        for other in dict.fromkeys(holds):
            if hold and other and other.target == hold.target:
                steps = tuple(other if step == hold else step for step in case.steps)
                yield replace(case, steps=steps)

    def _shrink(self, difference: Difference, end_s: float) -> None:
        key = difference.kind, difference.what
        if self.cpu_s >= end_s:
            return

        def differs(case: Case) -> bool:
            if self.cpu_s >= end_s:
                return False
            # Most candidates are ruled out by one tree.
            if key[0] in ("new", "gone"):
                run = (self._new if key[0] == "new" else self._old).play(case)
                if not (run.violations or run.refusal):
                    return False
            change = self._changes(case).get(key)
            if change:
                _show_in(difference, case, change)
            return change is not None

        shrink(difference.case, differs)
        difference.is_shrunk = self.cpu_s < end_s

    def _record(self, difference: Difference) -> None:
        is_old = difference.kind == "gone" or (
            difference.kind == "refused" and self._new.play(difference.case).refusal
        )
        side = self._old if is_old else self._new
        difference.finding = finding = side.finding(difference.case)
        finding.is_shrunk = difference.is_shrunk


def _show_in(difference: Difference, case: Case, change: Change) -> None:
    difference.case, difference.before, difference.after = case, change.before, change.after


def _hold_of(case: Case) -> Fault | None:
    holds = (step for step in case.steps if isinstance(step, Fault) and step.kind == THREAD_HOLD)
    return next(holds, None)
