"""Selects and orders what ``kvpoll list races`` shows of some logs.

A scan yields two views of the same lines, and a line can be in both:

* A ``Sighting`` is an error that was recognized by its form, such as a traceback. Its text may be
  unknown. The methods ``*_errors`` and ``preceding_warnings`` return these.
* A ``Group`` is all lines with one known message, for which there is an explanation. ``known``
  returns these. A group is a *hint* if its lines only suggest a fault: working servers log them.

A *set-up fault* is a known message with a ``cause`` and a remedy, such as a port that is taken.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from typing import NamedTuple

from kvpoll.sim.logs import consequences
from kvpoll.sim.logs.candidates import Candidate, rank_races
from kvpoll.sim.logs.errors import Form
from kvpoll.sim.logs.groups import Group
from kvpoll.sim.logs.guesses import guess_family
from kvpoll.sim.logs.history import REAL, Log, Sighting
from kvpoll.sim.logs.scan import LogScan
from kvpoll.sim.outcomes.catalogue import Race
from kvpoll.spec.messages import known_messages


class _SortKey(NamedTuple):
    """Where a group is shown. The first field matters most, and False comes before True."""

    is_consequence: bool
    is_hint: bool
    lacks_remedy: bool
    is_vague: bool
    time_s: int


class Diagnosis(LogScan):
    """The transfer errors of some logs. Call ``read`` or ``paste`` first, and then ask."""

    @property
    def is_empty(self) -> bool:
        """Whether no file was read, and nothing was recognized in pasted text."""
        return not (self.files or self.groups or self.first_errors() or self.survived_errors())

    # -- errors, whether or not their text is known

    def first_errors(self) -> list[Sighting]:
        """Return the first crash or error of each log, the earliest first.

        If no log has one, the first line of a less severe form takes its place, such as a warning.
        """
        firsts = self._first_of_each_log(*REAL)
        for form in self._fallback_forms():
            if not firsts:
                firsts = self._first_of_each_log(form)

        # Crashes and set-up faults come first where the times are equal, or some are unknown.
        firsts.sort(key=lambda error: not error.is_conclusive)
        if all(error.time_s for error in firsts):
            firsts.sort(key=attrgetter("time_s"))
        return firsts

    def _first_of_each_log(self, *forms: Form) -> list[Sighting]:
        errors_by_log = [log.errors(*forms) for log in self.logs.values()]
        return [errors[0] for errors in errors_by_log if errors]

    def _fallback_forms(self) -> list[Form]:
        """Return the lesser forms that would add to the known messages, the most severe first."""
        groups = self.groups.values()
        forms: list[Form] = ["logged"]
        has_known_symptom = any(group.message.is_symptom for group in groups)
        if not has_known_symptom:
            forms += ["symptom", "notice"]
        has_only_vague_hints = all(group.is_hint and group.message.is_general for group in groups)
        # Only in a file: pasted words that look like a warning may be a search, and no log at all.
        if self.files and has_only_vague_hints:
            forms.append("warning")
        return forms

    def preceding_warnings(self) -> list[Sighting]:
        """Return the libraries' warnings before each log's first failure that has any.

        Those that ``first_errors`` or ``known`` return already are left out.
        """
        firsts = self.first_errors()
        failures: list[Sighting | Group] = list(firsts)
        for group in self.groups.values():
            if not group.is_hint and not group.message.is_normal:
                failures.append(group)

        warnings_by_log: dict[Log, tuple[Sighting, ...]] = {}
        for failure in sorted(failures, key=attrgetter("line")):
            if failure.warnings:
                warnings_by_log.setdefault(failure.log, failure.warnings)

        shown_lines = {(error.log, error.line) for error in firsts}
        shown_lines |= {(group.log, group.line) for group in self.known()}
        unshown = []
        for log, warnings in warnings_by_log.items():
            unshown += [warning for warning in warnings if (log, warning.line) not in shown_lines]
        return unshown

    def later_errors(self) -> list[Sighting]:
        """Return the unknown errors after each log's first error, each text once.

        They matter because a harmless exception can precede the crash.
        """
        by_text: dict[str, Sighting] = {}
        for log in self.logs.values():
            errors = log.errors(*REAL)
            for later in errors[1:]:
                repeats_first = later.error.text == errors[0].error.text
                if not later.names and not repeats_first:
                    by_text.setdefault(later.error.text, later)
        return list(by_text.values())

    def survived_errors(self) -> list[Sighting]:
        """Return the first error of each log that was dismissed, because the server went on."""
        return self._first_of_each_log("survived")

    def following_errors(self) -> list[Sighting]:
        """Return each log's first timeout or broken connection that follows an error."""
        following = []
        for log in self.logs.values():
            for symptom in log.errors("symptom"):
                if consequences.errors_before(symptom, self.logs.values()):
                    following.append(symptom)
                    break
        return following

    # -- known messages

    def known(self) -> list[Group]:
        """Return the groups that are worth showing: set-up faults first, consequences last.

        One of them may be a guess from the wording of an unknown error; see ``guesses``.
        """
        firsts = self.first_errors()
        guess = guess_family(firsts, self._leads(), self.logs.values())
        groups = list(self.groups.values())
        if self.files:  # Whoever pastes a line wants it explained, even if it is only a hint.
            groups = _without_noise(groups, firsts, has_guess=guess is not None)
        if guess is not None and all(group.message is not guess.message for group in groups):
            groups.insert(0, guess)
        groups = [self._checked_against_figures(group) for group in groups]
        return self._sorted(groups, guess)

    def is_consequence(self, group: Group) -> bool:
        """Return whether an earlier error, in any log, probably accounts for a message."""
        is_from_scan = self.groups.get(group.message.name) is group
        if not is_from_scan:
            return False  # ``known`` has made this group, to describe the error itself.
        return consequences.is_consequence(group, self.logs.values())

    def _leads(self) -> list[Group]:
        """Return the groups that are neither hints nor consequences."""
        proven = [group for group in self.groups.values() if not group.is_hint]
        return [group for group in proven if not self.is_consequence(group)]

    def _checked_against_figures(self, group: Group) -> Group:
        """Replace "out of memory" with "allocation refused" if the logs report enough free memory.

        The group's own log must report that. Another log counts only if it reports the opposite.
        """
        name = group.message.name
        if not group.log.figures.had_room.get(name, False):
            return group
        if all(log.figures.had_room.get(name, True) for log in self.logs.values()):
            return replace(group, message=known_messages()["allocation-refused"])
        return group

    def _sorted(self, groups: list[Group], guess: Group | None) -> list[Group]:
        # The groups are in the order of their lines, which within one log is more exact than time.
        has_several_logs = len({group.log for group in groups}) > 1
        sorts_by_time = has_several_logs and all(group.time_s for group in groups)

        def sort_key(group: Group) -> _SortKey:
            is_set_up_fault = group.message.cause is not None
            return _SortKey(
                is_consequence=self.is_consequence(group),
                is_hint=group.is_hint,
                lacks_remedy=not is_set_up_fault,
                is_vague=is_set_up_fault and group.message.is_general and group is not guess,
                time_s=group.time_s if sorts_by_time else 0,
            )

        return sorted(groups, key=sort_key)

    # -- races

    def candidates(self, races: Sequence[Race]) -> list[Candidate]:
        """Return the races that the logs point to, the best match first."""
        return rank_races(races, self)


def _without_noise(groups: list[Group], firsts: list[Sighting], has_guess: bool) -> list[Group]:
    """Leave out the hints of log files that probably mean nothing.

    A hint stays unless there is a reason to drop it, since a server that hangs logs nothing else.
    """
    has_nothing_failed = not firsts and all(
        group.is_hint or group.message.is_normal for group in groups
    )
    has_unrelated_fatal = bool(firsts) and _is_unknown_fatal(firsts[0]) and not has_guess

    def is_noise(hint: Group) -> bool:
        if hint.message.cause and hint.message.cause.is_latent:
            return False  # A server starts in spite of such a fault, and fails only later.
        if hint.message.is_general or has_unrelated_fatal:
            return True
        has_worked_since = hint.line < hint.log.worked_line
        return has_worked_since and has_nothing_failed

    return [group for group in groups if not (group.is_hint and is_noise(group))]


def _is_unknown_fatal(sighting: Sighting) -> bool:
    """Return whether an exception with no known message has ended a process."""
    return sighting.error.form == "fatal" and not sighting.names
