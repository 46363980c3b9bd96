"""tcp, the default transport across hosts: the writer sends frames, and the owner places them.

This module has the writer and the transport, ``owner.py`` the owner, and ``wire.py`` the messages.

Because the owner places every byte, ``revoke`` fences at once, whatever the writer does. The
payload is neither encrypted nor signed: the descriptor's cookie stops unauthenticated clients, not
eavesdroppers. It listens on loopback by default. GPU memory passes through bounce buffers
(``payload.py``).

A write is done when the owner has answered. If a connection ends before that, its writes have
failed and settled: this process reads and sends no more of them. The network, a proxy or the
owner's kernel may still hold bytes, and no close of a connection rules that out, so the owner
revokes the pages before it reuses them.
"""

from __future__ import annotations

import errno
import math
import os
import select
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Final

import msgspec

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.addresses import WILDCARDS, listening_host, parse_host, resolve_all
from kvpoll.runtime.system.forks import keep_from_children
from kvpoll.runtime.transports.gpu.bounce import Bounces
from kvpoll.runtime.transports.interface import (
    Allows,
    Caps,
    Death,
    Region,
    Tag,
    TransportError,
    Wake,
)
from kvpoll.runtime.transports.plans.compact import Grid, pack_grid
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.properties import Properties
from kvpoll.runtime.transports.tcp import wire
from kvpoll.runtime.transports.tcp.owner import Lane, Receiver, ReceivingLane
from kvpoll.runtime.transports.tcp.payload import Payload
from kvpoll.runtime.transports.writing.descriptors import Hello, encode
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write
from kvpoll.runtime.transports.writing.posting_transport import PostingTransport
from kvpoll.runtime.transports.writing.writer_thread import Peer, Refused
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import Incarnation

FRAME_BYTES: Final = 16 << 20
"""Usual limit of a frame. A write above it is *long*, and uses two connections."""

LONG_FRAME_BYTES: Final = 64 << 20
"""Limit of any frame with bytes."""

FRAMES_MAX: Final = 1024
"""Most parts that may await an answer on one connection."""

_UNANSWERED_MAX: Final = 4
"""Most frames of one write to send before its answers are read, so that a refusal is noticed."""

_CONNECT_LIMIT_S: Final = wire.STALL_S
_ADDRESS_LIMIT_S: Final = 2.0
"""Limit of one attempt to connect. The kernel's own pauses between attempts grow to a minute."""

_ABORT_LIMIT_S: Final = 1.0
"""How long an unresponsive owner may take to answer once all writes in flight to it are aborted."""

_TICK_S: Final = 0.5
"""Interval at which a busy connection is checked for a stall."""

_NEVER: Final = bytearray(1)
"""A stop flag that is never set. After half a frame, the owner could not find the next one."""

_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)
"""The value of SO_LINGER with which a close resets the connection."""


