"""Makes the TP and CP ranks of an engine agree. The decisions are in ``statemachine.agreement``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Generic, Literal, Protocol, TypeVar

from kvpoll.runtime.api.callbacks import is_async
from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.endpoint import DecodeEndpoint
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import SUCCESS, TransferError
from kvpoll.runtime.pools.aux_row import AuxRow
from kvpoll.spec.protocol import Profile
from kvpoll.statemachine.agreement import (
    Report,
    decide_bootstrap,
    decide_transfer,
    free_in_group,
    given_up,
    merge_by_request,
)

T = TypeVar("T", bound=Transfer)
T_co = TypeVar("T_co", bound=Transfer, covariant=True)

Kind = Literal["ready", "succeeded", "failed", "free"]

Reports = Mapping[str, tuple[int, str | None, bool]]
"""By request id, each rank sends its poll, its failure cause, and whether it is done with the
pages.
"""

StampProblem = Callable[[str, bytes], str | None]

NO_VERDICT: Final = "stamp_problem must return None or a failure cause"


class _Admits(Protocol[T_co]):
    """Matches a prefill or decode endpoint. Its ``admit`` gives the type of the transfers."""

    profile: Profile

    def admit(self, *arguments: Any, **more: Any) -> T_co: ...


@dataclass(frozen=True)
class GroupEvent(Generic[T]):
    """Reports what all ranks have agreed on for one request.

    Every rank gets the same events, in the same step and order.

    * rid, transfer: as given to ``RankGroup.add``.
    * kind: see the table.
    * cause: for "failed", the cause on the first rank that has one.
    * aux: for "succeeded" on decode, the result of ``aux()``.

    | Kind | What the group has done | What the engine does |
    |---|---|---|
    | "ready" | | ``send`` or ``publish``, now or in a later step |
    | "succeeded", on prefill | ``release`` | Keep the pages |
    | "succeeded", on decode | ``commit`` | Generate, then ``release`` |
    | "failed" | ``abort`` and ``release`` | Answer the client, and keep the pages |
    | "free" | Forgotten the request | Reuse its pages |

    A request gets "ready" at most once, then either "succeeded" or "failed", and then "free".
    """

    rid: str
    kind: Kind
    transfer: T
    cause: str | None = None
    aux: AuxRow | None = None


@dataclass
class _Request(Generic[T]):
    """Tracks a request of the group.

    ``agreed`` is the kind of its last event, if it has had one.
    """

    transfer: T
    agreed: Kind | None = None
    aux: AuxRow | None = None


class RankGroup(Generic[T]):
    """Makes the ranks of one engine take the same decision for each request, in the same step.

    Each rank creates one.

    * endpoint: this rank's endpoint.
    * all_gather: the engine's blocking collective. It takes this rank's message, and returns those
      of all ranks in the order of the ranks. A message can be pickled, or sent as JSON.
    * stamp_problem(rid, stamp): compares a request's ``stamp()`` with this rank's weights. It
      returns None if they are equal, and else the failure cause, with which the request fails on
      all ranks. So does an exception. It is called in each step from this rank's Success until the
      ranks agree. Give it on decode if the layout has ``stamped``; TransferError is raised without.

    To cancel a request, ``abort`` its transfer on any rank and from any thread. If the ranks are
    already agreeing on its success, the abort has no effect, as after ``commit``.

    Free pages only on the event "free", because a transfer's own ``pages_reusable`` covers one
    rank. "free" waits for every event given as ``after``, so each must happen even if its request
    fails.
    """

    def __init__(
        self,
        endpoint: _Admits[T],
        all_gather: Callable[[Reports], Sequence[Reports]],
        *,
        stamp_problem: StampProblem | None = None,
    ) -> None:
        if is_async(all_gather):
            raise TransferError(
                "all_gather is a coroutine function, which step() cannot await; give a blocking one"
            )
        has_stamps = isinstance(endpoint, DecodeEndpoint) and bool(endpoint.settings.layout.stamped)
        if has_stamps and stamp_problem is None:
            raise TransferError(
                "the layout has stamped, so nothing would compare the weights; give RankGroup "
                "stamp_problem=lambda rid, stamp: weights.problem(stamp)"
            )
        self._stamp_problem = stamp_problem if has_stamps else None
        self._profile = endpoint.profile
        self._all_gather = all_gather
        self._requests: dict[str, _Request[T]] = {}

    def __len__(self) -> int:
        """Return how many requests are not free yet."""
        return len(self._requests)

    def add(self, rid: str, transfer: T) -> T:
        """Follow a transfer that was just admitted, and return it.

        Every rank must add the request under the same id, in any order and step. It gets no event
        until all have. Raises TransferError if ``rid`` is in use.
        """
        request = _Request(transfer)
        if self._requests.setdefault(rid, request) is not request:
            raise TransferError(
                f"add: request {rid} is not free yet; give each attempt an id of its own"
            )
        return transfer

    def step(self) -> list[GroupEvent[T]]:
        """Exchange one message with the other ranks, and return what they have agreed on.

        Call it on every rank in every iteration of the scheduler, also without requests. It blocks
        as ``all_gather`` does. If that raises, nothing has changed.
        """
        # The copy lets another thread add a request meanwhile.
        requests = self._requests.copy()
        own = {rid: self._report(rid, request) for rid, request in requests.items()}
        gathered = self._all_gather(own)

        # The ranks may have added requests in different orders, so all follow that of rank 0.
        known_to_all = [rid for rid in gathered[0] if all(rid in reports for reports in gathered)]
        polls_by_rank = []
        are_free: dict[str, list[bool]] = {rid: [] for rid in known_to_all}
        for reports in gathered:
            polls = {}
            for rid in known_to_all:
                poll, cause, is_free = reports[rid]
                polls[rid] = Report(poll=poll, cause=cause)
                are_free[rid].append(is_free)
            polls_by_rank.append(polls)
        merged = merge_by_request(polls_by_rank)

        events = []
        for rid in known_to_all:
            event = self._advance(rid, merged[rid], are_free[rid])
            if event is not None:
                events.append(event)
        return events

    def _advance(self, rid: str, merged: Report, are_free: list[bool]) -> GroupEvent[T] | None:
        """Carry out what the group has agreed on for a request. Returns its event, if any."""
        request = self._requests[rid]
        transfer = request.transfer
        if request.agreed in ("succeeded", "failed"):
            if not free_in_group(self._profile, are_free):
                return None
            del self._requests[rid]
            return GroupEvent(rid=rid, kind="free", transfer=transfer)

        decide = decide_transfer if request.agreed == "ready" else decide_bootstrap
        decision = decide(rid, merged)
        if decision is None:
            return None
        if decision.outcome == "admit":
            request.agreed = "ready"
        elif decision.outcome == "drop":
            request.agreed = "failed"
            request.aux = None
            transfer.abort(decision.cause or "aborted")
            transfer.release()
        else:
            request.agreed = "succeeded"
            # An abort during the collective makes commit raise. All writes have ended by then, so
            # the pages are whole.
            with suppress(TransferError):
                if isinstance(transfer, DecodeTransfer):
                    transfer.commit()
                else:
                    transfer.release()
        return GroupEvent(
            rid=rid, kind=request.agreed, transfer=transfer, cause=decision.cause, aux=request.aux
        )

    def _report(self, rid: str, request: _Request[T]) -> tuple[int, str | None, bool]:
        """Return this rank's entry of ``Reports``. After a Success, also read the aux row."""
        transfer = request.transfer
        poll = transfer.poll()
        report = Report(poll=int(poll), cause=transfer.failure)
        if request.agreed in ("succeeded", "failed"):
            return report.poll, report.cause, transfer.is_released and transfer.pages_reusable
        if poll is SUCCESS and isinstance(transfer, DecodeTransfer):
            # An abort gives the aux row back, so it must be read before the check below.
            request.aux = request.aux or transfer.aux()
            self._compare_stamp(rid, transfer)
        # The poll stays Success after an abort, so the other ranks would not learn of it.
        if transfer.given_up_as is not None or transfer.is_released:
            report = given_up(transfer.given_up_as or "released", report)
        return report.poll, report.cause, False

    def _compare_stamp(self, rid: str, transfer: DecodeTransfer) -> None:
        """Abort a transfer whose KV is not known to be from this rank's weights."""
        if self._stamp_problem is None or transfer.given_up_as is not None:
            return
        try:
            problem = self._stamp_problem(rid, transfer.stamp() or b"")
        except Exception as error:  # The other ranks wait for this one in the collective.
            transfer.abort(error)
            return
        if problem is not None:
            # True and False are refused too, since either could mean "equal".
            is_cause = isinstance(problem, str) and problem
            transfer.abort(problem if is_cause else f"aborted: {NO_VERDICT}, not {problem!r}")
