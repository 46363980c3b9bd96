"""The engine's handle for one request's transfer on one rank: poll state, pages, failure cause and
callbacks.

The engine reads one immutable ``Shown``, which the endpoint's thread replaces between two steps of
the rank. Every call except ``wait*`` returns at once, and the endpoint's thread carries it out.

A call raises TransferError only for a misuse that is evident without asking that thread: it follows
from the engine's own earlier calls, or from a poll state that never returns. Any other problem,
such as a room or page in use or an incompatible peer, fails the transfer with a cause. A transfer
can fail between the engine's ``poll`` and its next call, so ``send`` and ``publish`` on a failed
transfer take no pages and return False.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import threading
import time
import warnings
from collections.abc import Callable, Coroutine, Sequence
from operator import index
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from kvpoll.moved import forward
from kvpoll.runtime.api import callbacks
from kvpoll.runtime.api.handle import Handled
from kvpoll.runtime.api.settings import Settings
from kvpoll.runtime.api.transfer_state import ADMITTED, Shown
from kvpoll.runtime.api.transfer_state import BOOTSTRAPPING as BOOTSTRAPPING
from kvpoll.runtime.api.transfer_state import ENDED as ENDED
from kvpoll.runtime.api.transfer_state import FAILED as FAILED
from kvpoll.runtime.api.transfer_state import SUCCESS as SUCCESS
from kvpoll.runtime.api.transfer_state import TRANSFERRING as TRANSFERRING
from kvpoll.runtime.api.transfer_state import WAITING as WAITING
from kvpoll.runtime.api.transfer_state import KVPoll as KVPoll
from kvpoll.runtime.api.transfer_state import Pending as Pending
from kvpoll.runtime.api.transfer_state import TransferError as TransferError
from kvpoll.runtime.pools.page_list import are_below
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.system import clock
from kvpoll.statemachine.ranks.rank import Rank

_log = logging.getLogger("kvpoll.runtime")

DEVICE_CHECK_S: Final = 0.002
"""The interval at which the device is asked about pages that only it still uses."""


class Owner(Protocol):
    """What a transfer needs from its endpoint (``runtime.api.endpoint.Endpoint``)."""

    node: str
    settings: Settings
    pool: KVPool
    is_closed: bool
    callback_errors: int

    def is_running(self) -> bool:
        """Whether the endpoint's thread still carries out calls from this process."""

    def note_dropped(self, transfer: Transfer) -> None:
        """Record that nobody will release a transfer."""

    def note_missing_digest(self, transfer: Transfer) -> None:
        """Record that a transfer has no digest of its prompt."""

    def last_problem(self, bootstrap: str) -> str | None:
        """Return what keeps this rank from serving requests of the prefill engine at
        this address.
        """

    def do(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Run a function in the endpoint's thread."""

    def do_later(self, delay_s: float, function: Callable[..., Any], *arguments: Any) -> None:
        """As ``do``, after a delay."""

    def contained(
        self, transfer: Transfer, function: Callable[..., Any], arguments: tuple[Any, ...]
    ) -> None:
        """Call a function for a transfer, and fail only that transfer if it raises."""

    def refuse_own_thread(self, what: str) -> None:
        """Raise TransferError in the endpoint's thread."""

    def finish(self, pair: tuple[int, int]) -> None:
        """Carry out the engine's ``release``."""

    def note_failure(
        self, cause: str, pair: tuple[int, int] | None = None, rid: str | None = None
    ) -> None:
        """Log and count a request that the rank never saw."""


class Transfer(Handled):
    """One request's transfer on this rank. ``admit`` creates it, and the engine must ``release`` it
    in every case.

    A ``with`` or ``async with`` block releases it at its end, and first aborts it after an
    exception or a cancellation. Neither waits for the pages. A transfer that is dropped without
    release logs a warning and gives a ResourceWarning. It keeps its aux row and its pages, and
    ``endpoint.transfers`` still has it.

    Any thread may call any method. Only those named ``wait*`` block. ``poll()``, ``failure``,
    ``wanted`` and ``pages_free`` change together. In a process forked from the endpoint's, calls
    that need the endpoint's thread raise TransferError.

    * room: the bootstrap room.
    * is_counted: the engine gave an attempt number.
    * pair: (room, attempt), fixed by ``admit``. If ``admit`` got no attempt number and raced with a
      message about the room, or with the room's expiry, the rank may count another attempt. Traces
      and logs show the rank's.
    * on_poll(transfer, poll): called for every poll state, in order. ``poll()`` may already return
      a later one.
    * on_pages_reusable(transfer): called exactly once, when ``pages_reusable`` is true. Free the
      request's pages here.
    * on_pages_free(transfer): called exactly once, when the transfer has ended and all its pages
      are back. The engine may still be computing then. For a transfer that never took a page, see
      ``Settings.on_pages_free``.

    Neither is called for pages that are in use when the endpoint closes; after ``close``,
    ``release`` calls them.

    Callbacks run in the endpoint's thread and must not block. A coroutine runs as a task of the
    event loop in which ``admit`` was called. Pass callbacks to ``admit``, so that no event is
    missed. Their exceptions are logged and counted in ``endpoint.callback_errors``, and fail no
    request.
    """

    _has_filler = False  # ``_given`` counts a page that is not the engine's
    # the engine has checked the poll, or is about to, and has not counted its pages yet
    _is_giving = False
    _is_let_go = False  # the engine itself has called ``release``
    _is_end_told = False  # ``on_poll`` has got Success or Failed
    _was_dropped = False
    _bootstrap = ""  # on decode, the address of prefill's bootstrap server
    _device: tuple[callbacks.DeviceWork, ...] = ()

    def __init__(
        self,
        endpoint: Owner,
        rank: Rank,
        rid: str | None,
        room: int,
        attempt: int | None,
        on_poll: Callable[[Self, KVPoll], object] | None = None,
        on_pages_free: Callable[[Self], object] | None = None,
        on_pages_reusable: Callable[[Self], object] | None = None,
    ) -> None:
        self._kept = None
        self._loop = callbacks.loop_for(on_poll, on_pages_free, on_pages_reusable)
        self.endpoint = endpoint
        self._rank = rank  # only to name the methods that the endpoint's thread will call
        self._rid = rid
        self.room = _whole(room)
        self.is_counted = attempt is not None
        self.pair = self.room, 0 if attempt is None else _whole(attempt)
        self.pending = Pending(self.pair)
        self.on_poll: Callable[[Self, KVPoll], object] | None = on_poll
        self.on_pages_free: Callable[[Self], object] | None = on_pages_free
        self.on_pages_reusable: Callable[[Self], object] | None = on_pages_reusable
        self.admitted_s = clock.now_s()
        self.ready_s: float | None = None
        self.was_exposed = False
        self.given_up_as: str | None = None
        self._shown = ADMITTED
        # the engine counts these, and the endpoint's thread those that are returned
        self._given = 0
        self._is_released = self._was_refused = False
        # a signal handler may abort what its thread is about to send
        self._giving = threading.RLock()
        self._waiters: list[Callable[[], None]] = []
        self._free_told = threading.Lock()  # taken once, and never waited for
        self._reusable_told = threading.Lock()  # likewise

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.rid} {self.poll().name} on {self.endpoint.node}>"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        if kind is not None:
            self.abort(f"aborted: {kind.__name__}")
        self.release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *details: object) -> None:
        self.__exit__(kind)

    @property
    def rid(self) -> str:
        """The engine's request id, for logs; by default "room/attempt"."""
        return self._rid or f"{self.room}/{self.pair[1]}"

    @rid.setter
    def rid(self, rid: str) -> None:
        self._rid = rid

    # -- state

    def poll(self) -> KVPoll:
        """Return the current state. Never blocks."""
        return self._shown.poll

    @property
    def failure(self) -> str | None:
        """The first failure cause, as "cause" or "cause: details". None unless the state
        is Failed.
        """
        return self._shown.cause

    def describe(self) -> str:
        """Return one line for a log or an error: the state, what the transfer waits for, and what
        last went wrong.

        Use it when ``wait`` has timed out. It never blocks, and its wording may change.
        """
        shown = self._shown
        state = f"{self.rid} is {shown.poll.name}"
        if shown.poll in ENDED:
            return f"{state} ({shown.cause})" if shown.cause else state
        text = f"{state}, and waits for {self._awaited(shown.poll)}"
        problem = self.endpoint.last_problem(self._bootstrap)
        return f"{text} ({problem})" if problem else text

    def _awaited(self, poll: KVPoll) -> str:
        """Name what a transfer in this state needs in order to go on."""
        raise NotImplementedError

    def pages_held(self) -> int:
        """Return how many pages the transfer was given and has not returned."""
        returned = self._shown.returned  # first: both only grow
        return max(0, self._given - returned - self._has_filler)

    @property
    def pages_free(self) -> bool:
        """Whether the transport and the peer are done with the pages given so far. True if there
        are none.

        The engine or its device may still use them: see ``pages_reusable``.
        """
        return self._shown.returned == self._given

    @property
    def pages_reusable(self) -> bool:
        """Whether the request's pages may go to another request. Once true, it stays true.

        The engine has called ``release``, no transfer can read or write the pages, and every
        ``after`` has happened.
        """
        return self._is_left_to_device() and all(work.has_ended() for work in self._device)

    def _is_left_to_device(self) -> bool:
        return self._is_let_go and self.pages_free

    @property
    def is_finished(self) -> bool:
        """Whether the endpoint's thread has carried out ``release``."""
        return self._shown.is_finished

    @property
    def is_released(self) -> bool:
        """Whether the engine has called ``release``, or ``admit`` has refused the transfer."""
        return self._is_released

    @property
    def is_over(self) -> bool:
        """Whether the transfer is finished and holds no pages, so that the endpoint has forgotten
        it.
        """
        return self.is_finished and self.pages_free

    def wait(self, *polls: KVPoll, timeout_s: float) -> KVPoll:
        """Block until the state is one of ``polls``, Failed or Success, for at most ``timeout_s``
        seconds.

        Returns the current state, also on a timeout, so check the result; ``describe`` says what is
        missing.
        Raises TransferError in a callback, where it would deadlock.
        """
        self.endpoint.refuse_own_thread("wait")
        wanted = {*polls, KVPoll.Failed, KVPoll.Success}
        self._wait_for(lambda: self._shown.poll in wanted, timeout_s)
        return self._shown.poll

    def wait_pages_free(self, timeout_s: float) -> bool:
        """Block until ``pages_free``, for at most ``timeout_s`` seconds.

        Returns False on a timeout. Raises TransferError in a callback, where it would deadlock.
        """
        self.endpoint.refuse_own_thread("wait_pages_free")
        return self._wait_for(lambda: self.pages_free, timeout_s)

    def wait_pages_reusable(self, timeout_s: float) -> bool:
        """Block until ``pages_reusable``, for at most ``timeout_s`` seconds. Call ``release``
        first.

        Returns False on a timeout. Raises TransferError in a callback, where it would deadlock.
        """
        self.endpoint.refuse_own_thread("wait_pages_reusable")
        end_s = clock.wall_s() + timeout_s
        self._wait_for(self._is_left_to_device, timeout_s)
        while not self.pages_reusable and clock.wall_s() < end_s:
            time.sleep(DEVICE_CHECK_S)
        return self.pages_reusable

    def _wait_for(self, holds: Callable[[], bool], timeout_s: float) -> bool:
        """Block until ``holds()``. Returns False on a timeout."""
        end_s = clock.wall_s() + timeout_s
        changed = threading.Event()
        self._waiters.append(changed.set)  # before the check below, so that no change is missed
        try:
            while not holds():
                left_s = end_s - clock.wall_s()
                if left_s <= 0 or not changed.wait(left_s):
                    return holds()
                changed.clear()
            return True
        finally:
            self._waiters.remove(changed.set)

    async def reached(self, *polls: KVPoll) -> KVPoll:
        """Await one of ``polls``, Failed or Success, and return the state. Use ``asyncio.timeout``
        for a limit.
        """
        wanted = {*polls, KVPoll.Failed, KVPoll.Success}
        await self._until(lambda: self._shown.poll in wanted)
        return self._shown.poll

    async def pages_returned(self) -> None:
        """Await ``pages_free``. A quarantine can last indefinitely, so use ``asyncio.timeout``."""
        await self._until(lambda: self.pages_free)

    async def until_pages_reusable(self) -> None:
        """Await ``pages_reusable``. Call ``release`` first.

        A quarantine can last indefinitely, so use ``asyncio.timeout``.
        """
        await self._until(self._is_left_to_device)
        while not self.pages_reusable:
            await asyncio.sleep(DEVICE_CHECK_S)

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

    # -- the engine's calls

    def abort(self, cause: str | BaseException = "aborted") -> None:
        """Fail the transfer with ``cause``, and notify the peer at once. The engine must still call
        ``release``.

        A transfer that has already failed or succeeded keeps its state, but can no longer be
        committed.
        An exception gives the cause "aborted", with its type and text as details.
        """
        if not isinstance(cause, str):
            cause = f"aborted: {type(cause).__name__}: {cause}".removesuffix(": ")
        with self._ending():
            if self._is_released:
                return
            if self.given_up_as is None:
                self.given_up_as = cause
        self._order(self._rank.abort, cause)

    def release(self) -> None:
        """Declare that the engine is done with this transfer, and starts no more work on its pages.
        Idempotent.

        An unfinished transfer is aborted. Keep its pages allocated until ``pages_reusable``.
        """
        with self._ending():
            was_released, self._is_released, self._is_let_go = self._is_released, True, True
        if not was_released:
            self._order(self.endpoint.finish)
        elif self._was_refused:
            self.endpoint.do(self._tell_if_free)
        if self.endpoint.is_closed and (self._was_refused or not self.endpoint.is_running()):
            self._tell_if_free()
        if self._waiters:
            self._wake()

    def _ending(self) -> contextlib.AbstractContextManager[Any]:
        """The lock, unless the endpoint is closing: a signal handler that closes it may have
        interrupted the holder.
        """
        return contextlib.nullcontext() if self.endpoint.is_closed else self._giving

    def _order(self, function: Callable[..., Any], *arguments: Any) -> None:
        self.endpoint.do(self.endpoint.contained, self._kept or self, function, arguments)

    def _take(
        self,
        what: str,
        pages: Sequence[int],
        filler: tuple[int, ...],
        work: callbacks.DeviceWork | None,
    ) -> bool:
        """Count pages as the transfer's, under the lock. Returns False if it has failed; raises
        TransferError.

        The endpoint's thread never waits for that lock. It sees ``_is_giving``, and leaves
        ``on_pages_free`` for later.
        """
        self._is_giving = True
        try:
            may_give = self._may_give(what, pages)
            # the device uses the pages even if the transfer does not take them
            if work is not None:
                self._device = (*(each for each in self._device if not each.is_over), work)
            if not may_give:
                return False
            self._has_filler = bool(filler)
            self._give((*pages, *filler) if filler else pages)
            return True
        finally:
            self._is_giving = False
            if self._shown.poll in ENDED:
                self.endpoint.do(self._tell_if_free)

    def _may_give(self, what: str, pages: Sequence[int]) -> bool:
        if self._is_released and not self._was_refused:
            raise TransferError(f"{what}: {self.rid} was released; admit another transfer")
        if self._shown.poll == BOOTSTRAPPING:
            raise TransferError(f"{what}: {self.describe()}; wait until poll() is WaitingForInput")
        count = self.endpoint.settings.layout.page_count
        if not are_below(pages, count):
            outside = next(page for page in pages if not 0 <= page < count)
            raise TransferError(f"{what}: page {outside} is outside the pool of {count} pages")
        return self._shown.poll != FAILED

    def _give(self, pages: Sequence[int]) -> None:
        self._given += len(pages)
        self.was_exposed = True

    def _dropped(self) -> None:
        """Warn, unless a callback is still due: the engine may release the transfer there."""
        if self._was_dropped or sys.is_finalizing():
            return
        is_poll_due = self.on_poll is not None and not self._is_end_told
        is_free_due = (
            self.on_pages_free is not None
            and self._frees_unreleased()
            and not self._free_told.locked()
        )
        if is_poll_due or is_free_due or self.endpoint.is_closed or not self.endpoint.is_running():
            return
        self._was_dropped = True
        self.endpoint.note_dropped(self)
        text = (
            f"{self!r} was dropped without release(), and keeps its aux row and pages; "
            "use it in a `with` block"
        )
        _log.warning("%s", text)
        warnings.warn(text, ResourceWarning, stacklevel=3)

    def _frees_unreleased(self) -> bool:
        """Can ``on_pages_free`` come before ``release``?"""
        return self._given > 0

    # -- from the endpoint

    def refuse(self, cause: str) -> None:
        """Fail a transfer that never reached the rank. ``on_poll`` is called if the endpoint's
        thread still runs.
        """
        self._is_released = self._was_refused = self.pending.is_refused = True
        self.pending.poll, self.pending.cause, self.pending.is_finished = KVPoll.Failed, cause, True
        self.show()
        with contextlib.suppress(TransferError):
            if self.given_up_as is None:  # else it was declined, which is no failure
                self.endpoint.note_failure(cause, self.pair, self.rid)
            if self.on_poll is not None:
                self.endpoint.do(self._tell, self.on_poll, self._for_engine(), KVPoll.Failed)

    @property
    def pages_out(self) -> int:
        """How many pages the rank has not returned, whether or not the engine can see that yet."""
        return self._given - self.pending.returned

    def give_back(self, count: int) -> None:
        """Record that ``count`` pages are free again."""
        self.pending.returned += count

    def move(self, poll: KVPoll, cause: str | None) -> None:
        """Record a new poll state, which the engine sees after ``show``."""
        pending = self.pending
        pending.poll, pending.cause = poll, cause if poll is FAILED else None
        pending.news.append(poll)

    def show(self) -> None:
        """Make all pending changes visible to the engine, in one atomic assignment."""
        now = self.pending
        self._shown = tuple.__new__(
            Shown, (now.poll, now.cause, now.wanted, now.row, now.returned, now.is_finished)
        )

    def call_back(self) -> None:
        """Wake the waiters, and run the engine's callbacks for the changes that were shown."""
        if self._waiters:
            self._wake()
        news, self.pending.news = self.pending.news, []
        has_ended = self._shown.poll in ENDED
        if self.on_poll is not None and news:
            # kept until ``_is_end_told`` is set, which ``_dropped`` reads
            handle = self._for_engine()
            for poll in news:
                self._tell(self.on_poll, handle, poll)
        self._is_end_told = has_ended
        if has_ended or self._shown.is_finished:
            self._tell_if_free()

    def _wake(self) -> None:
        for wake in list(self._waiters):
            wake()

    def _tell_if_free(self) -> None:
        """Call back once no page is out and none can follow. A ``_take`` that starts now is
        refused.
        """
        shown = self._shown
        if (
            not (shown.poll in ENDED or shown.is_finished)
            or self._is_giving
            or shown.returned != self._given
        ):
            return
        # Before the engine gives pages, it may be allocating or computing them. Only ``release``
        # shows that it is done.
        if (
            self.on_pages_free is not None
            and (shown.returned or self._is_let_go)
            and self._free_told.acquire(False)
        ):
            release = self.endpoint.settings.on_pages_free
            if not shown.returned and not release:
                callbacks.warn_of_changed_callback()
            if shown.returned or release != "0.3":
                self._tell(self.on_pages_free, self._for_engine())
        is_due = self.on_pages_reusable is not None and self._is_let_go
        if (
            is_due
            and (shown.is_finished or not self.endpoint.is_running())
            and self._reusable_told.acquire(False)
        ):
            self._tell_when_reusable(0.0)

    def _tell_when_reusable(self, waited_s: float) -> None:
        if self.pages_reusable:
            self._tell(self.on_pages_reusable, self._for_engine())
        else:
            pause_s = min(DEVICE_CHECK_S + waited_s / 8, 1.0)
            self.endpoint.do_later(pause_s, self._tell_when_reusable, waited_s + pause_s)

    def _tell(self, callback: Callable[..., object] | None, *arguments: Any) -> None:
        if callback is None:
            return
        try:
            if (result := callback(*arguments)) is not None and isinstance(result, Coroutine):
                callbacks.start(result, self._loop, self._note_callback_error)
        except BaseException:  # the engine's bug must affect neither this request nor another
            self._note_callback_error()

    def _note_callback_error(self) -> None:
        self.endpoint.callback_errors += 1
        _log.exception("%s: a callback of %s failed", self.endpoint.node, self.rid)


def _whole(number: Any) -> int:
    """Convert any integer type to int. Anything else becomes -1, which is invalid as a room and as
    an attempt.
    """
    try:
        return index(number)
    except TypeError:
        return -1


if not TYPE_CHECKING:  # A type checker would accept every misspelled name.
    __getattr__ = forward(__name__)
