"""ZeroMQ sockets between virtual processes, with pyzmq's blocking and asyncio interfaces.

Queues have no limit, a reconnect takes no time, and security options are ignored. Message faults
act on ``tcp://``.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable
from functools import partial
from select import POLLIN, POLLOUT
from typing import Any, Final, NamedTuple, Self

import zmq
import zmq.asyncio

from kvpoll.fuzzing.virtual.files import File, event_mask, number_of, ready, seconds
from kvpoll.fuzzing.virtual.kernel import Message, polled, running, switch_point, wait
from kvpoll.spec.node_name import NodeName

Frames = tuple[bytes, ...]

RETRY_S: Final = 0.1
"""When a monitor reports that a connection has found no listener."""

NEVER_BLOCK: Final = (zmq.ROUTER, zmq.REP, zmq.PUB, zmq.XPUB)
"""The socket types that can always send."""

# Plain integers, because arithmetic on pyzmq's enums is slow.
MORE: Final = int(zmq.SNDMORE)
DONTWAIT: Final = int(zmq.DONTWAIT)
ZMQ_POLLIN: Final = int(zmq.POLLIN)
ZMQ_POLLOUT: Final = int(zmq.POLLOUT)

INHERITED: Final = (
    "send_string", "recv_string", "send_pyobj", "recv_pyobj", "send_json", "recv_json",
    "_deserialize", "setsockopt_string", "getsockopt_string", "set_string", "get_string",
    "subscribe",
)  # fmt: skip
"""The methods that pyzmq builds from others, so that its own code can run on our sockets."""


class Frame(zmq.Frame):
    """A received frame that knows its connection."""

    connection = 0

    def get(self, option: Any) -> Any:
        return self.connection if option == zmq.SRCFD else super().get(option)


class Link:
    """One end of a connection.

    * is_dialled: this end has called ``connect``, and so reconnects.
    * number: stands for the connection's descriptor.
    * identity: the routing id of the other end.
    * unsent: what a connecting end has queued while it has no peer.
    """

    def __init__(self, socket: Socket, address: str, is_dialled: bool) -> None:
        self.socket = socket
        self.address = address
        self.is_dialled = is_dialled
        self.key = socket.key_of(address)
        self.number = next(running.kernel.ports)
        self.peer: Link | None = None
        self.identity = b""
        self.unsent: list[Frames] = []
        socket.links.append(self)

    def dial(self) -> None:
        """Connect now, or when a socket binds the address."""
        kernel = self.socket.process.kernel
        listener = kernel.listeners.get(self.key)
        if not isinstance(listener, Socket):
            kernel.dialling.append(self)
            kernel.later(RETRY_S, self.report_retry)
            return
        accepted = Link(listener, self.address, is_dialled=False)
        accepted._attach(self, zmq.EVENT_ACCEPTED)
        self._attach(accepted, zmq.EVENT_CONNECTED)
        while self.unsent:
            self.send(self.unsent.pop(0))

    def _attach(self, peer: Link, event: int) -> None:
        self.peer = peer
        # libzmq gives an anonymous peer an id of a zero byte and a number.
        self.identity = peer.socket.options.get(zmq.IDENTITY) or struct.pack("!xI", self.number)
        self.socket.report(event, self)
        self.socket.report(zmq.EVENT_HANDSHAKE_SUCCEEDED, self)
        self.socket.changed.notify()

    def report_retry(self) -> None:
        if self.peer is None:
            self.socket.report(zmq.EVENT_CONNECT_RETRIED, self)

    def send(self, frames: Frames) -> None:
        peer = self.peer
        if peer is None:
            self.unsent.append(frames)
            return
        is_tcp = isinstance(self.key, int)
        if is_tcp and peer.socket.process is not self.socket.process:
            self._send_over_network(peer, frames)
        else:
            peer.socket.take(peer, frames)

    def _send_over_network(self, peer: Link, frames: Frames) -> None:
        """Send a message that a fault may delay or lose, and record it for the trace."""
        sender = self.socket.process
        receiver = peer.socket.process
        kernel = sender.kernel
        sent_t = kernel.clock.now

        def record(arrived_t: float | None) -> None:
            kernel.messages.append(Message(sender.name, receiver.name, frames, sent_t, arrived_t))

        def deliver() -> None:
            record(kernel.clock.now if peer.socket.is_open else None)
            peer.socket.take(peer, frames)

        # The links within an engine are as reliable as its collectives.
        leaves_engine = NodeName.parse(sender.name).engine != NodeName.parse(receiver.name).engine
        if not sender.send(deliver, may_drop=leaves_engine):
            record(arrived_t=None)

    def close(self) -> None:
        self.socket.links.remove(self)
        with contextlib.suppress(ValueError):
            self.socket.process.kernel.dialling.remove(self)
        peer = self.peer
        if peer is None:
            return
        self.peer = None
        peer.peer = None
        peer.socket.report(zmq.EVENT_DISCONNECTED, peer)
        if peer.is_dialled:
            peer.dial()
        else:
            peer.close()


class _Request(NamedTuple):
    """The request that a REQ socket has sent, or that a REP socket must answer.

    envelope: the frames that route the reply, up to the empty one.
    """

    link: Link
    envelope: Frames


class _Monitor(NamedTuple):
    """Where a socket reports its connections, and the mask of the events to report."""

    socket: Socket
    events: int


class Socket(File):
    """Stands in for ``zmq.Socket``."""

    def __init__(self, context: zmq.Context[Any], kind: int) -> None:
        super().__init__()
        self.context = context
        self._kind = kind
        self.options: dict[int, Any] = {
            zmq.TYPE: kind,
            zmq.RCVTIMEO: -1,
            zmq.SNDTIMEO: -1,
            zmq.LAST_ENDPOINT: b"",
        }
        self.options |= context.sockopts
        self.links: list[Link] = []
        self._inbox: deque[tuple[Link, Frames]] = deque()
        # The frames of a message that is partly received, and the number of its link.
        self._reading: list[bytes] = []
        self._reading_from = 0
        self._writing: list[bytes] = []  # The frames of one that is partly sent.
        self._topics: Frames = ()
        self._request: _Request | None = None
        self._monitor: _Monitor | None = None

    def __enter__(self) -> Self:
        return self

    def __getattr__(self, name: str) -> Any:
        if name in INHERITED:
            return partial(getattr(zmq.Socket, name), self)
        if name.upper() in zmq.SocketOption.__members__:
            return self.get(zmq.SocketOption[name.upper()])
        raise AttributeError(f"the fuzzer's ZeroMQ socket has no {name!r}")

    def get(self, option: int) -> Any:
        if option == zmq.RCVMORE:
            return 1 if self._reading else 0
        if option == zmq.EVENTS:
            return _to_zmq(self.events())
        # pyzmq also lets a program set an option as an attribute, in upper or lower case.
        name = zmq.SocketOption(option).name
        for attribute in (name, name.lower()):
            if attribute in vars(self):
                return vars(self)[attribute]
        return self.options.get(option, 0)

    def set(self, option: int, value: Any) -> None:
        self.options[option] = value
        if option == zmq.SUBSCRIBE:
            self._topics += (value,)

    getsockopt = get
    setsockopt = set

    def set_hwm(self, count: int) -> None:
        self.options |= {zmq.SNDHWM: count, zmq.RCVHWM: count}

    def fileno(self) -> int:
        return self.number

    @property
    def closed(self) -> bool:
        return not self.is_open

    # -- connections

    def key_of(self, address: str) -> Hashable:
        """Return the key of an address in the kernel's listeners. For TCP, that is the port."""
        if address.startswith("inproc://"):
            return id(self.context), address
        if not address.startswith("tcp://"):
            return address
        port = address.rpartition(":")[2]
        if not port.isdigit():
            raise zmq.ZMQError(zmq.EINVAL)
        return int(port)

    def bind(self, address: str) -> None:
        kernel = self.process.kernel
        if address.startswith("tcp://"):
            host, _, port = address.rpartition(":")
            bound_port = next(kernel.ports) if port in ("*", "0") else port
            address = f"{host.replace('*', '0.0.0.0')}:{bound_port}"
        key = self.key_of(address)
        if kernel.listeners.setdefault(key, self) is not self:
            raise zmq.ZMQError(zmq.EADDRINUSE)
        self.options[zmq.LAST_ENDPOINT] = address.encode()
        waiting = [link for link in kernel.dialling if link.key == key]
        for link in waiting:
            kernel.dialling.remove(link)
            link.dial()

    def bind_to_random_port(self, address: str, *_: object, **kwargs: object) -> int:
        port = next(running.kernel.ports)
        self.bind(f"{address}:{port}")
        return port

    def connect(self, address: str) -> None:
        self.options[zmq.LAST_ENDPOINT] = address.encode()
        Link(self, address, is_dialled=True).dial()

    def disconnect(self, address: str) -> None:
        for link in list(self.links):
            if link.address == address:
                link.close()

    def discard(self, *_: object, **kwargs: object) -> None:
        listeners = self.process.kernel.listeners
        bound = [key for key, listener in listeners.items() if listener is self]
        for key in bound:
            del listeners[key]
        self.disable_monitor()
        while self.links:
            self.links[0].close()
        super().discard()

    close = discard
    __exit__ = discard

    # -- monitoring

    def monitor(self, address: str | None, events: int = zmq.EVENT_ALL) -> None:
        self.disable_monitor()
        if not address:
            return
        self._monitor = _Monitor(Socket(self.context, zmq.PAIR), events)
        self._monitor.socket.bind(address)
        for link in self.links:
            running.kernel.later(RETRY_S, link.report_retry)

    def get_monitor_socket(self, events: int | None = None, addr: str | None = None) -> Socket:
        address = addr or f"inproc://monitor-{self.number}"
        self.monitor(address, events or zmq.EVENT_ALL)
        reader = type(self)(self.context, zmq.PAIR)
        reader.connect(address)
        return reader

    def disable_monitor(self) -> None:
        if self._monitor is not None:
            self._monitor.socket.close()
            self._monitor = None

    def report(self, event: int, link: Link) -> None:
        """Send an event about a link to the monitor, in libzmq's format."""
        if self._monitor is None or not int(event) & int(self._monitor.events):
            return
        frames = (struct.pack("=HI", event, link.number), link.address.encode())
        for reader in self._monitor.socket.links:
            reader.send(frames)

    # -- waiting

    def events(self) -> int:
        can_send = self._kind in NEVER_BLOCK or self._usable_links()
        return event_mask(is_readable=self._inbox or self._reading, is_writable=can_send)

    def _usable_links(self) -> list[Link]:
        if self.options.get(zmq.IMMEDIATE):
            return [link for link in self.links if link.peer]
        return self.links

    def poll(self, timeout: float | None = None, flags: int = zmq.POLLIN) -> Any:
        return sum(events for _, events in poll([(self, flags)], timeout))

    def _await(self, event: int, flags: int, timeout_option: int) -> None:
        if not self.events() & event:
            timeout_s = 0 if int(flags) & DONTWAIT else seconds(self.get(timeout_option))
            if not wait(lambda: self.events() & event or self.closed, (self.changed,), timeout_s):
                polled()
                raise zmq.Again
        if self.closed:
            raise zmq.ContextTerminated if self.context.closed else zmq.ZMQError(zmq.ENOTSOCK)

    # -- sending. ``AsyncSocket`` overrides the public methods, so they name this class explicitly.

    def send(self, data: Any, flags: int = 0, *_: object, **kwargs: object) -> Any:
        # Another thread may run between two frames, and add its own if the socket has no lock.
        switch_point()
        awaits_reply = self._kind == zmq.REQ and self._request is not None
        awaits_request = self._kind == zmq.REP and self._request is None
        if awaits_reply or awaits_request:
            raise zmq.ZMQError(zmq.EFSM)
        self._await(POLLOUT, flags, zmq.SNDTIMEO)
        self._writing.append(bytes(memoryview(data)))
        if not int(flags) & MORE:
            frames = tuple(self._writing)
            self._writing = []
            self._route(frames)

    def send_multipart(
        self, msg_parts: Iterable[Any], flags: int = 0, *_: object, **kwargs: object
    ) -> Any:
        *leading, last = [memoryview(part) for part in msg_parts]
        for frame in leading:
            Socket.send(self, frame, int(flags) | MORE)
        Socket.send(self, last, flags)

    def _route(self, frames: Frames) -> None:
        """Send a whole message over the links that the socket's type chooses."""
        if self._kind == zmq.ROUTER:
            self._send_to_identity(frames[0], frames[1:])
        elif self._request is not None:
            link, envelope = self._request
            self._request = None
            link.send(envelope + frames)
        elif self._kind in NEVER_BLOCK:
            for link in self._usable_links():
                link.send(frames)
        else:
            self._send_round_robin(frames)

    def _send_to_identity(self, identity: bytes, frames: Frames) -> None:
        links = [link for link in self._usable_links() if link.identity == identity]
        if not links and self.get(zmq.ROUTER_MANDATORY):
            raise zmq.ZMQError(zmq.EHOSTUNREACH)
        for link in links:
            link.send(frames)

    def _send_round_robin(self, frames: Frames) -> None:
        link = self._usable_links()[0]  # ``send`` has waited for one.
        self.links.append(self.links.pop(0))
        if self._kind == zmq.REQ:
            self._request = _Request(link, envelope=())
            frames = (b"", *frames)
        link.send(frames)

    # -- receiving

    def take(self, link: Link, frames: Frames) -> None:
        """Queue a message that has arrived."""
        if self._kind == zmq.SUB and not frames[0].startswith(self._topics):
            return
        if self._kind == zmq.ROUTER:
            frames = (link.identity, *frames)
        self._inbox.append((link, frames))
        self.changed.notify()

    def recv(self, flags: int = 0, copy: bool = True, track: bool = False) -> Any:
        self._await(POLLIN, flags, zmq.RCVTIMEO)
        if not self._reading:
            self._begin_reading(*self._inbox.popleft())
        data = self._reading.pop(0)
        if copy:
            return data
        frame = Frame(data, copy=True)
        frame.connection = self._reading_from
        return frame

    def _begin_reading(self, link: Link, frames: Frames) -> None:
        has_envelope = self._kind in (zmq.REQ, zmq.REP)
        body_start = frames.index(b"") + 1 if has_envelope else 0
        self._request = _Request(link, frames[:body_start]) if self._kind == zmq.REP else None
        self._reading = list(frames[body_start:])
        self._reading_from = link.number

    def recv_multipart(self, flags: int = 0, copy: bool = True, track: bool = False) -> Any:
        frames = [Socket.recv(self, flags, copy)]
        while self._reading:
            frames.append(Socket.recv(self, flags, copy))
        return frames


