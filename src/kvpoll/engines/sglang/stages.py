"""Carries the verdicts of ``statemachine.verdicts`` between the pipeline stages of an SGLang server.

Each stage has its own endpoint, and SGLang would let it act on its own poll. Reports reach stage 0 through SGLang's
consensus store. Changed verdicts go down the pipeline with that step's requests, so every rank gets the same ones in
the same step.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from itertools import count
from typing import Any, Final, Protocol

import torch.distributed as dist
from sglang.srt.managers.io_struct import AbortReq
from sglang.srt.runtime_context import get_parallel

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import releases
from kvpoll.runtime import KVPoll
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.statemachine.verdicts import Staged, Verdict, Verdicts

CARRIER: Final = "kvpoll-verdicts"
"""Verdicts travel as the abort of a request with this id, which SGLang relays and otherwise ignores."""


def _is_carrier(request: Any) -> bool:
    return isinstance(request, AbortReq) and request.rid == CARRIER


class Stage(Staged, Protocol):
    """A sender or receiver, as the stages see it."""

    def own_verdict(self) -> Verdict:
        """The transfer's verdict on this rank alone."""

    def failing_on_error(self) -> AbstractContextManager[None]:
        """Fail the request if the block raises, and continue after the block."""


class Stages:
    """The undecided transfers of one rank, by a number that is the same on all ranks. Creating it is a collective."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        parallel = get_parallel()
        self._is_first, self._group = parallel.pp_rank == 0, group
        self._store = releases.stage_store(parallel)
        self._numbers = count()
        self._profile = load().profile(REFERENCE)
        self._verdicts: Verdicts[int, Stage] = Verdicts()

    def watch(self, transfer: Stage) -> None:
        """Add a transfer. All ranks create them in the same order."""
        self._verdicts.watch(next(self._numbers), transfer)

    def step(self, received: list[Any]) -> list[Any]:
        """Report, and apply the new verdicts. Takes this step's requests, and returns those for the next stage."""
        for number, transfer in self._verdicts.open.items():
            with transfer.failing_on_error():
                own = transfer.own_verdict()
                if self._store.get(number) != (code := own.poll * 2 + own.is_quiet):  # the store carries integers
                    self._store[number] = code
        if self._is_first and (changes := self._decide()):
            received = [*received, AbortReq(rid=CARRIER, abort_message=json.dumps(changes))]
        for carrier in filter(_is_carrier, received):
            for number, *fields in json.loads(carrier.abort_message or "[]"):
                with logged("applying the verdict of the pipeline stages"):
                    self._apply(number, Verdict(*fields))
        return received

    @staticmethod
    def split_input(split: Callable[..., Any], receiver: Any, recv_reqs: list[Any]) -> tuple[list[Any], list[Any]]:
        """Count verdicts as work. With DP attention, SGLang gives all DP ranks the control requests of the first."""
        work, control = split(receiver, [each for each in recv_reqs if not _is_carrier(each)])
        return [*work, *filter(_is_carrier, recv_reqs)], control

    def _apply(self, number: int, verdict: Verdict) -> None:
        self._verdicts.apply(number, verdict)
        if verdict.is_final:
            del self._store[number]

    def _decide(self) -> list[tuple[int, int, bool]]:
        """The verdicts that have changed. A collective of stage 0; each of its TP ranks has the reports of a column."""
        transfers = self._verdicts.open
        if not transfers:
            return []
        columns = [{number: self._collect(number) for number in transfers}] * dist.get_world_size(self._group)
        if len(columns) > 1:
            dist.all_gather_object(columns, columns[0], group=self._group)
        merged = dict.fromkeys(transfers, Verdict(int(KVPoll.Failed)))
        for number, transfer in transfers.items():
            with transfer.failing_on_error():
                codes = [code for each in columns for code in each[number]]
                reports = [None if code is None else Verdict(code // 2, bool(code % 2)) for code in codes]
                merged[number] = self._verdicts.merge(self._profile, reports)
        if len(columns) > 1:  # all ranks take the first one's result, in case a merge has raised on some of them
            results = [merged] * len(columns)
            dist.all_gather_object(results, merged, group=self._group)
            merged = results[0]
        return [(number, verdict.poll, verdict.is_quiet) for number, verdict in self._verdicts.changes(merged)]

    def _collect(self, number: int) -> Sequence[int | None]:
        """The reports of this rank's column. If they cannot be read, the transfer has failed and is not quiet."""
        with self._verdicts.open[number].failing_on_error():
            return list(self._store.collect(number))
        return [int(KVPoll.Failed) * 2]
