"""Draws conclusions from logs: the first errors, causes and consequences, and the likely races."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final, NamedTuple

from kvpoll.sim.logs.errors import Form
from kvpoll.sim.logs.groups import Group as Group
from kvpoll.sim.logs.history import DEADLY, REAL, TRACEBACK_LINES, Log, Sighting
from kvpoll.sim.logs.messages import LogMessage, family_of, known_messages
from kvpoll.sim.logs.scan import LogScan
from kvpoll.sim.outcomes.catalogue import Race

SKEW_S: Final = 60
"""How much later than its consequence in another log an error may be dated.

Clocks differ, and a crash takes time.
"""

RIVALS_MAX: Final = 2
"""Evidence that fits the races of more reports than this is specific to none of them."""


class Candidate(NamedTuple):
    """A race that can produce some of the messages in the logs.

    * evidence: the names of those messages.
    * missing: its other messages, except the general ones.
    """

    race: Race
    evidence: list[str]
    missing: list[str]
    score: float


class Diagnosis(LogScan):
    """The transfer errors of some logs. Call ``read`` or ``paste`` first, and then ask."""

    @property
    def is_empty(self) -> bool:
        """Whether no file was read, and nothing was recognized in pasted text."""
        return not (self.files or self.groups or self.first_errors() or self.survived_errors())

    # -- errors, whether or not their text is known

    def first_errors(self) -> list[Sighting]:
        """Return the first crash or error of each log, the earliest first.

        If no log has one, the first of the most severe lesser form takes its place.
        """
        firsts = self._first_of_each_log(*REAL)
        for form in self._lesser_forms():
            firsts = firsts or self._first_of_each_log(form)
        is_dated = all(seen.time_s for seen in firsts)
        return sorted(
            firsts, key=lambda seen: (seen.time_s if is_dated else 0, not seen.is_conclusive)
        )

    def _first_of_each_log(self, *forms: Form) -> list[Sighting]:
        errors_by_log = [log.errors(*forms) for log in self.logs.values()]
        return [errors[0] for errors in errors_by_log if errors]

    def _lesser_forms(self) -> list[Form]:
        """Return the forms that add something to what the groups show, the most severe first."""
        groups = self.groups.values()
        forms: list[Form] = ["logged"]
        if not any(group.message.is_symptom for group in groups):
            forms += ["symptom", "notice"]
        # Pasted words may be a search, and no log at all.
        if self.files and all(group.is_hint and group.message.is_general for group in groups):
            forms.append("warning")
        return forms

    def preceding_warnings(self) -> list[Sighting]:
        """Return the libraries' warnings before each log's first failure, unless already shown."""
        firsts = self.first_errors()
        failures: list[Sighting | Group] = [*firsts]
        for group in self.groups.values():
            if not group.is_hint and not group.message.is_normal:
                failures.append(group)
        by_log: dict[Log, tuple[Sighting, ...]] = {}
        for failure in sorted(failures, key=attrgetter("line")):
            if failure.warnings:
                by_log.setdefault(failure.log, failure.warnings)
        shown = {(seen.log, seen.line) for seen in firsts}
        shown |= {(group.log, group.line) for group in self.known()}
        warnings = [warning for of_log in by_log.values() for warning in of_log]
        return [warning for warning in warnings if (warning.log, warning.line) not in shown]

    def later_errors(self) -> list[Sighting]:
        """Return the errors after each log's first that have no group, each text once.

        They matter because a harmless exception can precede the crash.
        """
        by_text: dict[str, Sighting] = {}
        for log in self.logs.values():
            errors = log.errors(*REAL)
            for seen in errors[1:]:
                if not seen.names and seen.error.text != errors[0].error.text:
                    by_text.setdefault(seen.error.text, seen)
        return list(by_text.values())

    def survived_errors(self) -> list[Sighting]:
        """Return the first error of each log that was dismissed, because the server went on."""
        return self._first_of_each_log("survived")

    def following_errors(self) -> list[Sighting]:
        """Return each log's first timeout or broken connection that follows an error."""
        firsts = []
        for log in self.logs.values():
            following = [seen for seen in log.errors("symptom") if self._errors_before(seen)]
            firsts += following[:1]
        return firsts

    def _errors_before(self, later: Group | Sighting) -> list[Sighting]:
        """Return the errors of all logs that may have caused a later message or error."""
        end_line = later.line
        if isinstance(later, Group) and later.message.has_traceback:
            end_line += TRACEBACK_LINES  # Its reason is the exception that is printed after it.

        def is_earlier(seen: Sighting) -> bool:
            if seen.log is later.log:
                return seen.line < end_line
            return not later.time_s or seen.time_s <= later.time_s + SKEW_S

        errors = [seen for log in self.logs.values() for seen in log.errors(*REAL)]
        return [seen for seen in errors if is_earlier(seen) and not seen.is_per_request]

    # -- known messages

    def is_consequence(self, group: Group) -> bool:
        """Return whether an earlier error, in any log, probably accounts for a message."""
        message = group.message
        if self.groups.get(message.name) is not group:
            return False  # ``known`` has made it up, to describe an error better.
        errors = self._errors_before(group)
        if not message.is_error:
            return bool(errors)

        other_errors = [seen for seen in errors if message.name not in seen.names]
        in_same_log = [seen for seen in other_errors if seen.log is group.log]
        follows_set_up_fault = any(seen.causes for seen in in_same_log)
        if message.cause is None or message.cause.is_symptom:
            return follows_set_up_fault or any(seen.is_conclusive for seen in other_errors)
        if message.cause.is_general and follows_set_up_fault:
            return True
        # A set-up fault can follow from a crash, as a port does that the server has left taken. But
        # lines near the crash may still be its report.
        crashes = [seen for seen in in_same_log if seen.error.form in DEADLY]
        return any(_is_well_before(crash, group) for crash in crashes)

    def known(self) -> list[Group]:
        """Return the groups that are worth showing: set-up faults first, consequences last."""
        firsts = self.first_errors()
        family = self._family(firsts)
        groups = list(self.groups.values())
        if self.files:
            groups = _without_noise(groups, firsts, has_family=family is not None)
        if family and all(group.message is not family.message for group in groups):
            groups.insert(0, family)
        # Within one log, the order of the lines is more exact than their times.
        has_several_logs = len({group.log for group in groups}) > 1
        sorts_by_time = has_several_logs and all(group.time_s for group in groups)

        def rank(group: Group) -> tuple[int, ...]:
            is_set_up_fault = group.message.cause is not None
            is_vague = is_set_up_fault and group.message.is_general and group is not family
            time_s = group.time_s if sorts_by_time else 0
            return self.is_consequence(group), group.is_hint, not is_set_up_fault, is_vague, time_s

        return sorted(map(self._checked_against_figures, groups), key=rank)

    def _checked_against_figures(self, group: Group) -> Group:
        """Withdraw a lack of memory as the cause, if all figures in the logs show enough room."""
        name = group.message.name
        # None stands for a log without figures, which does not count against the others.
        had_room = [log.figures.had_room.get(name) for log in self.logs.values()]
        if group.log.figures.had_room.get(name) and False not in had_room:
            return replace(group, message=known_messages()["allocation-refused"])
        return group

    def _family(self, firsts: list[Sighting]) -> Group | None:
        """Return what the wording of an error suggests, if no known text gives a specific cause."""
        leading = [
            group
            for group in self.groups.values()
            if not group.is_hint and not self.is_consequence(group)
        ]
        causes = [group.message.cause for group in leading if group.message.cause]
        has_specific_cause = any(not (cause.is_symptom or cause.is_general) for cause in causes)
        if has_specific_cause or (firsts and firsts[0].causes):
            return None

        def adds_something(family: LogMessage, seen: Sighting) -> bool:
            if family.cause is None:
                return seen in firsts and not leading
            return not (causes and family.cause.is_symptom)

        suggestions = []
        for seen in self._suspects(firsts, leading, has_cause=bool(causes)):
            family = None if seen.names else family_of(seen.error.with_frame)
            if family is not None and adds_something(family, seen):
                suggestions.append(_group_of(seen, family))
        if not firsts:
            suggestions += _families_of_reasons(leading)
        # The first set-up fault is preferred to any other message.
        return min(suggestions, key=lambda group: group.message.cause is None, default=None)

    def _suspects(
        self, firsts: list[Sighting], leading: list[Group], has_cause: bool
    ) -> list[Sighting]:
        """Return the errors whose wording may give the cause of the failure."""
        if not firsts:
            has_failed = any(not group.message.is_normal for group in leading)
            if not has_failed:
                return []
            return [seen for log in self.logs.values() for seen in log.errors("warning")]
        first = firsts[0]
        if has_cause or first.error.form in DEADLY or first.error.is_exception:
            return [first]
        # A library often logs the failed step before its reason.
        errors = first.log.errors(first.error.form, *REAL)
        return [first, *(seen for seen in errors if 0 < seen.line - first.line < TRACEBACK_LINES)]

    # -- races

    def candidates(self, races: Sequence[Race]) -> list[Candidate]:
        """Return the races that the logs point to, the best match first.

        A race needs a specific message that no earlier crash or set-up fault explains. It is left
        out if its errors in the log fit the races of several other reports as well. Of two races
        with the same score, the one with fewer messages that did not appear comes first.
        """
        messages = known_messages()
        races_with_message = Counter(name for race in races for name in race.logs)
        unexplained = {name for name, group in self.groups.items() if self._is_evidence(group)}
        candidates = []
        for race in races:
            evidence = [name for name in race.logs if name in self.groups]
            if unexplained.isdisjoint(evidence) or _rival_count(evidence, races) > RIVALS_MAX:
                continue
            missing = [
                name for name in race.logs if name not in evidence and not messages[name].is_general
            ]
            # A message counts less the more races have it, and twice if it is the race's typical
            # one.
            weights = [2 if name == race.logs[0] else 1 for name in evidence]
            score = sum(
                weight / races_with_message[name]
                for weight, name in zip(weights, evidence, strict=True)
            )
            candidates.append(Candidate(race, evidence, missing, score))
        return sorted(candidates, key=lambda candidate: (-candidate.score, len(candidate.missing)))

    def _is_evidence(self, group: Group) -> bool:
        if not group.message.is_specific:
            return False
        return not any(seen.is_conclusive for seen in self._errors_before(group))


