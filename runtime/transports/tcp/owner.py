"""The owner's side of tcp: it places the bytes itself, and so decides what enters its pages.

A *lane* is one connection and its thread. It checks a whole frame before it places a byte. Bytes
enter only the pages that were published for their incarnation, and only while that is accepted. So
late, forged and misdirected bytes have nowhere to go.

``revoke`` is a fence because of each lane's *gate*, a lock:

1. A lane places bytes only while it holds its gate, and after it has checked there that the
   incarnation is accepted. It releases the gate whenever it has to wait for bytes.
2. ``revoke`` removes the incarnation from the accepted ones. It then takes and releases the gate of
   each lane that is placing for it. So the copy under way has ended, and no other can begin.

The rest of a revoked frame is received and discarded, so the connection's other writes go on.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import select
import socket
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import numpy as np

from kvpoll.runtime.system import clock, threads
from kvpoll.runtime.system.forks import keep_from_children
from kvpoll.runtime.system.port_limits import TCP, ConnectionLimit, client_host, listen_for_requests
from kvpoll.runtime.transports.gpu.bounce import Bounces
from kvpoll.runtime.transports.interface import Allows, Copies, TransportError, one_line
from kvpoll.runtime.transports.plans.compact import CompactCopies, Grid, PackedGrid, unpack_grid
from kvpoll.runtime.transports.plans.plan import checked, planned
from kvpoll.runtime.transports.plans.ranges import Integers, Space
from kvpoll.runtime.transports.tcp import wire
from kvpoll.runtime.transports.tcp.payload import Payload
from kvpoll.runtime.transports.tcp.wire import MESSAGE_BYTES_MAX, Answer, Frame, pack, tune
from kvpoll.runtime.transports.writing.descriptors import (
    BAD_HELLO,
    SECRET_BYTES,
    Hello,
    M,
    refusal_of,
    try_decode,
)
from kvpoll.runtime.transports.writing.discards import Discards
from kvpoll.runtime.transports.writing.writer_thread import accept
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import REVOKED

_RETIRE_LIMIT_S: Final = 2.0
"""How long to wait for the thread of a connection that is being replaced or evicted."""

_DISCARD_BUFFER: Final = memoryview(bytearray(1 << 20))
"""All threads receive discarded bytes into this buffer, which is never read."""


class Invalid(Exception):
    """A writer has sent something invalid, which ends its connection.

    reason: one of ``discards.REASONS``.
    """

    def __init__(self, reason: str, detail: object) -> None:
        super().__init__(str(detail))
        self.reason = reason


class Receiver:
    """Listens, admits writers, and keeps what all lanes share.

    * lane: creates the lane for a connection.
    * discards: counts the writes that are not placed.
    * accepted: the published pages of each incarnation that may be written to.
    * writers: the ranks that were invited to an incarnation. Without an entry, any may write.
    """

    def __init__(
        self,
        space: Space,
        lane: Callable[[Receiver, socket.socket], Lane],
        host: str,
        port: int,
        discards: Discards,
    ) -> None:
        self.discards = discards
        self.cookie = secrets.token_bytes(SECRET_BYTES)
        self.space = space
        self._make_lane = lane
        self._lock = threading.Lock()
        self.accepted: dict[Incarnation, Allows] = {}
        self.writers: dict[Incarnation, set[str]] = {}
        self._lanes: dict[str, dict[Lane, Hello]] = {}  # The admitted ones, by node.
        self._open: set[Lane] = set()
        self._unidentified: ConnectionLimit[Lane] = ConnectionLimit(TCP.connections)
        self._placing: dict[Incarnation, set[Lane]] = {}
        self.closing = False
        try:
            self._listener = keep_from_children(listen_for_requests(host, port, TCP))
        except OSError as error:
            raise TransportError(
                f"tcp: cannot listen on {host} port {port}: {error.strerror or error}: "
                "name an address of this host and a free port (0 lets the system choose)"
            ) from None
        self.port: int = self._listener.getsockname()[1]
        self._thread = threads.Thread(
            "kvpoll-tcp-owner", partial(threads.repeat, self._accept, lambda: not self.closing)
        )
        self._thread.start()

    def _accept(self) -> None:
        """Give the next connection a lane. If that fails it is closed, which fails its writes."""
        if (connection := accept(self._listener)) is None:
            return
        with contextlib.ExitStack() as undo:
            undo.callback(connection.close)
            lane = self._make_lane(self, connection)
            undo.callback(self.remove, lane)
            host = client_host(connection)
            with self._lock:
                self._open.add(lane)
                evicted = self._unidentified.add(lane, host)
            if evicted is not None:
                evicted.end(_RETIRE_LIMIT_S)
            lane.thread.start()
            undo.pop_all()

    # -- called by lanes

    def admit(self, lane: Lane, hello: Hello) -> str | None:
        """Admit a writer, or return why not.

        The connection that this one replaces is ended first, so that it places no more bytes.
        """
        with self._lock:
            refusal = refusal_of(hello, (self.secret_of(hello.node), self.cookie))
            if refusal is not None:
                return refusal
            same_node = dict(self._lanes.get(hello.node, {}))
            if any(
                other_hello.epoch == hello.epoch and other_hello.writer != hello.writer
                for other_hello in same_node.values()
            ):
                return (
                    "another engine of this name and epoch is writing: give each a name, "
                    "or an epoch, of its own"
                )
            self._lanes.setdefault(hello.node, {})[lane] = hello
            self._unidentified.discard(lane)
            lane.node = hello.node
            lane.epoch = hello.epoch
            lane.memory = hello.memory
        replaced = [
            other
            for other, other_hello in same_node.items()
            if other_hello.epoch == hello.epoch and other_hello.connection == hello.connection
        ]
        is_quiet = not self.closing and all(other.end(_RETIRE_LIMIT_S) for other in replaced)
        if is_quiet:
            return None
        return "the owner is closing, or this writer's last connection has not ended yet"

    def secret_of(self, node: str) -> bytes:
        """The secret that admits a writer under this name only."""
        return hmac.digest(self.cookie, node.encode(), "sha256")[:SECRET_BYTES]

    def remove(self, lane: Lane) -> None:
        """Forget a lane whose thread has ended."""
        with self._lock:
            self._open.discard(lane)
            self._unidentified.discard(lane)
            same_node = self._lanes.get(lane.node, {})
            if lane in same_node:
                del same_node[lane]
                if not same_node:
                    del self._lanes[lane.node]

    def enter(self, lane: Lane, incarnation: Incarnation) -> Allows | None:
        """Return an incarnation's published pages, or None if it is not accepted. Raises Invalid.

        From now on, its revocation waits at this lane's gate.
        """
        with self._lock:
            allows = self.accepted.get(incarnation)
            if allows is None:
                return None
            invited = self.writers.get(incarnation)
            if invited is not None and lane.node not in invited:
                raise Invalid("wrong_writer", "bytes for pages that were published to another rank")
            self._placing.setdefault(incarnation, set()).add(lane)
        return allows

    # -- called by the transport's user

    def revoke(self, incarnation: Incarnation) -> None:
        """Fence an incarnation: wait for the copies under way, and allow no further one."""
        with self._lock:
            self.writers.pop(incarnation, None)
            self.accepted.pop(incarnation, None)
            lanes = self._placing.pop(incarnation, ())
        for lane in lanes:
            lane.stop_placing(incarnation)

    def disconnect(self, node: str, epoch: int) -> None:
        """End the connections of a writer's instance. It does not wait.

        A writer that hangs would otherwise keep its lanes, and what they have mapped.
        """
        with self._lock:
            lanes = [lane for lane in self._lanes.get(node, ()) if lane.epoch == epoch]
        for lane in lanes:
            lane.end(limit_s=0)

    def close(self, limit_s: float, memory: object = None) -> None:
        """End all connections, and then the listener.

        In this order, a refused connection proves that nothing is placed any more.

        memory: stays allocated until a lane that outlasts the limit has ended.
        """
        self.closing = True
        until_s = clock.wall_s() + limit_s
        with self._lock:
            lanes = list(self._open)
        for lane in lanes:
            lane.thread.keep(memory)
            lane.end(limit_s=0)
        for lane in lanes:
            lane.end(max(0.0, until_s - clock.wall_s()))
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # A close alone would not wake its thread.
        self._thread.join(max(0.1, until_s - clock.wall_s()))
        self._listener.close()


class Lane(ABC):
    """One connection of one writer, and its thread.

    node, epoch, memory: from the hello of an admitted writer.
    """

    form: type[Frame] = Frame
    # The hello describes the writer's memory if the owner fetches the bytes.
    hello_bytes_max = MESSAGE_BYTES_MAX

    def __init__(self, receiver: Receiver, connection: socket.socket) -> None:
        self._receiver = receiver
        self._connection = connection
        self._gate = threading.Lock()
        self._stop = bytearray(1)  # Set to make native code return, which releases the gate.
        self._ending = False
        self.node = ""
        self.epoch = 0
        self.memory = b""
        self._answering = threading.Lock()
        self._placing: Incarnation | None = None  # That of the latest frame.
        self._arriving: Incarnation | None = None  # The same, but only until the frame is complete.
        # After an exception the connection ends, and the writer fails its writes and reconnects.
        self.thread = threads.Thread("kvpoll-tcp-lane", self._run, threads.no_recovery)

    def stop_placing(self, incarnation: Incarnation) -> None:
        """Wait for the end of the copy that may be under way for a revoked incarnation."""
        if self._placing == incarnation:
            self._stop[0] = 1
            with self._gate:
                pass

    def end(self, limit_s: float) -> bool:
        """End the connection. Returns whether its thread places nothing any more."""
        self._ending = True
        self._stop[0] = 1
        with contextlib.suppress(OSError):  # It may have ended by itself.
            self._connection.shutdown(socket.SHUT_RD)
        if self.thread is threading.current_thread() or self.thread.ident is None:
            return True
        self.thread.join(limit_s)
        return not self.thread.is_alive()

    def _run(self) -> None:
        try:
            tune(self._connection)
            if self._greet():
                while True:
                    self._serve_next_frame()
        except Invalid as error:
            self._discard(error.reason, str(error))
        except OSError as error:  # The connection has ended.
            if self._arriving is not None:
                is_wanted = self._arriving in self._receiver.accepted and not self._receiver.closing
                self._discard("interrupted" if is_wanted else "revoked", one_line(error))
        finally:
            # Closed only here, after the last placement: the writer reads the connection's end as
            # "nothing more".
            with self._answering:
                self._connection.close()
            self._receiver.remove(self)

    def _discard(self, reason: str, detail: str) -> None:
        self._receiver.discards.add(reason, self.node, self._arriving, detail)

    def _greet(self) -> bool:
        """Receive the hello and answer it. True if the writer is admitted."""
        hello = self._receive_hello()
        if hello is None:  # It is no writer, so this does not count as a discarded write.
            self._answer(BAD_HELLO)
            return False
        refusal = self._receiver.admit(self, hello)
        if refusal is not None:
            self._receiver.discards.add("not_admitted", hello.node, None, refusal)
        self._answer(refusal)
        return refusal is None

    def _receive_hello(self) -> Hello | None:
        """Receive the first message, or return None if it is not a hello. Raises TimeoutError."""
        deadline_s = clock.wall_s() + TCP.request_s
        length = int.from_bytes(self._receive_before(4, deadline_s), "little")
        if length > self.hello_bytes_max:
            return None
        return try_decode(self._receive_before(length, deadline_s), Hello)

    def _receive_before(self, nbytes: int, deadline_s: float) -> bytes:
        """Receive exactly ``nbytes``. A client cannot extend the time by sending slowly."""
        buffer = memoryview(bytearray(nbytes))
        missing = buffer
        while missing:
            left_s = max(0.0, deadline_s - clock.wall_s())
            missing = missing[self._receive(missing, left_s) :]
        return bytes(buffer)

    def _serve_next_frame(self) -> None:
        frame = self._receive_message(self.form, limit_s=None)
        self._arriving = frame.room
        self._placing = frame.room
        allows = self._receiver.enter(self, frame.room)
        self._serve(frame, allows)
        self._arriving = None

    def _serve(self, frame: Frame, allows: Allows | None) -> None:
        """Check a frame, place its bytes and answer. allows: None if its room is not accepted."""
        try:
            ranges = Copies(
                source=np.frombuffer(frame.source, np.int64),
                target=np.frombuffer(frame.target, np.int64),
                nbytes=np.frombuffer(frame.nbytes, np.int64),
            )
            regions = self._receiver.space.regions_of("target", ranges.target, ranges.nbytes)
            grid = None if frame.grid is None else self._checked_grid(frame.grid)
        except ValueError as error:
            raise Invalid("bad_range", error) from None
        room = None
        if allows is not None:
            if grid is None:
                is_published = allows(ranges.target, ranges.nbytes)
            else:
                is_published = CompactCopies([grid], ranges).is_allowed(allows)
            if not is_published:
                raise Invalid("unpublished_pages", "bytes for pages that were not published")
            room = frame.room
        refusal = self._place(grid or ranges, regions, room)
        if refusal is not None:
            self._discard("revoked" if refusal == REVOKED else "copy_failed", refusal)
        self._arriving = None
        self._answer(refusal, frame.number)

    def _checked_grid(self, packed: PackedGrid) -> Grid:
        """Unpack a grid. Raises ValueError unless strided copies can fill it."""
        grid = unpack_grid(packed)
        is_valid = grid.is_well_formed and wire.fits_frame(grid)
        if not is_valid or grid.total > self._receiver.space.total:
            raise ValueError("the frame's grid is malformed")
        return grid

    @abstractmethod
    def _place(
        self, ranges: Copies | Grid, regions: Integers, room: Incarnation | None
    ) -> str | None:
        """Place a frame's bytes. Returns why not all of them were placed, or None.

        It may copy only while it holds the gate and ``_may_place(room)``. ``room`` is None if the
        incarnation was not accepted when the frame arrived.
        """

    def _may_place(self, room: Incarnation) -> bool:
        """Whether the incarnation is still accepted. Call it while holding the gate."""
        return room in self._receiver.accepted and not self._ending

    def _receive_message(self, form: type[M], limit_s: float | None) -> M:
        """Receive the next message. Raises Invalid unless it has this type."""
        length = int.from_bytes(self._receive_exactly(4, limit_s), "little")
        message = (
            try_decode(self._receive_exactly(length, wire.STALL_S), form)
            if length <= MESSAGE_BYTES_MAX
            else None
        )
        if message is None:
            raise Invalid("malformed", f"a {form.__name__} was expected")
        return message

    def _receive_exactly(self, nbytes: int, limit_s: float | None) -> bytes:
        """Receive exactly ``nbytes``. Without ``limit_s``, only the first byte may take forever."""
        buffer = bytearray(nbytes)
        got = 0
        while got < nbytes:
            got += self._receive(memoryview(buffer)[got:], limit_s)
            limit_s = limit_s or wire.STALL_S
        return bytes(buffer)

    def _receive(self, into: memoryview, limit_s: float | None) -> int:
        # Waiting first would add a system call. Each releases the GIL, which takes milliseconds to
        # get back from a busy engine.
        while (got := self._try_receive([into])) is None:
            self._wait(limit_s)
        return got

    def _try_receive(self, views: list[memoryview]) -> int | None:
        """Receive into these buffers without waiting. Returns None if no bytes are there."""
        try:
            got = 0 if self._ending else self._connection.recvmsg_into(views)[0]
        except BlockingIOError:
            return None
        if got == 0:
            raise ConnectionError
        return got

    def _wait(self, limit_s: float | None) -> None:
        poll = select.poll()
        poll.register(self._connection, select.POLLIN)
        if not poll.poll(None if limit_s is None else limit_s * 1000):
            raise TimeoutError

    def _answer(self, refusal: str | None, number: int = 0) -> None:
        with self._answering:
            self._connection.sendall(pack(Answer(refusal, number)))


class ReceivingLane(Lane):
    """Receives a frame's bytes into the pages. It answers once they are there, also on a GPU."""

    hello_bytes_max = TCP.request_bytes

    def __init__(
        self, bounces: Bounces | None, receiver: Receiver, connection: socket.socket
    ) -> None:
        super().__init__(receiver, connection)
        self._bounces = bounces

    def _payloads(self, ranges: Copies | Grid, regions: Integers) -> list[Payload]:
        """Return where a frame's bytes go, in their order. Raises Invalid."""
        space = self._receiver.space
        if isinstance(ranges, Copies) and not (space.has_device and space.on_device[regions].any()):
            return [Payload(space.addresses_of(ranges.target, regions), ranges.nbytes)]
        # The plan's source is the stream.
        try:
            if isinstance(ranges, Grid):
                plan = checked([ranges.scattered()], Space([ranges.total]), space)
                if False in space.locate(ranges.target.planes).kinds:
                    raise ValueError("a grid for host memory")
            else:
                offsets = np.cumsum(ranges.nbytes) - ranges.nbytes
                plan = planned(ranges._replace(source=offsets), Space([ranges.total]), space)
        except ValueError as error:
            raise Invalid("bad_range", error) from None
        assert self._bounces is not None
        return Payload.arriving(plan, self._bounces)

    def _place(
        self, ranges: Copies | Grid, regions: Integers, room: Incarnation | None
    ) -> str | None:
        payloads = deque(self._payloads(ranges, regions))
        while payloads:
            with self._gate:
                # Clearing the flag after the check could erase the signal of a revocation.
                self._stop[0] = 0
                if room is None or not self._may_place(room):
                    break
                if payloads[0].left:
                    payloads[0].move(self._connection, sends=False, stop=self._stop)
            if payloads[0].left:
                # Waiting with the gate held would let a stalled writer block ``revoke``.
                self._wait(wire.STALL_S)
            else:
                payloads.popleft()
        # The next frame begins only behind the bytes that were not placed.
        left = sum(payload.left for payload in payloads)
        while left:
            left -= self._receive(_DISCARD_BUFFER[: min(left, len(_DISCARD_BUFFER))], wire.STALL_S)
        return REVOKED if payloads else None
