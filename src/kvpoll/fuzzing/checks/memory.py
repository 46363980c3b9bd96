"""Watches the engines' memory: what each transfer writes to, and what each forward pass reads."""

from __future__ import annotations

import bisect
import ctypes
import itertools
from collections.abc import Callable, Collection, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.fuzzing.case import CHUNK_TOKENS
from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.fuzzing.virtual.kernel import Process, current
from kvpoll.spec import trace
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import Incarnation

Holders = Callable[[int], Collection[Job] | None]
"""Returns the requests that have a page. None if the allocator may hand it out; empty if it is
otherwise held.
"""

Page = tuple[str, int]
NOBODY: Final = Incarnation(0, 0, 0)
_address: Final = attrgetter("address")


class Region(NamedTuple):
    """Pages 0 to ``pages`` of a pool, ``stride`` bytes apart."""

    address: int
    stride: int
    pages: int
    pool: str


class Write(NamedTuple):
    """A transfer that has been posted. holders: those of its target pages at that time."""

    number: int
    source: Process
    target: Process
    job: Job | None
    holders: dict[Page, tuple[Job, ...]]
    posted_by: str


class Memory:
    """The pools of all ranks of a cluster. posts: the number of transfers that have touched one."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._numbers, self.posts = cluster, itertools.count(), 0
        self._regions: dict[Process, list[Region]] = {}
        self._holders: dict[tuple[Process, str], Holders] = {}
        self._tags: dict[int, Any] = {}
        self._pairs: dict[int, trace.Pair] = {}
        self._begun: set[tuple[str, int]] = set()
        self._reused: dict[tuple[str | None, int], int] = {}

    def watch(self, pool: str, holders: Holders, buffers: Iterable[tuple[int, int, int]]) -> None:
        """Register a pool of the calling process, such as "kv" or "aux".

        holders: returns the jobs that have a page, or None if it is free. It may be called outside
            that process.
        buffers: (address, bytes between pages, pages), not overlapping.
        """
        self._holders[current(), pool] = holders
        for buffer in buffers:
            bisect.insort(self._regions.setdefault(current(), []), Region(*buffer, pool))

    # -- forward passes, in the rank's process

    def tags(self, job: Job) -> Any:
        """``tags.of_tokens``, cached."""
        if job.number not in self._tags:
            self._tags[job.number], self._pairs[job.number] = tags.of_tokens(job), job.pair
        return self._tags[job.number]

    def prompt(self, job: Job) -> list[int]:
        """The token ids of a request's prompt, all below 1024."""
        return tags.prompt(job)

    def attend(self, job: Job, words: Any, pages: Sequence[int], begin: int, end: int) -> int:
        """A whole forward pass: write the KV of positions ``begin`` to ``end``, check all before,
        and return the token.

        words: a NumPy view of the pool, int64 [page, token, ...]. pages: those of the request, in
        order.
        """
        self.forward(job, begin)
        vars(self._cluster)["is_active"] = True
        column, token = np.divmod(np.arange(end), words.shape[1])
        page, lanes = (
            np.asarray(pages)[column],
            np.arange(words[0, 0].size).reshape(words.shape[2:]) & 0xFFFF,
        )
        expected = np.add.outer(self.tags(job)[:end], lanes)
        words[page[begin:], token[begin:]] = expected[begin:]
        self.check(job, "KV", words[page, token], expected)
        return tags.answer(job)

    def forward(self, job: Job, begin: int, token_ids: list[int] | None = None) -> None:
        """A forward pass computes a request from position ``begin``. token_ids: its inputs, if they
        are known.
        """
        node, request = current().name, job.request
        key = (NodeName.parse(node).role, job.number)
        self._reused[key] = min(begin, self._reused.get(key, begin))
        if begin < request.tokens:
            self._cluster.emit(trace.Computed, node, job.incarnation, begin // CHUNK_TOKENS, ())
        if NodeName.parse(node).is_decode and (node, job.number) not in self._begun:
            self._begun.add((node, job.number))
            self._cluster.has_loaded |= begin > request.shared + request.answered
            self._cluster.emit(trace.Committed, node, job.incarnation, (), None, job.pair)
        if (
            token_ids is not None
            and token_ids != (self.tags(job)[begin : begin + len(token_ids)] >> 32).tolist()
        ):
            self._misread(job, "input token", f"position {begin} has the id {token_ids[0]}")

    def reused(self, side: str, job: Job) -> int:
        """How many tokens of a served request this side has not computed itself."""
        return self._reused.get((NodeName.parse(side.upper()).role, job.number), job.request.tokens)

    def check(self, job: Job, what: str, found: Any, expected: Any) -> None:
        """Compare the tags that a pass reads with the right ones, which broadcast to them. what:
        such as "KV".
        """
        if (is_wrong := found != expected).any():
            right = int(np.broadcast_to(expected, found.shape)[is_wrong][0])
            place = f"{what} of token {right >> 16 & tags.POSITION}"
            self._misread(job, place, tags.difference(int(found[is_wrong][0]), right, self._pairs))

    def check_output(self, job: Job, token_ids: Iterable[int]) -> None:
        """Compare the tokens that decode sends to a client with the model's."""
        for token in set(token_ids) - {tags.answer(job)}:
            self._misread(job, "output token", f"its id is {token}")

    def _misread(self, job: Job, what: str, found: str) -> None:
        if not self._cluster.is_broken:
            self._cluster.emit(trace.Misread, current().name, job.pair, what, found)
            self._cluster.is_broken = True

    # -- transfers, as ranges of (source address, target address, bytes)

    def posted(
        self,
        source: Process,
        target: Process,
        ranges: list[list[int]],
        posted_by: str,
        is_read: bool = False,
    ) -> Write | None:
        """Record a transfer. Returns None if it touches no pool, as a library's connection test
        does.
        """
        reads, writes = self._pages(source, ranges, 0), self._pages(target, ranges, 1)
        if not reads and not writes:
            return None
        holders = {page: tuple(self._holders_of(target, page) or ()) for page in writes}
        owners = itertools.chain(
            holders.values(), (self._holders_of(source, page) or () for page in reads)
        )
        job = next(itertools.chain.from_iterable(owners), None)
        if any(self._holders_of(target, page) is None for page in writes if not holders[page]):
            posted_by += ", whose target was already free,"
        write = Write(next(self._numbers), source, target, job, holders, posted_by)
        row, self.posts = (
            next((page for pool, page in writes if pool == "aux"), None),
            self.posts + 1,
        )
        fields = target.name, 0, row is not None, _numbers(reads), _numbers(writes), row
        self._cluster.emit(
            trace.WritePosted,
            source.name,
            write.number,
            job.incarnation if job else NOBODY,
            *fields,
        )
        # the event above shows it as a write of its source
        if is_read and writes and source is not target:
            self._cluster.emit(trace.Marked, target.name, f"reads from {source.name}")
        return write

    def spoil(self, write: Write, ranges: list[list[int]]) -> None:
        """Mark what these ranges have just copied from free pages, which another request could have
        overwritten.
        """
        pages = self._pages(write.source, ranges, 0)
        free = {
            page
            for page in pages
            if page[0] != "aux" and self._holders_of(write.source, page) is None
        }
        for address, stride, _, pool in self._regions[write.source] if free else ():
            starts = [address + page * stride for name, page in free if name == pool]
            for start, (source, target, size) in itertools.product(starts, ranges):
                begin, end = max(start, source), min(start + stride, source + size)
                if begin < end:
                    ctypes.memset(target + begin - source, tags.FREED, end - begin)

    def landed(self, write: Write, ranges: list[list[int]], is_ordered: bool = False) -> None:
        """Record that these ranges of a transfer have been written, and report a page that has
        changed hands.

        is_ordered: the worker waits for the transfer, so the next owner of a page cannot have used
        it.
        """
        pages, node, job = self._pages(write.target, ranges, 1), write.target.name, write.job
        self._cluster.emit(
            trace.WriteLanded,
            node,
            write.number,
            job.incarnation if job else NOBODY,
            _numbers(pages),
        )
        for page in () if is_ordered else pages:
            now = self._holders_of(write.target, page)
            if now is None or (now and not any(each in write.holders[page] for each in now)):
                holder = next(iter(now)).pair if now else None
                self._cluster.emit(
                    trace.Overwritten, node, job and job.pair, *page, holder, write.posted_by
                )
                return

    def settled(self, write: Write, is_complete: bool) -> None:
        """Record that a transfer will write nothing more."""
        self._cluster.emit(trace.WriteSettled, write.source.name, write.number, is_complete)

    def _holders_of(self, process: Process, page: Page) -> Collection[Job] | None:
        return self._holders[process, page[0]](page[1])

    def _pages(self, process: Process, ranges: list[list[int]], column: int) -> list[Page]:
        regions, found = self._regions.get(process, []), set[Page]()
        for each in ranges:
            if (index := bisect.bisect(regions, each[column], key=_address)) and each[2]:
                address, stride, pages, pool = regions[index - 1]
                first, last = (
                    (each[column] - address) // stride,
                    (each[column] + each[2] - 1 - address) // stride,
                )
                found.update((pool, page) for page in range(first, min(last + 1, pages)))
        return sorted(found)


def _numbers(pages: list[Page]) -> tuple[int, ...]:
    return tuple(page for pool, page in pages if pool != "aux")
