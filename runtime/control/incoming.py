"""The connections to a control port: limits those that are still in their handshake, and reports
those that end.

ZeroMQ has one size limit for the handshake and for messages, so by itself it buffers up to 64 MiB
for every client without the secret. It has no limit on connections either, and does not report
which of them has passed the handshake.

The kernel's byte counts tell that. The server's side of a handshake has fixed sizes, and it sends
the last part only to a client that has proved the secret. So a connection that has received much,
and has not been sent that part, is not a peer's. A thread checks this while any handshake is open,
and sleeps otherwise. It is not the rank's loop, because a turn of that can be long.

The check needs the GIL once per pass. While a native call holds the GIL, only ZeroMQ's own limits
apply.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import zmq

from kvpoll.runtime.control import socket_calls
from kvpoll.runtime.control.channel import FAILED
from kvpoll.runtime.system import clock, threads, wakeups
from kvpoll.runtime.system.port_limits import CONTROL, ConnectionLimit

CHECK_INTERVAL_MS: Final = 5
EVENTS_AT_ONCE: Final = 1024

GREETING_BYTES: Final = 64
WELCOME_BYTES: Final = 170
READY_BYTES_MIN: Final = 8
"""What a server sends in a handshake, in this order. Without a secret there is no WELCOME."""

UNFINISHED_HELLOS_MAX: Final = 32
"""How many connections may stay in the middle of their first command for a whole check interval.

ZeroMQ allocates the announced size at once, so with transparent huge pages the first byte can cost
2 MiB. A peer sends that command in one packet.
"""

HELLO_BYTES: Final = 202
HELLOS_MEMORY_BYTES: Final = 64 << 20
"""The size of a peer's first command, and how far the process may grow while such commands wait.

