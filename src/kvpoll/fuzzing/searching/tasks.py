"""The messages between a search and its workers. A worker ends each task with ``Idle``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.findings.causes import Cause
from kvpoll.fuzzing.findings.known import Known
from kvpoll.fuzzing.generation.disturbances import Healthy
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.refusal import Refusal


class Suspect(NamedTuple):
    """A violation, with the case and the run that show it."""

    cause: Cause
    case: Case
    run: Run

    def repeats(self, found: Iterable[Cause], known: Known | None) -> bool:
        """Return whether it adds nothing to the causes that have been found.

        With known findings, one case for each new entry of their file is enough. Without them,
        another way to the same mistake is of interest.
        """
        if known:
            return any(cause.is_listed and cause.matches(self.cause) for cause in found)
        return any(cause.explains(self.cause) for cause in found)


class Explore(NamedTuple):
    """Run these cases, which have one topology and set-up."""

    cases: list[Case]


class Shrink(NamedTuple):
    """Shrink a violation, until it turns out to be one of ``found`` or ``known``."""

    suspect: Suspect
    found: list[Cause]
    known: Known | None
    limit_cpu_s: float


class Confirm(NamedTuple):
    """Find out whether a case that used to hold now fails in other interleavings too."""

    suspect: Suspect


Task = Explore | Shrink | Confirm


class Started(NamedTuple):
    """A worker's first answer. warm_ups: the cases that it has run for its start."""

    warm_ups: list[tuple[Case, Run]]
    healthy: Healthy


class Played(NamedTuple):
    """One case of an ``Explore``."""

    case: Case
    run: Run


class Refused(NamedTuple):
    """The rest of an ``Explore`` cannot run. is_expected: a declared conflict explains that."""

    cases: list[Case]
    refusal: Refusal
    is_expected: bool


class Shrunk(NamedTuple):
    """The result of a ``Shrink``. is_minimal: False if it could not be completed."""

    suspect: Suspect
    is_minimal: bool
    is_repeatable: bool = True


class Confirmed(NamedTuple):
    """The violation of a ``Confirm`` is a regression."""

    suspect: Suspect


class Idle(NamedTuple):
    """The worker waits for a task."""


Result = Started | Played | Refused | Shrunk | Confirmed | Idle


class Answer(NamedTuple):
    """A result, with all that its worker has used so far."""

    result: Result
    runs: int
    cpu_s: float
