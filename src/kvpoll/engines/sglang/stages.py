"""Makes the pipeline stages of an SGLang server agree on the state of each transfer.

A *report* is one rank's poll, and whether its pages are no longer read or written (``is_quiet``).
A *verdict* is the merge of all ranks' reports (``statemachine.scheduling.verdicts``).

Each stage has its own endpoint, and SGLang would let it act on its own poll. Reports reach stage 0
through SGLang's consensus store. Changed verdicts go down the pipeline with that step's requests,
so every rank gets the same ones in the same step. A step reads and exchanges only the reports that
have changed.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import count, islice
from typing import TYPE_CHECKING, Final, Protocol

import torch
import torch.distributed as dist
from sglang.srt.managers.io_struct import AbortReq
from sglang.srt.runtime_context import get_parallel

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import releases
from kvpoll.runtime import KVPoll
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.statemachine.scheduling.verdicts import Staged, Verdict, Verdicts

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import BaseReq
    from sglang.srt.managers.scheduler_components.request_receiver import SchedulerRequestReceiver


CARRIER_RID: Final = "kvpoll-verdicts"
"""Verdicts travel as the abort of a request with this id, which SGLang relays and otherwise
ignores.
"""

JOURNAL_LENGTH: Final = "changes"
"""The store cannot tell what has changed, so a later stage keeps a journal in it: its length under
this key, and the number of the n-th changed transfer under the key -n. A transfer has only its
latest entry.
"""

REPEAT_S: Final = 1.0
REPEATS_MAX: Final = 64
"""The store loses what is in flight when it reconnects. So later stages repeat their reports in
turn, at this rate.
"""

Column = Sequence[int | None]
"""One report from each stage, all from the same TP rank. None means no report yet."""


def _encode(verdict: Verdict) -> int:
    """Pack a report into an integer, which is what the store carries."""
    return verdict.poll * 2 + int(verdict.is_quiet)


def _decode(code: int) -> Verdict:
    return Verdict(poll=code // 2, is_quiet=bool(code % 2))


def _is_carrier(request: object) -> bool:
    return isinstance(request, AbortReq) and request.rid == CARRIER_RID


class PipelinedTransfer(Staged, Protocol):
    """Declares what ``Stages`` needs from a sender or receiver."""

    def own_verdict(self) -> Verdict:
        """Return the transfer's verdict on this rank alone."""

    def report_changes(self, on_change: Callable[..., None]) -> None:
        """Have a function called, in any thread, whenever ``own_verdict`` may have changed."""

    def failing_on_error(self) -> AbstractContextManager[None]:
        """Fail the request if the block raises, and continue after the block."""


