"""The owner's side of tcp: receives frames and places them, so that it alone decides what enters
its pages.

One thread a connection. Bytes enter only the pages that were published for their incarnation, and
only while it is accepted: late, forged and misdirected ones have nowhere to go. Each turn of
placing (receiving while bytes keep coming) holds the connection's gate, and before it the
incarnation is looked up among the accepted. ``revoke`` takes it out, then passes the gate of each
connection that is placing for it: after that, no byte of the incarnation can be placed. The rest of
its frames is received into a bin, so that other writes of the connection go on.

A writer has up to two connections, opens each with a ``Hello`` and gets an ``Answer``. Then it
sends one ``Frame`` after the other, each checked wholly before a byte is placed. The owner answers
each exactly once, when it has placed (or thrown away) the last byte of it.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import select
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from typing import Annotated, Final

import msgspec
import numpy as np

from kvpoll.runtime.system import clock, linux, threads
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.system.forks import keep_from_children
from kvpoll.runtime.system.port_limits import TCP, ConnectionLimit, client_host, listen_for_requests
from kvpoll.runtime.transports.gpu.bounce import Bounces, is_strided
from kvpoll.runtime.transports.interface import Allows, Copies, TransportError
from kvpoll.runtime.transports.plans.compact import CompactCopies, Grid, place
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, Space
from kvpoll.runtime.transports.plans.whole import PackedGrid, unpack_grid
from kvpoll.runtime.transports.tcp.payload import GpuPayload, Payload
from kvpoll.runtime.transports.writing.discards import Discards
from kvpoll.runtime.transports.writing.posting import (
    MISHEARD,
    SECRET_BYTES,
    Body,
    Hello,
    M,
    Secret,
    Sizes,
    heard,
    one_line,
    refusal_of,
)
from kvpoll.runtime.transports.writing.writer_thread import accept
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import REVOKED as REVOKED

MESSAGE_BYTES_MAX: Final = 1 << 20
STALL_S: Final = 30.0
"""A connection that makes no progress for this long is closed."""


@decodable
class Descriptor(Body):
    """host, port: where the owner listens. cookie: what admits a writer. sizes: bytes of each
    region.

    on_device: the regions for which a frame may have a grid. An owner of kvpoll 0.2.0 names none.
    """

    host: str
    port: Annotated[int, msgspec.Meta(gt=0, lt=1 << 16)]
    cookie: Secret
    sizes: Sizes
    on_device: tuple[int, ...] = ()

    def __str__(self) -> str:
        return f"{self.node} epoch {self.epoch} at {self.host}:{self.port}"


@decodable
class Frame(msgspec.Struct, array_like=True, frozen=True):
    """Writer to owner: ranges to fill for an incarnation, whose bytes follow.

    target, nbytes: int64[n], little-endian. source: where the bytes are in the writer's memory, if
    the owner fetches them; then none follow. grid: page lists in place of all three. If its bytes
    follow, they are its source.
    """

    number: int
    room: Incarnation
    target: bytes
    nbytes: bytes
    source: bytes = b""
    grid: PackedGrid | None = None

    def __post_init__(self) -> None:
        """Raises ValueError unless the columns are int64 arrays of equal length."""
        if len(self.target) != len(self.nbytes) or len(self.target) % 8:
            raise ValueError("target and nbytes differ in length")


@decodable
class Answer(msgspec.Struct, array_like=True, frozen=True):
    """Owner to writer, for a hello or for frame ``number``: why it was refused, or None if it
    succeeded.
    """

    refusal: str | None
    number: int = 0


def pack(message: Hello | Frame | Answer) -> bytes:
    """Encode a message, with its length in front."""
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(4, "little") + body


def answers(buffer: bytearray) -> Iterator[Answer]:
    """Remove and yield the complete answers at the start of a buffer. Raises ValueError for other
    bytes.
    """
    while len(buffer) >= 4:
        end = 4 + int.from_bytes(buffer[:4], "little")
        if end <= len(buffer) and (answer := heard(bytes(buffer[4:end]), Answer)) is not None:
            del buffer[:end]
            yield answer
        elif end <= len(buffer) or end > MESSAGE_BYTES_MAX:
            raise ValueError("not an answer")
        else:
            return


def tune(connection: socket.socket) -> None:
    """Set the socket options of both ends: non-blocking, no delay of small frames,
    and keep-alives.
    """
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.IPPROTO_TCP, linux.TCP_USER_TIMEOUT, int(STALL_S * 1000))
    keep_alive(connection)


def keep_alive(connection: socket.socket) -> None:
    """Have the kernel end a connection to a host that has vanished. Accepted connections inherit it
    from a listener.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, int(STALL_S))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, int(STALL_S / 4))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 4)


