"""The control plane of one rank: one ZeroMQ PULL that everyone writes to, one PUSH for each peer.

A plane belongs to one thread, the rank's loop; only ``wake`` may be called from others (two threads on one socket mix
their frames, so another thread gets a RuntimeError at once). Nothing here waits for a peer: ``send`` hands a message to
ZeroMQ's queue or drops it, ``receive`` takes what has arrived, and only ``wait`` sleeps. A peer that hangs, is stopped,
or was never there costs its own queue and nothing else.

What cannot be read, is meant for someone else or came before is dropped and counted under one
of ``DROPPED``. The epoch of an *incarnation* is not looked at: whether a message is late is the machine's to say.

Messages that may wait travel together, up to ``FRAME_MESSAGES`` in a frame: what a message costs is then shared when
there is much to say, and nobody waits longer than to the end of a loop's turn.

A channel keeps its order: serials rise, and a message that was overtaken, which can happen when a connection is made
anew, is dropped like a duplicate. What was lost is noticed by both ends: a gap in the serials
(``statemachine/serials.py``) puts a ``Missed`` before the message that revealed it, and sends one to the peer.

All tables are bounded, and so are ZeroMQ's queues for each connection. Strangers are kept out before their first
frame: the key pair of every plane follows from the cluster's secret, and who cannot make it does not get through the
handshake (CurveZMQ), in either direction. A plane without a secret hears anyone, under any name. Host names are
resolved by ZeroMQ's one I/O thread, where a slow name server delays every channel: advertise addresses. A name is tried
in both address families (``channel.FamilySearch``).
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import itertools
import logging
import math
import os
import re
import resource
import struct
import sys
import threading
import time
from collections.abc import Callable
from socket import AF_INET, SHUT_RDWR, SOCK_STREAM, fromfd
from typing import Final
from urllib.parse import urlsplit

import zmq
from msgspec.structs import replace
from zmq.utils import z85

from kvpoll.runtime.control.channel import FAILED, Channel, FamilySearch, unwatch, watch
from kvpoll.runtime.control.messages import (
    ENDPOINT,
    MESSAGE_BYTES_MAX,
    NAME_CHARS_MAX,
    REASONS,
    Envelope,
    MalformedMessage,
    Message,
    Missed,
    Ping,
    Pong,
    decode,
    encode,
)
from kvpoll.runtime.forks import keep_port_from_children
from kvpoll.runtime.logs import Moments, is_due
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.serials import Serials

CLOSE_BOUND_S: Final = 2.0
"""``close`` ends within this time: sockets do not linger."""

QUEUE_MESSAGES: Final = 4096
"""Longest queue of one channel, at each end. ZeroMQ learns in strides of half of it what has left, so only half is
certain to be free when everything has been sent."""

FILES_A_PEER: Final = 4
"""A channel takes two files of the process, the peer's own one, and others are needed for other things: there are as
many channels as files allow (``ulimit -n``)."""

CHANNEL_BUSY_S: Final = 10.0
CONNECT_LIMIT_MS: Final = 2_000
RECONNECT_MAX_MS: Final = 1_000
"""A connection attempt is given up after the first of these, and the next one starts within the second."""

SENDERS_MAX: Final = 4096

SILENT_MAX: Final = 256
"""Connections on which nothing has been said yet. The oldest makes room: if it is one of ours, it comes again."""

CONNECTIONS_AT_ONCE: Final = 1024

RECEIVE_LIMIT: Final = 32
"""Frames that a loop takes in one turn. ZeroMQ hands out one of each connection after the other, so nobody who speaks
without end keeps the others waiting for longer than that."""

RECEIVE_BYTES: Final = 1 << 20
"""A turn takes no further frame after so many bytes: of those that are long, one."""

FRAME_MESSAGES: Final = 8
"""Fewer would cost more system calls, more would keep the peer idle until its turn comes."""

SECRET_BYTES_MAX: Final = 64

RECEIVED_DROPS: Final = (*REASONS, "stranger", "wrong_target", "stale_sender", "duplicate", "too_many_rooms")
"""Of what arrives. stranger: a connection of somebody who does not know the secret. wrong_target: for another node, or
for another life of this one. stale_sender: from a process that another one has followed at the same address. duplicate:
its serial has come before, or it was overtaken. too_many_rooms: of a peer that has announced more rooms than it may."""

SENT_DROPS: Final = ("queue_full", "too_many_peers", "unusable_endpoint", "unencodable", "closed")
"""Of what is sent. queue_full: the peer does not read. too_many_peers: there are files for no other one, and all were
heard in the last ``CHANNEL_BUSY_S``."""

DROPPED: Final = (*RECEIVED_DROPS, *SENT_DROPS)
BOUNDS: Final = ("too_many_rooms", "queue_full", "too_many_peers")

_log = logging.getLogger(__name__)
_is_endpoint = re.compile(ENDPOINT).match


class _WakeFile(int):
    """An eventfd that is closed when nobody refers to it any more. A lock around it would not do: a signal handler may
    interrupt who holds it, and wait for the plane's end.
    """

    def __del__(self) -> None:
        os.close(self)


class ControlPlane:
    """Sends and receives control messages as ``node`` in its life ``epoch``.

    ``endpoint`` is the address that peers send to; it travels in every envelope. ``sent`` and ``received`` count
    messages, ``dropped`` counts by reason, ``missed`` counts what never arrived. ``wait`` calls ``on_hang_up``
    with the endpoint of a peer whose connection to this plane has closed; that is a hint, and may be missed.
    """

    def __init__(
        self,
        node: str,
        epoch: int,
        host: str = "127.0.0.1",
        port: int = 0,
        *,
        advertise: str | None = None,
        secret: bytes | None = None,
        queue_messages: int = QUEUE_MESSAGES,
        channels_max: int | None = None,
        senders_max: int = SENDERS_MAX,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Bind ``host``:``port`` (0: any free port) and listen. Raises BadInput when that cannot be.

        advertise: host name that peers reach this one by; needed where ``host`` is every interface. secret: of the
        cluster, 1 to 64 bytes; nobody is heard who does not have it, and nobody else hears this one. channels_max: as
        many as files allow, where it is None. clock: seconds.
        """
        _check(node, epoch, secret, host, port, advertise)
        self.node = node
        self.epoch = epoch
        self.sent = 0
        self.received = 0
        self.missed = 0
        self.dropped: dict[str, int] = dict.fromkeys(DROPPED, 0)
        self._dropped: dict[str, float] = {}  # when last
        self._keys = None if secret is None else _key_pair(secret)
        self._say = Moments(node, epoch)
        self._told: dict[str, float] = {}
        self._queue_messages = queue_messages
        self._channels_max = channels_max
        self._clock = clock
        self._channels: dict[str, Channel] = {}
        self._waiting: dict[str, Channel] = {}
        self._named: dict[zmq.Socket[bytes], str] = {}  # the monitors of channels to host names, and their endpoints
        self._serials = Serials(senders_max)
        self._senders = self._serials.senders  # by name and address
        self._retired: dict[str, int] = {}  # the last serial of closed channels; of those forgotten, the highest:
        self._serial_floor = 0
        self._monitors = itertools.count()
        self._silent: dict[int, None] = {}  # files of connections, the oldest first
        self._callers: dict[int, str] = {}  # files of the other connections, and who speaks on each
        self.on_hang_up: Callable[[str], None] = lambda endpoint: None
        self._owner: int | None = None
        self._closed = False
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, self._context.get(zmq.SOCKET_LIMIT))
        try:
            self._pull = self._listen(host, port)
            self._strangers = self._watch_strangers()
        except BaseException:
            self._context.destroy(linger=0)
            raise
        bound = urlsplit(self._pull.getsockopt_string(zmq.LAST_ENDPOINT))
        self._port = bound.port or 0
        self._forget_port = keep_port_from_children(bound.hostname or "", self._port)
        self.endpoint = _endpoint(advertise or host, self._port)
        self._is_woken = False
        wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._wake: _WakeFile | None = _WakeFile(wake)
        self._poller = zmq.Poller()
        self._poller.register(wake, zmq.POLLIN)
        self._waits_for: list[ControlPlane] = []
        self.wait_for(self)

    # -- sockets

    def _listen(self, host: str, port: int) -> zmq.Socket[bytes]:
        pull = self._context.socket(zmq.PULL)
        _settle(pull, self._keys)
        pull.setsockopt(zmq.CURVE_SERVER, self._keys is not None)
        pull.setsockopt(zmq.RCVHWM, self._queue_messages)
        pull.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)  # beyond it the connection is cut
        pull.setsockopt(zmq.HANDSHAKE_IVL, 5_000)
        pull.setsockopt(zmq.IPV6, ":" in host)
        pull.setsockopt(zmq.BACKLOG, 1024)
        try:
            pull.bind(_endpoint(host, port or "*"))
        except zmq.ZMQError as error:
            pull.close(linger=0)
            cause = zmq.strerror(error.errno or 0)
            mend = "choose another port, or 0 for any" if port else "give a host address of this machine"
            raise BadInput(f"{_endpoint(host, port)}: cannot listen here: {cause}; {mend}") from None
        return pull

    def _watch_strangers(self) -> zmq.Socket[bytes]:
        """Where ZeroMQ tells of connections that come and go. Its I/O thread would wait for a full queue: it has no
        bound.
        """
        self._pull.monitor("inproc://strangers", FAILED | zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED)
        strangers = self._context.socket(zmq.PAIR)
        strangers.setsockopt(zmq.RCVHWM, 0)
        strangers.connect("inproc://strangers")
        return strangers

    def _channel(self, endpoint: str) -> Channel | str:
        """The channel to an endpoint, made if need be; or why there is none, as one of ``SENT_DROPS``."""
        channel = self._channels.get(endpoint)
        if channel is not None:
            return channel
        if not _is_endpoint(endpoint):
            return "unusable_endpoint"
        if len(self._channels) >= (self._channels_max or _channels_for_files()) and not self._evict():
            return "too_many_peers"
        search = FamilySearch.of(endpoint)
        opened = self._open(endpoint, search)
        if isinstance(opened, str):
            return opened
        channel = self._channels[endpoint] = Channel(*opened, self.serial_of(endpoint), self._clock(), search)
        self._retired.pop(endpoint, None)
        return channel

    def _open(
        self, endpoint: str, search: FamilySearch | None
    ) -> tuple[zmq.Socket[bytes], zmq.Socket[bytes] | None] | str:
        """A socket that connects to an endpoint, and its monitor if that is a name; or one of ``SENT_DROPS``."""
        try:
            socket = self._context.socket(zmq.PUSH)
        except zmq.ZMQError:  # others have taken the files
            return "too_many_peers"
        monitor = None
        try:
            _settle(socket, self._keys)
            if self._keys is not None:
                socket.setsockopt(zmq.CURVE_SERVERKEY, self._keys[0])
            socket.setsockopt(zmq.SNDHWM, self._queue_messages)
            socket.setsockopt(zmq.RECONNECT_IVL, 50)
            socket.setsockopt(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
            socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_LIMIT_MS)
            socket.setsockopt(zmq.IPV6, "[" in endpoint if search is None else search.is_ipv6)
            monitor = None if search is None else watch(socket, next(self._monitors))
            socket.connect(endpoint)
        except zmq.ZMQError as error:
            unwatch(socket, monitor)
            socket.close(linger=0)
            _log.warning("control plane of %s: cannot connect to %s: %s", self.node, endpoint, error.strerror)
            return "too_many_peers" if error.errno == errno.EMFILE else "unusable_endpoint"
        if monitor is not None:
            self._named[monitor] = endpoint
            self._poller.register(monitor, zmq.POLLIN)
        return socket, monitor

    def _shut(self, channel: Channel, linger_ms: int = 0) -> None:
        if channel.monitor in self._named:
            del self._named[channel.monitor]
            self._poller.unregister(channel.monitor)
        unwatch(channel.socket, channel.monitor)
        channel.socket.close(linger=linger_ms)

    def _observe(self, endpoint: str, channel: Channel) -> None:
        """Read a channel's monitor. If a name cannot be reached in one address family, move to the other."""
        if channel.observe(self._clock()) and not isinstance(opened := self._open(endpoint, channel.search), str):
            self._shut(channel)
            channel.move_to(*opened)

    def _evict(self) -> bool:
        """Close the channel whose peer has been silent for longest, if that is ``CHANNEL_BUSY_S`` at all. What was sent
        to it says nothing: the dead are asked whether they live, too.
        """
        idle = {endpoint: channel.heard for endpoint, channel in self._channels.items() if not channel.waiting}
        silent = min(idle, key=idle.__getitem__, default=None)
        if silent is None or self._clock() - idle[silent] < CHANNEL_BUSY_S:
            return False
        self.retire(silent)
        return True

    def retire(self, endpoint: str) -> None:
        """Close the channel to a peer that is gone; what is queued for it is lost. A later ``send`` opens another,
        whose serials go on from this one's: nothing is taken for a duplicate, and a loss is seen.
        """
        self._waiting.pop(endpoint, None)
        channel = self._channels.pop(endpoint, None)
        if channel is not None:
            self._shut(channel)
            evicted = put_newest(self._retired, endpoint, channel.serial, SENDERS_MAX)
            self._serial_floor = max(self._serial_floor, evicted or 0)

    def is_refused(self, endpoint: str) -> bool:
        """Has the connection to a silent peer closed, and can no new one be made? A paused process keeps it open.

        The channel is observed from the first call until its peer is heard again, so the first answer is False.
        """
        channel = self._channels.get(endpoint)
        if channel is None:
            return False
        if channel.monitor is None:
            with contextlib.suppress(zmq.ZMQError):  # out of files: the peer counts as silent
                channel.monitor = watch(channel.socket, next(self._monitors))
        self._observe(endpoint, channel)
        channel.rejections, channel.failed_handshakes = channel.failed_handshakes, 0
        return channel.is_refused

    def is_rejected(self, endpoint: str) -> bool:
        """Between the last two calls of ``is_refused``, did the peer accept connections and then fail the handshake?

        That is what a different secret looks like. It takes two failures: one may be the timeout of a paused peer.
        """
        channel = self._channels.get(endpoint)
        return channel is not None and channel.rejections >= 2

    @property
    def used_up(self) -> list[str]:
        """Of ``BOUNDS`` those at which something was dropped in the last ``CHANNEL_BUSY_S``. Any thread."""
        since = self._clock() - CHANNEL_BUSY_S
        return [reason for reason in BOUNDS if self._dropped.get(reason, since) > since]

    def serial_of(self, endpoint: str) -> int:
        """The serial of the last message that was sent to an endpoint; for a trace."""
        channel = self._channels.get(endpoint)
        return self._retired.get(endpoint, self._serial_floor) if channel is None else channel.serial

    # -- sending

    def send(self, endpoint: str, node: str, epoch: int | None, message: Message, may_wait: bool = False) -> bool:
        """Hand a message for ``node``, in its life ``epoch`` (None: any), to the queue of its channel.

        may_wait: it may stay here until others join it, at the longest until ``flush``; a loop calls that before it
        sleeps. Returns at once. False says that it was dropped and counted; True promises nothing but order: only an
        answer proves that it arrived.
        """
        self._own()
        channel = "closed" if self._closed else self._channel(endpoint)
        if isinstance(channel, str):
            return self.drop(channel, endpoint)
        target = (node, epoch)
        if channel.waiting and channel.target != target:
            self._flush(endpoint, channel)
        # A serial is used up even by what is dropped below: the peer then sees the gap and both ends know.
        channel.serial += 1
        channel.target = target
        channel.waiting.append(message)
        if may_wait and len(channel.waiting) < FRAME_MESSAGES:
            self._waiting[endpoint] = channel
            return True
        return self._flush(endpoint, channel)

    def flush(self) -> None:
        """Send what waits."""
        while self._waiting:
            self._flush(*self._waiting.popitem())

    def _flush(self, endpoint: str, channel: Channel) -> bool:
        """Send what waits on a channel, in one frame. False when it was dropped."""
        messages, channel.waiting = channel.waiting, []
        if not messages:
            return True
        first = channel.serial - len(messages) + 1
        try:
            frame = encode(Envelope(self.node, self.epoch, self.endpoint, first, *channel.target), messages)
            channel.socket.send(frame, zmq.DONTWAIT)
        except (zmq.Again, ValueError) as error:
            reason = "queue_full" if isinstance(error, zmq.Again) else "unencodable"
            for message in messages:
                self.drop(reason, f"{type(message).__name__} for {channel.target[0]}: {error}")
            return False
        if channel.search is not None:
            channel.search.keep(frame)
        self.sent += len(messages)
        return True

    def drop(self, reason: str, detail: str) -> bool:
        """Count it, and log it seldom: a flood fills no disk."""
        self._dropped[reason] = self._clock()
        count = self.dropped[reason] = self.dropped[reason] + 1
        if is_due(self._told, reason):
            self._say("messages_dropped", reason=reason, count=count, last=detail[:300])
        return False

    # -- receiving

    def receive(self, limit: int = RECEIVE_LIMIT) -> list[tuple[Envelope, Message]]:
        """What has arrived, in order of each channel, looking at no more than ``limit`` frames, and at no further one
        after so many messages or RECEIVE_BYTES. Never waits.

        Pings are answered here, because whoever calls this is alive; they are returned too, since any message from
        a peer is a sign of life.
        """
        self._own()
        inbox: list[tuple[Envelope, Message]] = []
        gaps: list[tuple[Envelope, Missed]] = []
        frames = nbytes = 0
        while not self._closed and frames < limit and len(inbox) < limit and nbytes < RECEIVE_BYTES:
            try:
                frame, file = self._read()
                nbytes += len(frame)
                envelope, messages = decode(frame)
            except zmq.Again:
                break
            except MalformedMessage as error:
                self.drop(error.reason, str(error))
                continue
            finally:
                frames += 1
            if file is not None:
                self._callers[file] = envelope.endpoint
            gap = self._gap(envelope, len(messages))
            if gap is None:
                continue
            if gap:
                gaps.append((envelope, Missed(gap)))
                inbox.append(gaps[-1])
            self.received += len(messages)
            inbox.append((envelope, messages[0]))
            for serial, message in enumerate(messages[1:], envelope.serial + 1):
                inbox.append((replace(envelope, serial=serial), message))
        for envelope, message in inbox:
            if isinstance(message, Ping):
                self.send(envelope.endpoint, envelope.node, envelope.epoch, Pong(message.serial))
        for envelope, missed in gaps:
            self.send(envelope.endpoint, envelope.node, envelope.epoch, missed)
        return inbox

    def _read(self) -> tuple[bytes, int | None]:
        """The next frame, and the file of its connection if that may be a new one. Raises zmq.Again."""
        if not self._silent:
            return self._pull.recv(zmq.DONTWAIT), None
        frame = self._pull.recv(zmq.DONTWAIT, copy=False)
        file = int(frame.get(zmq.SRCFD))
        self._silent.pop(file, None)
        return frame.bytes, file

    def _gap(self, envelope: Envelope, count: int) -> int | None:
        """How many messages are missing before these; None when they are not for us, or from a life that is over, or
        not the next in their channel.
        """
        name, epoch, serial = envelope.node, envelope.epoch, envelope.serial
        if envelope.target != self.node or envelope.target_epoch not in (None, self.epoch):
            life = f"{envelope.target} epoch {envelope.target_epoch}"
            self.drop("wrong_target", f"for {life}, this is {self.node} epoch {self.epoch}")
            return None
        now = self._clock()
        gap = self._serials.accept((name, envelope.endpoint), epoch, serial, count, now)
        if isinstance(gap, str):
            self.drop(gap, f"{name} epoch {epoch} serial {serial}")
            return None
        channel = self._channels.get(envelope.endpoint)
        if channel is not None:
            channel.heard = now
            if channel.monitor is not None:
                channel.stop_suspecting()
        self.missed += gap
        return gap

    def _look_at_connections(self) -> None:
        """Note who has come and has left, and who was sent away; and keep down the number of those who say nothing."""
        for _ in range(CONNECTIONS_AT_ONCE):
            if not self._strangers.poll(0):
                break
            about, where = self._strangers.recv_multipart()
            event, file = struct.unpack("=HI", about)
            if event & FAILED:
                self.drop("stranger", where.decode())
                continue
            self._silent.pop(file, None)
            if event == zmq.EVENT_ACCEPTED:
                self._silent[file] = None
                if len(self._silent) > min(SILENT_MAX, _channels_for_files()):
                    self._cut(next(iter(self._silent)))
            elif file in self._callers:
                self.on_hang_up(self._callers.pop(file))

    def _cut(self, file: int) -> None:
        """End a connection. ZeroMQ may have closed it and given its number away, but not that of a copy."""
        del self._silent[file]
        with contextlib.suppress(OSError), fromfd(file, AF_INET, SOCK_STREAM) as connection:
            if connection.getsockname()[1:2] == (self._port,):
                connection.shutdown(SHUT_RDWR)

    # -- waiting

    def wait_for(self, plane: ControlPlane) -> None:
        """``wait`` for what comes to this one too, which belongs to the same thread."""
        self._waits_for.append(plane)
        self._poller.register(plane._pull, zmq.POLLIN)
        self._poller.register(plane._strangers, zmq.POLLIN)

    def wait(self, timeout_s: float) -> bool:
        """Sleep until a message arrives, ``wake`` is called, or the time is over. True unless the time was over."""
        self._own()
        if self._closed:
            return False
        end_s = time.monotonic() + timeout_s
        while True:
            ready = dict(self._poller.poll(max(0, math.ceil((end_s - time.monotonic()) * 1000))))
            for plane in self._waits_for:
                if ready.pop(plane._strangers, 0):
                    plane._look_at_connections()
            for monitor in [each for each in ready if each in self._named]:
                del ready[monitor]
                self._observe(self._named[monitor], self._channels[self._named[monitor]])
            if ready or time.monotonic() >= end_s:
                break
        self.clear_wake()
        return bool(ready)

    def clear_wake(self) -> None:
        """Take back what ``wake`` wrote."""
        if self._wake is not None:
            with contextlib.suppress(BlockingIOError):
                os.eventfd_read(self._wake)
        # Only now: who finds it set relies on a look at what it has handed in, and that look is still to come.
        self._is_woken = False

    def wake(self) -> None:
        """End the ``wait`` that runs, or the next one. May be called from any thread, also after ``close``.

        A system call only once between two waits: each gives the interpreter's lock away.
        """
        if self._is_woken:
            return
        self._is_woken = True
        if (file := self._wake) is not None:
            os.eventfd_write(file, 1)

    # -- the end

    def close(self, linger_s: float = 0.0) -> None:
        """Close all sockets, within ``CLOSE_BOUND_S``. A second close does nothing.

        linger_s: how long what is still queued (a Goodbye) may take to leave; at most ``CLOSE_BOUND_S`` / 2.
        """
        self._own()
        self.flush()
        if self._closed:
            return
        self._closed, self._wake = True, None
        linger_ms = int(1000 * min(max(0.0, linger_s), CLOSE_BOUND_S / 2))
        for channel in self._channels.values():
            self._shut(channel, linger_ms)
        self._channels.clear()
        self._pull.disable_monitor()
        self._strangers.close(linger=0)
        self._pull.close(linger=0)
        self._context.term()  # returns when the last socket has gone, and none stays longer than linger_ms
        self._forget_port()

    def hand_over(self) -> None:
        """Give the plane to the next thread that uses it. For its owner only, as the last thing it does with it."""
        self._own()
        self._owner = None

    def _own(self) -> None:
        """The first thread that uses the sockets owns them. In another one ZeroMQ would mix frames or abort."""
        here = threading.get_ident()
        if self._owner is None:
            self._owner = here
        elif self._owner != here:
            raise RuntimeError(f"the control plane of {self.node} is used by two threads; only wake() may be")