def _frame_limits(plan: Plan) -> tuple[int, int]:
    """Return the most ranges and bytes of a frame.

    A long write has longer frames, because each costs the owner some waits for the GIL.
    """
    return wire.RANGES_MAX, min(max(FRAME_BYTES, plan.total // 4), LONG_FRAME_BYTES)


class _SharedFrames:
    """The frames of one write, which two threads take in turns."""

    def __init__(self, frames: Iterator[Plan]) -> None:
        self._frames = frames
        self._lock = threading.Lock()

    def __iter__(self) -> _SharedFrames:
        return self

    def __next__(self) -> Plan:
        with self._lock:
            return next(self._frames)


class _Lost(Exception):
    """The connection is over, or there is none."""


class _Silent(_Lost):
    """The owner has not answered in time."""


class TcpPeer(Peer[Plan, range]):
    """An owner, and the connection to it while there is one.

    A part is one frame, or a whole plan from which native code sends many. Its ticket is the
    numbers of its frames.

    source: the buffers for the writer's GPU memory, if its bytes are sent.
    """

    def __init__(
        self, owner: wire.Descriptor, hello: Hello, source: Bounces | None, writes: PostedWrites
    ) -> None:
        super().__init__(
            name=f"kvpoll-tcp-to-{owner.node}",
            owner=str(owner),
            writes=writes,
            space=Space(owner.sizes, on_device=owner.on_device),
            parts=self.frames,
            depth=FRAMES_MAX,
        )
        self._descriptor = owner
        self._hello = hello
        self._source = source
        # Only the thread touches what follows.
        self._connection: socket.socket | None = None
        self._sent = 0  # The number of the last frame. It goes on across connections.
        self._answers: dict[int, wire.Answer | None] = {}  # For each frame in flight.
        self._received = bytearray()  # The start of an answer that is incomplete.
        self._progress_s = 0.0
        # The last frame of a connection that has ended, and why it has.
        self._lost_through = 0
        self._lost_reason = ""

    def frames(self, plan: Plan) -> Iterator[Plan]:
        """The parts of a write. One that touches a GPU goes window by window."""
        if plan.is_native and not (plan.source.has_device or plan.target.has_device):
            return plan.until_taken()
        ranges_max, bytes_max = _frame_limits(plan)

        def is_never_listed(grid: Grid) -> bool:
            from_device, _ = plan.kinds(grid)
            return from_device and self._takes_grid(grid)

        return plan.windows(bytes_max, ranges_max, is_never_listed)

    def _takes_grid(self, grid: Grid) -> bool:
        """Return whether the owner takes this in place of a list of its ranges."""
        _, to_device = self.space.place_of(grid.target.planes.item(0))
        return to_device and wire.fits_frame(grid)

    def frame(self, window: Plan, room: Incarnation, number: int) -> list[Payload]:
        """A frame, and the pages that follow it."""
        grid = window.grids[0]
        if self._takes_grid(grid):
            frame = wire.Frame(number, room, b"", b"", grid=pack_grid(grid.scattered()))
        else:
            _, target, nbytes = window.listed()
            frame = wire.Frame(number, room, target.tobytes(), nbytes.tobytes())
        return Payload.framed(wire.pack(frame), window, self._source)

    # -- the thread

    def connect(self) -> None:
        """Connect unless there is a connection. If that fails, a later write tries again."""
        if self._connection is None:
            # Otherwise the writes of a lost connection would fail only after the next is made.
            self._poll_parts()
            try:
                self._connection = self._connect()
            except (OSError, BadInput, _Lost) as error:  # No byte of a page has been sent.
                raise Refused(f"{self._owner} cannot be reached: {error}") from None

    def begin(self, part: Plan, tag: Tag) -> range:
        """Send a part's frames to their end, and return their numbers."""
        assert self._connection is not None
        first = self._sent + 1
        if isinstance(part, Plan) and part.is_native:
            out = self._send_whole(self._connection, part, tag.incarnation)
        else:
            out = self._send_frame(part, tag.incarnation)
        while out:
            self._exchange(out)
        return range(first, self._sent + 1)

    def _send_frame(self, part: Plan, room: Incarnation) -> list[Payload]:
        """Begin to send one frame. Returns what is left of it."""
        self._sent += 1
        self._answers[self._sent] = None
        out = self.frame(part, room, self._sent)
        self._progress_s = clock.wall_s()
        if len(self._in_flight) >= _UNANSWERED_MAX:
            return out
        is_only_write = all(flight.write is self._current for flight in self._in_flight)
        if is_only_write:
            # Nobody waits for an answer yet, so save the poll, which would release the GIL.
            self._exchange(out, waits=False)
        return out

    def _send_whole(
        self, connection: socket.socket, plan: Plan, room: Incarnation
    ) -> list[Payload]:
        """Send frames while the owner keeps up. Returns what is left of the last one."""
        assert self._current is not None
        is_long = plan.total > FRAME_BYTES
        # If no other write is queued, awaiting the answers natively saves two waits for the GIL.
        waits = is_long and not self._queue
        unanswered = sum(answer is None for answer in self._answers.values()) if waits else 0
        first = self._sent + 1
        heard_s = self._heard_s
        try:
            if is_long:
                # The call lasts only while bytes move, so its duration must not count as silence.
                self._heard_s = math.inf
            sent = plan.send(
                connection,
                room=msgspec.msgpack.encode(room),
                number=first,
                limits=_frame_limits(plan),
                received=bytes(self._received),
                unanswered=unanswered,
                waits=waits,
                stop=self._current.stop,
            )
        finally:
            self._heard_s = heard_s
        self._answers |= dict.fromkeys(range(first, first + sent.frames))
        self._sent += sent.frames
        self._received[:] = sent.received
        self._progress_s = clock.wall_s()
        try:
            self._record_answers(self._take_answers())
            if sent.error is not None:
                raise sent.error
        except (OSError, _Lost) as error:
            self._drop_connection(f"the connection to {self._owner} failed: {error}")
            return []
        return [Payload(sent.addresses, sent.nbytes, sent.done)] if len(sent.nbytes) else []

    def landed(self, ticket: range) -> bool:
        """Return whether the owner has placed all these frames. Raises Refused.

        A failure is never ``Broken``: ``begin`` has returned, so nothing reads the source any more.
        """
        answers = [self._answers[number] for number in ticket]
        reason = None
        for answer in answers:
            if answer is not None and answer.refusal is not None:
                reason = answer.refusal
                break
        if reason is None and None in answers:
            if ticket[-1] > self._lost_through:
                return False
            reason = self._lost_reason
        for number in ticket:
            del self._answers[number]
        if reason is not None:
            raise Refused(reason)
        return True

    def interrupt(self, reason: str) -> bool:
        """Reset the connection, which may be in the middle of a frame."""
        self._drop_connection(reason)
        awaited = {number for flight in self._in_flight for number in flight.ticket}
        self._answers = {
            number: answer for number, answer in self._answers.items() if number in awaited
        }
        return True

    def close(self) -> None:
        """Close the connection, which has nothing in flight."""
        self._drop_connection("the connection was closed")

    def _work(self) -> None:
        super()._work()
        # Frames that are still unanswered settle only when their connection has ended.
        self._drop_connection(str(self._end_reason))
        self._poll_parts()

    def _idle(self) -> None:
        self._exchange([])

    def _exchange(self, out: list[Payload], waits: bool = True) -> None:
        """Receive answers and send some of ``out``, from which complete payloads are removed.

        waits: first wait until one of the two is possible. Otherwise only try to send.
        """
        connection = self._connection
        is_busy = bool(out or self._in_flight)
        left_s = max(0.0, self._linger_until_s - clock.wall_s())
        ready = select.POLLOUT
        if waits:
            events = select.POLLIN | select.POLLOUT if out else select.POLLIN
            ready = self._wait(connection, events, min(_TICK_S, left_s) if is_busy else None)
        if connection is None:
            return
        try:
            if ready & ~select.POLLOUT:
                self._record_answers(self._receive_answers(connection))
            while out and ready & select.POLLOUT:
                if out[0].done:
                    # It had filled the kernel's buffer, so new room shows that bytes have arrived.
                    self._heard_s = clock.wall_s()
                out[0].move(connection, sends=True, stop=_NEVER)
                if out[0].left:
                    break
                del out[0]
        except BlockingIOError:
            pass
        except (OSError, _Lost) as error:
            self._drop_connection(f"the connection to {self._owner} failed: {error}")
            out.clear()
        if ready or not is_busy:
            self._progress_s = clock.wall_s()
        else:
            self._end_if_stalled(out, left_s)

    def _end_if_stalled(self, out: list[Payload], left_s: float) -> None:
        """End a connection without progress; sooner if it only keeps failed writes unsettled."""
        writes = [flight.write for flight in self._in_flight]
        if self._current is not None:
            writes.append(self._current)
        is_wanted = any(write.is_pending for write in writes)
        limit_s = min(wire.STALL_S if is_wanted else _ABORT_LIMIT_S, left_s)
        if clock.wall_s() - self._progress_s > limit_s:
            self._drop_connection(f"no progress with {self._owner} for {limit_s:g} s")
            out.clear()

    def _receive_answers(self, connection: socket.socket) -> list[wire.Answer]:
        """Receive the owner's answers."""
        data = connection.recv(1 << 14)
        if not data:
            raise _Lost("it was ended")
        self._received += data
        return self._take_answers()

    def _record_answers(self, answers: list[wire.Answer]) -> None:
        for answer in answers:
            self._heard_s = clock.wall_s()
            if answer.number in self._answers:
                self._answers[answer.number] = answer

    def _take_answers(self) -> list[wire.Answer]:
        """Take the complete answers out of what was received."""
        try:
            return list(wire.answers(self._received))
        except ValueError:
            raise _Lost("malformed response") from None

    def _drop_connection(self, reason: str) -> None:
        """Close the connection. Its unanswered frames fail with this reason at the next poll."""
        self._received.clear()
        if self._connection is not None:
            self._lost_through = self._sent
            self._lost_reason = reason
            if self._in_flight or self._current:
                # After an ordinary close, the kernel would go on sending the failed writes.
                self._connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            self._connection.close()
            self._connection = None

    # -- connecting

    def _connect(self) -> socket.socket:
        """Connect and greet, or raise. It tries each address of the owner's name in turn."""
        until_s = clock.wall_s() + _CONNECT_LIMIT_S
        hosts = deque(resolve_all(self._descriptor.host))
        while True:
            host = hosts.popleft()
            accept_by_s = min(until_s, clock.wall_s() + _ADDRESS_LIMIT_S)
            try:
                return self._connect_to(host, accept_by_s, until_s)
            except (OSError, _Lost) as error:
                if isinstance(error, _Silent):
                    hosts.append(host)
                if not hosts or self._end_reason is not None or clock.wall_s() >= until_s:
                    raise

    def _connect_to(self, host: str, accept_by_s: float, until_s: float) -> socket.socket:
        self._received.clear()
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        connection = keep_from_children(socket.socket(family))
        try:
            wire.tune(connection)
            status = connection.connect_ex((host, self._descriptor.port))
            if status == errno.EINPROGRESS:
                self._await(connection, select.POLLOUT, accept_by_s)
                status = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if status != 0:
                raise _Lost(os.strerror(status))
            connection.send(wire.pack(self._hello))
            answers: list[wire.Answer] = []
            while not answers:
                self._await(connection, select.POLLIN, until_s)
                answers = self._receive_answers(connection)
            if answers[0].refusal is not None:
                raise _Lost(answers[0].refusal)
        except BaseException:
            connection.close()
            raise
        return connection

    def _await(self, connection: socket.socket, events: int, until_s: float) -> None:
        while not self._wait(connection, events, max(0.0, until_s - clock.wall_s())):
            if self._end_reason is not None:
                raise _Lost(self._end_reason)
            if clock.wall_s() >= until_s:
                raise _Silent(f"no answer within {_CONNECT_LIMIT_S:g} s")


class TwoConnections(TcpPeer):
    """An owner to which long writes go over two connections, each with its thread.

    One moves only what one core can copy into the kernel. The first long write opens the second.
    """

    def __init__(
        self, owner: wire.Descriptor, hello: Hello, source: Bounces, writes: PostedWrites
    ) -> None:
        super().__init__(owner, hello, source, writes)
        self._second = TcpPeer(owner, msgspec.structs.replace(hello, connection=1), source, writes)

    @property
    def heard_s(self) -> float:
        return max(self._heard_s, self._second.heard_s)

    def submit(self, write: Write) -> None:
        if write.plan is not None and write.plan.total > FRAME_BYTES:
            write.parts = _SharedFrames(self.frames(write.plan))
            self._second.submit(write)
        super().submit(write)

    def nudge(self) -> None:
        super().nudge()
        self._second.nudge()

    def keep(self, memory: object) -> None:
        super().keep(memory)
        self._second.keep(memory)

    def end(self, reason: str, linger_s: float = math.inf) -> None:
        super().end(reason, linger_s)
        self._second.end(reason, linger_s)

    def join(self, limit_s: float) -> bool:
        until_s = clock.wall_s() + limit_s
        has_first_ended = super().join(limit_s)
        has_second_ended = self._second.join(until_s - clock.wall_s())
        return has_first_ended and has_second_ended


CLOSE_LIMIT_S: Final = 1.5
_LINGER_S: Final = 1.0
_INVITED_MAX: Final = 4096
"""How many writers' descriptors are cached."""


class TcpTransport(PostingTransport[TcpPeer]):
    """The TCP transport, as writer, owner or both.

    host, port: where the owner listens; port 0 picks a free one.
    advertise: the address that peers connect to, required if ``host`` is a wildcard.
    copy_kernel: see ``PostingTransport``.
    """

    name = "tcp"
    properties = Properties(registers_memory=False)
    caps = Caps(one_sided=False, proves_death=False, memory=frozenset({"host", "cuda"}))
    form = wire.Descriptor

    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        *,
        host: str = "127.0.0.1",
        port: int = 0,
        advertise: str | None = None,
        copy_kernel: bool | int = False,
    ) -> None:
        del on_death  # The end of a connection is no proof of a process's end.
        host = parse_host(host or "*")
        if advertise:
            advertise = parse_host(advertise, "advertise")
        if host in WILDCARDS and advertise is None:
            raise TransportError(
                f"tcp: host {host!r} means every interface, which peers cannot connect to: "
                "set advertise= to the address at which they reach this host"
            )
        super().__init__(node, epoch, wake, copy_kernel)
        self._port = port
        self._advertise = advertise or host
        self._host = listening_host(host, advertise) if host in WILDCARDS else host
        self._writer_id = os.urandom(8)
        self._receiver: Receiver | None = None
        self._invitation = lru_cache(_INVITED_MAX)(self._invite)

    def _export(self, regions: Sequence[Region]) -> wire.Descriptor:
        """Listen for writers to these regions, and send from them."""
        self._source = self._make_bounces(regions)
        return self._listen(regions, partial(ReceivingLane, self._source))

    def _listen(self, regions: Sequence[Region], lane: Callable[..., Lane]) -> wire.Descriptor:
        self._receiver = Receiver(Space.of(regions), lane, self._host, self._port, self.discards)
        self._body = wire.Descriptor(
            node=self.node,
            epoch=self.epoch,
            host=self._advertise,
            port=self._receiver.port,
            cookie=self._receiver.cookie,
            sizes=[region.nbytes for region in regions],
            on_device=tuple(index for index, region in enumerate(regions) if region.kind == "cuda"),
        )
        return self._body

    def _make_peer(self, body: wire.Descriptor) -> TcpPeer:
        hello = Hello(self.node, self.epoch, body.cookie, writer=self._writer_id)
        return TwoConnections(body, hello, self._source, self.writes)

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Place this incarnation's bytes where ``allows`` permits, until ``revoke``."""
        if self._receiver is not None:
            self._receiver.accepted[incarnation] = allows

    def invite(self, node: str, incarnation: Incarnation) -> bytes:
        """Return a descriptor with this writer's own secret, which opens only its requests."""
        assert self._receiver is not None, "call register first"
        self._receiver.writers.setdefault(incarnation, set()).add(node)
        return self._invitation(self._receiver.secret_of(node))

    def _invite(self, secret: bytes) -> bytes:
        return encode(self.name, msgspec.structs.replace(self._body, cookie=secret))

    def revoke(self, incarnation: Incarnation) -> bool:
        """Fence: True proves that no byte of this incarnation's writes will be placed any more."""
        if self._receiver is not None:
            self._receiver.revoke(incarnation)
        return True

    def disconnect(self, node: str, epoch: int) -> None:
        super().disconnect(node, epoch)
        if self._receiver is not None:
            self._receiver.disconnect(node, epoch)

    def _close(self) -> None:
        self._end_peers(_LINGER_S, CLOSE_LIMIT_S)
        if self._receiver is not None:
            self._receiver.close(limit_s=0.5, memory=self.regions)
