"""Keeps track of the changed files that are loaded, and of the hunks that have run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Set

from kvpoll.fuzzing.comparing import probes
from kvpoll.fuzzing.comparing.hunks import Hunk, Mark
from kvpoll.fuzzing.comparing.result import Label, LabelledHunk
from kvpoll.fuzzing.comparing.side import Ready
from kvpoll.fuzzing.comparing.trees import Trees


class Reach:
    """The marks of both trees so far.

    hunks: those of the target's own files, and of all others that it has loaded.
    """

    def __init__(self, trees: Trees, old: Ready, new: Ready) -> None:
        self.hunks: list[Hunk] = []
        self._trees = trees
        self._own_files = old.own_files | new.own_files
        self._known = old.hunks | new.hunks
        self._by_file: dict[str, list[Hunk]] = {}
        self._marks: set[Mark] = set()
        self._differing: set[Mark] = set()
        self._has_unexplained = False
        self.note({Mark(file, 0, "loaded", 0) for file in self._own_files} | old.marks | new.marks)
        # What a cached function has computed during the warm-up, every case uses.
        self._only_in_warm_up = set(_statements_of(new.marks))

    @property
    def most_telling(self) -> list[Hunk]:
        """The hunks of the connector and the scheduler, or else all."""
        return [hunk for hunk in self.hunks if hunk.file in self._own_files] or self.hunks

    def note(self, marks: Set[Mark]) -> bool:
        """Add marks. Returns whether there are further hunks."""
        self._marks |= marks
        files = sorted({mark.file for mark in marks} - self._by_file.keys())
        for file in files:
            if file not in self._known:
                self._known[file] = probes.hunks_of(file, self._trees.changed[file])
            self._by_file[file] = self._known[file]
            self.hunks += self._known[file]
        return bool(files)

    def may_differ(self, marks: Set[Mark]) -> bool:
        """Return whether the old tree can do otherwise in a case with these marks in the new."""
        self._only_in_warm_up -= marks
        is_global = self._only_in_warm_up or not all(hunk.is_local for hunk in self.hunks)
        return bool(is_global or any(mark.kind != "loaded" for mark in marks))

    def note_difference(self, marks: Set[Mark]) -> None:
        """Record the marks of a case that shows a difference."""
        ran = set(_statements_of(marks))
        self._differing |= ran
        self._has_unexplained |= not ran

    def labelled(self) -> list[LabelledHunk]:
        """Return each hunk with what is known about it."""
        ran = set(_statements_of(self._marks))
        reached = {(mark.file, mark.hunk) for mark in ran}
        counts = Counter((mark.file, mark.hunk) for mark in ran if mark.kind != "use")
        differing = self._differing
        if self._has_unexplained:
            differing = differing | self._only_in_warm_up
        differs = {(mark.file, mark.hunk) for mark in differing}
        labelled = []
        for file, hunks in sorted(self._by_file.items()):
            for number, hunk in sorted(enumerate(hunks), key=lambda pair: pair[1].line):
                label: Label = "reached" if (file, number) in reached else "not reached"
                # A constant may be used in another file, where no probe is.
                is_suspect = self._has_unexplained and not (hunk.statements or hunk.is_local)
                if (file, number) in differs or is_suspect:
                    label = "differs"
                is_own = file in self._own_files
                labelled.append(LabelledHunk(hunk, label, counts[file, number], is_own))
        return labelled

    def unloaded(self) -> list[str]:
        """Return the changed files that are no part of the target."""
        return sorted(self._trees.changed.keys() - self._by_file.keys())


def _statements_of(marks: Iterable[Mark]) -> Iterable[Mark]:
    """Leave out the marks that do not show that changed code has run."""
    return (mark for mark in marks if mark.kind not in ("near", "loaded"))
