"""The thread that performs the writes to one owner, in order and part by part.

Each round of its loop (``Peer._step``) starts at most one part, polls the parts in flight, and
sleeps if neither has changed anything. A part ends in one of three ways:

* It has *landed*: all its bytes are placed.
* It is ``Refused``: its write fails, and the part provably moves no more bytes.
* It is ``Broken``: its write fails, but bytes may still move. So the part keeps its hold on the
  write until the owner has fenced it (``settle_fenced``). Destroying our agent (``drop``) frees the
  source pages, but does not settle the write.

The thread sleeps on an eventfd together with its connection, so it notices a submit, an abort or a
close at once, and costs nothing while idle.
"""

from __future__ import annotations

import errno
import math
import os
import select
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, Generic, NamedTuple, TypeVar

from kvpoll.runtime.system import clock, threads, wakeups
from kvpoll.runtime.system.forks import keep_from_children
from kvpoll.runtime.transports.interface import Tag, one_line
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write

PartT = TypeVar("PartT")
"""A piece of a write that is started in one call."""

TicketT = TypeVar("TicketT")
"""What a subclass needs to poll a part that it has started."""

QUEUE_MAX: Final = 4096
"""How many writes may be queued for one owner. Further ones fail."""

FAILED_POLL_S: Final = 0.1
"""The polling interval while all parts in flight belong to failed writes."""


class Refused(Exception):
    """A part has failed, and provably moves no bytes: it was never started, or has stopped."""


class Broken(Exception):
    """The transfer library has failed a part, and may still be placing its bytes."""


class _PartInFlight(NamedTuple, Generic[TicketT]):
    """A part that has been started, and is still polled."""

    write: Write
    ticket: TicketT
    begun_s: float


