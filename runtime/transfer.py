"""One request's transfer on one rank, as the engine holds it: poll, pages, failure, callbacks.

The engine reads one immutable ``_Shown``, which the endpoint's thread replaces between two steps of the rank.

Every call but ``wait*`` returns at once; the endpoint's thread does what was ordered. A call that cannot mean anything
raises TransferError where that can be told without asking the thread: it depends only on what this engine did before
(sent after the last pages, released) or on a poll that never goes back (nothing was published while the poll is
Bootstrapping). Whatever else is wrong fails this transfer, with its cause, and raises nothing: a room or a page that is
in use, a peer that does not fit. A transfer may fail between the engine's look at ``poll`` and its call, so ``send``
and ``publish`` of a failed transfer take nothing and return False.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from operator import index
from typing import Any, Final, NamedTuple, Protocol

from kvpoll.runtime.pools import aux_row
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.settings import Settings
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.receiver import Receiver
from kvpoll.statemachine.ranks.sender import Sender

_log = logging.getLogger("kvpoll.runtime")


class KVPoll(IntEnum):
    """How a transfer stands on this rank. Ranks merge by minimum."""

    Failed = 0
    Bootstrapping = 1
    WaitingForInput = 2
    Transferring = 3
    Success = 4


class TransferError(Exception):
    """A call came at a moment when it cannot mean anything. One line: cause, mend."""


class Owner(Protocol):
    """The endpoint of a transfer (``runtime.endpoint.Endpoint``, which describes these)."""

    node: str
    settings: Settings
    pool: KVPool
    is_closed: bool
    callback_errors: int

    def do(self, function: Callable[..., Any], *arguments: Any) -> None: ...
    def contained(self, transfer: Transfer, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None: ...
    def refuse_own_thread(self, what: str) -> None: ...
    def finish(self, pair: tuple[int, int]) -> None: ...
    def note_failure(self, cause: str, pair: tuple[int, int] | None = None, rid: str | None = None) -> None: ...


class _Shown(NamedTuple):
    """What the engine sees of a transfer. The fields are those of ``Pending``."""

    poll: KVPoll = KVPoll.Bootstrapping
    cause: str | None = None
    wanted: tuple[int, ...] | None = None
    row: int = -1
    returned: int = 0
    is_finished: bool = False


_ADMITTED: Final = _Shown()


@dataclass(slots=True)
class Pending:
    """A transfer as the endpoint's thread knows it, which may be in the middle of a step.

    wanted: on prefill, the pages that decode has published for each group. row: the aux row, on decode. returned: pages
    that the rank has given back. is_finished: the rank has carried out the release. is_refused: the rank never got the
    request. news: the callbacks that are due, each as its poll, or as None for ``on_pages_free``.
    """

    pair: tuple[int, int]
    poll: KVPoll = KVPoll.Bootstrapping
    cause: str | None = None
    wanted: tuple[int, ...] | None = None
    row: int = -1
    returned: int = 0
    is_finished: bool = False
    is_refused: bool = False
    news: list[KVPoll | None] = field(default_factory=list)


class Transfer:
    """One request's transfer on this rank. Made by ``admit``; any thread may use it.

    room: its number. is_counted: the engine gave an attempt number. pair: (room, attempt); ``admit`` sets it, and it
    never changes. It is the rank's own (``pending.pair``) unless ``admit`` got no attempt number and coincided with a
    message about the room, or with its expiry.
    ``on_poll(transfer, poll)`` and ``on_pages_free(transfer)`` are called from the endpoint's thread and must not wait
    for anything; what they raise is logged and counted (``endpoint.callback_errors``) and harms nobody. Give them to
    ``admit``, so that none is missed. ``on_poll`` gets every poll in order; ``poll()`` may already be a later one.
    """

    def __init__(
        self,
        endpoint: Owner,
        rank: Rank,
        rid: str | None,
        room: int,
        attempt: int | None,
        on_poll: Callable[[Any, KVPoll], None] | None = None,
        on_pages_free: Callable[[Any], None] | None = None,
    ) -> None:
        self.endpoint = endpoint
        self._rank = rank  # only to name the methods that the endpoint's thread will call
        self._rid = rid
        self.room = _whole(room)
        self.is_counted = attempt is not None
        self.pair = self.room, 0 if attempt is None else _whole(attempt)
        self.pending = Pending(self.pair)
        self.on_poll = on_poll
        self.on_pages_free = on_pages_free
        self.admitted_s = time.monotonic()
        self.ready_s: float | None = None
        self.was_exposed = False
        self.given_up_as: str | None = None
        self._shown = _ADMITTED
        self._given = 0  # the engine counts these, and the endpoint's thread those that are returned
        self._is_released = self._was_refused = False
        self._giving = threading.RLock()  # a signal handler may abort what its thread is about to send
        self._waiters: list[Callable[[], None]] = []

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.rid} {self.poll().name} on {self.endpoint.node}>"

    @property
    def rid(self) -> str:
        """The engine's name of the request; by default "room/attempt"."""
        return self._rid or f"{self.room}/{self.pair[1]}"

    @rid.setter
    def rid(self, rid: str) -> None:
        self._rid = rid

    # -- how it stands

    def poll(self) -> KVPoll:
        """How it stands now. Never waits."""
        return self._shown.poll

    @property
    def failure(self) -> str | None:
        """Why it failed: the first cause, and what the peer said of it. None unless Failed."""
        return self._shown.cause

    def pages_held(self) -> int:
        """How many pages belong to it."""
        returned = self._shown.returned  # first: both only grow
        return self._given - returned

    @property
    def pages_free(self) -> bool:
        """May the pages be used again? True also before any were given."""
        return self._shown.returned == self._given

    @property
    def is_finished(self) -> bool:
        """Has the rank carried out its release?"""
        return self._shown.is_finished

    @property
    def is_released(self) -> bool:
        """Is the engine done with it?"""
        return self._is_released

    @property
    def is_over(self) -> bool:
        """Released, with nothing held: the endpoint has forgotten it."""
        return self.is_finished and self.pages_free

    def wait(self, *polls: KVPoll, timeout_s: float) -> KVPoll:
        """Block until the poll is one of these, Failed, or Success, or the time is over; returns the poll.

        Raises TransferError in a callback, where it would wait for itself.
        """
        self.endpoint.refuse_own_thread("wait")
        wanted = {*polls, KVPoll.Failed, KVPoll.Success}
        self._wait_for(lambda: self._shown.poll in wanted, timeout_s)
        return self._shown.poll

    def wait_pages_free(self, timeout_s: float) -> bool:
        """Block until the pages may be used again, or the time is over. Raises TransferError in a callback."""
        self.endpoint.refuse_own_thread("wait_pages_free")
        return self._wait_for(lambda: self.pages_free, timeout_s)

    def _wait_for(self, holds: Callable[[], bool], timeout_s: float) -> bool:
        """Block until it holds, or the time is over; does it hold?"""
        end_s = time.monotonic() + timeout_s
        changed = threading.Event()
        self._waiters.append(changed.set)  # first: what changes after the look below is told
        try:
            while not holds():
                left_s = end_s - time.monotonic()
                if left_s <= 0 or not changed.wait(left_s):
                    return holds()
                changed.clear()
            return True
        finally:
            self._waiters.remove(changed.set)

    async def reached(self, *polls: KVPoll) -> KVPoll:
        """Await one of these polls, Failed or Success. Bound it with ``asyncio.timeout`` where that is wanted."""
        wanted = {*polls, KVPoll.Failed, KVPoll.Success}
        await self._until(lambda: self._shown.poll in wanted)
        return self._shown.poll

    async def pages_returned(self) -> None:
        """Await the moment when the pages may be used again; it may never come (``asyncio.timeout``)."""
        await self._until(lambda: self.pages_free)

    async def _until(self, holds: Callable[[], bool]) -> None:
        loop, changed = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # the client's loop was closed
                loop.call_soon_threadsafe(changed.set)

        self._waiters.append(wake)
        try:
            while not holds():
                await changed.wait()
                changed.clear()
        finally:
            self._waiters.remove(wake)

    # -- what the engine orders

    def abort(self, cause: str = "aborted") -> None:
        """Give up. The peer is told at once; ``release`` is still to be called. Of what has failed or succeeded it
        changes nothing, but that a Success which was not committed cannot be any more.
        """
        with self._ending():
            if self._is_released:
                return
            if self.given_up_as is None:
                self.given_up_as = cause
        self._order(self._rank.abort, cause)

    def release(self) -> None:
        """The engine is done with this transfer, and on decode with its pages. Gives up what is not over yet.

        The pages come back as ever: when they are proven quiet. A second release does nothing.
        """
        with self._ending():
            if self._is_released:
                return
            self._is_released = True
        self._order(self.endpoint.finish)

    def _ending(self) -> contextlib.AbstractContextManager[Any]:
        """The lock, unless the endpoint closes: the signal handler that closes it may have interrupted its holder."""
        return contextlib.nullcontext() if self.endpoint.is_closed else self._giving

    def _order(self, function: Callable[..., Any], *arguments: Any) -> None:
        self.endpoint.do(self.endpoint.contained, self, function, arguments)

    def _may_give(self, what: str, pages: Sequence[int]) -> bool:
        """May these pages be given now? False: it has failed. Raises TransferError when they never could."""
        if self._is_released and not self._was_refused:
            raise TransferError(f"{what}: {self.rid} was released; admit another transfer")
        if self._shown.poll == KVPoll.Bootstrapping:
            raise TransferError(f"{what}: {self.rid} is Bootstrapping; wait until poll() is WaitingForInput")
        count = self.endpoint.settings.layout.page_count
        if pages and not 0 <= min(pages) <= max(pages) < count:
            outside = next(page for page in pages if not 0 <= page < count)
            raise TransferError(f"{what}: page {outside} is outside the pool of {count} pages")
        return self._shown.poll != KVPoll.Failed

    def _give(self, pages: Sequence[int]) -> None:
        self._given += len(pages)
        self.was_exposed = True

    # -- from the endpoint

    def refuse(self, cause: str) -> None:
        """It could not even begin; nobody else knows it. The callback is called where there is a thread for it."""
        self._is_released = self._was_refused = self.pending.is_refused = True
        self.pending.poll, self.pending.cause, self.pending.is_finished = KVPoll.Failed, cause, True
        self.show()
        with contextlib.suppress(TransferError):
            if self.given_up_as is None:  # else it was declined, which is no failure
                self.endpoint.note_failure(cause, self.pair, self.rid)
            if self.on_poll is not None:
                self.endpoint.do(self._tell, self.on_poll, self, KVPoll.Failed)

    @property
    def pages_out(self) -> int:
        """How many pages the rank has not returned, whether or not the engine can see that yet."""
        return self._given - self.pending.returned

    def give_back(self, count: int) -> None:
        """So many pages are free again."""
        self.pending.returned += count
        if self.pending.returned == self._given:
            self.pending.news.append(None)

    def move(self, poll: KVPoll, cause: str | None) -> None:
        """The room has another poll."""
        pending = self.pending
        pending.poll, pending.cause = poll, cause if poll is KVPoll.Failed else None
        pending.news.append(poll)

    def show(self) -> None:
        """Let the engine see all that is pending, by one assignment."""
        now = self.pending
        self._shown = tuple.__new__(_Shown, (now.poll, now.cause, now.wanted, now.row, now.returned, now.is_finished))

    def call_back(self) -> None:
        """Wake who waits, and call the engine's callbacks for what was shown."""
        if self._waiters:
            for wake in list(self._waiters):
                wake()
        news, self.pending.news = self.pending.news, []
        for poll in news:
            if poll is None:
                self._tell(self.on_pages_free, self)
            else:
                self._tell(self.on_poll, self, poll)

    def _tell(self, callback: Callable[..., None] | None, *arguments: Any) -> None:
        if callback is None:
            return
        try:
            callback(*arguments)
        except BaseException:  # the engine's mistake; neither this request's machine nor another request may feel it
            self.endpoint.callback_errors += 1
            _log.exception("%s: a callback of %s failed", self.endpoint.node, self.rid)


