"""One verdict on each transfer for all pipeline stages of an SGLang server.

Each stage has its own endpoint, and SGLang lets it act on its own poll. If one stage succeeded and another failed, one
would run the request and the other drop it. And if they freed its pages in different steps, they would form different
batches. So every rank reports to stage 0, which merges the reports and sends each change down the pipeline with that
step's requests. The scheduler sees only these verdicts: the same ones, in the same step, on every rank.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import AbstractContextManager
from itertools import count
from typing import Any, Final, NamedTuple, Protocol

import torch.distributed as dist
from sglang.srt.managers.io_struct import AbortReq
from sglang.srt.runtime_context import get_parallel

from kvpoll.engines import sglang_releases
from kvpoll.engines.containment import logged
from kvpoll.runtime import KVPoll
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.statemachine.agreement import Report, free_in_group, merge_by_request

CARRIER: Final = "kvpoll-verdicts"
"""Verdicts travel as the abort of a request with this id, which SGLang relays and otherwise ignores."""


class Verdict(NamedTuple):
    """How a transfer stands. is_quiet: it has been given up, and nothing can read or write its pages any more."""

    poll: int = int(KVPoll.Bootstrapping)
    is_quiet: bool = False

    @property
    def is_final(self) -> bool:
        """True if it cannot change any more."""
        return self.is_quiet or self.poll == KVPoll.Success


class Staged(Protocol):
    """A sender or receiver, as the stages see it."""

    def own_verdict(self) -> Verdict:
        """How it stands on this rank."""

    def accept(self, verdict: Verdict) -> None:
        """Take the verdict of all ranks."""

    def failing_on_error(self) -> AbstractContextManager[None]:
        """Fail the request if the block raises, and continue after the block."""


class Stages:
    """The undecided transfers of one rank, by a number that is the same on all ranks. Creating it is a collective."""

    def __init__(self) -> None:
        parallel = get_parallel()
        self._is_first, self._group = parallel.pp_rank == 0, parallel.attn_tp_group.cpu_group
        self._store = sglang_releases.stage_store(parallel)
        self._profile = load().profile(REFERENCE)
        self._numbers = count()
        self._open: dict[int, tuple[Staged, Verdict]] = {}

    def watch(self, transfer: Staged) -> None:
        """Add a transfer. All ranks create them in the same order."""
        self._open[next(self._numbers)] = transfer, Verdict()
        transfer.accept(Verdict())

    def step(self, received: list[Any]) -> list[Any]:
        """Report, and apply the new verdicts. Takes this step's requests, and returns those for the next stage."""
        for number, (transfer, _) in self._open.items():
            with transfer.failing_on_error():
                own = transfer.own_verdict()
                if self._store.get(number) != (code := own.poll * 2 + own.is_quiet):  # the store carries integers
                    self._store[number] = code
        if self._is_first and (changes := self._decide()):
            received = [*received, AbortReq(rid=CARRIER, abort_message=json.dumps(changes))]
        for carrier in (each for each in received if isinstance(each, AbortReq) and each.rid == CARRIER):
            for number, *fields in json.loads(carrier.abort_message or "[]"):
                with logged("applying the verdict of the pipeline stages"):
                    self._apply(number, Verdict(*fields))
        return received

    def _apply(self, number: int, verdict: Verdict) -> None:
        transfer, _ = self._open[number]
        self._open[number] = transfer, verdict
        transfer.accept(verdict)
        if verdict.is_final:
            del self._open[number], self._store[number]

    def _decide(self) -> list[tuple[int, int, bool]]:
        """The verdicts that have changed. A collective of stage 0; each of its TP ranks has the reports of a column."""
        if not self._open:
            return []
        columns = [{number: self._collect(number) for number in self._open}] * dist.get_world_size(self._group)
        if len(columns) > 1:
            dist.all_gather_object(columns, columns[0], group=self._group)
        merged = dict.fromkeys(self._open, Verdict(int(KVPoll.Failed)))
        for number, (transfer, _) in self._open.items():
            with transfer.failing_on_error():
                merged[number] = self._merge([code for each in columns for code in each[number]])
        if len(columns) > 1:  # all ranks take the first one's result, in case a merge has raised on some of them
            results = [merged] * len(columns)
            dist.all_gather_object(results, merged, group=self._group)
            merged = results[0]
        return [(number, *verdict) for number, verdict in merged.items() if verdict != self._open[number][1]]

    def _collect(self, number: int) -> Sequence[int | None]:
        """The reports of this rank's column. If they cannot be read, the transfer has failed and is not quiet."""
        with self._open[number][0].failing_on_error():
            return list(self._store.collect(number))
        return [int(KVPoll.Failed) * 2]

    def _merge(self, codes: Sequence[int | None]) -> Verdict:
        ranks = [Verdict() if code is None else Verdict(code // 2, bool(code % 2)) for code in codes]
        poll = merge_by_request([{"": Report(each.poll)} for each in ranks])[""].poll
        return Verdict(poll, free_in_group(self._profile, [each.is_quiet for each in ranks]))
