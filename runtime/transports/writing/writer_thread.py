"""The base of the built-in transports: registration, posting, and one thread per owner that
performs its writes in order.

A subclass registers memory (``_export``), connects to an owner (``_reach``) and shuts down
(``_close``). The thread sleeps on an eventfd together with its connection, so it notices a submit,
an abort or a close at once, and costs nothing while idle.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import select
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar

from kvpoll.runtime.system import clock, threads, wakeups
from kvpoll.runtime.system.forks import keep_from_children
from kvpoll.runtime.transports.capabilities import Capabilities
from kvpoll.runtime.transports.gpu.cuda_device import selected, selector
from kvpoll.runtime.transports.interface import (
    Allows,
    Caps,
    Copies,
    Progress,
    Region,
    Tag,
    TransportError,
    Wake,
)
from kvpoll.runtime.transports.plans.compact import CompactCopies
from kvpoll.runtime.transports.plans.ranges import BadRange, Planned, Space
from kvpoll.runtime.transports.plans.whole import planned
from kvpoll.runtime.transports.writing.discards import Discards
from kvpoll.runtime.transports.writing.posting import (
    NODE_BYTES_MAX,
    Body,
    PostedWrites,
    Write,
    decode,
    encode,
    one_line,
)
from kvpoll.spec.vocabulary import Incarnation


def accept(listener: socket.socket) -> socket.socket | None:
    """Accept a connection that forked children will not keep. Returns None if none is available
    now.
    """
    try:
        return keep_from_children(listener.accept()[0])
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):
            # out of descriptors: the listener stays readable, and a busy loop cures nothing
            time.sleep(0.05)
        return None


def pause_s(begun_s: float) -> float:
    """The pause before the next poll of work that began at ``begun_s``: a fraction of its duration
    so far. The end is noticed soon, but without a busy loop, which would starve the engine's
    threads on few cores.
    """
    return min(0.002, max(0.00002, (clock.wall_s() - begun_s) / 16))


QUEUE_MAX: Final = 4096
"""How many writes may be queued for one owner. Further ones fail."""


PAUSE_LOST_S: Final = 0.1
"""The polling interval while all parts in flight belong to failed writes."""


class Refused(Exception):
    """A part has failed, and provably moves no bytes: it was never started, or has stopped. The
    message is the reason.
    """


class Broken(Exception):
    """The transfer library has failed a part, and may still be placing its bytes. The message is
    its error.
    """


class _Flight(NamedTuple):
    """A part in flight, and when it began."""

    write: Write
    ticket: Any
    begun_s: float


class Peer(ABC):
    """A writer's view of one owner: its offset space, its queue of writes, and the thread that
    performs them part by part.

    A subclass moves the bytes, in ``connect``, ``begin``, ``landed`` and ``close``. The thread
    starts with the first write, and ends once ``_gone`` holds the reason why no further write is
    taken.

    * name, owner: the thread's name, and the owner's name in failure reasons.
    * parts: cuts a write's plan into parts.
    * depth: how many parts may be in flight at once.
    """

    generation = 0
    """The generation of the owner's agent that this peer writes to (``generations.py``)."""

    _heard_s = 0.0

    def __init__(
        self,
        name: str,
        owner: str,
        writes: PostedWrites,
        space: Space,
        parts: Callable[[Any], Iterator[Any]],
        depth: int,
    ) -> None:
        self._name, self._owner, self._writes, self.space = name, owner, writes, space
        self._cut, self._depth = parts, depth
        self.holds = 0
        """Parts that were begun and have not landed, those that an engine broke off included."""
        self._dropped = 0
        self._queue: deque[Write] = deque()
        self._lock = threading.Lock()
        self._gone: str | None = None
        self._until_s = math.inf
        self._thread: threading.Thread | None = None
        self._wake = -1
        self._current: Write | None = None
        self._parts: Iterator[Any] | None = None
        self._flying: list[_Flight] = []
        self._broken: list[Write] = []
        self._is_written_off = False

    # --- for subclasses; only the thread calls these. Any exception but ``Refused`` counts as
    # ``Broken``.

    def connect(self) -> None:  # noqa: B027  # optional
        """Make sure of a connection, before each part. May block. Raises Refused, which fails all
        writes that wait.

        A write that has not begun has no hold meanwhile, so an abort frees its pages at once.
        """

    @abstractmethod
    def begin(self, part: Any, tag: Tag) -> Any:
        """Start one part, and return its ticket. May block."""

    def landed(self, ticket: Any) -> bool:
        """Whether every byte of the part is certainly placed. Never blocks. True if ``begin`` has
        waited for it.
        """
        return True

    def interrupt(self, reason: str) -> bool:
        """Stop all parts after an unexpected exception, if that is possible. True proves that none
        moves any more.
        """
        return False

    def close(self) -> None:  # noqa: B027  # optional
        """Release the connection. Called only once every part has landed, so the library loses
        nothing that it uses.
        """

    # ----------------------------------------------------------------------------------------------

    @property
    def heard_s(self) -> float:
        """When bytes of a write were last known to arrive; infinity during a call that lasts only
        while they do.

        A new connection does not count: a path that drops only large packets allows one.
        """
        return self._heard_s

    def check(self, plan: Planned) -> None:  # noqa: B027  # optional
        """Raise BadRange for a write that this owner cannot take, although it is inside its
        regions.
        """

    def submit(self, write: Write) -> None:
        """Queue a write; it fails at once when the owner is known to be gone or the queue
        is full.
        """
        with self._lock:
            reason = self._gone
            if (
                reason is None
                and len(self._queue) >= QUEUE_MAX
                and self._pending_count() >= QUEUE_MAX
            ):
                reason = f"{len(self._queue)} writes are queued for {self._owner} already"
            reason = reason or self._begin()
            if reason is None:
                self._queue.append(write)
                wakeups.signal(self._wake)
        if reason is not None:
            self._writes.fail(write, reason)

    def _pending_count(self) -> int:
        """Writes that were aborted stay in the queue while the thread is blocked. They use up no
        place.
        """
        return sum(write.is_pending for write in self._queue.copy())

    def nudge(self) -> None:
        """Wake the thread, because a write's state has changed."""
        with self._lock:
            if self._wake >= 0:
                wakeups.signal(self._wake)

    def end(self, reason: str, linger_s: float = math.inf) -> None:
        """Take no more writes. Those in flight fail now, and are polled until they land, for at
        most ``linger_s``. Does not wait; see ``join``.
        """
        self._until_s = clock.wall_s() + linger_s
        self._take_no_more(reason)
        self.nudge()
        self._fail_all()

    def write_off(self, reason: str) -> None:
        """Fail all writes as drained: the owner has closed this generation, so none can place a
        byte.
        """
        self._is_written_off = True
        self.end(reason, 0)
        if self._thread is not None and not self._thread.is_alive():
            self._close_if_quiet()

    def drop(self, write: Write) -> None:
        """The agent that broke off a part of this write has been destroyed. From one
        other thread.
        """
        self._dropped += 1
        self._writes.drop(write)
        if self._thread is not None and not self._thread.is_alive():
            self._close_if_quiet()

    def join(self, limit_s: float) -> bool:
        """Wait for the thread's end; True when it has ended, and nothing moves any more."""
        return self.has_stopped(limit_s) and self.holds <= self._dropped

    def has_stopped(self, limit_s: float) -> bool:
        """Wait for the thread's end. The library may still be moving what it was given."""
        if self._thread is not None:
            self._thread.join(max(0.0, limit_s))
        return self._thread is None or not self._thread.is_alive()

    def _fail_all(self) -> None:
        """Fail all writes. ``end`` calls this too, since the thread may be blocked in
        the library.
        """
        current = [] if self._current is None else [self._current]
        writes = [*self._queue, *current, *(flight.write for flight in self._flying), *self._broken]
        self._writes.fail_each(writes, str(self._gone), drained=self._is_written_off)

    def _begin(self) -> str | None:
        """Start the thread if necessary. Returns why that failed, or None."""
        if self._wake >= 0:
            return None
        thread = threads.Thread(self._name, self._run)
        try:
            self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            thread.start()
        except (OSError, RuntimeError) as error:
            if self._wake >= 0:
                os.close(self._wake)
                self._wake = -1
            return f"there is no thread for {self._owner}: {one_line(error)}"
        self._thread = thread
        return None

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._work()
        finally:
            # unless there is a reason already
            self._take_no_more(f"the thread that writes to {self._owner} has died")
            with self._lock:
                os.close(self._wake)
                self._wake = -1
            self._fail_all()
            self._queue.clear()

    def _work(self) -> None:
        threads.repeat(self._step, self._has_work, self._recover)
        threads.contain(self._close_if_quiet)

    def _has_work(self) -> bool:
        return self._gone is None or bool(
            self._current or (self._flying and clock.wall_s() < self._until_s)
        )

    def _step(self) -> None:
        if self._gone is not None:
            self._fail_all()
        if not self._begin_next() | self._look():
            self._rest()

    def _recover(self, reason: str) -> None:
        """Fail the writes under way after an unexpected exception. Parts in flight still hold
        theirs until they end.
        """
        current = [] if self._current is None else [self._current]
        self._writes.fail_each([*current, *(flight.write for flight in self._flying)], reason)
        self.interrupt(reason)
        self._current = None
        for write in current:
            self._writes.release(write)

    def _close_if_quiet(self) -> None:
        if self._is_written_off:
            self._fail_all()
            self.holds, self._flying, self._broken = 0, [], []
        if self.holds <= self._dropped:
            self.close()

    def _rest(self) -> None:
        begun_s = [flight.begun_s for flight in self._flying if flight.write.is_pending]
        if begun_s:
            time.sleep(pause_s(max(begun_s)))
        else:
            self._wait(None, 0, PAUSE_LOST_S if self._flying else None)

    def _begin_next(self) -> bool:
        """Start the next part, if ``depth`` allows. Parts of failed writes do not count, so they
        block no later write.
        """
        write = self._current
        if write is None:
            if not self._queue or self._gone is not None:
                return False
            if (first := self._queue[0]).is_pending and not (
                self._is_connected() and first.is_pending
            ):
                return True
            write = self._queue.popleft()
            if self._writes.begin(write):  # held by us until its last part is begun
                self._current, self._parts = write, None
            return True
        if (
            write.is_pending
            and sum(flight.write.is_pending for flight in self._flying) >= self._depth
        ):
            return False
        part = self._next_part(write) if write.is_pending else None
        if part is not None and not (self._is_connected() and write.is_pending):
            part = None
        if part is None:
            self._current = None
            self._writes.release(write)
            return True
        self._writes.hold(write)
        self.holds += 1
        try:
            self._flying.append(_Flight(write, self.begin(part, write.tag), clock.wall_s()))
        except BaseException as error:
            self._part_failed(write, error)
        return True

    def _is_connected(self) -> bool:
        """Connect. If that fails, so does every write that waits: each of them would wait for as
        long.
        """
        try:
            self.connect()
        except BaseException as error:
            reason = one_line(error) if isinstance(error, Refused) else threads.note(error)
            waiting = [self._queue.popleft() for _ in range(len(self._queue))]
            self._writes.fail_each([*filter(None, [self._current]), *waiting], reason)
            return False
        return True

    def _next_part(self, write: Write) -> Any:
        """The next part of the current write, or None. If it cannot be planned, only this write
        fails.
        """
        try:
            if self._parts is None:
                self._parts = write.parts or self._cut(write.plan)
            return next(self._parts, None)
        except BaseException as error:
            self._writes.fail(write, threads.note(error))
            return None

    def _look(self) -> bool:
        """Poll the parts in flight. Returns True if any has ended."""
        count, left, still = len(self._flying), deque(self._flying), []
        try:
            while left:
                flight = left.popleft()
                try:
                    has_landed = self.landed(flight.ticket)
                except BaseException as error:
                    self._part_failed(flight.write, error)
                    continue
                if has_landed:
                    self._heard_s = clock.wall_s()
                    self._part_over(flight.write)
                else:
                    still.append(flight)
        finally:  # a part that is over must never be released twice
            self._flying = [*still, *left]
        return len(still) < count

    def _part_failed(self, write: Write, error: BaseException) -> None:
        """Fail a part's write. The part keeps its hold unless it was ``Refused``, or can be
        interrupted.
        """
        is_expected = isinstance(error, Refused | Broken)
        if not is_expected:
            threads.note(error)
        self._writes.fail(write, one_line(error))
        if isinstance(error, Refused) or (not is_expected and self.interrupt(one_line(error))):
            self._part_over(write)
        else:
            self._broken = [*(each for each in self._broken if each.holds > each.dropped), write]

    def _part_over(self, write: Write) -> None:
        self.holds -= 1
        self._writes.release(write)

    def _take_no_more(self, reason: str) -> None:
        """The owner is gone. The first reason stays."""
        with self._lock:
            self._gone = self._gone or reason

    def _wait(self, connection: socket.socket | None, events: int, limit_s: float | None) -> int:
        """Wait for a wake-up or the connection; the events of the connection."""
        poll = select.poll()
        poll.register(self._wake, select.POLLIN)
        if connection is not None:
            poll.register(connection, events)
        ready = dict(poll.poll(None if limit_s is None else int(limit_s * 1000 + 0.999)))
        if self._wake in ready:
            wakeups.clear(self._wake)
        return ready.get(connection.fileno(), 0) if connection is not None else 0


