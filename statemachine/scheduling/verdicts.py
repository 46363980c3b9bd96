"""Reaches one verdict on each transfer for all pipeline stages, in SGLang and in simulated engines.

If one stage succeeded and another failed, one would run the request and the other drop it. If they
freed its pages in different steps, they would form different batches. So every rank reports to
stage 0, which merges the reports and sends each change down the pipeline. A scheduler sees only
these verdicts. The caller transports them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from kvpoll.spec.protocol import Profile
from kvpoll.statemachine.agreement import (
    BOOTSTRAPPING,
    FAILED,
    SUCCESS,
    TRANSFERRING,
    WAITING,
    free_in_group,
)


class Verdict(NamedTuple):
    """Gives the state of a transfer, on one rank or on all.

    is_quiet: it has been given up, and nothing can read or write its pages any more.
    cause: why it has failed, where the caller's messages can carry that.
    """

    poll: int = BOOTSTRAPPING
    is_quiet: bool = False
    cause: str | None = None

    @property
    def is_final(self) -> bool:
        """Return whether the verdict can no longer change.

        Only then may a dropped request's pages be reused.
        """
        return self.is_quiet or self.poll == SUCCESS


UNDECIDED: Final = Verdict()
"""Every transfer starts with this verdict. It also stands for a rank that has not reported yet."""

_LIVE: Final = {
    poll: Verdict(WAITING if poll == TRANSFERRING else poll) for poll in range(FAILED, SUCCESS + 1)
}


def own_verdict(
    poll: int, is_given_up: bool, pages_free: bool, cause: str | None = None
) -> Verdict:
    """Return what one rank reports.

    Free pages count only once it has given the transfer up, because until then it may take more.

    No scheduler acts on the step from WaitingForInput to Transferring, so that step is not
    reported.
    """
    if is_given_up:
        return Verdict(poll=FAILED, is_quiet=pages_free, cause=cause)
    if cause is None:
        return _LIVE[poll]
    return Verdict(poll=_LIVE[poll].poll, is_quiet=False, cause=cause)


def _merge_two(profile: Profile, merged: Verdict, report: Verdict) -> Verdict:
    """Add one rank's report to the verdict of some others. The proof repeats this step."""
    least = report if report.poll < merged.poll else merged
    is_quiet = free_in_group(profile, (merged.is_quiet, report.is_quiet))
    if least.is_quiet == is_quiet:
        return least
    return Verdict(poll=least.poll, is_quiet=is_quiet, cause=least.cause)


class Staged(Protocol):
    """Declares what ``Verdicts`` needs from one rank's part of a transfer.

    verdict: the last one of all ranks.
    """

    verdict: Verdict | None

    def failed_in_pipeline(self, cause: str | None) -> None:
        """Give the transfer up on this rank. Some rank has failed, perhaps this one."""


Key = TypeVar("Key")
Part = TypeVar("Part", bound=Staged)


class Verdicts(Generic[Key, Part]):
    """Tracks one rank's transfers whose verdict is not final.

    Their keys are the same on all ranks.
    """

    def __init__(self) -> None:
        self.open: dict[Key, Part] = {}

    def watch(self, key: Key, transfer: Part) -> None:
        """Add a transfer."""
        self.open[key] = transfer
        transfer.verdict = UNDECIDED

    def merge(self, profile: Profile, reports: Sequence[Verdict | None]) -> Verdict:
        """On stage 0: merge the reports of all ranks. None stands for a missing report."""
        first, *others = reports
        merged = first or UNDECIDED
        for report in others:
            # Most ranks report the same, which changes nothing.
            if report != merged:
                merged = _merge_two(profile, merged, report or UNDECIDED)
        return merged

    def changes(self, merged: Mapping[Key, Verdict]) -> tuple[tuple[Key, Verdict], ...]:
        """On stage 0: return the changed verdicts, which must be sent down the pipeline."""
        changed = []
        for key, verdict in merged.items():
            last = self.open[key].verdict or UNDECIDED
            if verdict.poll != last.poll or verdict.is_quiet != last.is_quiet:
                changed.append((key, verdict))
        return tuple(changed)

    def apply(self, key: Key, verdict: Verdict) -> None:
        """On every rank, in the same scheduler step: take a changed verdict."""
        transfer = self.open[key]
        if verdict.is_final:
            del self.open[key]
        transfer.verdict = verdict if verdict.cause is None else verdict._replace(cause=None)
        if verdict.poll == FAILED:
            transfer.failed_in_pipeline(verdict.cause)