def _channels_for_files() -> int:
    """How many channels this process may have."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if files == resource.RLIM_INFINITY else files // FILES_A_PEER


def _key_pair(secret: bytes) -> tuple[bytes, bytes]:
    """The public and the private key that only those can make who know the secret; neither is ever told."""
    private = z85.encode(hashlib.blake2b(secret, digest_size=32, person=b"kvpoll control").digest())
    return zmq.curve_public(private), private


def _settle(socket: zmq.Socket[bytes], keys: tuple[bytes, bytes] | None) -> None:
    """What both ends have in common: the keys of the cluster, no lingering, and a peer that is silent at the level of
    TCP or ZMTP is found. Longer than any detector waits: this only frees connections of the dead.
    """
    if keys is not None:
        socket.setsockopt(zmq.CURVE_PUBLICKEY, keys[0])
        socket.setsockopt(zmq.CURVE_SECRETKEY, keys[1])
    for option, value in (
        (zmq.LINGER, 0),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, 30),
        (zmq.TCP_KEEPALIVE_INTVL, 10),
        (zmq.TCP_KEEPALIVE_CNT, 3),
        (zmq.HEARTBEAT_IVL, 10_000),
        (zmq.HEARTBEAT_TIMEOUT, 30_000),
    ):
        socket.setsockopt(option, value)


def _check(node: str, epoch: int, secret: bytes | None, host: str, port: int, advertise: str | None) -> None:
    for is_wrong, problem in (
        (not 0 < len(node) <= NAME_CHARS_MAX, f"a node name must have 1 to {NAME_CHARS_MAX} characters; shorten it"),
        (not 0 <= epoch < 2**63, f"epoch {epoch} must have 63 bits; count from 0"),
        (isinstance(secret, str), "the secret is text; give bytes, such as secret.encode()"),
        (
            secret is not None and not 0 < len(secret) <= SECRET_BYTES_MAX,
            f"the secret has {len(secret or b'')} bytes; give 1 to {SECRET_BYTES_MAX}",
        ),
        (not 0 <= port < 65_536, f"port {port} does not exist; choose one up to 65535, or 0 for any"),
        (
            host in ("0.0.0.0", "::", "*") and advertise is None,
            f"host {host} is no address to answer to; say which one to advertise",
        ),
        (
            not _is_endpoint(_endpoint(advertise or host, 1)),
            f"{advertise or host!r} is not a host name or address; give one",
        ),
    ):
        if is_wrong:
            raise BadInput(f"control plane of {node}: {problem}")


def _endpoint(host: str, port: int | str) -> str:
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"