class PrefillTransfer(Transfer):
    """Prefill's end: the source.

    wanted: how many pages decode asks for, None before WaitingForInput. Decode may have a part of the prompt in its
    cache; prefill sends the last ``wanted`` pages then. 0 on a rank of which decode needs nothing (MLA).
    """

    _rank: Sender
    _sent_last = False

    @property
    def wanted(self) -> int | None:
        """None while the poll is Bootstrapping, so an engine that sees a number may ``send``."""
        wanted = self._shown.wanted
        return None if wanted is None else sum(wanted)

    @property
    def wanted_by_group(self) -> dict[str, int] | None:
        """``wanted`` by the names of this rank's groups; 0 for a group that decode lacks. Unnamed ones count as one."""
        wanted, found = self._shown.wanted, dict[str, int]()
        if wanted is None:
            return None
        for group, count in zip(self.endpoint.settings.layout.outline, wanted, strict=True):
            found[group.name] = found.get(group.name, 0) + count
        return found

    def send(
        self,
        pages: Sequence[int],
        last: bool = False,
        *,
        first_token: int | None = None,
        prompt_tokens: int = 0,
        cached_tokens: int = 0,
        payload: bytes = b"",
        after: Any = None,
        optional_payload: bytes = b"",
    ) -> bool:
        """Send the prompt's next pages; ``last`` with the final ones, which may be none.

        pages: page numbers of this rank's pool, a list or an array, in prompt order, following those of earlier sends;
        each decode rank gets the layers and heads that it needs of them. They may not change until ``pages_free``;
        several transfers may send the same ones. after: what must have happened before they are read, where their KV is
        still being computed: an event with ``query()`` (``torch.Event``) or a function, asked until it says True.
        first_token, prompt_tokens, cached_tokens, payload: what decode reads in ``aux()``, with the last pages only;
        payload is the engine's own, and may be as long as ``row_bytes`` of the layout is beyond 64. Say them on every
        rank of the last pipeline stage: each decode rank hears one of them. A payload that is too long for decode's
        row fails the transfer; optional_payload follows it only where decode's row has room for both.
        Returns False, and takes nothing, when the transfer has failed.

        Raises TransferError: before WaitingForInput, after the last pages, after release; no pages; a page outside the
        pool; a number outside its field; a payload that is too long, or anything to say where the layout has no rows.
        """
        given = numbers(pages)
        row = None
        if first_token is not None or prompt_tokens or cached_tokens or payload or optional_payload:
            if not last:
                raise TransferError(f"send: what {self.rid} says beside its KV goes with the last pages; set last")
            if not self.endpoint.settings.layout.rows:
                raise TransferError(f"send: the layout has no aux rows for what {self.rid} says; give rows >= 1")
            row = aux_row.AuxRow(
                *self.pending.pair, first_token, prompt_tokens, cached_tokens, 0, payload=bytes(payload)
            )
            try:  # refused here, at its author
                whole = row._replace(payload=row.payload + optional_payload) if optional_payload else row
                aux_row.pack(whole, self.endpoint.settings.layout.row_bytes)
            except BadInput as error:
                raise TransferError(f"send: {error}") from None
        if not last and not given:
            raise TransferError(f"send: no pages of {self.rid}; give some, or say that they were the last")
        with self._giving:
            if self._sent_last:
                raise TransferError(f"send: {self.rid} has sent its last pages already; it can only be released")
            if not self._may_give("send", given):
                return False
            self._sent_last = last
            self._give(given)
        aux = aux_row.Offer(row, bytes(optional_payload)) if row is not None and optional_payload else row
        self._order(self._rank.send, given, last, aux, getattr(after, "query", after))
        return True

    def computed(self) -> None:
        """End the computation of a request that was admitted with ``computing=True``: the wait for decode starts."""
        self._order(self._rank.computed)


