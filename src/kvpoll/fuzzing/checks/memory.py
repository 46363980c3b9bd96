"""Watches the engines' memory: what each transfer writes to, and what each forward pass reads.

A driver registers each pool with a function that asks the engine's own allocator who has a page.
A write is late (S1) if its page is free when it lands, or has passed to other requests since it was
posted. KV is wrong (S5) if a forward pass reads other ``tags`` than those of its request.
"""

from __future__ import annotations

import bisect
import ctypes
import itertools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from kvpoll.fuzzing.case import CHUNK_TOKENS
from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.checks.calls import NOBODY
from kvpoll.fuzzing.checks.evidence import Delivery
from kvpoll.fuzzing.checks.tags import Words
from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.fuzzing.virtual.kernel import Process, current
from kvpoll.spec import trace
from kvpoll.spec.node_name import NodeName

Holders = Callable[[int], Collection[Job] | None]
"""Returns the requests that have a page.

The result is None if the allocator may hand the page out, and empty if something else holds it.
"""

Ranges = list[list[int]]
"""The rows of a transfer, each (source address, target address, bytes)."""


class Page(NamedTuple):
    """A page of a pool such as "kv", or a row of the pool "aux"."""

    pool: str
    number: int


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
    """Checks what each transfer writes to the ranks' pools, and what each forward pass reads.

    In place of real KV, the pools hold *tags*: integers that identify a token and its position. A
    pass that reads another tag than it expects has got wrong KV. A ``Job`` is one request of the
    case.

    * posts: the number of transfers that have touched a pool.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.posts = 0
        # Each process's regions are sorted by address.
        self._regions: dict[Process, list[Region]] = {}
        self._holders: dict[tuple[Process, str], Holders] = {}
        # These identify a request by the number of its job.
        self._tags: dict[int, Words] = {}
        self._pairs: dict[int, trace.Pair] = {}
        self._decoding: set[tuple[str, int]] = set()
        self._first_computed: dict[tuple[str | None, int], int] = {}
        # For each process, the source lines that have posted transfers to it, with their requests.
        self._posters: dict[Process, dict[str, set[int]]] = {}

    def watch(self, pool: str, holders: Holders, buffers: Iterable[tuple[int, int, int]]) -> None:
        """Register a pool of the calling process, such as "kv" or "aux".

        * holders: takes a page number, and returns the jobs that hold the page, or None if it is
          free. It may be called outside that process.
        * buffers: the pool's memory, each as (address, bytes between pages, number of pages). They
          must not overlap.
        """
        self._holders[current(), pool] = holders
        for buffer in buffers:
            bisect.insort(self._regions.setdefault(current(), []), Region(*buffer, pool))

    # -- forward passes, in the rank's process

    def tags(self, job: Job) -> Words:
        """Return the tag of each position of a request."""
        if job.number not in self._tags:
            self._tags[job.number] = tags.of_tokens(job)
            self._pairs[job.number] = job.pair
        return self._tags[job.number]

    def prompt(self, job: Job) -> list[int]:
        """Return the token ids of a request's prompt, all below 1024."""
        return tags.prompt(job)

    def attend(self, job: Job, words: Words, pages: Sequence[int], begin: int, end: int) -> int:
        """Stand in for a forward pass over positions ``begin`` to ``end``, and return the next
        token.

        It writes the KV of those positions, and checks the KV of all earlier ones.

        * words: a NumPy view of the pool, int64 [page, token, ...].
        * pages: the request's pages, in order.
        """
        self.forward(job, begin)
        self._cluster.is_active = True
        page_index, offset = np.divmod(np.arange(end), words.shape[1])
        page = np.asarray(pages)[page_index]
        lanes = np.arange(words[0, 0].size).reshape(words.shape[2:]) & tags.LANE_MASK
        expected = np.add.outer(self.tags(job)[:end], lanes)
        words[page[begin:], offset[begin:]] = expected[begin:]
        self.check(job, "KV", words[page, offset], expected)
        return tags.answer(job)

    def forward(self, job: Job, begin: int, token_ids: list[int] | None = None) -> None:
        """Record that a pass computes a request from position ``begin``, and check its inputs."""
        node = current().name
        name = NodeName.parse(node)
        request = job.request
        earlier = self._first_computed.get((name.role, job.number), begin)
        self._first_computed[name.role, job.number] = min(begin, earlier)
        if begin < request.tokens:
            self._cluster.emit(trace.Computed, node, job.incarnation, begin // CHUNK_TOKENS, ())
        if name.is_decode and (node, job.number) not in self._decoding:
            self._decoding.add((node, job.number))
            # Decode's own prefix cache can have only the shared tokens.
            if begin > request.shared + request.answered:
                self._cluster.has_loaded = True
            self._cluster.emit(trace.Committed, node, job.incarnation, (), None, job.pair)
        if token_ids is not None:
            expected = self.tags(job)[begin : begin + len(token_ids)] >> tags.TOKEN_SHIFT
            if token_ids != expected.tolist():
                self._misread(job, "input token", f"position {begin} has the id {token_ids[0]}")

    def reused(self, side: str, job: Job) -> int:
        """Return how many tokens of a served request this side has not computed itself."""
        return self._first_computed.get((side, job.number), job.request.tokens)

    def check(self, job: Job, what: str, found: Words, expected: Words) -> None:
        """Report a violation if the tags that a pass has read differ from the expected ones.

        * what: what was read, for the message, such as "KV".
        * expected: must broadcast to the shape of ``found``.
        """
        is_wrong = found != expected
        if is_wrong.any():
            wrong = int(found[is_wrong][0])
            right = int(np.broadcast_to(expected, found.shape)[is_wrong][0])
            place = f"{what}{tags.OF_TOKEN}{tags.position_of(right)}"
            self._misread(job, place, tags.difference(wrong, right, self._pairs))

    def check_output(self, job: Job, token_ids: Iterable[int]) -> None:
        """Compare the tokens that decode sends to a client with the model's."""
        for token in set(token_ids) - {tags.answer(job)}:
            self._misread(job, "output token", f"its id is {token}")

    def _misread(self, job: Job, what: str, found: str) -> None:
        """Report wrong data, and end the case. Every later pass would only report it again."""
        if not self._cluster.is_broken:
            self._cluster.emit(trace.Misread, current().name, job.pair, what, found)
            self._cluster.evidence.delivery = self._delivery_of(job)
            self._cluster.is_broken = True

    def _delivery_of(self, job: Job) -> Delivery:
        posters = self._posters.get(current(), {})
        own = tuple(line for line, numbers in posters.items() if job.number in numbers)
        return Delivery(posted_by=own or tuple(posters), is_own=bool(own))

    # -- transfers

    def posted(
        self,
        source: Process,
        target: Process,
        ranges: Ranges,
        posted_by: str,
        is_read: bool = False,
    ) -> Write | None:
        """Record a transfer. Returns None if it touches no pool, as a connection test does."""
        read = self._source_pages(source, ranges)
        written = self._target_pages(target, ranges)
        holders = {page: tuple(self._holders_of(target, page) or ()) for page in written}
        receivers = [job for jobs in holders.values() for job in jobs]
        # A transfer into a staging buffer touches no pool, but can still bring wrong KV.
        posters = self._posters.setdefault(target, {})
        posters.setdefault(posted_by, set()).update(job.number for job in receivers)
        if not read and not written:
            return None
        senders = (job for page in read for job in self._holders_of(source, page) or ())
        job = next(itertools.chain(receivers, senders), None)
        if any(self._is_free(target, page) for page in written if not holders[page]):
            posted_by += ", whose target was already free,"
        write = Write(
            number=self.posts,
            source=source,
            target=target,
            job=job,
            holders=holders,
            posted_by=posted_by,
        )
        self.posts += 1

        aux_row = next((page.number for page in written if page.pool == "aux"), None)
        self._cluster.emit(
            trace.WritePosted,
            source.name,
            write=write.number,
            incarnation=job.incarnation if job else NOBODY,
            target=target.name,
            chunk=0,
            last=aux_row is not None,
            source_pages=_kv_numbers(read),
            target_pages=_kv_numbers(written),
            row=aux_row,
        )
        if is_read and written and source is not target:
            # A trace has no event for a read, so the one above shows a write of its source.
            self._cluster.emit(trace.Marked, target.name, f"reads from {source.name}")
        return write

    def spoil(self, write: Write, ranges: Ranges) -> None:
        """Corrupt the bytes that these ranges have just copied from free pages.

        Another request could have overwritten those pages. This shows the bug even if the case has
        no such request.
        """
        for page in self._source_pages(write.source, ranges):
            if page.pool != "aux" and self._is_free(write.source, page):
                for region in self._regions[write.source]:
                    if region.pool == page.pool:
                        _spoil_copies(
                            region.address + page.number * region.stride, region.stride, ranges
                        )

    def landed(self, write: Write, ranges: Ranges, is_ordered: bool = False) -> None:
        """Record that these ranges have been written, and report a page that has changed hands.

        * is_ordered: the worker waits for the transfer, so a page's next owner cannot have used it.
        """
        pages = self._target_pages(write.target, ranges)
        node = write.target.name
        incarnation = write.job.incarnation if write.job else NOBODY
        self._cluster.emit(trace.WriteLanded, node, write.number, incarnation, _kv_numbers(pages))
        if is_ordered:
            return
        for page in pages:
            holders = self._holders_of(write.target, page)
            has_changed_hands = holders and not any(job in write.holders[page] for job in holders)
            if holders is None or has_changed_hands:
                writer = write.job.pair if write.job else None
                victim = next(iter(holders)).pair if holders else None
                self._cluster.emit(trace.Overwritten, node, writer, *page, victim, write.posted_by)
                return

    def settled(self, write: Write, is_complete: bool) -> None:
        """Record that a transfer will write nothing more."""
        self._cluster.emit(trace.WriteSettled, write.source.name, write.number, is_complete)

    def _holders_of(self, process: Process, page: Page) -> Collection[Job] | None:
        return self._holders[process, page.pool](page.number)

    def _is_free(self, process: Process, page: Page) -> bool:
        return self._holders_of(process, page) is None

    def _source_pages(self, process: Process, ranges: Ranges) -> list[Page]:
        return self._pages(process, ((source, size) for source, _, size in ranges))

    def _target_pages(self, process: Process, ranges: Ranges) -> list[Page]:
        return self._pages(process, ((target, size) for _, target, size in ranges))

    def _pages(self, process: Process, spans: Iterable[tuple[int, int]]) -> list[Page]:
        """Return the pages that spans of (address, bytes) touch. Other memory is ignored."""
        regions = self._regions.get(process, [])
        starts = [region.address for region in regions]
        found: set[Page] = set()
        for address, size in spans:
            index = bisect.bisect(starts, address) - 1
            if index < 0 or not size:
                continue
            region = regions[index]
            offset = address - region.address
            end = min((offset + size - 1) // region.stride + 1, region.pages)
            found.update(Page(region.pool, page) for page in range(offset // region.stride, end))
        return sorted(found)


def _spoil_copies(address: int, length: int, ranges: Ranges) -> None:
    """Fill the targets of the bytes that these ranges have read from one span."""
    for source, target, size in ranges:
        begin = max(address, source)
        end = min(address + length, source + size)
        if begin < end:
            ctypes.memset(target + begin - source, tags.FREED, end - begin)


def _kv_numbers(pages: list[Page]) -> tuple[int, ...]:
    return tuple(page.number for page in pages if page.pool != "aux")