P = TypeVar("P", bound=Peer)


class PostingTransport(ABC, Generic[P]):
    """The base of the built-in transports; see ``interface.Transport``. form: the type of its
    descriptors' body.
    """

    name: str
    caps: Caps
    form: ClassVar[type[Body]]

    def __init__(self, node: str, epoch: int, wake: Wake) -> None:
        if not 0 < len(node.encode()) <= NODE_BYTES_MAX:
            raise TransportError(
                f"{self.name}: the node's name {node!r} must have 1 to {NODE_BYTES_MAX} bytes"
            )
        self.node, self.epoch, self.writes = node, epoch, PostedWrites(wake)
        self.discards = Discards(node, epoch)
        self.regions: tuple[Region, ...] = ()
        self.space = Space([])
        self._instances: dict[tuple[str, int], dict[bytes, P]] = {}  # by descriptor
        self._ended: list[P] = []
        self._closed = False
        self._select_device: Callable[[], None] | None = None

    # -- for subclasses

    @abstractmethod
    def _export(self, regions: Sequence[Region]) -> Body:
        """Register the memory, and return the body of the descriptor. Raises TransportError."""

    @abstractmethod
    def _reach(self, body: Any) -> P:
        """Create the peer for an owner's descriptor, without waiting for a connection."""

    def _decode(self, descriptor: bytes, node: str, epoch: int) -> Body:
        return decode(self.name, descriptor, self.form, node, epoch)

    def _retire(self, peer: P, reason: str) -> None:
        """Stop writing to a peer, and fail its queued writes."""
        peer.end(reason)
        self._ended = [other for other in [*self._ended, peer] if not other.join(0)]

    def _start(self, peer: P, tag: Tag, plan: Planned) -> int:
        """Start a write of one or more checked ranges, and return its handle."""
        write = self.writes.add(Write(tag, plan, nudge=peer.nudge))
        with threads.starting_with(self._select_device):
            peer.submit(write)
        return write.handle

    @abstractmethod
    def _close(self) -> None:
        """End threads, sockets and mappings."""

    def _plan(self, copies: Copies | CompactCopies, peer: P) -> Planned:
        plan = planned(copies, self.space, peer.space)
        peer.check(plan)
        return plan

    # -- the interface of transports

    def capabilities(self) -> Capabilities:
        """What all built-in transports can do. A subclass with a ``poll`` of its own has every
        write polled.
        """
        return Capabilities(
            plans="compact",
            takes_test_pattern="host" in self.caps.memory,
            changed=self.writes.take_changed if type(self).poll is PostingTransport.poll else None,
            disconnect=self.disconnect,
            heard_s=attrgetter("heard_s"),
            expire=self.expire,
            obstacle=self.obstacle,
            discards=lambda: self.discards.counts,
        )

    def register(self, regions: Sequence[Region]) -> bytes:
        """Register this process's memory, once, and return its descriptor.
        Raises TransportError.
        """
        if self._closed:
            raise TransportError(f"{self.name}: the transport is closed: create a new one")
        if self.regions:
            raise TransportError(
                f"{self.name}: memory is already registered: create another transport for more"
            )
        if not regions:
            raise TransportError(f"{self.name}: no region was given: register at least one")
        for place, region in enumerate(regions):
            if region.kind not in self.caps.memory:
                raise TransportError(
                    f"{self.name}: region {place} is {region.kind} memory: it takes "
                    f"{' and '.join(sorted(self.caps.memory))} memory; "
                    "other transports take other kinds"
                )
            if region.nbytes <= 0 or region.address <= 0:
                raise TransportError(
                    f"{self.name}: region {place} has {region.nbytes} bytes at "
                    f"{region.address:#x}: register a non-empty region with a valid address"
                )
        with selected(regions):
            body = self._export(regions)
        self._select_device = selector(regions)
        self.regions = tuple(regions)
        self.space = Space(
            [region.nbytes for region in regions], [region.address for region in regions]
        )
        self.descriptor = encode(self.name, body)
        return self.descriptor

    def invite(self, node: str, incarnation: Incarnation) -> bytes:
        """Return the one descriptor, which gives access to all registered memory."""
        return self.descriptor

    def connect(self, descriptor: bytes, node: str, epoch: int) -> P:
        """The owner behind the descriptor. Each epoch of a node is a peer of its own. Raises
        TransportError.
        """
        known = self._instances.get((node, epoch), {})
        if descriptor not in known:
            peer = self._reach(self._decode(descriptor, node, epoch))
            for former in [
                each for each, other in known.items() if other.generation == peer.generation
            ]:
                self._retire(known.pop(former), f"{node} epoch {epoch} has sent another descriptor")
            known = self._instances[node, epoch] = {**known, descriptor: peer}
        return known[descriptor]

    @property
    def peers(self) -> list[P]:
        """All connected peers."""
        return [peer for peers in self._instances.values() for peer in peers.values()]

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """No-op: the descriptor gives access to all of the owner's memory."""

    def revoke(self, incarnation: Incarnation) -> bool:
        """Return False: a one-sided writer cannot be kept out of memory that it was given."""
        return False

    def fence(self, node: str, epoch: int) -> bool:
        """True if the owner places the bytes, since it can reject them. The end of a one-sided
        writer is not visible.
        """
        return not self.caps.one_sided

    def let_go(self, node: str) -> None:
        """Disconnect from all instances of a node that nothing is written to any more; it may be
        connected again.
        """
        for known in [known for known in self._instances if known[0] == node]:
            self.disconnect(*known)

    def disconnect(self, node: str, epoch: int) -> None:
        """Disconnect from one instance of a node. Writes that are still queued for it fail."""
        for peer in self._instances.pop((node, epoch), {}).values():
            self._retire(peer, f"{node} was disconnected")

    def post(self, peer: P, copies: Copies | CompactCopies, tag: Tag) -> int:
        """Start a write. A range outside the regions of either side fails it, drained, before any
        byte is moved.
        """
        try:
            plan = self._plan(copies, peer)
        except BadRange as bad:
            return self.writes.add_ended(tag, str(bad))
        except Exception as error:  # no byte has moved yet
            return self.writes.add_ended(tag, threads.note(error))
        if not plan.total:
            return self.writes.add_ended(tag)
        if self._closed:
            return self.writes.add_ended(tag, "the transport is closed")
        return self._start(peer, tag, plan)

    def poll(self, handle: int) -> Progress:
        """Return the state of a write. Raises KeyError for an unknown handle."""
        return self.writes.poll(handle)

    def abort(self, handle: int) -> None:
        """Ask a write to stop. This does not prove that it has."""
        self.writes.abort(handle)

    def expire(self, handle: int, reason: str) -> None:
        """``abort``, with this as the reason of the failure."""
        self.writes.fail_handle(handle, reason)
        self.abort(handle)

    def obstacle(self) -> str | None:
        """What keeps this transport from moving bytes for any peer, as far as it can tell by
        itself; or None.
        """
        return None

    def forget(self, handle: int) -> None:
        """The user will not poll this handle again."""
        self.writes.forget(handle)

    def close(self) -> None:
        """End threads, sockets and mappings. A second call does nothing."""
        with self.writes.lock:
            if self._closed:
                return
            self._closed = True
        with selected(self.regions):
            self._close()

    def _end_peers(self, linger_s: float, limit_s: float) -> bool:
        """Fail what is under way, after a moment to drain; True when every thread has ended within
        the limit.
        """
        until_s = clock.wall_s() + limit_s
        peers = [*self.peers, *self._ended]
        for peer in peers:
            peer.end("the transport is closed", linger_s)
        joined = [peer.join(until_s - clock.wall_s()) for peer in peers]
        self.writes.fail_all("the transport is closed", drained=all(joined))
        return all(joined)

    def __del__(self) -> None:
        with contextlib.suppress(Exception):
            self.close()
