"""tcp, the default transport across hosts: the writer sends frames, and the owner's threads place
them (``tcp/owner.py``).

Because the owner places every byte, ``revoke`` fences at once, whatever the writer does. The
payload is neither encrypted nor signed: the descriptor's cookie stops unauthenticated clients, not
eavesdroppers. It listens on loopback by default. GPU memory passes through bounce buffers
(``payload.py``).

A write is done when the owner has answered. If a connection ends before that, its writes have
failed and drained: this process reads and sends no more of them. The network, a proxy or the
owner's kernel may still hold bytes, and no close of a connection rules that out, so the owner
revokes the pages before it reuses them.
"""

from __future__ import annotations

import errno
import math
import os
import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, Final

import msgspec
import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.addresses import WILDCARDS, listening_host, parse_host, resolve_all
from kvpoll.runtime.system.forks import keep_from_children
from kvpoll.runtime.transports.gpu.bounce import Bounces, gpu_parts
from kvpoll.runtime.transports.interface import (
    Allows,
    Caps,
    Death,
    Region,
    Tag,
    TransportError,
    Wake,
)
from kvpoll.runtime.transports.plans.compact import Grid, Placed
from kvpoll.runtime.transports.plans.ranges import Plan, Planned, Space, cut
from kvpoll.runtime.transports.plans.whole import WholePlan, pack_grid
from kvpoll.runtime.transports.properties import Properties
from kvpoll.runtime.transports.retired import accepts_retired_options
from kvpoll.runtime.transports.tcp import owner as wire
from kvpoll.runtime.transports.tcp.payload import Payload
from kvpoll.runtime.transports.writing.posting import Hello, PostedWrites, Write, encode
from kvpoll.runtime.transports.writing.writer_thread import Peer, PostingTransport, Refused
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import Incarnation

FRAME_BYTES: Final = 16 << 20
LONG_FRAME_BYTES: Final = 64 << 20
RANGES_MAX: Final = 1 << 15
_CONNECT_LIMIT_S: Final = wire.STALL_S
_ADDRESS_LIMIT_S: Final = 2.0
"""How long an address may take to accept a connection before the next one is tried, or the same one
afresh: the kernel's own pauses between attempts grow to a minute.
"""
_ABORT_LIMIT_S: Final = 1.0
"""How long an unresponsive owner may take to answer once all writes in flight to it are aborted."""
_TICK_S: Final = 0.5
FRAMES_MAX: Final = 1024
"""The most parts that may await an answer on one connection."""
_UNHEARD_MAX: Final = 4
"""After this many frames of one write, its answers are read, so that a refusal is noticed."""
_NEVER: Final = bytearray(1)
"""A stop flag that is never set: a frame that was begun is sent to its end, or the connection is
lost.
"""


