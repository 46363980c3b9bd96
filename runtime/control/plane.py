"""The control plane of one rank: one ZeroMQ PULL socket that all peers send to, and one PUSH socket
for each peer.

A plane belongs to one thread, the rank's loop. Other threads may call only ``wake``, and get a
RuntimeError otherwise, since two threads on one socket mix their frames. Nothing here waits for a
peer: ``send`` queues a message or drops it, ``receive`` takes what has arrived, and only ``wait``
sleeps. A peer that hangs, is paused or never existed costs only its own queue.

A message that is malformed, misaddressed or a duplicate is dropped and counted under one of
``DROPPED``. The epoch of an *incarnation* is not checked: the state machine decides whether a
message is late.

Messages that may wait are batched, up to ``FRAME_MESSAGES`` in a frame. That shares their cost
under load, and delays none beyond the end of the loop's turn.

A channel keeps its order. Serials rise, and a message that was overtaken, as can happen on a
reconnect, is dropped like a duplicate. Both ends notice a loss: a gap in the serials
(``statemachine/hosting/serials.py``) inserts a ``Missed`` before the message that revealed it, and
sends one to the peer.

All tables are bounded, and so are ZeroMQ's queues for each connection. Every plane derives its key
pair from the cluster's secret, so a process without it fails the handshake (CurveZMQ) in either
direction, before its first frame. A plane without a secret accepts anyone, under any name. ZeroMQ
resolves host names in an I/O thread, where a slow name delays every channel to a name, so prefer
to advertise IP addresses. A name is tried in both address families (``channel.FamilySearch``).
``incoming.py`` limits the clients that have not passed the handshake.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import math
import os
import resource
import sys
import threading
from collections.abc import Callable
from typing import Final
from urllib.parse import urlsplit

import zmq
from msgspec.structs import replace

from kvpoll.runtime.control.channel import Channel, FamilySearch, unwatch, watch
from kvpoll.runtime.control.incoming import IncomingConnections
from kvpoll.runtime.control.messages import (
    MESSAGE_BYTES_MAX,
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
from kvpoll.runtime.control.socket_setup import (
    check_settings,
    configure_socket,
    is_endpoint,
    key_pair,
    zmq_endpoint,
)
from kvpoll.runtime.system import clock as runtime_clock
from kvpoll.runtime.system import threads, wakeups
from kvpoll.runtime.system.forks import keep_port_from_children
from kvpoll.runtime.system.logs import Moments, is_due
from kvpoll.runtime.system.port_limits import BACKLOG, CONTROL
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.hosting.serials import Serials

CLOSE_BOUND_S: Final = 2.0
"""``close`` ends within this time: sockets do not linger."""

QUEUE_MESSAGES: Final = 4096
"""Longest queue of one channel, at each end. ZeroMQ learns in strides of half of it what has left,
so only half is certain to be free when everything has been sent.
"""

FILES_A_PEER: Final = 4
"""File descriptors budgeted for each peer: two for the channel, one for the peer's connection, and
one spare. So ``ulimit -n`` bounds the number of channels.
"""

CHANNEL_BUSY_S: Final = 10.0
CONNECT_LIMIT_MS: Final = 2_000
RECONNECT_MAX_MS: Final = 1_000
"""A connection attempt is given up after the first of these, and the next one starts within the
second.
"""

SENDERS_MAX: Final = 4096

RECEIVE_LIMIT: Final = 32
"""Frames taken in one turn. ZeroMQ serves connections round-robin, so a flood delays the others by
at most this.
"""

RECEIVE_BYTES: Final = 1 << 20
"""A turn takes no further frame after this many bytes, so at most one long frame."""

FRAME_MESSAGES: Final = 8
"""Fewer would cost more system calls, more would keep the peer idle until its turn comes."""

RECEIVED_DROPS: Final = (
    *REASONS,
    "stranger",
    "wrong_target",
    "stale_sender",
    "duplicate",
    "too_many_rooms",
)
"""Why a received message is dropped.