class Peer(ABC, Generic[PartT, TicketT]):
    """A writer's view of one owner: its queue of writes, and the thread that performs them.

    A subclass moves the bytes, in ``connect``, ``begin``, ``landed`` and ``close``. The thread
    starts with the first write. It ends after ``_end_reason`` has been set.

    * name: the thread's name.
    * owner: the owner's name in failure reasons.
    * space: the owner's regions.
    * parts: cuts a write's plan into parts.
    * depth: how many parts of pending writes may be in flight at once.
    """

    generation = 0
    """The generation of the owner's agent that this peer writes to (``agents/generations.py``)."""

    _heard_s = 0.0

    def __init__(
        self,
        name: str,
        owner: str,
        writes: PostedWrites,
        space: Space,
        parts: Callable[[Plan], Iterator[PartT]],
        depth: int,
    ) -> None:
        self._name = name
        self._owner = owner
        self._writes = writes
        self.space = space
        self._cut = parts
        self._depth = depth

        # The lock keeps a write from being queued after the end, and the eventfd from being
        # signalled after it is closed. Only the thread takes writes out of the queue.
        self._lock = threading.Lock()
        self._queue: deque[Write] = deque()
        self._end_reason: str | None = None
        self._thread: threads.Thread | None = None
        self._wake_fd = -1

        # Other threads set these, in ``end``, ``settle_fenced`` and ``drop``.
        self._linger_until_s = math.inf
        self._is_fenced = False
        self._dropped = 0

        # While the thread runs, only it changes these.
        self._current: Write | None = None  # The write whose parts are being started.
        self._parts: Iterator[PartT] | None = None  # Its remaining parts.
        self._in_flight: list[_PartInFlight[TicketT]] = []
        self._broken: list[Write] = []
        self.holds = 0
        """The number of parts that are in flight or broken."""

    # -- for subclasses; an exception other than ``Refused`` leaves a part's hold in place

    def connect(self) -> None:
        """Make sure of a connection. It is called before each part, and may block.

        Raises Refused, which fails all writes that wait. A write that has not begun has no hold
        meanwhile, so an abort frees its pages at once.
        """

    @abstractmethod
    def begin(self, part: PartT, tag: Tag) -> TicketT:
        """Start one part, and return its ticket. May block."""

    def landed(self, ticket: TicketT) -> bool:
        """Return whether every byte of the part is certainly placed.

        The default suits a ``begin`` that waits for the part.
        """
        return True

    def interrupt(self, reason: str) -> bool:
        """Try to stop all parts after an unexpected exception. True proves that they have."""
        return False

    def close(self) -> None:
        """Release the connection. It is called only when the library uses it for no part."""

    # -- called by other threads

    @property
    def heard_s(self) -> float:
        """The time at which bytes of a write were last known to arrive.

        It is infinity during a native call that returns as soon as they stop arriving. A new
        connection does not count, since a path that drops only large packets allows one.
        """
        return self._heard_s

    def check(self, plan: Plan) -> None:
        """Raise BadRange for a write inside the owner's regions that it still cannot take."""

    def submit(self, write: Write) -> None:
        """Queue a write. It fails at once if this peer has ended or its queue is full."""
        with self._lock:
            if self._end_reason is not None:
                refusal: str | None = self._end_reason
            elif len(self._queue) >= QUEUE_MAX and self._pending_count() >= QUEUE_MAX:
                refusal = f"{len(self._queue)} writes are queued for {self._owner} already"
            else:
                refusal = self._ensure_thread()
            if refusal is None:
                self._queue.append(write)
                wakeups.signal(self._wake_fd)
        if refusal is not None:
            self._writes.fail(write, refusal)

    def _pending_count(self) -> int:
        """Count the queue without its aborted writes, which stay while the thread is blocked."""
        return sum(write.is_pending for write in self._queue.copy())

    def nudge(self) -> None:
        """Wake the thread, because a write's state has changed."""
        with self._lock:
            if self._wake_fd >= 0:
                wakeups.signal(self._wake_fd)

    def end(self, reason: str, linger_s: float = math.inf) -> None:
        """Fail all writes, and accept no more. It does not wait for the thread; ``join`` does.

        linger_s: how long the thread goes on polling the parts in flight, so that they can settle.
        """
        self._linger_until_s = clock.wall_s() + linger_s
        self._stop_accepting(reason)
        self.nudge()
        # The thread may be blocked in the library, and would fail them too late.
        self._fail_all()

    def keep(self, memory: object) -> None:
        """Keep memory allocated for as long as the thread runs. It knows only addresses."""
        if self._thread is not None:
            self._thread.keep(memory)

    def settle_fenced(self, reason: str) -> None:
        """Fail and settle all writes, because the owner has closed this generation."""
        self._is_fenced = True
        self.end(reason, 0)
        if self._thread is not None and not self._thread.is_alive():
            self._close_if_settled()

    def drop(self, write: Write) -> None:
        """Record that the agent of a broken part is destroyed. For the renewal thread only."""
        self._dropped += 1
        self._writes.drop(write)
        if self._thread is not None and not self._thread.is_alive():
            self._close_if_settled()

    def join(self, limit_s: float) -> bool:
        """Wait for the thread's end. Returns whether it has ended and no part reads our memory."""
        return self.has_stopped(limit_s) and self.holds <= self._dropped

    def has_stopped(self, limit_s: float) -> bool:
        """Wait for the thread's end. The library may still be moving what it was given."""
        if self._thread is not None:
            self._thread.join(max(0.0, limit_s))
        return self._thread is None or not self._thread.is_alive()

    def _fail_all(self) -> None:
        current = [] if self._current is None else [self._current]
        writes = [
            *self._queue,
            *current,
            *(flight.write for flight in self._in_flight),
            *self._broken,
        ]
        self._writes.fail_each(writes, str(self._end_reason), settled=self._is_fenced)

    def _ensure_thread(self) -> str | None:
        """Start the thread if necessary. Returns why that failed, or None."""
        if self._wake_fd >= 0:
            return None
        thread = threads.Thread(self._name, self._run)
        try:
            self._wake_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            thread.start()
        except (OSError, RuntimeError) as error:
            if self._wake_fd >= 0:
                os.close(self._wake_fd)
                self._wake_fd = -1
            return f"there is no thread for {self._owner}: {one_line(error)}"
        self._thread = thread
        return None

    # -- the thread

    def _run(self) -> None:
        try:
            self._work()
        finally:
            # After an orderly end, the earlier reason stays.
            self._stop_accepting(f"the thread that writes to {self._owner} has died")
            with self._lock:
                os.close(self._wake_fd)
                self._wake_fd = -1
            self._fail_all()
            self._queue.clear()

    def _work(self) -> None:
        threads.repeat(self._step, self._has_work, self._recover)
        threads.contain(self._close_if_settled)

    def _has_work(self) -> bool:
        if self._end_reason is None or self._current is not None:
            return True
        return bool(self._in_flight) and clock.wall_s() < self._linger_until_s

    def _step(self) -> None:
        if self._end_reason is not None:
            self._fail_all()
        has_advanced = self._advance_queue()
        has_part_ended = self._poll_parts()
        if not (has_advanced or has_part_ended):
            self._idle()

    def _advance_queue(self) -> bool:
        """Take the next write, or start its next part. Returns False if that has to wait."""
        write = self._current
        if write is None:
            if not self._queue or self._end_reason is not None:
                return False
            write = self._queue[0]
            if write.is_pending:
                is_connected = self._try_connect()
                # Connecting can take long, and the write may have failed meanwhile.
                if not (is_connected and write.is_pending):
                    return True
            self._queue.popleft()
            # Without the thread's own hold, the write would be done when its first part lands.
            if self._writes.begin(write):
                self._current = write
                self._parts = None
            return True

        if write.is_pending:
            # Parts of failed writes may never end. If they counted, they would block later writes.
            live_parts = sum(flight.write.is_pending for flight in self._in_flight)
            if live_parts >= self._depth:
                return False
        part = self._next_part(write) if write.is_pending else None
        if part is None or not self._try_connect() or not write.is_pending:
            # All its parts are started, or it has failed. Only those parts hold it from now on.
            self._current = None
            self._writes.release(write)
            return True

        # The hold comes first, since ``begin`` may move bytes and then raise.
        self._writes.hold(write)
        self.holds += 1
        try:
            ticket = self.begin(part, write.tag)
            self._in_flight.append(_PartInFlight(write, ticket, begun_s=clock.wall_s()))
        except BaseException as error:
            self._part_failed(write, error)
        return True

    def _try_connect(self) -> bool:
        """Connect, or else fail all waiting writes, each of which would wait as long again."""
        try:
            self.connect()
        except BaseException as error:
            reason = one_line(error) if isinstance(error, Refused) else threads.note(error)
            waiting = [] if self._current is None else [self._current]
            waiting += [self._queue.popleft() for _ in range(len(self._queue))]
            self._writes.fail_each(waiting, reason)
            return False
        return True

    def _next_part(self, write: Write) -> PartT | None:
        """Return the current write's next part, or None. A planning error fails only this write."""
        try:
            if self._parts is None:
                assert write.plan is not None, "a write keeps its plan while it has a hold"
                self._parts = write.parts or self._cut(write.plan)
            return next(self._parts, None)
        except BaseException as error:
            self._writes.fail(write, threads.note(error))
            return None

    def _poll_parts(self) -> bool:
        """Poll the parts in flight. Returns True if any has ended."""
        count_before = len(self._in_flight)
        unpolled = deque(self._in_flight)
        running = []
        try:
            while unpolled:
                flight = unpolled.popleft()
                try:
                    has_landed = self.landed(flight.ticket)
                except BaseException as error:
                    self._part_failed(flight.write, error)
                    continue
                if has_landed:
                    self._heard_s = clock.wall_s()
                    self._part_settled(flight.write)
                else:
                    running.append(flight)
        finally:
            # If an exception left an ended part in the list, its hold would be released twice.
            self._in_flight = [*running, *unpolled]
        return len(running) < count_before

    def _part_failed(self, write: Write, error: BaseException) -> None:
        """Fail a part's write. The part keeps its hold unless it has settled."""
        is_expected = isinstance(error, Refused | Broken)
        if not is_expected:
            threads.note(error)
        reason = one_line(error)
        self._writes.fail(write, reason)
        has_settled = isinstance(error, Refused) if is_expected else self.interrupt(reason)
        if has_settled:
            self._part_settled(write)
        else:
            still_held = [each for each in self._broken if each.holds > each.dropped]
            self._broken = [*still_held, write]

    def _part_settled(self, write: Write) -> None:
        self.holds -= 1
        self._writes.release(write)

    def _recover(self, reason: str) -> None:
        """Fail the writes under way after an unexpected exception. Parts keep their holds."""
        current = [] if self._current is None else [self._current]
        self._writes.fail_each([*current, *(flight.write for flight in self._in_flight)], reason)
        self.interrupt(reason)
        self._current = None
        for write in current:
            self._writes.release(write)

    def _close_if_settled(self) -> None:
        if self._is_fenced:
            self._fail_all()
            self.holds = 0
            self._in_flight = []
            self._broken = []
        if self.holds <= self._dropped:
            self.close()

    def _idle(self) -> None:
        """Sleep until the next poll is due, or until there is work."""
        begun_s = [flight.begun_s for flight in self._in_flight if flight.write.is_pending]
        if begun_s:
            time.sleep(pause_s(max(begun_s)))
        else:
            self._wait(None, 0, FAILED_POLL_S if self._in_flight else None)

    def _stop_accepting(self, reason: str) -> None:
        """Refuse all further writes. The first reason stays."""
        with self._lock:
            self._end_reason = self._end_reason or reason

    def _wait(self, connection: socket.socket | None, events: int, limit_s: float | None) -> int:
        """Wait for a wake-up, or for these poll events. Returns the connection's events, or 0."""
        poll = select.poll()
        poll.register(self._wake_fd, select.POLLIN)
        if connection is not None:
            poll.register(connection, events)
        # Rounding down would turn a wait of less than a millisecond into a busy loop.
        limit_ms = None if limit_s is None else int(limit_s * 1000 + 0.999)
        ready = dict(poll.poll(limit_ms))
        if self._wake_fd in ready:
            wakeups.clear(self._wake_fd)
        return ready.get(connection.fileno(), 0) if connection is not None else 0


def pause_s(begun_s: float) -> float:
    """Return the pause before the next poll of some work: a fraction of its duration so far.

    So its end is noticed soon. A busy loop would starve the engine's threads on few cores.
    """
    return min(0.002, max(0.00002, (clock.wall_s() - begun_s) / 16))


def accept(listener: socket.socket) -> socket.socket | None:
    """Accept a connection that forked children will not keep. Returns None if that fails."""
    try:
        return keep_from_children(listener.accept()[0])
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            # Without a free file descriptor the connection stays queued, and the listener stays
            # readable. The caller would retry in a busy loop.
            time.sleep(0.05)
        return None