def _awaiting(method: Callable[..., Any], event: int, timeout_option: int) -> Callable[..., Any]:
    """Make the asyncio form of a blocking method. As in pyzmq, it returns a future."""
    flags_position = 1 if event == zmq.POLLOUT else 0  # A send has its data first.

    async def call(socket: Socket, *args: Any, **kwargs: Any) -> object:
        positional_flags = args[flags_position] if len(args) > flags_position else 0
        flags = kwargs.get("flags", positional_flags)
        timeout_ms = 0 if flags & DONTWAIT else socket.get(timeout_option)
        if not await poll_async([(socket, event)], timeout_ms):
            raise zmq.Again
        return method(socket, *args, **kwargs)

    return lambda *args, **kwargs: asyncio.ensure_future(call(*args, **kwargs))


class AsyncSocket(Socket):
    """Stands in for ``zmq.asyncio.Socket``."""

    send = _awaiting(Socket.send, zmq.POLLOUT, zmq.SNDTIMEO)
    send_multipart = _awaiting(Socket.send_multipart, zmq.POLLOUT, zmq.SNDTIMEO)
    recv = _awaiting(Socket.recv, zmq.POLLIN, zmq.RCVTIMEO)
    recv_multipart = _awaiting(Socket.recv_multipart, zmq.POLLIN, zmq.RCVTIMEO)

    async def poll(self, timeout: float | None = None, flags: int = zmq.POLLIN) -> int:
        return sum(events for _, events in await poll_async([(self, flags)], timeout))

    async def _deserialize(
        self, received: Awaitable[object], load: Callable[..., object]
    ) -> object:
        return load(await received)