class Stages:
    """Tracks the undecided transfers of one rank. Creating it is a collective.

    A transfer is identified by a number that is the same on all ranks.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        parallel = get_parallel()
        self._is_first = parallel.pp_rank == 0
        self._group = group
        self._store = releases.stage_store(parallel)
        self._numbers = count()
        self._profile = load().profile(REFERENCE)
        self._verdicts: Verdicts[int, PipelinedTransfer] = Verdicts()
        self._changed = deque[int]()
        # A later stage keeps its journal's length, and the key of each transfer's entry.
        self._written = 0
        self._journal: dict[int, int] = {}
        self._repeated_s = time.monotonic()
        # Stage 0 keeps how far it has read each journal, and each transfer's latest reports.
        self._read: dict[int, int] = {}
        self._columns: dict[int, list[Column]] = {}

    def watch(self, transfer: PipelinedTransfer) -> None:
        """Add a transfer. All ranks create them in the same order."""
        number = next(self._numbers)
        self._verdicts.watch(number, transfer)
        self._changed.append(number)
        transfer.report_changes(partial(self._note_change, number))

    def _note_change(self, number: int, *unused: object) -> None:
        self._changed.append(number)

    def step(self, received: list[BaseReq]) -> list[BaseReq]:
        """Report this rank's changes, and apply the new verdicts.

        It takes this step's requests, and returns those for the next stage.
        """
        # Other threads may append meanwhile. Their changes stay queued for the next step.
        changed = {self._changed.popleft() for _ in range(len(self._changed))}
        self._send_reports(changed)
        if self._is_first and self._verdicts.open:
            changes = self._decide(changed | self._read_journals())
            if changes:
                received = [*received, AbortReq(rid=CARRIER_RID, abort_message=json.dumps(changes))]
        for carrier in filter(_is_carrier, received):
            for number, *fields in json.loads(carrier.abort_message or "[]"):
                with logged("applying the verdict of the pipeline stages"):
                    self._apply(number, Verdict(*fields))
        return received

    def _send_reports(self, changed: set[int]) -> None:
        """Write the changed reports to the store, and repeat the oldest ones when that is due."""
        written_before = self._written
        for number in sorted(changed):
            transfer = self._verdicts.open.get(number)
            if transfer is not None:
                with transfer.failing_on_error():
                    self._report(number, transfer.own_verdict())
        if self._journal and time.monotonic() > self._repeated_s + REPEAT_S:
            self._repeated_s = time.monotonic()
            # Writing moves an entry to the journal's end, so all entries get their turn.
            for number in list(islice(self._journal, REPEATS_MAX)):
                self._write(number, self._store[number])
        if self._written != written_before:
            self._store[JOURNAL_LENGTH] = self._written

    @staticmethod
    def split_input(
        split: Callable[..., tuple[list[BaseReq], list[BaseReq]]],
        receiver: SchedulerRequestReceiver,
        recv_reqs: list[BaseReq],
    ) -> tuple[list[BaseReq], list[BaseReq]]:
        """Classify verdicts as work requests, so that each DP rank keeps its own.

        With DP attention, SGLang 0.5 gives all DP ranks the control requests of the first.
        """
        work, control = split(
            receiver, [request for request in recv_reqs if not _is_carrier(request)]
        )
        return [*work, *filter(_is_carrier, recv_reqs)], control

    def _report(self, number: int, own: Verdict) -> None:
        code = _encode(own)
        if self._store.get(number) != code:
            self._write(number, code)

    def _write(self, number: int, code: int) -> None:
        self._store[number] = code
        if not self._is_first:
            self._drop_journal_entry(number)
            self._written += 1
            key = -self._written
            self._store[key] = number
            self._journal[number] = key

    def _drop_journal_entry(self, number: int) -> None:
        key = self._journal.pop(number, None)
        self._store.pop(key)

    def _apply(self, number: int, verdict: Verdict) -> None:
        self._verdicts.apply(number, verdict)
        if verdict.is_final:
            self._columns.pop(number, None)
            self._drop_journal_entry(number)
            del self._store[number]

    def _read_journals(self) -> set[int]:
        """Return the transfers on which a later stage has reported since the last call."""
        with logged("reading the reports of the pipeline stages"):
            numbers = set()
            for stage, length in enumerate(self._store.collect(JOURNAL_LENGTH)):
                read_before = self._read.get(stage, 0)
                self._read[stage] = length or 0
                for entry in range(read_before + 1, self._read[stage] + 1):
                    numbers.add(self._store.collect(-entry)[stage])
            return numbers
        # The journals could not be read, so any transfer may have changed.
        return set(self._verdicts.open)

    def _decide(self, changed: set[int]) -> list[tuple[int, int, bool]]:
        """Merge the reports, and return the changed verdicts as (number, poll, is_quiet).

        This is a collective of stage 0, each of whose TP ranks has the reports of one column.
        """
        transfers = self._verdicts.open
        own = {number: self._collect(number) for number in changed if number in transfers}
        by_rank = self._gather(own)
        numbers = sorted(set().union(*by_rank))
        # A transfer keeps this verdict if its merge raises.
        merged = dict.fromkeys(numbers, Verdict(poll=int(KVPoll.Failed)))
        for number in numbers:
            known = self._columns.get(number) or [(None,)] * len(by_rank)
            columns = [new.get(number, old) for new, old in zip(by_rank, known, strict=True)]
            self._columns[number] = columns
            with transfers[number].failing_on_error():
                codes = {code for column in columns for code in column}
                reports = [None if code is None else _decode(code) for code in codes]
                merged[number] = self._verdicts.merge(self._profile, reports)
        changes = [
            (number, verdict.poll, verdict.is_quiet)
            for number, verdict in self._verdicts.changes(merged)
        ]
        # All ranks take the first one's result, in case a merge has raised on only some of them.
        if merged and len(by_rank) > 1:
            results = [changes] * len(by_rank)
            dist.all_gather_object(results, changes, group=self._group)
            return results[0]
        return changes

    def _gather(self, own: dict[int, Column]) -> list[dict[int, Column]]:
        """Return the changed columns of every rank.

        If there are none, that takes one small collective.
        """
        ranks = [own] * dist.get_world_size(self._group)
        if len(ranks) > 1:
            is_idle = torch.tensor([not own], dtype=torch.uint8, device="cpu")
            dist.all_reduce(is_idle, op=dist.ReduceOp.MIN, group=self._group)
            if not is_idle.item():
                dist.all_gather_object(ranks, own, group=self._group)
        return ranks

    def _collect(self, number: int) -> Column:
        """Return the reports of this rank's column.

        If they cannot be read, the transfer has failed and is not quiet.
        """
        with self._verdicts.open[number].failing_on_error():
            return list(self._store.collect(number))
        return [_encode(Verdict(poll=int(KVPoll.Failed), is_quiet=False))]
