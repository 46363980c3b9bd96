"""The table of posted writes, which decides when a write is done, has failed, and has settled.

A write has *settled* when its writer moves no more bytes; the released name of that fact is
``Progress.drained``. It is derived from *holds*. The peer's thread has one while it starts the
write's parts, and each part has one until it provably moves nothing.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, TypeVar

from kvpoll.runtime.system import threads
from kvpoll.runtime.transports.interface import DONE, PENDING, Progress, Tag, Wake
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.statemachine.decode.reads import frees_source


@dataclass(slots=True, eq=False)
class Write:
    """One posted write.

    * plan: the ranges to copy; cleared with the last hold.
    * parts: the parts of the plan, if several threads perform it. Each takes the next one.
    * holds: how many threads or parts may still be placing its bytes.
    * dropped: how many of the holds are parts whose agent has been destroyed.
    * aborted: set by ``abort``, and read by the thread that performs the write.
    * forgotten: the transport's user polls it no more.
    * stop: one byte that is set when the write has failed, for native code to read.
    * is_offer: the owner reads it (``reading/offers.py``), so it settles as soon as it fails.
    * nudge: wakes the thread that performs it.
    """

    tag: Tag
    plan: Plan | None = None
    parts: Iterator[Any] | None = None
    handle: int = 0
    progress: Progress = PENDING
    holds: int = 0
    dropped: int = 0
    aborted: bool = False
    forgotten: bool = False
    stop: bytearray = field(default_factory=lambda: bytearray(1))
    is_offer: bool = False
    nudge: Wake | None = None

    @property
    def is_pending(self) -> bool:
        """Whether it is neither done nor failed."""
        return self.progress.state == "pending"


W = TypeVar("W", bound=Write)


class PostedWrites:
    """The writes of one transport by handle, until they are forgotten. Any thread may use it.

    Only this class changes a write's state. Two facts change independently, and each only once: a
    pending write becomes done or failed, and it settles. The first reason of a failure is kept.
    """

    def __init__(self, wake: Wake) -> None:
        self.lock = threading.RLock()
        self._wake = wake
        self._writes: dict[int, Write] = {}
        self._last_handle = 0
        self._changed_handles: dict[int, None] = {}  # An ordered set.

    def __len__(self) -> int:
        return len(self._writes)

    # -- called by the transport's user

    def add(self, write: W) -> W:
        """Register a new write and assign its handle."""
        with self.lock:
            self._last_handle += 1
            write.handle = self._last_handle
            self._writes[write.handle] = write
        return write

    def add_ended(self, tag: Tag, refusal: str | None = None, wakes: bool = True) -> int:
        """Add a write that is already refused or done, and return its handle."""
        write = Write(tag)
        if refusal is None:
            write.progress = DONE
        else:
            write.progress = Progress("failed", drained=True, reason=refusal)
        self.add(write)
        if wakes:
            self.wake_user()
        return write.handle

    def poll(self, handle: int) -> Progress:
        """Return the state of a write. Raises KeyError for an unknown or forgotten handle."""
        return self._writes[handle].progress

    def take_changed(self) -> list[int]:
        """Return the handles whose state has changed since the last call."""
        with self.lock:
            changed = list(self._changed_handles)
            self._changed_handles = {}
        return changed

    def is_dropped(self, handle: int) -> bool:
        """Whether only parts whose agent was destroyed hold the write.

        Such a write no longer reads its source, but its bytes may still arrive.
        """
        with self.lock:
            write = self._writes[handle]
            return 0 < write.holds == write.dropped

    def abort(self, handle: int) -> bool:
        """Fail a write, and wake its thread. Returns whether it still has holds.

        A write without holds settles at once, and any other when its holds are released.
        """
        with self.lock:
            write = self._writes.get(handle)
            if write is None or write.progress.drained:
                return False
            write.aborted = True
        self.fail(write, "aborted by its user")
        if write.holds and (nudge := write.nudge) is not None:
            nudge()
        return write.holds > 0

    def fail_handle(self, handle: int, reason: str) -> None:
        """``fail``, for a handle. Raises KeyError for an unknown one."""
        self.fail(self._writes[handle], reason)

    def forget(self, handle: int) -> None:
        """Remove a handle. The thread that performs the write keeps its own reference."""
        with self.lock:
            write = self._writes.pop(handle, None)
            self._changed_handles.pop(handle, None)
            if write is not None:
                write.forgotten = True

    # -- called by the thread that performs the write

    def begin(self, write: Write) -> bool:
        """Take the thread's hold of a write. Returns False if the write has already ended."""
        with self.lock:
            if not write.is_pending:
                return False
            write.holds += 1
            return True

    def hold(self, write: Write) -> None:
        """Add a hold, for a part that may be placing bytes."""
        with self.lock:
            write.holds += 1

    def release(self, write: Write) -> None:
        """Remove a hold. With the last one, a pending write is done and a failed one settles."""
        must_wake = False
        with self.lock:
            write.holds -= 1
            if write.holds == 0:
                must_wake = self._advance(write, DONE)
            if write.dropped > 0:
                # Only dropped parts may be left now, which ``is_dropped`` reports.
                must_wake |= self._mark_changed(write)
        if must_wake:
            self.wake_user()

    def drop(self, write: Write) -> None:
        """Record that the agent of one of the write's interrupted parts has been destroyed."""
        with self.lock:
            write.dropped += 1
            self._mark_changed(write)
        self.wake_user()

    def fail(self, write: Write, reason: str, *, settled: bool = False) -> None:
        """Fail a write, unless it has ended before. With ``settled``, also remove all its holds."""
        self.fail_each([write], reason, settled=settled)

    def fail_each(self, writes: Iterable[Write], reason: str, *, settled: bool = False) -> None:
        """``fail`` for several writes, with one call of ``wake``."""
        must_wake = False
        with self.lock:
            for write in writes:
                if settled:
                    write.holds = 0
                has_settled = frees_source(write.is_offer, write.holds != 0)
                failure = Progress("failed", drained=has_settled, reason=reason)
                must_wake |= self._advance(write, failure)
        # The user's function may take locks of its own, which could deadlock under ours.
        if must_wake:
            self.wake_user()

    def fail_all(self, reason: str, *, settled: bool = False) -> None:
        """Fail the pending writes when the transport closes. With ``settled``, remove all holds.

        Writes with dropped parts are left as they are, since their bytes may still arrive.
        """
        with self.lock:
            held = [
                write
                for write in self._writes.values()
                if not write.progress.drained and not write.dropped
            ]
        self.fail_each(held, reason, settled=settled)

    def wake_user(self) -> None:
        """Call ``wake``. An exception is only logged, or it would end the calling thread."""
        try:
            self._wake()
        except Exception as error:
            threads.note(error, "the transport's wake function")

    def _advance(self, write: Write, outcome: Progress) -> bool:
        """Give a pending write this outcome, or settle an ended one that has no holds.

        Returns whether the transport's user must be woken. The caller holds the lock.
        """
        before = write.progress
        if write.is_pending:
            write.progress = outcome
        elif write.holds == 0:
            write.progress = before._replace(drained=True)
        write.stop[0] = write.progress.state == "failed"
        if write.holds <= 0:
            write.plan = write.parts = write.nudge = None
        return write.progress != before and self._mark_changed(write)

    def _mark_changed(self, write: Write) -> bool:
        """Record a change, and return whether the user wants to know. The caller holds the lock."""
        if write.forgotten:
            return False
        self._changed_handles[write.handle] = None
        return True
