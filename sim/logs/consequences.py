"""Decides whether a message in a log is only the consequence of an earlier error.

When one process crashes, its peers log timeouts and failed transfers. Those messages are well
known, but their advice would send the user to the wrong server.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvpoll.sim.logs.groups import Group
from kvpoll.sim.logs.history import DEADLY, REAL, TRACEBACK_LINES, Log, Sighting

SKEW_S: Final = 60
"""How much later than its consequence in another log an error may be dated.

The clocks of two hosts differ, and a process logs its crash only some time after its peers notice.
"""


def errors_before(effect: Group | Sighting, logs: Iterable[Log]) -> list[Sighting]:
    """Return the errors in these logs that may have caused a message or another error.

    An error that has failed only its own request is never among them.
    """
    errors = []
    for log in logs:
        for error in log.errors(*REAL):
            if _may_precede(error, effect) and not error.is_per_request:
                errors.append(error)
    return errors


def _may_precede(error: Sighting, effect: Group | Sighting) -> bool:
    """Compare by line within one log, and by time between two."""
    if error.log is not effect.log:
        is_order_unknown = not effect.time_s
        return is_order_unknown or error.time_s <= effect.time_s + SKEW_S
    if isinstance(effect, Group) and effect.message.has_traceback:
        # The reason for such a message is the exception that is printed after it.
        return error.line < effect.line + TRACEBACK_LINES
    return error.line < effect.line


def is_consequence(group: Group, logs: Iterable[Log]) -> bool:
    """Return whether an earlier error in these logs probably accounts for a known message.

    The more the message itself says about what is wrong, the more it takes to explain it away.
    """
    message = group.message
    earlier = errors_before(group, logs)
    if not message.is_error:
        # A message such as a timeout gives no reason of its own, so any error explains it.
        return bool(earlier)

    # The line of a message may also have been recorded as an error. It does not explain itself.
    others = [error for error in earlier if message.name not in error.names]
    others_in_log = [error for error in others if error.log is group.log]
    follows_set_up_fault = any(error.causes for error in others_in_log)

    set_up_fault = message.cause
    if set_up_fault is None or set_up_fault.is_symptom:
        # The crash of a peer gives the same message, so the other logs count too.
        return follows_set_up_fault or any(error.is_conclusive for error in others)
    if set_up_fault.is_general and follows_set_up_fault:
        return True
    # Even a set-up fault can follow from a crash: the old process may have left its port taken.
    crashes = [error for error in others_in_log if error.error.form in DEADLY]
    return any(_is_well_before(crash, group) for crash in crashes)


def _is_well_before(crash: Sighting, group: Group) -> bool:
    """Return whether a message comes too long after a crash to be a part of its report."""
    if crash.line < group.line - TRACEBACK_LINES:
        return True
    is_crash_dated = crash.until_s > 0
    return is_crash_dated and crash.until_s < group.time_s - SKEW_S