def _rival_count(evidence: list[str], races: Sequence[Race]) -> int:
    """Count the reports whose races can produce all of these messages."""
    messages = known_messages()
    # Timeouts and aborts do not tell races apart.
    errors = {name for name in evidence if messages[name].is_error or messages[name].has_traceback}
    return len({race.upstream for race in races if errors.issubset(race.logs)})


def _is_well_before(seen: Sighting, group: Group) -> bool:
    return seen.line < group.line - TRACEBACK_LINES or 0 < seen.until_s < group.time_s - SKEW_S


def _without_noise(groups: list[Group], firsts: list[Sighting], has_family: bool) -> list[Group]:
    """Leave out the hints of log files that probably mean nothing.

    A hint does not count beside an unrelated fatal exception, or if the server has worked in spite
    of it and nothing has failed. Otherwise it stays, since a server that hangs logs nothing else.
    """
    is_healthy = not firsts and all(group.is_hint or group.message.is_normal for group in groups)
    has_unknown_fatal = bool(firsts) and firsts[0].error.form == "fatal" and not firsts[0].names
    has_unrelated_fatal = has_unknown_fatal and not has_family

    def is_noise(hint: Group) -> bool:
        if hint.message.cause and hint.message.cause.is_latent:
            return False
        has_worked_since = is_healthy and hint.line < hint.log.worked_line
        return has_unrelated_fatal or hint.message.is_general or has_worked_since

    return [group for group in groups if not (group.is_hint and is_noise(group))]


def _group_of(seen: Sighting, family: LogMessage) -> Group:
    return Group(
        message=family,
        example=seen.error.text,
        log=seen.log,
        line=seen.line,
        time_s=seen.time_s,
        count=1,
        is_hint=seen.error.form == "warning",
    )


def _families_of_reasons(groups: list[Group]) -> list[Group]:
    """Return the set-up faults suggested by general messages such as "Transfer failed: REASON"."""
    suggestions = []
    for group in groups:
        if group.message.is_general:
            _, _, reason = group.example.partition(": ")
            family = family_of(reason)
            if family is not None and family.cause:
                suggestions.append(replace(group, message=family))
    return suggestions
