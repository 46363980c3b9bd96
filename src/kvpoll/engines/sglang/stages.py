"""Carries the verdicts of ``statemachine.scheduling.verdicts`` between the pipeline stages of an
SGLang server.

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
from typing import Any, Final, Protocol

import torch
import torch.distributed as dist
from sglang.srt.managers.io_struct import AbortReq
from sglang.srt.runtime_context import get_parallel

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import releases
from kvpoll.runtime import KVPoll
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.statemachine.scheduling.verdicts import Staged, Verdict, Verdicts

CARRIER: Final = "kvpoll-verdicts"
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
"""The reports of one TP rank of each stage."""


def _is_carrier(request: Any) -> bool:
    return isinstance(request, AbortReq) and request.rid == CARRIER


class Stage(Staged, Protocol):
    """A sender or receiver, as the stages see it."""

    def own_verdict(self) -> Verdict:
        """The transfer's verdict on this rank alone."""

    def report_changes(self, on_change: Callable[..., None]) -> None:
        """Have a function called, in any thread, whenever ``own_verdict`` may have changed."""

    def failing_on_error(self) -> AbstractContextManager[None]:
        """Fail the request if the block raises, and continue after the block."""


class Stages:
    """The undecided transfers of one rank, by a number that is the same on all ranks. Creating it
    is a collective.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        parallel = get_parallel()
        self._is_first, self._group = parallel.pp_rank == 0, group
        self._store = releases.stage_store(parallel)
        self._numbers = count()
        self._profile = load().profile(REFERENCE)
        self._verdicts: Verdicts[int, Stage] = Verdicts()
        self._changed = deque[int]()
        self._written, self._journal = 0, dict[int, int]()
        self._repeated_s = time.monotonic()
        self._read: dict[int, int] = {}  # on stage 0: how much of each stage's journal
        self._columns: dict[int, list[Column]] = {}

    def watch(self, transfer: Stage) -> None:
        """Add a transfer. All ranks create them in the same order."""
        number = next(self._numbers)
        self._verdicts.watch(number, transfer)
        self._changed.append(number)
        transfer.report_changes(partial(self._note_change, number))

    def _note_change(self, number: int, *news: Any) -> None:
        self._changed.append(number)

    def step(self, received: list[Any]) -> list[Any]:
        """Report, and apply the new verdicts. Takes this step's requests, and returns those for the
        next stage.
        """
        changed, written = (
            {self._changed.popleft() for _ in range(len(self._changed))},
            self._written,
        )
        for number in sorted(changed):
            if (transfer := self._verdicts.open.get(number)) is not None:
                with transfer.failing_on_error():
                    self._report(number, transfer.own_verdict())
        if self._journal and time.monotonic() > self._repeated_s + REPEAT_S:
            self._repeated_s = time.monotonic()
            for number in list(islice(self._journal, REPEATS_MAX)):
                self._write(number, self._store[number])
        if self._written != written:
            self._store[JOURNAL_LENGTH] = self._written
        if (
            self._is_first
            and self._verdicts.open
            and (changes := self._decide(changed | self._journaled()))
        ):
            received = [*received, AbortReq(rid=CARRIER, abort_message=json.dumps(changes))]
        for carrier in filter(_is_carrier, received):
            for number, *fields in json.loads(carrier.abort_message or "[]"):
                with logged("applying the verdict of the pipeline stages"):
                    self._apply(number, Verdict(*fields))
        return received

    @staticmethod
    def split_input(
        split: Callable[..., Any], receiver: Any, recv_reqs: list[Any]
    ) -> tuple[list[Any], list[Any]]:
        """Count verdicts as work. With DP attention, SGLang gives all DP ranks the control requests
        of the first.
        """
        work, control = split(receiver, [each for each in recv_reqs if not _is_carrier(each)])
        return [*work, *filter(_is_carrier, recv_reqs)], control

    def _report(self, number: int, own: Verdict) -> None:
        # the store carries integers
        if self._store.get(number) != (code := own.poll * 2 + own.is_quiet):
            self._write(number, code)

    def _write(self, number: int, code: int) -> None:
        self._store[number] = code
        if not self._is_first:
            self._store.pop(self._journal.pop(number, None))
            self._written += 1
            self._store[-self._written], self._journal[number] = number, -self._written

    def _apply(self, number: int, verdict: Verdict) -> None:
        self._verdicts.apply(number, verdict)
        if verdict.is_final:
            self._columns.pop(number, None)
            self._store.pop(self._journal.pop(number, None))
            del self._store[number]

    def _journaled(self) -> set[int]:
        """The transfers on which a later stage has reported since the last call; all, if that
        cannot be read.
        """
        with logged("reading the reports of the pipeline stages"):
            found = set()
            for stage, length in enumerate(self._store.collect(JOURNAL_LENGTH)):
                first, self._read[stage] = self._read.get(stage, 0), length or 0
                found |= {
                    self._store.collect(-1 - place)[stage] for place in range(first, length or 0)
                }
            return found
        return set(self._verdicts.open)

    def _decide(self, changed: set[int]) -> list[tuple[int, int, bool]]:
        """The verdicts that have changed. A collective of stage 0; each of its TP ranks has the
        reports of a column.
        """
        transfers = self._verdicts.open
        ranks = self._gather(
            {number: self._collect(number) for number in changed if number in transfers}
        )
        merged = dict.fromkeys(sorted(set().union(*ranks)), Verdict(int(KVPoll.Failed)))
        for number in merged:
            known = self._columns.get(number) or [(None,)] * len(ranks)
            columns = self._columns[number] = [
                new.get(number, old) for new, old in zip(ranks, known, strict=True)
            ]
            with transfers[number].failing_on_error():
                codes = {code for column in columns for code in column}
                reports = [
                    None if code is None else Verdict(code // 2, bool(code % 2)) for code in codes
                ]
                merged[number] = self._verdicts.merge(self._profile, reports)
        changes = [
            (number, verdict.poll, verdict.is_quiet)
            for number, verdict in self._verdicts.changes(merged)
        ]
        # all ranks take the first one's result, in case a merge has raised on some
        if merged and len(ranks) > 1:
            results = [changes] * len(ranks)
            dist.all_gather_object(results, changes, group=self._group)
            return results[0]
        return changes

    def _gather(self, own: dict[int, Column]) -> list[dict[int, Column]]:
        """The changed columns of every rank. If there are none, that takes one small collective."""
        ranks = [own] * dist.get_world_size(self._group)
        if len(ranks) > 1:
            is_idle = torch.tensor([not own], dtype=torch.uint8, device="cpu")
            dist.all_reduce(is_idle, op=dist.ReduceOp.MIN, group=self._group)
            if not is_idle.item():
                dist.all_gather_object(ranks, own, group=self._group)
        return ranks

    def _collect(self, number: int) -> Column:
        """The reports of this rank's column. If they cannot be read, the transfer has failed and is
        not quiet.
        """
        with self._verdicts.open[number].failing_on_error():
            return list(self._store.collect(number))
        return [int(KVPoll.Failed) * 2]
