"""Gives the engine one request's state, pages, failure cause and callbacks on one rank.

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
from typing import Any, Final, Protocol, Self

from kvpoll.runtime.api import callbacks
from kvpoll.runtime.api.handle import Handled
from kvpoll.runtime.api.settings import Settings
from kvpoll.runtime.api.transfer_state import (
    ADMITTED,
    BOOTSTRAPPING,
    ENDED,
    FAILED,
    KVPoll,
    Pending,
    Shown,
    TransferError,
)
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.pools.page_list import are_below
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.system import clock, streams
from kvpoll.statemachine.ranks.rank import Rank

_log = logging.getLogger("kvpoll.runtime")

DEVICE_CHECK_S: Final = 0.002
"""Polling interval for pages that only the device still uses."""


class Owner(Protocol):
    """Declares what a transfer needs from its endpoint (``rank_client.RankClient``)."""

    node: str
    settings: Settings
    host: Host
    pool: KVPool
    is_closed: bool
    callback_errors: int

    def is_running(self) -> bool:
        """Return whether the endpoint's thread still carries out calls from this process."""

    def note_dropped(self, transfer: Transfer) -> None:
        """Record that nobody will release a transfer."""

    def note_missing_digest(self, transfer: Transfer) -> None:
        """Record that a transfer has no digest of its prompt."""

    def release_of(self, engine: str) -> str | None:
        """Return the kvpoll release of a peer engine, or None if it has reported none."""

    def last_problem(self, bootstrap: str) -> str | None:
        """Return what keeps this rank from serving requests of the prefill engine at
        this address.
        """

    def do(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Run a function in the endpoint's thread."""

    def do_later(self, delay_s: float, function: Callable[..., Any], *arguments: Any) -> None:
        """Run a function in the endpoint's thread after a delay."""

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


class Admitter(Protocol):
    """Declares the parts of an endpoint with which a transfer works."""

    @property
    def client(self) -> Owner:
        """Return the keeper of its transfers."""

    @property
    def rank(self) -> Rank:
        """Return its rank."""


class Transfer(Handled):
    """Lets the engine follow and end one request's transfer on this rank.

    ``admit`` creates it, and the engine must ``release`` it in every case.

    A ``with`` or ``async with`` block releases it at its end, and first aborts it after an
    exception or a cancellation. Neither waits for the pages. A transfer that is dropped without
    release logs a warning and gives a ResourceWarning. It keeps its aux row and its pages, and
    ``endpoint.transfers`` still has it.

    Any thread may call any method. Only those named ``wait*`` block. ``poll()``, ``failure``,
    ``wanted`` and the state of the pages change together. In a process forked from the endpoint's,
    calls that need the endpoint's thread raise TransferError.

    * room: the bootstrap room.
    * is_counted: whether the engine gave ``admit`` an attempt number.
    * pair: (room, attempt), fixed by ``admit``. If ``admit`` got no attempt number and raced with a
      message about the room, or with the room's expiry, the protocol may use a different attempt
      number. Traces and logs show that number.
    * on_poll(transfer, poll): called for every poll state, in order. ``poll()`` may already return
      a later one.
    * on_pages_reusable(transfer): called exactly once, when ``pages_reusable`` is true. Free the
      request's pages here.

    ``on_pages_reusable`` is not called for pages that are in use when the endpoint closes. After
    ``close``, it runs in the thread that calls ``release``.

    Callbacks run in the endpoint's thread and must not block. A coroutine runs as a task of the
    event loop in which ``admit`` was called. Pass callbacks to ``admit``, so that no event is
    missed. An exception in a callback is logged and counted in ``endpoint.callback_errors``. It
    fails no request.
    """

    _has_filler = False  # ``_given`` counts a page that is not the engine's
    # True during ``_take``, when the engine may have checked the poll but not yet counted pages.
    _is_giving = False
    _engine_has_released = False  # the engine itself has called ``release``
    _has_reported_end = False  # ``on_poll`` has got Success or Failed
    _was_dropped = False
    # Wakes an adapter once, when the last pages are back. The engine may still be using them.
    _on_returned: Callable[[], object] | None = None
    _bootstrap = ""  # on decode, the address of prefill's bootstrap server
    _device: tuple[callbacks.DeviceWork, ...] = ()

    def __init__(
        self,
        endpoint: Admitter,
        rid: str | None,
        room: int,
        attempt: int | None,
        on_poll: Callable[[Self, KVPoll], object] | None = None,
        on_pages_reusable: Callable[[Self], object] | None = None,
    ) -> None:
        self._kept = None
        self._loop = callbacks.loop_for(on_poll, on_pages_reusable)
        self.endpoint = endpoint
        self._client = endpoint.client
        self._rank = endpoint.rank  # Only the endpoint's thread may call its methods.
        self._rid = rid
        self.room = _as_int(room)
        self.is_counted = attempt is not None
        self.pair = self.room, 0 if attempt is None else _as_int(attempt)
        self.pending = Pending(self.pair)
        self.on_poll: Callable[[Self, KVPoll], object] | None = on_poll
        self.on_pages_reusable: Callable[[Self], object] | None = on_pages_reusable
        self.admitted_s = clock.now_s()
        self.ready_s: float | None = None
        self.was_exposed = False
        self.given_up_as: str | None = None
        self._shown = ADMITTED
        # The engine's thread counts the pages given. The endpoint's thread counts those returned.
        self._given = 0
        self._is_released = False
        self._is_committed = False
        self._was_refused = False
        # The lock is reentrant, because a signal handler may abort while its thread is in ``send``.
        self._call_lock = threading.RLock()
        self._waiters: list[Callable[[], None]] = []
        self._on_reusable_once = threading.Lock()  # taken once, and never waited for

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.rid} {self.poll().name} on {self._client.node}>"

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
        """Return the engine's request id, for logs; by default "room/attempt"."""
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
        """Return the first failure cause, as "cause" or "cause: details".

        It is None unless the state is Failed.
        """
        return self._shown.cause

    def describe(self) -> str:
        """Return the state, what the transfer waits for, and what last went wrong, as one line.

        Use it when ``wait`` has timed out. It never blocks, and its wording may change.
        """
        shown = self._shown
        state = f"{self.rid} is {shown.poll.name}"
        if shown.poll in ENDED:
            return f"{state} ({shown.cause})" if shown.cause else state
        text = f"{state}, and waits for {self._awaited(shown.poll)}"
        problem = self._client.last_problem(self._bootstrap)
        return f"{text} ({problem})" if problem else text

    def _awaited(self, poll: KVPoll) -> str:
        """Name what a transfer in this state needs in order to go on."""
        raise NotImplementedError

    def pages_held(self) -> int:
        """Return how many pages the transfer was given and has not returned."""
        # Both counts only grow, and no lock is held. Read in this order, the result is never too
        # low.
        returned = self._shown.returned
        filler_pages = 1 if self._has_filler else 0
        return max(0, self._given - returned - filler_pages)

    @property
    def has_returned_pages(self) -> bool:
        """Return whether the transport and the peer are done with the pages given so far.

        It is true if none were given. The pages are not free yet, because the engine or its device
        may still use them: see ``pages_reusable``.
        """
        return self._shown.returned == self._given

    @property
    def pages_reusable(self) -> bool:
        """Return whether the request's pages may go to another request. Once true, it stays true.

        It needs three things: the engine has called ``release``, no transfer can read or write the
        pages, and all that ``send`` or ``publish`` has waited for (``after``) has happened.
        """
        return self._is_left_to_device() and all(work.has_ended() for work in self._device)

    def _device_work(self, call: str, after: object) -> callbacks.DeviceWork | None:
        """Return what a call's pages must wait for, given its argument ``after``."""
        pool = self._client.settings.pool  # The client's own may be a mirror in host memory.
        if after is None and pool is not None and pool.gpu is not None:
            after = streams.end_of_queued_work(pool.gpu)
            if after is None:
                raise TransferError(
                    f"{call}: the current stream is being captured into a CUDA graph, so its "
                    f"kernels have not run; call {call} after the graph's replay"
                )
        if after is None or after is False:
            return None
        return callbacks.DeviceWork.of(call, after, self._client.host.device_waiter)

    def _is_left_to_device(self) -> bool:
        """Return whether only the device could still be using the pages."""
        return self._engine_has_released and self.has_returned_pages

    @property
    def is_finished(self) -> bool:
        """Return whether the endpoint's thread has carried out ``release``."""
        return self._shown.is_finished

    @property
    def is_released(self) -> bool:
        """Return whether the engine has called ``release``, or ``admit`` has refused the
        transfer.
        """
        return self._is_released

    @property
    def is_over(self) -> bool:
        """Return whether the transfer is finished and holds no pages.

        The endpoint then forgets it.
        """
        return self.is_finished and self.has_returned_pages

    def wait(self, *polls: KVPoll, timeout_s: float) -> KVPoll:
        """Block until the state is one of ``polls``, Failed or Success, and return the state.

        It also returns after ``timeout_s`` seconds, so check the result. ``describe`` then explains
        what the transfer waits for.

        Raises TransferError in a callback, where it would deadlock.
        """
        self._client.refuse_own_thread("wait")
        wanted = {*polls, KVPoll.Failed, KVPoll.Success}
        self._wait_for(lambda: self._shown.poll in wanted, timeout_s)
        return self._shown.poll

    def wait_pages_returned(self, timeout_s: float) -> bool:
        """Block until ``has_returned_pages``, for at most ``timeout_s`` seconds.

        Returns False on a timeout. Raises TransferError in a callback, where it would deadlock.
        """
        self._client.refuse_own_thread("wait_pages_returned")
        return self._wait_for(lambda: self.has_returned_pages, timeout_s)

    def wait_pages_reusable(self, timeout_s: float) -> bool:
        """Block until ``pages_reusable``, for at most ``timeout_s`` seconds. Call ``release``
        first.

        Returns False on a timeout. Raises TransferError in a callback, where it would deadlock.
        """
        self._client.refuse_own_thread("wait_pages_reusable")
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
        """Await one of ``polls``, Failed or Success, and return the state.

        Use ``asyncio.timeout`` for a limit.
        """
        wanted = {*polls, KVPoll.Failed, KVPoll.Success}
        await self._until(lambda: self._shown.poll in wanted)
        return self._shown.poll

    async def pages_returned(self) -> None:
        """Await ``has_returned_pages``.

        A quarantine can last indefinitely, so use ``asyncio.timeout``.
        """
        await self._until(lambda: self.has_returned_pages)

    async def until_pages_reusable(self) -> None:
        """Await ``pages_reusable``. Call ``release`` first.

        A quarantine can last indefinitely, so use ``asyncio.timeout``.
        """
        await self._until(self._is_left_to_device)
        while not self.pages_reusable:
            await asyncio.sleep(DEVICE_CHECK_S)

    async def _until(self, holds: Callable[[], bool]) -> None:
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()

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
        """Fail the transfer with ``cause``, and notify the peer at once.

        The engine must still call ``release``.

        A transfer that has already failed or succeeded keeps its state, but can no longer be
        committed. After decode's ``commit``, an abort has no effect.
        An exception gives the cause "aborted", with its type and text as details.
        """
        if not isinstance(cause, str):
            cause = f"aborted: {type(cause).__name__}: {cause}".removesuffix(": ")
        # A client's JSON can hold a lone surrogate, which a trace could not encode.
        cause = cause.encode(errors="backslashreplace").decode()
        with self._lock_unless_closing():
            if self._is_released or self._is_committed:
                return
            if self.given_up_as is None:
                self.given_up_as = cause
        self._call_rank(self._rank.abort, cause)

    def release(self) -> None:
        """Declare that the engine is done with this transfer, and starts no more work on its pages.

        A second call has no effect.

        An unfinished transfer is aborted. Keep its pages allocated until ``pages_reusable``.
        """
        with self._lock_unless_closing():
            was_released = self._is_released
            self._is_released = True
            self._engine_has_released = True
        if not was_released:
            self._call_rank(self._client.finish)
        elif self._was_refused:
            # The rank has never had this request, so only the callbacks are left to do.
            self._client.do(self._call_back_if_free)
        if self._client.is_closed and (self._was_refused or not self._client.is_running()):
            # The endpoint's thread may never run those calls, so this thread calls back.
            self._call_back_if_free()
        if self._waiters:
            self._wake()

    def _lock_unless_closing(self) -> contextlib.AbstractContextManager[Any]:
        """Return the lock for ``abort`` and ``release``.

        A closing endpoint needs none. It may have been closed by a signal handler that interrupted
        the holder of the lock, so waiting for it could deadlock.
        """
        return contextlib.nullcontext() if self._client.is_closed else self._call_lock

    def _call_rank(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Have the endpoint's thread call ``function(pair, *arguments)``."""
        # The queue must not keep the engine's handle alive, so it gets the endpoint's instance.
        self._client.do(self._client.contained, self._kept or self, function, arguments)

    def _take(
        self,
        what: str,
        pages: Sequence[int],
        filler: tuple[int, ...],
        work: callbacks.DeviceWork | None,
    ) -> bool:
        """Count pages as the transfer's. Returns False if it has failed. Raises TransferError.

        The caller holds the lock. The endpoint's thread never waits for that lock: it sees
        ``_is_giving``, and leaves the callbacks for later.

        what: the name of the engine's call, for errors.
        filler: a page that the rank needs in place of an empty list, if any.
        """
        self._is_giving = True
        try:
            may_give = self._may_give(what, pages)
            # The device uses the pages even if the transfer does not take them.
            if work is not None:
                unfinished = [earlier for earlier in self._device if not earlier.is_over]
                self._device = (*unfinished, work)
            if not may_give:
                return False
            self._has_filler = bool(filler)
            self._give((*pages, *filler) if filler else pages)
            return True
        finally:
            self._is_giving = False
            if self._shown.poll in ENDED:
                # The endpoint's thread may have skipped the callbacks meanwhile.
                self._client.do(self._call_back_if_free)

    def _may_give(self, what: str, pages: Sequence[int]) -> bool:
        """Return whether the transfer can still take pages. Raises TransferError for a misuse."""
        if self._is_released and not self._was_refused:
            raise TransferError(f"{what}: {self.rid} was released; admit another transfer")
        if self._shown.poll == BOOTSTRAPPING:
            raise TransferError(f"{what}: {self.describe()}; wait until poll() is WaitingForInput")
        count = self._client.settings.layout.page_count
        if not are_below(pages, count):
            outside = next(page for page in pages if not 0 <= page < count)
            raise TransferError(f"{what}: page {outside} is outside the pool of {count} pages")
        return self._shown.poll != FAILED

    def _give(self, pages: Sequence[int]) -> None:
        self._given += len(pages)
        self.was_exposed = True

    def _on_leak(self) -> None:
        """Warn, unless a callback is still due: the engine may release the transfer there."""
        if self._was_dropped or sys.is_finalizing():
            return
        is_poll_due = self.on_poll is not None and not self._has_reported_end
        if is_poll_due or self._client.is_closed or not self._client.is_running():
            return
        self._was_dropped = True
        self._client.note_dropped(self)
        text = (
            f"{self!r} was dropped without release(), and keeps its aux row and pages; "
            "use it in a `with` block"
        )
        _log.warning("%s", text)
        warnings.warn(text, ResourceWarning, stacklevel=3)

    # -- from the endpoint

    def refuse(self, cause: str) -> None:
        """Fail a transfer that has never reached the rank.

        ``on_poll`` is called if the endpoint's thread still runs.
        """
        self._is_released = True
        self._was_refused = True
        self.pending.is_refused = True
        self.pending.poll = KVPoll.Failed
        self.pending.cause = cause
        self.pending.is_finished = True
        self.show()
        with contextlib.suppress(TransferError):
            if self.given_up_as is None:  # else it was declined, which is no failure
                self._client.note_failure(cause, self.pair, self.rid)
            if self.on_poll is not None:
                self._client.do(self._run_callback, self.on_poll, self._for_engine(), KVPoll.Failed)

    @property
    def pages_out(self) -> int:
        """Count the pages that the rank still holds. The engine's view may lag behind this."""
        return self._given - self.pending.returned

    def give_back(self, count: int) -> None:
        """Record that ``count`` pages are free again."""
        self.pending.returned += count

    def move(self, poll: KVPoll, cause: str | None) -> None:
        """Record a new poll state, which the engine sees after ``show``."""
        pending = self.pending
        pending.poll = poll
        pending.cause = cause if poll is FAILED else None
        pending.new_polls.append(poll)

    def show(self) -> None:
        """Make all pending changes visible to the engine, in one atomic assignment."""
        pending = self.pending
        # This runs for every change of every request, and is faster than ``Shown(...)``.
        fields = (
            pending.poll,
            pending.cause,
            pending.wanted,
            pending.row,
            pending.returned,
            pending.is_finished,
        )
        self._shown = tuple.__new__(Shown, fields)

    def call_back(self) -> None:
        """Wake the waiters, and run the engine's callbacks for the changes that were shown."""
        if self._waiters:
            self._wake()
        new_polls = self.pending.new_polls
        self.pending.new_polls = []
        has_ended = self._shown.poll in ENDED
        if self.on_poll is not None and new_polls:
            # This keeps the handle alive until ``_has_reported_end`` is set for ``_on_leak``.
            handle = self._for_engine()
            for poll in new_polls:
                self._run_callback(self.on_poll, handle, poll)
        self._has_reported_end = has_ended
        if has_ended or self._shown.is_finished:
            self._call_back_if_free()

    def _wake(self) -> None:
        for wake in list(self._waiters):
            wake()

    def _call_back_if_free(self) -> None:
        """Run the callbacks for the pages, once none is held and none can follow.

        A ``_take`` that starts after this check is refused, because the transfer has ended.
        """
        shown = self._shown
        has_ended = shown.poll in ENDED or shown.is_finished
        if not has_ended or self._is_giving or shown.returned != self._given:
            return
        if self._on_returned is not None and (shown.returned or self._engine_has_released):
            on_returned = self._on_returned
            self._on_returned = None
            self._run_callback(on_returned)
        if self.on_pages_reusable is None or not self._engine_has_released:
            return
        if not shown.is_finished and self._client.is_running():
            return  # This is called again when the rank has carried out the release.
        is_first = self._on_reusable_once.acquire(blocking=False)
        if is_first:
            self._call_back_when_reusable(0.0)

    def _call_back_when_reusable(self, waited_s: float) -> None:
        if self.pages_reusable:
            self._run_callback(self.on_pages_reusable, self._for_engine())
        else:
            # A device that has been busy for long is asked less and less often.
            pause_s = min(DEVICE_CHECK_S + waited_s / 8, 1.0)
            self._client.do_later(pause_s, self._call_back_when_reusable, waited_s + pause_s)

    def _run_callback(self, callback: Callable[..., object] | None, *arguments: Any) -> None:
        if callback is None:
            return
        try:
            result = callback(*arguments)
            if result is not None and isinstance(result, Coroutine):
                callbacks.start(result, self._loop, self._note_callback_error)
        except BaseException:  # the engine's bug must affect neither this request nor another
            self._note_callback_error()

    def _note_callback_error(self) -> None:
        self._client.callback_errors += 1
        _log.exception("%s: a callback of %s failed", self._client.node, self.rid)


def _as_int(number: Any) -> int:
    """Convert any integer type to int. Anything else gives -1, an invalid room or attempt."""
    try:
        return index(number)
    except TypeError:
        return -1