def _frame_limits(plan: Planned) -> tuple[int, int]:
    """Ranges and bytes of a frame. A long write has longer frames: each costs the owner some waits
    for the GIL.
    """
    return RANGES_MAX, min(max(FRAME_BYTES, plan.total // 4), LONG_FRAME_BYTES)


class _Parts:
    """The frames of one write, which two threads take in turns."""

    def __init__(self, frames: Iterator[Plan | Placed | WholePlan]) -> None:
        self._frames, self._lock = frames, threading.Lock()

    def __iter__(self) -> _Parts:
        return self

    def __next__(self) -> Plan | Placed | WholePlan:
        with self._lock:
            return next(self._frames)


class _Lost(Exception):
    """The connection is over, or there is none."""


class _Silent(_Lost):
    """The owner has not answered in time."""


class TcpPeer(Peer):
    """An owner, and the connection to it while there is one. A part is one frame, or a whole plan
    from which native code sends many. Its ticket is the numbers of its frames.
    """

    def __init__(
        self, owner: wire.Descriptor, hello: Hello, source: Any, writes: PostedWrites
    ) -> None:
        super().__init__(
            f"kvpoll-tcp-to-{owner.node}",
            str(owner),
            writes,
            Space(owner.sizes),
            self.frames,
            FRAMES_MAX,
        )
        self._descriptor, self._hello, self._source = owner, hello, source
        self._on_device = np.isin(np.arange(len(owner.sizes)), owner.on_device)
        # Only the thread touches what follows.
        self._connection: socket.socket | None = None
        self._sent = 0
        self._lost = (0, "")
        """Up to which frame no answer can come any more, and why."""
        self._answers: dict[int, wire.Answer | None] = {}
        """The answer to each frame in flight, or None."""
        self._heard = bytearray()
        self._progress_s = 0.0

    def frames(self, plan: Planned) -> Iterator[Plan | Placed | WholePlan]:
        """The parts of a write. GPU memory goes frame by frame, through bounce buffers."""
        if self._source.device is not None:
            return gpu_parts(plan, self._source.on_device, self._on_device, *_frame_limits(plan))
        return (
            plan.until_taken() if isinstance(plan, WholePlan) else cut(plan, *_frame_limits(plan))
        )

    def frame(self, part: Plan | Placed, room: Incarnation, number: int) -> list[Payload]:
        """A frame, and the pages that follow it."""
        if isinstance(part, Placed):
            grid = Grid(part.staging(is_source=True).buffer, part.grid.target, part.grid.nbytes)
            frame = wire.Frame(number, room, b"", b"", grid=pack_grid(grid))
        else:
            frame = wire.Frame(number, room, part.target.tobytes(), part.nbytes.tobytes())
        return Payload.framed(wire.pack(frame), part, self._source)

    # --- the thread -------------------------------------------------------------------------------

    def connect(self) -> None:
        """Connect unless there is a connection. If that fails, a later write tries again."""
        if self._connection is None:
            self._look()  # the writes of a lost connection do not wait for the next one
            try:
                self._connection = self._connect()
            except (OSError, BadInput, _Lost) as error:  # nothing has been sent
                raise Refused(f"{self._owner} cannot be reached: {error}") from None

    def begin(self, part: Plan | Placed | WholePlan, tag: Tag) -> range:
        """Send frames."""
        assert self._connection is not None
        first = self._sent + 1
        if isinstance(part, WholePlan):
            out = self._send_whole(self._connection, part, tag.incarnation)
        else:
            out = self._send_frame(part, tag.incarnation)
        while out:
            self._turn(out)
        return range(first, self._sent + 1)

    def _send_frame(self, part: Plan | Placed, room: Incarnation) -> list[Payload]:
        """Begin to send one frame. Returns what is left of it."""
        self._sent += 1
        self._answers[self._sent] = None
        out = self.frame(part, room, self._sent)
        self._progress_s = clock.wall_s()
        if len(self._flying) < _UNHEARD_MAX and all(
            flight.write is self._current for flight in self._flying
        ):
            # no other write waits for an answer, and each system call costs the GIL
            self._turn(out, waits=False)
        return out

    def _send_whole(
        self, connection: socket.socket, plan: WholePlan, room: Incarnation
    ) -> list[Payload]:
        """Send as many frames as the owner takes without a pause. Returns what is left of the last
        one.
        """
        assert self._current is not None
        waits = plan.total > FRAME_BYTES and not self._queue  # which saves two waits for the GIL
        unanswered = sum(answer is None for answer in self._answers.values()) if waits else 0
        given = (
            msgspec.msgpack.encode(room),
            self._sent + 1,
            _frame_limits(plan),
            bytes(self._heard),
            unanswered,
        )
        heard_s = self._heard_s
        try:
            self._heard_s = math.inf if plan.total > FRAME_BYTES else heard_s
            sent = plan.send(connection, *given, waits, self._current.stop)
        finally:
            self._heard_s = heard_s
        self._answers |= dict.fromkeys(range(self._sent + 1, self._sent + 1 + sent.frames))
        self._sent += sent.frames
        self._heard[:], self._progress_s = sent.heard, clock.wall_s()
        try:
            self._note(self._parsed())
            if sent.error is not None:
                raise sent.error
        except (OSError, _Lost) as error:
            self._lose(f"the connection to {self._owner} failed: {error}")
            return []
        return [Payload(sent.addresses, sent.nbytes, sent.done)] if len(sent.nbytes) else []

    def landed(self, ticket: range) -> bool:
        """Has the owner placed all of them? The first refusal is final: nothing of them is still
        being sent.
        """
        answers = [self._answers[number] for number in ticket]
        reason = next(
            (each.refusal for each in answers if each is not None and each.refusal is not None),
            None,
        )
        if reason is None and None in answers:
            if ticket[-1] > self._lost[0]:
                return False
            reason = self._lost[1]
        for number in ticket:
            del self._answers[number]
        if reason is not None:
            raise Refused(reason)
        return True

    def interrupt(self, reason: str) -> bool:
        """Reset the connection, which may be in the middle of a frame. The next write makes a new
        one.
        """
        self._lose(reason)
        flying = {number for each in self._flying for number in each.ticket}
        self._answers = {
            number: answer for number, answer in self._answers.items() if number in flying
        }
        return True

    def close(self) -> None:
        """Close the connection, which has nothing in flight."""
        self._lose("the connection was closed")

    def _work(self) -> None:
        super()._work()
        self._lose(str(self._gone))
        self._look()

    def _rest(self) -> None:
        self._turn([])

    def _turn(self, out: list[Payload], waits: bool = True) -> None:
        """Receive answers and send some of ``out``, or wait until one of the two is possible."""
        connection, is_busy = self._connection, bool(out or self._flying)
        left_s = max(0.0, self._until_s - clock.wall_s())
        ready, events = select.POLLOUT, select.POLLIN | (select.POLLOUT if out else 0)
        if waits:
            ready = self._wait(connection, events, min(_TICK_S, left_s) if is_busy else None)
        if connection is None:
            return
        try:
            if ready & ~select.POLLOUT:
                self._note(self._hear(connection))
            while out and ready & select.POLLOUT:
                # it had filled the kernel's buffer, which has room again only when bytes have
                # arrived
                if out[0].done:
                    self._heard_s = clock.wall_s()
                out[0].move(connection, True, _NEVER)
                if out[0].left:
                    break
                del out[0]
        except BlockingIOError:
            pass
        except (OSError, _Lost) as error:
            self._lose(f"the connection to {self._owner} failed: {error}")
            out.clear()
        if ready or not is_busy:
            self._progress_s = clock.wall_s()
            return
        writes = [flight.write for flight in self._flying] + (
            [self._current] if self._current else []
        )
        limit_s = min(
            wire.STALL_S if any(write.is_pending for write in writes) else _ABORT_LIMIT_S, left_s
        )
        if clock.wall_s() - self._progress_s > limit_s:
            self._lose(f"no progress with {self._owner} for {limit_s:g} s")
            out.clear()

    def _hear(self, connection: socket.socket) -> list[wire.Answer]:
        """Receive the owner's answers."""
        data = connection.recv(1 << 14)
        if not data:
            raise _Lost("it was ended")
        self._heard += data
        return self._parsed()

    def _note(self, answers: list[wire.Answer]) -> None:
        for answer in answers:
            self._heard_s = clock.wall_s()
            if answer.number in self._answers:
                self._answers[answer.number] = answer

    def _parsed(self) -> list[wire.Answer]:
        """Take the complete answers out of what was received."""
        try:
            return list(wire.answers(self._heard))
        except ValueError:
            raise _Lost("malformed response") from None

    def _lose(self, reason: str) -> None:
        """The connection is over, and what was under way has failed."""
        self._heard.clear()
        if self._connection is not None:
            self._lost = (self._sent, reason)
            # a reset, so that both kernels throw away what they still hold
            if self._flying or self._current:
                self._connection.setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0"
                )
            self._connection.close()
            self._connection = None

    # --- connecting -------------------------------------------------------------------------------

    def _connect(self) -> socket.socket:
        """Connect and greet, or raise. The owner may listen on only one of the addresses of its
        name.
        """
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
                if not hosts or self._gone is not None or clock.wall_s() >= until_s:
                    raise

    def _connect_to(self, host: str, accept_by_s: float, until_s: float) -> socket.socket:
        address = self._descriptor
        self._heard.clear()
        connection = keep_from_children(
            socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        )
        try:
            wire.tune(connection)
            failed = connection.connect_ex((host, address.port))
            if failed == errno.EINPROGRESS:
                self._await(connection, select.POLLOUT, accept_by_s)
                failed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if failed:
                raise _Lost(os.strerror(failed))
            connection.send(wire.pack(self._hello))
            answers: list[wire.Answer] = []
            while not answers:
                self._await(connection, select.POLLIN, until_s)
                answers = self._hear(connection)
            if answers[0].refusal is not None:
                raise _Lost(answers[0].refusal)
        except BaseException:
            connection.close()
            raise
        return connection

    def _await(self, connection: socket.socket, events: int, until_s: float) -> None:
        while not self._wait(connection, events, max(0.0, until_s - clock.wall_s())):
            if self._gone is not None:
                raise _Lost(self._gone)
            if clock.wall_s() >= until_s:
                raise _Silent(f"no answer within {_CONNECT_LIMIT_S:g} s")


class TwoConnections(TcpPeer):
    """An owner to which long writes go over two connections, since one moves only what one core
    copies into the kernel. The second is made by the first such write.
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
            write.parts = _Parts(self.frames(write.plan))
            self._second.submit(write)
        super().submit(write)

    def nudge(self) -> None:
        super().nudge()
        self._second.nudge()

    def end(self, reason: str, linger_s: float = math.inf) -> None:
        super().end(reason, linger_s)
        self._second.end(reason, linger_s)

    def join(self, limit_s: float) -> bool:
        until_s = clock.wall_s() + limit_s
        return super().join(limit_s) & self._second.join(until_s - clock.wall_s())


CLOSE_LIMIT_S: Final = 1.5
_LINGER_S: Final = 1.0
_INVITED_MAX: Final = 4096
"""How many writers' descriptors are cached."""


class TcpTransport(PostingTransport[TcpPeer]):
    """The TCP transport, as writer, owner or both.

    host, port: where the owner listens; port 0 picks a free one. advertise: the address that peers
    connect to, required if ``host`` is a wildcard.
    """

    name = "tcp"
    properties = Properties(registers_memory=False)
    caps = Caps(one_sided=False, proves_death=False, memory=frozenset({"host", "cuda"}))
    form = wire.Descriptor

    @accepts_retired_options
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
    ) -> None:
        del on_death  # the end of a connection is no proof of a process's end
        host, advertise = parse_host(host or "*"), advertise and parse_host(advertise, "advertise")
        if host in WILDCARDS and advertise is None:
            raise TransportError(
                f"tcp: host {host!r} means every interface, which peers cannot connect to: "
                "set advertise= to the address at which they reach this host"
            )
        super().__init__(node, epoch, wake)
        self._port, self._advertise = port, advertise or host
        self._host = listening_host(host, advertise) if host in WILDCARDS else host
        self._writer = os.urandom(8)
        self._receiver: wire.Receiver | None = None
        self._invitation = lru_cache(_INVITED_MAX)(self._invite)

    def _export(self, regions: Sequence[Region]) -> wire.Descriptor:
        """Listen for writers to these regions, and send from them."""
        self._source = Bounces(regions)
        return self._listen(regions, partial(wire.ReceivingLane, self._source))

    def _listen(self, regions: Sequence[Region], lane: Callable[..., wire.Lane]) -> wire.Descriptor:
        sizes = [region.nbytes for region in regions]
        space = Space(sizes, [each.address for each in regions])
        self._receiver = wire.Receiver(space, lane, self._host, self._port, self.discards)
        on_device = tuple(place for place, region in enumerate(regions) if region.kind == "cuda")
        self._body = wire.Descriptor(
            self.node,
            self.epoch,
            self._advertise,
            self._receiver.port,
            self._receiver.cookie,
            sizes,
            on_device,
        )
        return self._body

    def _reach(self, body: wire.Descriptor) -> TcpPeer:
        """The connection itself is made by the first write."""
        hello = Hello(self.node, self.epoch, body.cookie, writer=self._writer)
        return TwoConnections(body, hello, self._source, self.writes)

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Place this incarnation's bytes where ``allows`` permits, until ``revoke``. All other
        bytes are discarded.
        """
        if self._receiver is not None:
            self._receiver.accepted[incarnation] = allows

    def invite(self, node: str, incarnation: Incarnation) -> bytes:
        """Each writer has a secret of its own, which opens the pages of its requests and
        no others.
        """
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

    def _close(self) -> None:
        self._end_peers(_LINGER_S, CLOSE_LIMIT_S)
        if self._receiver is not None:
            self._receiver.close(0.5)