* stranger: a connection without the secret.
* wrong_target: for another node, or another epoch of this one.
* stale_sender: from a process that has a successor at the same address.
* duplicate: its serial was seen before, or it was overtaken.
* too_many_rooms: the peer has announced more rooms than it may.
"""

SENT_DROPS: Final = ("queue_full", "too_many_peers", "unusable_endpoint", "unencodable", "closed")
"""Why a message is not sent. queue_full: the peer does not read. too_many_peers: no file
descriptors are left, and every peer has sent something in the last ``CHANNEL_BUSY_S``.
"""

DROPPED: Final = (*RECEIVED_DROPS, *SENT_DROPS)
BOUNDS: Final = ("too_many_rooms", "queue_full", "too_many_peers")

_log = logging.getLogger(__name__)


class _WakeFile(int):
    """An eventfd that is closed with its last reference. A lock would not work: a signal handler
    may interrupt its holder, and then wait for the plane to close.
    """

    def __del__(self) -> None:
        os.close(self)


class ControlPlane:
    """Sends and receives control messages as the instance ``epoch`` of ``node``.

    ``endpoint`` is the address that peers send to; it travels in every envelope. ``sent`` and
    ``received`` count messages, ``dropped`` counts by reason, ``missed`` counts what never arrived.
    ``wait`` calls ``on_hang_up`` with the endpoint of a peer whose connection to this plane has
    closed; that is a hint, and may be missed. ``defects`` records the unexpected exceptions of its
    thread, and of the rank's other threads.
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
        clock: Callable[[], float] | None = None,
    ) -> None:
        """Listen on ``host``:``port`` (0 picks a free port). Raises BadInput if that fails.

        * advertise: the host that peers connect to. Required if ``host`` is a wildcard.
        * secret: the cluster's, 1 to 64 bytes. Only processes that have it can send to this one or
          read its messages.
        * channels_max: by default as many as the limit of file descriptors allows.
        * clock: returns seconds. By default it is the protocol time of ``system/clock.py``.
        """
        check_settings(node, epoch, secret, host, port, advertise)
        self.node = OwnName(node)
        self.epoch = epoch
        self.defects = threads.Defects(node)
        self.sent = 0
        self.received = 0
        self.missed = 0
        self.dropped: dict[str, int] = dict.fromkeys(DROPPED, 0)
        self._dropped: dict[str, float] = {}  # when last
        self._keys = None if secret is None else key_pair(secret)
        self._say = Moments(node, epoch)
        self._logged: dict[str, float] = {}
        self._queue_messages = queue_messages
        self._channels_max = channels_max
        self._clock = clock or runtime_clock.now_s
        self._channels: dict[str, Channel] = {}
        self._waiting: dict[str, Channel] = {}
        # the monitors of channels to host names, and their endpoints
        self._named: dict[zmq.Socket[bytes], str] = {}
        self._serials = Serials(senders_max)
        self._senders = self._serials.senders  # by name and address
        # the last serial of closed channels; of those forgotten, the highest:
        self._retired: dict[str, int] = {}
        self._serial_floor = 0
        self._monitors = itertools.count()
        self.on_hang_up: Callable[[str], None] = lambda endpoint: None
        self._owner: int | None = None
        self._closed = False
        self._is_woken = False
        wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._wake: _WakeFile | None = _WakeFile(wake)
        self._open_port(host, port)
        self.endpoint = zmq_endpoint(advertise or host, self._port)
        self._poller = zmq.Poller()
        self._poller.register(wake, zmq.POLLIN)
        self._waits_for: list[ControlPlane] = []
        self.wait_for(self)

    # -- sockets

    def _open_port(self, host: str, port: int) -> None:
        """Start to receive at this address. After a failure, nothing is left open."""
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(io_threads=2)
        self._context.set(zmq.MAX_SOCKETS, self._context.get(zmq.SOCKET_LIMIT))
        try:
            self._pull = self._context.socket(zmq.PULL)
            self._incoming = IncomingConnections(
                self._pull, has_secret=self._keys is not None, connections_max=_channels_for_files
            )
            ip, self._port = self._listen(host, port)
            self._incoming.start(self._port, self.defects)
        except BaseException:
            self._wake = None
            self._context.destroy(linger=0)
            raise
        self._forget_port = keep_port_from_children(ip, self._port)

    def _listen(self, host: str, port: int) -> tuple[str, int]:
        """Bind the PULL socket, and return its IP address and port."""
        pull = self._pull
        configure_socket(pull, self._keys)
        pull.setsockopt(zmq.CURVE_SERVER, self._keys is not None)
        pull.setsockopt(zmq.RCVHWM, self._queue_messages)
        pull.setsockopt(zmq.MAXMSGSIZE, MESSAGE_BYTES_MAX)  # beyond it the connection is cut
        pull.setsockopt(zmq.HANDSHAKE_IVL, int(1000 * CONTROL.request_s))
        pull.setsockopt(zmq.IPV6, ":" in host)
        pull.setsockopt(zmq.BACKLOG, BACKLOG)
        try:
            pull.bind(zmq_endpoint(host, port or "*"))
        except zmq.ZMQError as error:
            cause = zmq.strerror(error.errno or 0)
            fix = (
                "choose another port, or 0 for any"
                if port
                else "give a host address of this machine"
            )
            raise BadInput(
                f"{zmq_endpoint(host, port)}: cannot listen here: {cause}; {fix}"
            ) from None
        bound = urlsplit(pull.getsockopt_string(zmq.LAST_ENDPOINT))
        return bound.hostname or "", bound.port or 0

    def _channel(self, endpoint: str) -> Channel | str:
        """The channel to an endpoint, made if need be; or why there is none, as one of
        ``SENT_DROPS``.
        """
        channel = self._channels.get(endpoint)
        if channel is not None:
            return channel
        if not is_endpoint(endpoint):
            return "unusable_endpoint"
        if (
            len(self._channels) >= (self._channels_max or _channels_for_files())
            and not self._evict()
        ):
            return "too_many_peers"
        search = FamilySearch.of(endpoint)
        opened = self._open(endpoint, search)
        if isinstance(opened, str):
            return opened
        channel = self._channels[endpoint] = Channel(
            *opened, self.serial_of(endpoint), self._clock(), search
        )
        self._retired.pop(endpoint, None)
        return channel

    def _open(
        self, endpoint: str, search: FamilySearch | None
    ) -> tuple[zmq.Socket[bytes], zmq.Socket[bytes] | None] | str:
        """A socket that connects to an endpoint, and its monitor if that is a name; or one of
        ``SENT_DROPS``.
        """
        try:
            socket = self._context.socket(zmq.PUSH)
        except zmq.ZMQError:  # others have taken the files
            return "too_many_peers"
        monitor = None
        try:
            configure_socket(socket, self._keys, resolves_names=search is not None)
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
            _log.warning(
                "control plane of %s: cannot connect to %s: %s", self.node, endpoint, error.strerror
            )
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
        """Read a channel's monitor. If a name cannot be reached in one address family, move to the
        other.
        """
        if channel.observe(self._clock()) and not isinstance(
            opened := self._open(endpoint, channel.search), str
        ):
            self._shut(channel)
            channel.move_to(*opened)

    def _evict(self) -> bool:
        """Close the channel whose peer has been silent longest, if for ``CHANNEL_BUSY_S`` or more.
        Outgoing messages do not count as activity, since dead peers get heartbeats too.
        """
        idle = {
            endpoint: channel.heard
            for endpoint, channel in self._channels.items()
            if not channel.waiting
        }
        silent = min(idle, key=idle.__getitem__, default=None)
        if silent is None or self._clock() - idle[silent] < CHANNEL_BUSY_S:
            return False
        self.retire(silent)
        return True

    def retire(self, endpoint: str) -> None:
        """Close the channel to a peer that is gone; what is queued for it is lost. A later ``send``
        opens another, whose serials go on from this one's: nothing is taken for a duplicate, and a
        loss is seen.
        """
        self._waiting.pop(endpoint, None)
        channel = self._channels.pop(endpoint, None)
        if channel is not None:
            self._shut(channel)
            evicted = put_newest(self._retired, endpoint, channel.serial, SENDERS_MAX)
            self._serial_floor = max(self._serial_floor, evicted or 0)

    def is_refused(self, endpoint: str) -> bool:
        """Has the connection to a silent peer closed, and can no new one be made? A paused process
        keeps it open.

        The channel is observed from the first call until its peer is heard again, so the first
        answer is False.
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
        """Between the last two calls of ``is_refused``, did the peer accept connections and then
        fail the handshake?

        That is what a different secret looks like. It takes two failures: one may be the timeout of
        a paused peer.
        """
        channel = self._channels.get(endpoint)
        return channel is not None and channel.rejections >= 2

    @property
    def used_up(self) -> list[str]:
        """Of ``BOUNDS`` those at which something was dropped in the last ``CHANNEL_BUSY_S``. Any
        thread.
        """
        since = self._clock() - CHANNEL_BUSY_S
        return [reason for reason in BOUNDS if self._dropped.get(reason, since) > since]

    def serial_of(self, endpoint: str) -> int:
        """The serial of the last message that was sent to an endpoint; for a trace."""
        channel = self._channels.get(endpoint)
        return (
            self._retired.get(endpoint, self._serial_floor) if channel is None else channel.serial
        )

    # -- sending

    def send(
        self,
        endpoint: str,
        node: OwnName,
        epoch: int | None,
        message: Message,
        may_wait: bool = False,
    ) -> bool:
        """Queue a message for the instance ``epoch`` of ``node`` (None: any). Never blocks.

        may_wait: it may be batched with later ones until ``flush``, which the loop calls before it
        sleeps. Returns False if it was dropped and counted. True guarantees only order; only an
        answer proves delivery.
        """
        self._own()
        channel = "closed" if self._closed else self._channel(endpoint)
        if isinstance(channel, str):
            return self.drop(channel, endpoint)
        target = (node, epoch)
        if channel.waiting and channel.target != target:
            self._flush(endpoint, channel)
        # A serial is used up even by what is dropped below: the peer then sees the gap and both
        # ends know.
        channel.serial += 1
        channel.target = target
        channel.waiting.append(message)
        if may_wait and len(channel.waiting) < FRAME_MESSAGES:
            self._waiting[endpoint] = channel
            return True
        return self._flush(endpoint, channel)

    def flush(self) -> None:
        """Send the batched messages."""
        while self._waiting:
            self._flush(*self._waiting.popitem())

    def _flush(self, endpoint: str, channel: Channel) -> bool:
        """Send what waits on a channel, in one frame. False when it was dropped."""
        messages, channel.waiting = channel.waiting, []
        if not messages:
            return True
        first = channel.serial - len(messages) + 1
        try:
            frame = encode(
                Envelope(self.node, self.epoch, self.endpoint, first, *channel.target), messages
            )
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
        """Count a dropped message, and log it at a limited rate. Returns False."""
        self._dropped[reason] = self._clock()
        count = self.dropped[reason] = self.dropped[reason] + 1
        if is_due(self._logged, reason):
            self._say("messages_dropped", reason=reason, count=count, last=detail[:300])
        return False

    # -- receiving

    def receive(self, limit: int = RECEIVE_LIMIT) -> list[tuple[Envelope, Message]]:
        """Return the messages that have arrived, in each channel's order. Never blocks.

        It stops after ``limit`` frames, ``limit`` messages or ``RECEIVE_BYTES``. Pings are answered
        here, since the caller is evidently alive. They are returned too, because any message from a
        peer counts as a heartbeat.
        """
        self._own()
        inbox: list[tuple[Envelope, Message]] = []
        gaps: list[tuple[Envelope, Missed]] = []
        frames = nbytes = 0
        while not self._closed and frames < limit and len(inbox) < limit and nbytes < RECEIVE_BYTES:
            try:
                frame, file = self._read()
                if frame is None:
                    break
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
                self._incoming.name(file, envelope.endpoint)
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

    def _read(self) -> tuple[bytes | None, int | None]:
        """The next frame if there is one, and the file of its connection if that may be a
        new one.
        """
        if not self._pull.get(zmq.EVENTS):  # several times cheaper than zmq.Again
            return None, None
        if not self._incoming.unnamed:
            return self._pull.recv(zmq.DONTWAIT), None
        frame = self._pull.recv(zmq.DONTWAIT, copy=False)
        return frame.bytes, int(frame.get(zmq.SRCFD))

    def _gap(self, envelope: Envelope, count: int) -> int | None:
        """How many messages are missing before these. None if they are misaddressed, from a
        replaced instance, or not new in their channel.
        """
        name, epoch, serial = envelope.node, envelope.epoch, envelope.serial
        if envelope.target != self.node or envelope.target_epoch not in (None, self.epoch):
            target = f"{envelope.target} epoch {envelope.target_epoch}"
            self.drop("wrong_target", f"for {target}, this is {self.node} epoch {self.epoch}")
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

    def _report_connections(self) -> None:
        """Count the handshakes that have failed, and report the peers whose connection
        has ended.
        """
        incoming = self._incoming
        wakeups.clear(incoming.news_file)
        for _ in range(incoming.rejected - self.dropped["stranger"]):
            self.drop("stranger", self.endpoint)
        while incoming.hang_ups:
            self.on_hang_up(incoming.hang_ups.popleft())

    # -- waiting

    def wait_for(self, plane: ControlPlane) -> None:
        """Make ``wait`` return for another plane's messages too. Both must belong to the same
        thread.
        """
        self._waits_for.append(plane)
        self._poller.register(plane._pull, zmq.POLLIN)
        self._poller.register(plane._incoming.file, zmq.POLLIN)
        self._poller.register(plane._incoming.news_file, zmq.POLLIN)

    def wait(self, timeout_s: float) -> bool:
        """Sleep until a message arrives, ``wake`` is called, or the time is over. True unless the
        time was over.
        """
        self._own()
        if self._closed:
            return False
        end_s = runtime_clock.wall_s() + timeout_s
        while True:
            ready = dict(
                self._poller.poll(max(0, math.ceil((end_s - runtime_clock.wall_s()) * 1000)))
            )
            for plane in self._waits_for:
                if ready.pop(plane._incoming.file, 0):
                    plane._incoming.catch_up()
                if ready.pop(plane._incoming.news_file, 0):
                    plane._report_connections()
            for monitor in [each for each in ready if each in self._named]:
                del ready[monitor]
                self._observe(self._named[monitor], self._channels[self._named[monitor]])
            if ready or runtime_clock.wall_s() >= end_s:
                break
        if self._is_woken or self._wake in ready:
            self.clear_wake()
        return bool(ready)

    def clear_wake(self) -> None:
        """Consume a pending ``wake``."""
        if self._wake is not None:
            wakeups.clear(self._wake)
        # Only now: a thread that finds the flag set relies on a later check of its posted call.
        self._is_woken = False

    def wake(self) -> None:
        """End the ``wait`` that runs, or the next one. May be called from any thread, also after
        ``close``.

        A system call only once between two waits.
        """
        if self._is_woken:
            return
        self._is_woken = True
        if (file := self._wake) is not None:
            wakeups.signal(file)

    # -- the end

    def close(self, linger_s: float = 0.0) -> None:
        """Close all sockets, within ``CLOSE_BOUND_S``. A second close does nothing.

        linger_s: how long what is still queued (a Goodbye) may take to leave; at most
        ``CLOSE_BOUND_S`` / 2.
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
        self._incoming.close()
        self._pull.close(linger=0)
        # returns when the last socket has gone, and none stays longer than linger_ms
        self._context.term()
        self._forget_port()

    def hand_over(self) -> None:
        """Give the plane to the next thread that uses it. For its owner only, as the last thing it
        does with it.
        """
        self._own()
        self._owner = None

    def _own(self) -> None:
        """The first thread that uses the sockets owns them. In another one ZeroMQ would mix frames
        or abort.
        """
        here = threading.get_ident()
        if self._owner is None:
            self._owner = here
        elif self._owner != here:
            raise RuntimeError(
                f"the control plane of {self.node} is used by two threads; only wake() may be"
            )


def _channels_for_files() -> int:
    """How many channels this process may have."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if files == resource.RLIM_INFINITY else files // FILES_A_PEER
