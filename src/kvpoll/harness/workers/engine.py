"""A minimal engine around one real endpoint, which uses the public API and checks every byte.

Prefill fills each page with a word that names its request, plane and position in the prompt, and
both sides compare the pages at Success. A free page holds ``FREE``, which is checked before its
next use, so a late write is detected.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.api.endpoint import DecodeEndpoint, PrefillEndpoint
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import KVPoll
from kvpoll.runtime.pools.pool import KVPool, bytes_of
from kvpoll.spec.trace import Pair

FREE: Final = -1
"""Every 8-byte word of a page that no request owns."""

ABORT_CAUSE: Final = "scripted"
"""The failure cause of a request that is aborted because of its ``Script``."""

Moment = Literal["admitted", "waiting", "given"]
"""When a side aborts a request.

* admitted: right after its admission.
* waiting: at WaitingForInput, before it has pages.
* given: right after its pages were sent or published.
"""


class Script(NamedTuple):
    """What an engine does with one request.

    * pages: its length.
    * chunks: the number of ``send`` calls in which prefill sends it.
    * abort_at: when this side aborts it.
    * is_held: it never gets pages, and so stays at WaitingForInput.
    """

    pages: int
    chunks: int = 1
    abort_at: Moment | None = None
    is_held: bool = False


class Ended(NamedTuple):
    """A request has reached Success or Failed on this side.

    * failure: None at Success.
    * t: ``time.monotonic()``.
    * intact: at Success, for each page, whether every byte is right.
    * has_row: decode has the request's aux row.
    """

    pair: Pair
    failure: str | None
    t: float
    intact: list[bool]
    has_row: bool


class Overwritten(NamedTuple):
    """Some of the pages that this request got were written to while they were free."""

    pair: Pair


class Over(NamedTuple):
    """This side has finished with a request, and its pages are free."""

    pair: Pair


class Pages:
    """Allocates, fills and checks the pages of a pool in host memory.

    order: the initial order of the free list, which is otherwise ascending.
    """

    def __init__(self, pool: KVPool, order: Iterable[int] | None = None) -> None:
        layout = pool.layout
        memory = bytes_of(pool.regions()[0])[: layout.kv_bytes]
        self._words = memory.view(np.int64).reshape(len(layout.planes), layout.pages, -1)
        self._words[:] = FREE
        self.free = deque(range(layout.pages) if order is None else order)

    def take(self, count: int) -> list[int]:
        """Allocate the pages that have been free longest."""
        return [self.free.popleft() for _ in range(count)]

    def give_back(self, pages: Sequence[int]) -> None:
        """Free pages, and fill them with ``FREE``."""
        self._words[:, pages] = FREE
        self.free += pages

    def fill(self, pages: Sequence[int], pair: Pair) -> None:
        """Write the prompt of a request."""
        self._words[:, pages] = self._prompt(pair, len(pages))

    def intact(self, pages: Sequence[int], pair: Pair) -> list[bool]:
        """Return for each page whether it holds what ``fill`` writes for this request."""
        is_word_right = self._words[:, pages] == self._prompt(pair, len(pages))
        return [bool(is_right) for is_right in is_word_right.all(axis=(0, 2))]

    def written(self, pages: Sequence[int]) -> int:
        """Count the pages that have a byte which differs from ``FREE``."""
        is_word_written = self._words[:, pages] != FREE
        return int(is_word_written.any(axis=(0, 2)).sum())

    def _prompt(self, pair: Pair, count: int) -> NDArray[np.int64]:
        """Return the word for each plane and page of a prompt, in the shape [planes, count, 1].

        The words are distinct for rooms below 2**31, 256 attempts, 256 planes and 65,536 pages.
        """
        room, attempt = pair
        planes, positions = np.ix_(np.arange(len(self._words)), np.arange(count))
        words: NDArray[np.int64] = room << 32 | attempt << 24 | planes << 16 | positions
        return words[:, :, None]


@dataclass
class Request:
    """One request on this side.

    * transfer: a sender on prefill, and a receiver on decode.
    * pages: those that it owns now.
    * has_begun: it has got its pages, or has been aborted instead.
    * has_ended: it has reached Success or Failed, and has been released.
    """

    transfer: Any
    script: Script
    pages: list[int] = field(default_factory=list)
    has_begun: bool = False
    has_ended: bool = False


class Engine:
    """Drives the requests of one endpoint. Its owner calls ``step`` in a loop, as ``Worker`` does.

    * report: receives every ``Ended``, ``Overwritten`` and ``Over``.
    * order: see ``Pages``.
    * wrong_pages: counts the pages that were wrong at Success, or overwritten while they were free.
    """

    def __init__(
        self,
        endpoint: PrefillEndpoint | DecodeEndpoint,
        report: Callable[[Ended | Overwritten | Over], None],
        order: Iterable[int] | None = None,
    ) -> None:
        self.endpoint = endpoint
        self.report = report
        self.is_prefill = isinstance(endpoint, PrefillEndpoint)
        self.pages = Pages(endpoint.pool, order)
        self.requests: dict[Pair, Request] = {}
        self.wrong_pages = 0

    def admit_request(self, room: int, attempt: int | None, bootstrap: str, script: Script) -> None:
        """Admit a request. Prefill ignores ``bootstrap``.

        A request without an attempt number is known here as (room, 0).
        """
        transfer: Transfer
        if isinstance(self.endpoint, PrefillEndpoint):
            transfer = self.endpoint.admit(room, attempt)
        else:
            transfer = self.endpoint.admit(room, bootstrap, attempt)
        self.requests[room, attempt or 0] = Request(transfer, script)
        if script.abort_at == "admitted":
            transfer.abort(ABORT_CAUSE)

    def abort_request(self, pair: Pair, *cause: str) -> None:
        """Abort a request, unless it is over. ``cause`` is passed to ``Transfer.abort``."""
        if pair in self.requests:
            self.requests[pair].transfer.abort(*cause)

    def step(self) -> None:
        """Poll every request once, and take its next step."""
        for pair, request in list(self.requests.items()):
            transfer = request.transfer
            script = request.script
            poll = transfer.poll()
            if request.has_ended:
                self._clean_up(pair, request)
            elif poll in (KVPoll.Success, KVPoll.Failed):
                self._end(pair, request, poll)
            elif poll is KVPoll.WaitingForInput and not request.has_begun and not script.is_held:
                if script.abort_at == "waiting":
                    request.has_begun = True
                    transfer.abort(ABORT_CAUSE)
                elif len(self.pages.free) >= script.pages:
                    self._begin(pair, request)

    def close(self) -> None:
        """Close the endpoint."""
        self.endpoint.close()

    def _begin(self, pair: Pair, request: Request) -> None:
        """Allocate a request's pages, and send or publish them."""
        script = request.script
        request.has_begun = True
        request.pages = self.pages.take(script.pages)
        if overwritten := self.pages.written(request.pages):
            self.wrong_pages += overwritten
            self.report(Overwritten(pair))
        if self.is_prefill:
            self.pages.fill(request.pages, pair)
            self._send_in_chunks(request)
        else:
            request.transfer.publish(request.pages)
        if script.abort_at == "given":
            request.transfer.abort(ABORT_CAUSE)

    def _send_in_chunks(self, request: Request) -> None:
        pages = request.pages
        chunks = request.script.chunks
        for chunk in range(chunks):
            first = len(pages) * chunk // chunks
            end = len(pages) * (chunk + 1) // chunks
            request.transfer.send(pages[first:end], last=end == len(pages))

    def _end(self, pair: Pair, request: Request, poll: KVPoll) -> None:
        """Check the pages of a request that has succeeded, report its end, and release it."""
        transfer = request.transfer
        request.has_ended = True
        if poll is KVPoll.Success:
            intact = self.pages.intact(request.pages, pair)
            self.wrong_pages += intact.count(False)
            has_row = not self.is_prefill and transfer.aux() is not None
            self.report(Ended(pair, None, time.monotonic(), intact, has_row))
        else:
            failure = transfer.failure or "failed"
            self.report(Ended(pair, failure, time.monotonic(), intact=[], has_row=False))
        transfer.release()

    def _clean_up(self, pair: Pair, request: Request) -> None:
        """Free an ended request's pages once no write can touch them, and then forget it."""
        if not request.transfer.has_returned_pages:
            return
        if request.pages:
            self.pages.give_back(request.pages)
            request.pages = []
        if request.transfer.is_over:
            del self.requests[pair]
            self.report(Over(pair))