When a fleet connects, hundreds of them wait for ZeroMQ's thread to answer. Only the memory tells
them from the first 202 bytes of a long command.
"""

PLACES_A_PEER: Final = 16
FLEET_HANDSHAKES_MAX: Final = 4096
"""While a fleet connects, each handshake that has just succeeded allows this many open ones, up to
this total. Clients without the secret cannot raise the limit.
"""


class IncomingConnections:
    """Watches the connections of a listening socket until ``close``. Create it before the socket is
    bound.

    connections_max: returns how many handshakes the file descriptors allow.

    Its attributes are for the plane's thread:

    * file: becomes readable when ``catch_up`` has something to do.
    * news_file: an eventfd that is signalled when ``hang_ups`` or ``rejected`` has grown.
    * unnamed: the descriptors of the connections whose sender ``name`` has not been given yet.
    * hang_ups: the endpoints of the peers whose connection has ended. The plane removes them.
    * rejected: how many handshakes have failed so far.
    """

    def __init__(
        self, listener: zmq.Socket[bytes], *, has_secret: bool, connections_max: Callable[[], int]
    ) -> None:
        self.unnamed: set[int] = set()
        self.hang_ups: deque[str] = deque()
        self.rejected = 0
        self._listener = listener
        self._connections_max = connections_max
        self._handshake_bytes = (
            GREETING_BYTES + (WELCOME_BYTES if has_secret else 0) + READY_BYTES_MIN
        )
        self._handshakes: ConnectionLimit[int] = ConnectionLimit(CONTROL.connections)
        self._succeeded_s: deque[float] = deque(maxlen=FLEET_HANDSHAKES_MAX // PLACES_A_PEER)
        self._unfinished_hellos: set[int] = set()
        self._usual_resident_bytes = socket_calls.resident_bytes()
        self._senders: dict[int, str] = {}
        self._next_check_s = 0.0
        self._has_unread_events = True
        self._is_open = True
        self._lock = threading.Lock()

        events = zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        listener.monitor("inproc://incoming", FAILED | events)
        self._monitor: zmq.Socket[bytes] = listener.context.socket(zmq.PAIR)
        self._monitor.setsockopt(zmq.RCVHWM, 0)  # A full queue would block ZeroMQ's I/O thread.
        self._monitor.connect("inproc://incoming")
        self.file = self._monitor.fileno()

    def start(self, port: int, defects: threads.Defects) -> None:
        """Start the thread, once the socket listens on this port."""
        self._port = port
        work = partial(threads.repeat, self._step, lambda: self._is_open)
        self._thread = threads.Thread("kvpoll-handshakes", work, defects=defects)
        with contextlib.ExitStack() as files:
            self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            files.callback(os.close, self._wake)
            self.news_file = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            files.callback(os.close, self.news_file)
            self._thread.start()
            self._files = files.pop_all()

    def close(self) -> None:
        """End the thread and stop watching."""
        self._is_open = False
        wakeups.signal(self._wake)
        self._thread.join()
        self._files.close()
        self._listener.disable_monitor()
        self._monitor.close(linger=0)

    def catch_up(self) -> None:
        """Read the events in the plane's thread, so that a connection is in ``unnamed`` before its
        first frame.
        """
        with self._lock:
            self._read_events()
        wakeups.signal(self._wake)  # The thread may have missed that the monitor was readable.

    def name(self, file: int, endpoint: str) -> None:
        """Record which peer has sent a frame on a connection."""
        if file not in self.unnamed:
            return
        with self._lock:
            self.unnamed.discard(file)
            self._senders[file] = endpoint
            # A kernel without byte counts, such as a sandbox's, leaves a frame as the only proof of
            # the secret.
            traffic = socket_calls.traffic(file)
            if traffic is None or not traffic.received_bytes:
                self._handshakes.discard(file)

    def _step(self) -> None:
        poll = select.poll()
        poll.register(self.file, select.POLLIN)
        poll.register(self._wake, select.POLLIN)
        if self._has_unread_events:
            # The monitor's descriptor signals again only after all its events have been read.
            poll.poll(0)
        else:
            poll.poll(CHECK_INTERVAL_MS if self._handshakes else None)
        wakeups.clear(self._wake)
        with self._lock:
            self._read_events()
            if clock.wall_s() >= self._next_check_s:
                self._check_handshakes()
                self._next_check_s = clock.wall_s() + CHECK_INTERVAL_MS / 1000

    def _read_events(self) -> None:
        self._has_unread_events = True
        for _ in range(EVENTS_AT_ONCE):
            event = socket_calls.next_event(self._monitor)
            if event is None:
                self._has_unread_events = False
                return
            kind, file = event
            if kind == zmq.EVENT_ACCEPTED:
                self._accepted(file)
            elif kind == zmq.EVENT_DISCONNECTED:
                self._disconnected(file)
            elif kind == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._succeeded_s.append(clock.wall_s())
            else:
                self.rejected += 1
                wakeups.signal(self.news_file)

    def _handshakes_max(self) -> int:
        since_s = clock.wall_s() - CONTROL.request_s
        while self._succeeded_s and self._succeeded_s[0] < since_s:
            self._succeeded_s.popleft()
        wanted = max(CONTROL.connections, PLACES_A_PEER * len(self._succeeded_s))
        return min(wanted, self._connections_max())

    def _accepted(self, file: int) -> None:
        self._handshakes.limit = self._handshakes_max()
        self._senders.pop(file, None)
        self.unnamed.add(file)
        evicted = self._handshakes.add(file, socket_calls.remote_host(file))
        if evicted is not None:
            self._cut(evicted)

    def _disconnected(self, file: int) -> None:
        self.unnamed.discard(file)
        self._handshakes.discard(file)
        if file in self._senders:
            self.hang_ups.append(self._senders.pop(file))
            wakeups.signal(self.news_file)

    def _check_handshakes(self) -> None:
        """End the connections that have sent more than a handshake, and forget those that have
        passed it.
        """
        resident_bytes = socket_calls.resident_bytes()
        unfinished: dict[int, int] = {}
        for file in self._handshakes.oldest_first():
            traffic = socket_calls.traffic(file)
            if traffic is None or traffic.sent_bytes >= self._handshake_bytes:
                self._handshakes.discard(file)
            elif traffic.received_bytes > CONTROL.request_bytes:
                self._cut(file)
            elif traffic.received_bytes > GREETING_BYTES >= traffic.sent_bytes:
                unfinished[file] = traffic.received_bytes - GREETING_BYTES
        if len(unfinished) <= UNFINISHED_HELLOS_MAX:
            self._usual_resident_bytes = resident_bytes
        stalled = [file for file in unfinished if file in self._unfinished_hellos]
        if resident_bytes < self._usual_resident_bytes + HELLOS_MEMORY_BYTES:
            stalled = [file for file in stalled if unfinished[file] != HELLO_BYTES]
        for file in stalled[:-UNFINISHED_HELLOS_MAX]:
            self._cut(file)
        self._unfinished_hellos = set(unfinished)

    def _cut(self, file: int) -> None:
        self._handshakes.discard(file)
        socket_calls.shut_down(file, self._port, only_if=self._is_in_handshake)

    def _is_in_handshake(self, file: int) -> bool:
        traffic = socket_calls.traffic(file)
        return traffic is not None and traffic.sent_bytes < self._handshake_bytes