class DecodeTransfer(Transfer):
    """Decode's end: the destination.

    absent_layers: from Success on, the optional layers that prefill lacks. Their pages keep what they held before.
    """

    absent_layers: frozenset[int] = frozenset()
    _rank: Receiver
    _is_published = False
    _is_committed = False
    _expected = b""

    def publish(self, pages: Sequence[int], row: int | None = None, *, expect: bytes = b"") -> bool:
        """Tell prefill where to write: once, when WaitingForInput.

        pages: page numbers of this rank's pool, in prompt order, for the whole of what prefill is to send. They belong
        to the transfer until ``pages_free``, and to no other: one that is given a page that is still held fails
        ("page_in_use"). Returns False, and takes nothing, when the transfer has failed.
        expect: how prefill's payload must begin, such as a digest of the prompt. Otherwise the transfer fails
        ("prefill has computed another prompt") instead of succeeding.
        row: has no effect; the endpoint allocates the aux row, which the engine did in release 324105f.

        Raises TransferError: before WaitingForInput, a second time, after release; no pages; a page twice, or outside
        the pool.
        """
        given = numbers(pages)
        if not given:
            raise TransferError(f"publish: no pages of {self.rid}; what decode has in its cache needs no transfer")
        if len(set(given)) < len(given):
            [(twice, _)] = Counter(given).most_common(1)
            raise TransferError(f"publish: page {twice} is given twice; every page of a prompt is another one")
        with self._giving:
            if self._is_published:
                raise TransferError(f"publish: {self.rid} was published already; prefill may be writing to its pages")
            if not self._may_give("publish", given):
                return False
            self._is_published, self._expected = True, bytes(expect)
            self._give(given)
        self._order(self._rank.publish, given)
        return True

    def commit(self) -> None:
        """After Success: the engine decodes from the pages. Nothing can fail this transfer any more; ``release`` gives
        the pages back when the request has ended. A second commit does nothing.

        Raises TransferError unless Success, or when this engine has aborted or released it before.
        """
        with self._giving:
            if self._is_committed:
                return
            if self._shown.poll != KVPoll.Success:
                raise TransferError(f"commit: {self.rid} is {self.poll().name}; its pages are whole when it is Success")
            if self.given_up_as is not None or self._is_released:
                raise TransferError(f"commit: {self.rid} was given up before; its pages may belong to another transfer")
            self._is_committed = True
        self._order(self._rank.commit)

    def abort(self, cause: str = "aborted") -> None:
        """Give up, unless it is committed. See ``Transfer.abort``."""
        if not self._is_committed:
            super().abort(cause)

    def aux(self) -> aux_row.AuxRow | None:
        """What prefill said with its last pages, from Success until ``release``; None when the row is not this
        request's (S5), and where the layout has none.
        """
        shown = self._shown
        return self._read_row(shown.row) if shown.poll == KVPoll.Success and not shown.returned else None

    def has_expected_payload(self, index: int) -> bool:
        """Does prefill's payload begin as ``publish`` expected? index: of the aux row, which has just been filled."""
        row = self._read_row(index) if self._expected else None
        return (b"" if row is None else row.payload).startswith(self._expected)

    def _read_row(self, row: int) -> aux_row.AuxRow | None:
        found = aux_row.unpack(self.endpoint.pool.get_row(row)) if row >= 0 else None
        if found is None or found.pair != self.pending.pair:
            return None
        return found if self.pair == self.pending.pair else found._replace(attempt=self.pair[1])


def _whole(number: Any) -> int:
    """As Python's own, whoever made it; what is no whole number is -1, which none may be."""
    try:
        return index(number)
    except TypeError:
        return -1


def numbers(pages: Any) -> tuple[int, ...]:
    """Page numbers as Python's own, from a list or an array. Raises TypeError for what are no whole numbers."""
    return tuple(pages.tolist() if hasattr(pages, "tolist") else map(index, pages))