_RETIRE_LIMIT_S: Final = 2.0
_BIN: Final = memoryview(bytearray(1 << 20))
"""All threads receive discarded bytes into this buffer, which is never read."""


class Invalid(Exception):
    """A writer has sent something invalid, which ends its connection. reason: one of
    ``discards.REASONS``.
    """

    def __init__(self, reason: str, detail: object) -> None:
        super().__init__(str(detail))
        self.reason = reason


class Receiver:
    """Listens, admits writers and keeps what all connections share: the regions' space and accepted
    incarnations.

    lane: what serves a connection. discards: counts the writes that are not placed.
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
        self._lane = lane
        self._lock = threading.Lock()
        self.accepted: dict[Incarnation, Allows] = {}
        self.writers: dict[Incarnation, set[str]] = {}
        self._lanes: dict[str, dict[Lane, Hello]] = {}  # by node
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
            lane = self._lane(self, connection)
            undo.callback(self.left, lane)
            host = client_host(connection)
            with self._lock:
                self._open.add(lane)
                evicted = self._unidentified.add(lane, host)
            if evicted is not None:
                evicted.end(_RETIRE_LIMIT_S)
            lane.thread.start()
            undo.pop_all()

    # --- called by lanes --------------------------------------------------------------------------

    def admit(self, lane: Lane, hello: Hello) -> str | None:
        """Admit a writer, or return why not. Its older connection is ended first, so admission
        proves that one quiet.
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
            lane.node, lane.epoch, lane.memory = hello.node, hello.epoch, hello.memory
        place = (hello.epoch, hello.connection)
        older = [
            other
            for other, other_hello in same_node.items()
            if (other_hello.epoch, other_hello.connection) == place
        ]
        is_quiet = not self.closing and all(other.end(_RETIRE_LIMIT_S) for other in older)
        return None if is_quiet else "the owner is closing, or this writer's last connection"

    def secret_of(self, node: str) -> bytes:
        """The secret that admits a writer under this name only."""
        return hmac.digest(self.cookie, node.encode(), "sha256")[:SECRET_BYTES]

    def left(self, lane: Lane) -> None:
        """A lane's thread has ended."""
        with self._lock:
            self._open.discard(lane)
            self._unidentified.discard(lane)
            if (
                self._lanes.get(lane.node, {}).pop(lane, None) is not None
                and not self._lanes[lane.node]
            ):
                del self._lanes[lane.node]

    def enter(self, lane: Lane, incarnation: Incarnation) -> Allows | None:
        """What an incarnation accepts, if anything. Its revocation will pass this lane's gate."""
        with self._lock:
            allows = self.accepted.get(incarnation)
            if allows is not None:
                if lane.node not in self.writers.get(incarnation, (lane.node,)):
                    raise Invalid(
                        "wrong_writer", "bytes for pages that were published to another rank"
                    )
                self._placing.setdefault(incarnation, set()).add(lane)
        return allows

    # --- called by the transport's user -----------------------------------------------------------

    def revoke(self, incarnation: Incarnation) -> None:
        """When this returns, no byte of this incarnation can be placed any more. Waits for one turn
        of placing, where one is under way for it.
        """
        with self._lock:
            self.writers.pop(incarnation, None)
            self.accepted.pop(incarnation, None)
            lanes = self._placing.pop(incarnation, ())
        for lane in lanes:
            lane.stop_placing(incarnation)

    def close(self, limit_s: float) -> None:
        """End all connections, and only then the listener, so a refused connection proves that
        nothing is placed.
        """
        self.closing = True
        until_s = clock.wall_s() + limit_s
        with self._lock:
            lanes = list(self._open)
        for lane in lanes:
            lane.end(0)
        for lane in lanes:
            lane.end(max(0.0, until_s - clock.wall_s()))
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes its thread
        self._thread.join(max(0.1, until_s - clock.wall_s()))
        self._listener.close()