# -- pollers

Polled = list[tuple[Any, int]]
"""Sockets or other files, each with a mask of ZeroMQ's events."""


def _to_zmq(events: int) -> int:
    return (ZMQ_POLLIN if events & POLLIN else 0) | (ZMQ_POLLOUT if events & POLLOUT else 0)


def _from_zmq(flags: int) -> int:
    return event_mask(is_readable=flags & ZMQ_POLLIN, is_writable=flags & ZMQ_POLLOUT)


def poll(sockets: Polled, timeout_ms: float | None) -> Polled:
    """Stand in for ``zmq.Poller.poll``, which returns other files as their descriptors."""
    wanted = {number_of(socket): _from_zmq(int(flags)) for socket, flags in sockets}
    found = ready(wanted, seconds(timeout_ms))
    if not found:
        polled()
        return []
    by_number = {socket.number: socket for socket, _ in sockets if isinstance(socket, Socket)}
    if any(socket.closed for socket in by_number.values()):
        raise zmq.ZMQError(zmq.ENOTSOCK)
    return [(by_number.get(number, number), _to_zmq(events)) for number, events in found]


async def poll_async(sockets: Polled, timeout_ms: float | None) -> Polled:
    """Stand in for ``zmq.asyncio.Poller.poll``."""
    changed = asyncio.Event()
    wake = partial(asyncio.get_running_loop().call_soon_threadsafe, changed.set)
    for socket, _ in sockets:
        socket.changed[wake] = None
    try:
        async with asyncio.timeout(seconds(timeout_ms)):
            while not (found := poll(sockets, 0)):
                await changed.wait()
                changed.clear()
        return found
    except TimeoutError:
        return []
    finally:
        for socket, _ in sockets:
            socket.changed.pop(wake, None)


