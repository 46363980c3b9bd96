"""Guesses the kind of a failure from its wording, when no known text gives a specific cause.

A *family* is a general message, which ``families.toml`` suggests for any error with certain words.
A guess is less reliable than a known text, so it is made only where it adds something.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from kvpoll.sim.logs.families import family_of
from kvpoll.sim.logs.groups import Group
from kvpoll.sim.logs.history import DEADLY, REAL, TRACEBACK_LINES, Log, Sighting
from kvpoll.spec.messages import LogMessage


def guess_family(
    first_errors: list[Sighting], leads: list[Group], logs: Iterable[Log]
) -> Group | None:
    """Return a new group for the family that best describes the failure, or None.

    * first_errors: the first error of each log, the earliest first.
    * leads: the known messages that are neither hints nor consequences.
    """
    if _has_known_cause(first_errors, leads):
        return None

    guesses = []
    for suspect in _suspects(first_errors, leads, logs):
        if suspect.names:
            continue  # Its text is known, so there is nothing to guess.
        family = family_of(suspect.error.with_frame)
        if family is not None and _adds_information(family, suspect in first_errors, leads):
            guesses.append(_group_of(suspect, family))
    if not first_errors:
        guesses += _guesses_from_reasons(leads)

    # A set-up fault has a remedy, so it is more useful than any other message.
    for guess in guesses:
        if guess.message.cause is not None:
            return guess
    return guesses[0] if guesses else None


def _has_known_cause(first_errors: list[Sighting], leads: list[Group]) -> bool:
    """Return whether the earliest error names a set-up fault, or a lead names a specific one."""
    if first_errors and first_errors[0].causes:
        return True
    causes = [lead.message.cause for lead in leads if lead.message.cause]
    return any(not (cause.is_symptom or cause.is_general) for cause in causes)


def _has_set_up_fault(leads: list[Group]) -> bool:
    return any(lead.message.cause for lead in leads)


def _suspects(
    first_errors: list[Sighting], leads: list[Group], logs: Iterable[Log]
) -> list[Sighting]:
    """Return the errors whose wording may give the cause of the failure."""
    if not first_errors:
        # Healthy servers log warnings too, so they count only if something has failed.
        if all(lead.message.is_normal for lead in leads):
            return []
        return [warning for log in logs for warning in log.errors("warning")]

    first = first_errors[0]
    gives_own_reason = first.error.form in DEADLY or first.error.is_exception
    if gives_own_reason or _has_set_up_fault(leads):
        return [first]

    # A library often logs the step that has failed first, and the reason in a later line.
    end_line = first.line + TRACEBACK_LINES
    errors = first.log.errors(first.error.form, *REAL)
    following = [error for error in errors if first.line < error.line < end_line]
    return [first, *following]


def _adds_information(family: LogMessage, is_first_error: bool, leads: list[Group]) -> bool:
    """Return whether a family would tell the user more than the known messages do."""
    if family.cause is None:
        return is_first_error and not leads
    if family.cause.is_symptom:
        return not _has_set_up_fault(leads)
    return True


def _group_of(suspect: Sighting, family: LogMessage) -> Group:
    return Group(
        message=family,
        example=suspect.error.text,
        log=suspect.log,
        line=suspect.line,
        time_s=suspect.time_s,
        count=1,
        is_hint=suspect.error.form == "warning",
    )


def _guesses_from_reasons(leads: list[Group]) -> list[Group]:
    """Return the set-up faults suggested by general messages such as "Transfer failed: REASON"."""
    guesses = []
    for lead in leads:
        if not lead.message.is_general:
            continue
        _, _, reason = lead.example.partition(": ")
        family = family_of(reason)
        if family is not None and family.cause:
            guesses.append(replace(lead, message=family))
    return guesses