class Lane(ABC):
    """One connection of one writer, and its thread. node, epoch, memory: from the hello of an
    admitted writer.
    """

    form: type[Frame] = Frame
    # The hello describes the writer's memory if the owner fetches the bytes.
    hello_bytes_max = MESSAGE_BYTES_MAX

    def __init__(self, receiver: Receiver, connection: socket.socket) -> None:
        self._receiver = receiver
        self._connection = connection
        self._gate = threading.Lock()
        self._stop = bytearray(1)  # set to end the turn of placing
        self._ending = False
        self.node, self.epoch, self.memory = "", 0, b""
        self._answering = threading.Lock()
        self._placing: Incarnation | None = None
        self._arriving: Incarnation | None = None  # of the frame that is being received
        # the writer sees the end
        self.thread = threads.Thread("kvpoll-tcp-lane", self._run, threads.no_recovery)

    def stop_placing(self, incarnation: Incarnation) -> None:
        """Wait for the end of the turn that may place for this incarnation; the thread finds it
        revoked at the next.
        """
        if self._placing == incarnation:
            self._stop[0] = 1
            with self._gate:
                pass

    def end(self, limit_s: float) -> bool:
        """End the connection; True when its thread places nothing any more."""
        self._ending = True
        self._stop[0] = 1
        with contextlib.suppress(OSError):  # it may have ended by itself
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
                    self._take_frame()
        except Invalid as error:
            self._discard(error.reason, str(error))
        except OSError as error:  # the connection has ended
            if self._arriving is not None:
                is_wanted = self._arriving in self._receiver.accepted and not self._receiver.closing
                self._discard("interrupted" if is_wanted else "revoked", one_line(error))
        finally:
            # Closed only here, after the last placement: the writer reads the connection's end as
            # "nothing more".
            with self._answering:
                self._connection.close()
            self._receiver.left(self)

    def _discard(self, reason: str, detail: str) -> None:
        self._receiver.discards.add(reason, self.node, self._arriving, detail)

    def _greet(self) -> bool:
        """Receive the hello and answer it. True if the writer is admitted."""
        hello = self._receive_hello()
        if hello is None:  # not a writer, so no write is lost
            self._answer(MISHEARD)
            return False
        refusal = self._receiver.admit(self, hello)
        if refusal is not None:
            self._receiver.discards.add("not_admitted", hello.node, None, refusal)
        self._answer(refusal)
        return refusal is None

    def _receive_hello(self) -> Hello | None:
        """Receive the first message, or return None if it is not a hello. Raises TimeoutError."""
        deadline_s = clock.wall_s() + TCP.request_s
        length = int.from_bytes(self._take_before(4, deadline_s), "little")
        if length > self.hello_bytes_max:
            return None
        return heard(self._take_before(length, deadline_s), Hello)

    def _take_before(self, nbytes: int, deadline_s: float) -> bytes:
        """Receive exactly ``nbytes``. Unlike in ``_take``, progress does not extend the time."""
        buffer = memoryview(bytearray(nbytes))
        missing = buffer
        while missing:
            left_s = max(0.0, deadline_s - clock.wall_s())
            missing = missing[self._receive(missing, left_s) :]
        return bytes(buffer)

    def _take_frame(self) -> None:
        frame = self._hear(self.form, None)
        self._arriving = self._placing = frame.room
        self._serve(frame, self._receiver.enter(self, frame.room))
        self._arriving = None

    def _serve(self, frame: Frame, allows: Allows | None) -> None:
        """Check a frame, place its bytes and answer. allows: None if its room is not accepted."""
        try:
            ranges = Copies(
                *(
                    np.frombuffer(each, np.int64)
                    for each in (frame.source, frame.target, frame.nbytes)
                )
            )
            regions = self._receiver.space.regions_of("target", ranges.target, ranges.nbytes)
            grid = None if frame.grid is None else self._checked(frame.grid)
        except ValueError as error:
            raise Invalid("bad_range", error) from None
        if allows is not None and not (
            allows(ranges.target, ranges.nbytes)
            if grid is None
            else CompactCopies([grid], ranges).is_allowed(allows)
        ):
            raise Invalid("unpublished_pages", "bytes for pages that were not published")
        refusal = self._place(grid or ranges, regions, frame.room if allows is not None else None)
        if refusal is not None:
            self._discard("revoked" if refusal == REVOKED else "copy_failed", refusal)
        self._arriving = None
        self._answer(refusal, frame.number)

    def _checked(self, packed: PackedGrid) -> Grid:
        """Raises ValueError unless strided copies can fill this grid."""
        grid = unpack_grid(packed)
        if not (
            grid.is_well_formed
            and is_strided(grid)
            and grid.ranges * grid.nbytes <= self._receiver.space.total
        ):
            raise ValueError("the frame's grid is malformed")
        return grid

    @abstractmethod
    def _place(
        self, ranges: Copies | Grid, regions: Integers, room: Incarnation | None
    ) -> str | None:
        """Place a frame's bytes while holding the gate, as long as ``_may_place(room)``; none if
        ``room`` is None.

        Returns why not all of them were placed, or None.
        """

    def _may_place(self, room: Incarnation) -> bool:
        """Whether the incarnation is still accepted. Call it while holding the gate."""
        return room in self._receiver.accepted and not self._ending

    def _hear(self, form: type[M], limit_s: float | None) -> M:
        """Receive the next message. Raises Invalid unless it has this type."""
        length = int.from_bytes(self._take(4, limit_s), "little")
        message = heard(self._take(length, STALL_S), form) if length <= MESSAGE_BYTES_MAX else None
        if message is None:
            raise Invalid("malformed", f"a {form.__name__} was expected")
        return message

    def _take(self, nbytes: int, limit_s: float | None) -> bytes:
        """Receive exactly ``nbytes``. With ``limit_s=None``, the wait for the first byte has no
        limit.
        """
        buffer = bytearray(nbytes)
        got = 0
        while got < nbytes:
            got += self._receive(
                memoryview(buffer)[got:], limit_s if limit_s or not got else STALL_S
            )
        return bytes(buffer)

    def _receive(self, into: memoryview, limit_s: float | None) -> int:
        while (got := self._received([into])) is None:
            self._wait(limit_s)
        return got

    def _received(self, views: list[memoryview]) -> int | None:
        """Receive into these buffers without waiting; None if no bytes are there. It is tried
        before any wait, since each system call releases the GIL, which costs milliseconds beside a
        busy engine.
        """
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
    """Receives the bytes behind a frame into the pages. A frame is answered only when they are
    there, on a GPU too.
    """

    hello_bytes_max = TCP.request_bytes

    def __init__(
        self, bounces: Bounces | None, receiver: Receiver, connection: socket.socket
    ) -> None:
        super().__init__(receiver, connection)
        self._bounces = bounces

    def _payload(self, ranges: Copies | Grid, regions: Integers) -> Payload:
        space, bounces = self._receiver.space, self._bounces
        if isinstance(ranges, Grid):
            try:
                placed = place(ranges, Space([ranges.ranges * ranges.nbytes]), space)
            except ValueError as error:
                raise Invalid("bad_range", error) from None
            if bounces is None or not bounces.on_device[placed.target_region].all():
                raise Invalid("bad_range", "a grid for host memory")
            return GpuPayload(placed, bounces)
        addresses = space.addresses_of(ranges.target, regions)
        if bounces is not None and bounces.touch_device(regions):
            return GpuPayload(Plan(addresses, addresses, ranges.nbytes, regions, regions), bounces)
        return Payload(addresses, ranges.nbytes)

    def _place(
        self, ranges: Copies | Grid, regions: Integers, room: Incarnation | None
    ) -> str | None:
        payload = self._payload(ranges, regions)
        while payload.left:
            with self._gate:
                self._stop[0] = 0  # before the check: ``revoke`` sets it after withdrawing the room
                if room is None or not self._may_place(room):
                    break
                payload.move(self._connection, False, self._stop)
            if payload.left:
                self._wait(STALL_S)  # not behind the gate, which a revocation waits for
        left = payload.left
        while left:
            left -= self._receive(_BIN[: min(left, len(_BIN))], STALL_S)
        return REVOKED if payload.left or room is None else None