def install() -> None:
    """Make pyzmq's contexts and pollers use these sockets.

    The contexts stay real. Without real sockets, they start no thread.
    """
    terminate = zmq.Context.term

    def socket(context: zmq.Context[Any], socket_type: int, *_: object, **kwargs: object) -> Socket:
        socket_class = AsyncSocket if isinstance(context, zmq.asyncio.Context) else Socket
        return socket_class(context, socket_type)

    def destroy(context: zmq.Context[Any], linger: int | None = None) -> None:
        if running.kernel is not None:
            for file in list(running.kernel.files.values()):
                if isinstance(file, Socket) and file.context is context:
                    file.close()
        terminate(context)

    def poll_blocking(poller: zmq.Poller, timeout: float | None = None) -> Polled:
        return poll(poller.sockets, timeout)

    def poll_in_loop(poller: zmq.Poller, timeout: float | None = None) -> Awaitable[Polled]:
        return poll_async(poller.sockets, timeout)

    replacements = (
        (zmq.Context, "socket", socket),
        (zmq.Context, "term", destroy),
        (zmq.Context, "destroy", destroy),
        (zmq.Poller, "poll", poll_blocking),
        (zmq.asyncio.Poller, "poll", poll_in_loop),
    )
    for owner, name, replacement in replacements:
        setattr(owner, name, replacement)
