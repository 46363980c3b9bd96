"""ZeroMQ sockets between virtual processes, with pyzmq's blocking and asyncio interfaces.

Queues have no limit, a reconnect takes no time, and security options are ignored. Message faults
act on ``tcp://``.
"""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from select import POLLIN, POLLOUT
from typing import Any, Final, Self

import zmq
import zmq.asyncio

from kvpoll.fuzzing.virtual.files import File, number_of, ready, seconds
from kvpoll.fuzzing.virtual.kernel import Message, polled, running, switch_point, wait
from kvpoll.spec.node_name import NodeName

Frames = tuple[bytes, ...]

RETRY_S: Final = 0.1
NEVER_BLOCK: Final = (zmq.ROUTER, zmq.REP, zmq.PUB, zmq.XPUB)
MORE, DONTWAIT = int(zmq.SNDMORE), int(zmq.DONTWAIT)
INHERITED: Final = (
    "send_string", "recv_string", "send_pyobj", "recv_pyobj", "send_json", "recv_json",
    "_deserialize", "setsockopt_string", "getsockopt_string", "set_string", "get_string",
    "subscribe",
)  # fmt: skip
"""The methods that pyzmq builds from others."""


class Frame(zmq.Frame):
    """A received frame that knows its connection."""

    connection = 0

    def get(self, option: Any) -> Any:
        return self.connection if option == zmq.SRCFD else super().get(option)


class Link:
    """One end of a connection. unsent: what a connecting end has queued while it has no peer."""

    def __init__(self, socket: Socket, address: str, is_dialled: bool) -> None:
        self.socket, self.address, self.is_dialled, self.key = (
            socket,
            address,
            is_dialled,
            socket.key_of(address),
        )
        self.number = next(running.kernel.ports)
        self.peer: Link | None = None
        self.identity = b""
        self.unsent: list[Frames] = []
        socket.links.append(self)

    def dial(self) -> None:
        """Connect now, or when a socket binds the address."""
        kernel = self.socket.process.kernel
        if not isinstance(listener := kernel.listeners.get(self.key), Socket):
            kernel.dialling.append(self)
            kernel.later(RETRY_S, self.report_retry)
            return
        theirs = Link(listener, self.address, False)
        for own, other, event in (
            (theirs, self, zmq.EVENT_ACCEPTED),
            (self, theirs, zmq.EVENT_CONNECTED),
        ):
            own.peer, own.identity = (
                other,
                other.socket.options.get(zmq.IDENTITY) or struct.pack("!xI", own.number),
            )
            own.socket.report(event, own)
            own.socket.report(zmq.EVENT_HANDSHAKE_SUCCEEDED, own)
            own.socket.changed.notify()
        while self.unsent:
            self.send(self.unsent.pop(0))

    def report_retry(self) -> None:
        if self.peer is None:
            self.socket.report(zmq.EVENT_CONNECT_RETRIED, self)

    def send(self, frames: Frames) -> None:
        if (peer := self.peer) is None:
            self.unsent.append(frames)
            return
        process, theirs = self.socket.process, peer.socket
        if theirs.process is process or not isinstance(self.key, int):
            theirs.take(peer, frames)
            return
        kernel = process.kernel
        record = partial(Message, process.name, theirs.process.name, frames, kernel.clock.now)

        def deliver() -> None:
            kernel.messages.append(record(kernel.clock.now if theirs.is_open else None))
            theirs.take(peer, frames)

        # The links within an engine are as reliable as its collectives.
        if not process.send(
            deliver,
            may_drop=NodeName.parse(process.name).engine
            != NodeName.parse(theirs.process.name).engine,
        ):
            kernel.messages.append(record(None))

    def close(self) -> None:
        self.socket.links.remove(self)
        with contextlib.suppress(ValueError):
            self.socket.process.kernel.dialling.remove(self)
        if (peer := self.peer) is not None:
            self.peer = peer.peer = None
            peer.socket.report(zmq.EVENT_DISCONNECTED, peer)
            peer.dial() if peer.is_dialled else peer.close()


class Socket(File):
    """``zmq.Socket``."""

    def __init__(self, context: Any, kind: int) -> None:
        super().__init__()
        self.context, self._kind = context, kind
        self.options: dict[int, Any] = {
            zmq.TYPE: kind,
            zmq.RCVTIMEO: -1,
            zmq.SNDTIMEO: -1,
            zmq.LAST_ENDPOINT: b"",
        }
        self.options |= context.sockopts
        self.links: list[Link] = []
        self._inbox: deque[tuple[Link, Frames]] = deque()
        self._reading: list[Any] = []
        self._writing: list[bytes] = []
        self._topics: Frames = ()
        # that a REQ has sent, or a REP must answer
        self._request: tuple[Link, Frames] | None = None
        self._monitor: tuple[Socket, int] | None = None

    def __enter__(self) -> Self:
        return self

    def __getattr__(self, name: str) -> Any:
        if name in INHERITED:
            return partial(getattr(zmq.Socket, name), self)
        if name.upper() in zmq.SocketOption.__members__:
            return self.get(zmq.SocketOption[name.upper()])
        raise AttributeError(f"the fuzzer's ZeroMQ socket has no {name!r}")

    def get(self, option: int) -> Any:
        """An option may also have been set as an attribute."""
        if option in (zmq.RCVMORE, zmq.EVENTS):
            return int(bool(self._reading)) if option == zmq.RCVMORE else _to_zmq(self.events())
        name, own = zmq.SocketOption(option).name, vars(self)
        return own.get(name, own.get(name.lower(), self.options.get(option, 0)))

    def set(self, option: int, value: Any) -> None:
        self.options[option] = value
        self._topics += (value,) * (option == zmq.SUBSCRIBE)

    getsockopt, setsockopt = get, set

    def set_hwm(self, count: int) -> None:
        self.options |= {zmq.SNDHWM: count, zmq.RCVHWM: count}

    def fileno(self) -> int:
        return self.number

    @property
    def closed(self) -> bool:
        return not self.is_open

    # -- connections

    def key_of(self, address: str) -> Any:
        """The key of an address in the kernel's listeners."""
        if not address.startswith("tcp://"):
            return (id(self.context), address) if address.startswith("inproc://") else address
        if not (port := address.rpartition(":")[2]).isdigit():
            raise zmq.ZMQError(zmq.EINVAL)
        return int(port)

    def bind(self, address: str) -> None:
        kernel, (host, _, port) = self.process.kernel, address.rpartition(":")
        if address.startswith("tcp://"):
            bound_port = next(kernel.ports) if port in ("*", "0") else port
            address = f"{host.replace('*', '0.0.0.0')}:{bound_port}"
        if kernel.listeners.setdefault(key := self.key_of(address), self) is not self:
            raise zmq.ZMQError(zmq.EADDRINUSE)
        self.options[zmq.LAST_ENDPOINT] = address.encode()
        for link in [each for each in kernel.dialling if each.key == key]:
            kernel.dialling.remove(link)
            link.dial()

    def bind_to_random_port(self, address: str, *_: Any, **more: Any) -> int:
        self.bind(f"{address}:{(port := next(running.kernel.ports))}")
        return port

    def connect(self, address: str) -> None:
        self.options[zmq.LAST_ENDPOINT] = address.encode()
        Link(self, address, True).dial()

    def disconnect(self, address: str) -> None:
        for link in [each for each in self.links if each.address == address]:
            link.close()

    def discard(self, *_: Any, **more: Any) -> None:
        listeners = self.process.kernel.listeners
        for key in [key for key, each in listeners.items() if each is self]:
            del listeners[key]
        self.disable_monitor()
        while self.links:
            self.links[0].close()
        super().discard()

    close = __exit__ = discard

    def monitor(self, address: str | None, events: int = zmq.EVENT_ALL) -> None:
        self.disable_monitor()
        if address:
            self._monitor = Socket(self.context, zmq.PAIR), events
            self._monitor[0].bind(address)
            for link in self.links:
                running.kernel.later(RETRY_S, link.report_retry)

    def get_monitor_socket(self, events: int | None = None, addr: str | None = None) -> Socket:
        self.monitor(addr := addr or f"inproc://monitor-{self.number}", events or zmq.EVENT_ALL)
        reader = type(self)(self.context, zmq.PAIR)
        reader.connect(addr)
        return reader

    def disable_monitor(self) -> None:
        if self._monitor is not None:
            self._monitor[0].close()
            self._monitor = None

    def report(self, event: int, link: Link) -> None:
        """Send an event to the monitor."""
        if self._monitor is not None and int(event) & int(self._monitor[1]):
            for each in self._monitor[0].links:
                each.send((struct.pack("=HI", event, link.number), link.address.encode()))

    # -- messages

    def events(self) -> int:
        can_send = self._kind in NEVER_BLOCK or self._usable()
        return (POLLIN if self._inbox or self._reading else 0) | (POLLOUT if can_send else 0)

    def _usable(self) -> list[Link]:
        return (
            [each for each in self.links if each.peer]
            if self.options.get(zmq.IMMEDIATE)
            else self.links
        )

    def poll(self, timeout: float | None = None, flags: int = zmq.POLLIN) -> Any:
        return sum(found for _, found in poll([(self, flags)], timeout))

    def _await(self, event: int, flags: int, option: int) -> None:
        if not self.events() & event:
            timeout_s = 0 if int(flags) & DONTWAIT else seconds(self.get(option))
            if not wait(lambda: self.events() & event or self.closed, (self.changed,), timeout_s):
                polled()
                raise zmq.Again
        if self.closed:
            raise zmq.ContextTerminated if self.context.closed else zmq.ZMQError(zmq.ENOTSOCK)

    def send(self, data: Any, flags: int = 0, *_: Any, **more: Any) -> Any:
        """Another thread may run between two frames, and add its own if the socket has no lock."""
        switch_point()
        if (
            self._request is not None
            if self._kind == zmq.REQ
            else self._kind == zmq.REP and self._request is None
        ):
            raise zmq.ZMQError(zmq.EFSM)
        self._await(POLLOUT, flags, zmq.SNDTIMEO)
        self._writing.append(bytes(memoryview(data)))
        if not int(flags) & MORE:
            frames, self._writing = tuple(self._writing), []
            self._route(frames)

    def send_multipart(self, msg_parts: Iterable[Any], flags: int = 0, *_: Any, **more: Any) -> Any:
        *first, last = [memoryview(each) for each in msg_parts]
        for frame in first:
            Socket.send(self, frame, int(flags) | MORE)
        Socket.send(self, last, flags)

    def _route(self, frames: Frames) -> None:
        links = self._usable()
        if self._kind == zmq.ROUTER:
            links, frames = [each for each in links if each.identity == frames[0]], frames[1:]
            if not links and self.get(zmq.ROUTER_MANDATORY):
                raise zmq.ZMQError(zmq.EHOSTUNREACH)
        elif self._request is not None:
            links, frames, self._request = [self._request[0]], self._request[1] + frames, None
        elif self._kind not in NEVER_BLOCK:
            links = links[:1]
            self.links.append(self.links.pop(0))
            if self._kind == zmq.REQ:
                self._request, frames = (links[0], ()), (b"", *frames)
        for link in links:
            link.send(frames)

    def take(self, link: Link, frames: Frames) -> None:
        """A message has arrived."""
        if self._kind != zmq.SUB or frames[0].startswith(self._topics):
            self._inbox.append(
                (link, (link.identity, *frames) if self._kind == zmq.ROUTER else frames)
            )
            self.changed.notify()

    def recv(self, flags: int = 0, copy: bool = True, track: bool = False) -> Any:
        self._await(POLLIN, flags, zmq.RCVTIMEO)
        if not self._reading:
            link, frames = self._inbox.popleft()
            body = frames.index(b"") + 1 if self._kind in (zmq.REQ, zmq.REP) else 0
            self._request = (link, frames[:body]) if self._kind == zmq.REP else None
            self._reading = [(link.number, frame) for frame in frames[body:]]
        number, data = self._reading.pop(0)
        if not copy:
            data = Frame(data, copy=True)
            data.connection = number
        return data

    def recv_multipart(self, flags: int = 0, copy: bool = True, track: bool = False) -> Any:
        frames = [Socket.recv(self, flags, copy)]
        return frames + [Socket.recv(self, flags, copy) for _ in range(len(self._reading))]


def _awaiting(method: Callable[..., Any], event: int, option: int) -> Callable[..., Any]:
    """Make the asyncio form of a blocking method."""

    async def call(socket: Socket, *arguments: Any, **more: Any) -> Any:
        flags = more.get("flags", next(iter(arguments[event == zmq.POLLOUT :]), 0))
        if not await poll_async([(socket, event)], 0 if flags & DONTWAIT else socket.get(option)):
            raise zmq.Again
        return method(socket, *arguments, **more)

    return lambda *arguments, **more: asyncio.ensure_future(call(*arguments, **more))


class AsyncSocket(Socket):
    """``zmq.asyncio.Socket``."""

    send = _awaiting(Socket.send, zmq.POLLOUT, zmq.SNDTIMEO)
    send_multipart = _awaiting(Socket.send_multipart, zmq.POLLOUT, zmq.SNDTIMEO)
    recv = _awaiting(Socket.recv, zmq.POLLIN, zmq.RCVTIMEO)
    recv_multipart = _awaiting(Socket.recv_multipart, zmq.POLLIN, zmq.RCVTIMEO)

    async def poll(self, timeout: float | None = None, flags: int = zmq.POLLIN) -> Any:
        return sum(found for _, found in await poll_async([(self, flags)], timeout))

    async def _deserialize(self, received: Any, load: Callable[[Any], Any]) -> Any:
        return load(await received)


def _to_zmq(events: int) -> int:
    return (1 if events & POLLIN else 0) | (2 if events & POLLOUT else 0)


def poll(sockets: list[tuple[Any, int]], timeout_ms: float | None) -> list[tuple[Any, int]]:
    """``zmq.Poller.poll``."""
    masks = (0, POLLIN, POLLOUT, POLLIN | POLLOUT)
    found = ready(
        {number_of(each): masks[int(flags) & 3] for each, flags in sockets}, seconds(timeout_ms)
    )
    if not found:
        polled()
        return []
    ours = {each.number: each for each, _ in sockets if isinstance(each, Socket)}
    if any(each.closed for each in ours.values()):
        raise zmq.ZMQError(zmq.ENOTSOCK)
    return [(ours.get(number, number), _to_zmq(events)) for number, events in found]


async def poll_async(
    sockets: list[tuple[Any, int]], timeout_ms: float | None
) -> list[tuple[Any, int]]:
    """``zmq.asyncio.Poller.poll``."""
    changed = asyncio.Event()
    wake = partial(asyncio.get_running_loop().call_soon_threadsafe, changed.set)
    for each, _ in sockets:
        each.changed[wake] = None
    try:
        async with asyncio.timeout(seconds(timeout_ms)):
            while not (found := poll(sockets, 0)):
                await changed.wait()
                changed.clear()
        return found
    except TimeoutError:
        return []
    finally:
        for each, _ in sockets:
            each.changed.pop(wake, None)


def install() -> None:
    """Make pyzmq's contexts and pollers use these sockets. A context without real sockets starts no
    thread.
    """
    terminate = zmq.Context.term

    def socket(context: Any, socket_type: int, *_: Any, **more: Any) -> Socket:
        return (AsyncSocket if isinstance(context, zmq.asyncio.Context) else Socket)(
            context, socket_type
        )

    def destroy(context: Any, linger: int | None = None) -> None:
        for each in list(running.kernel.files.values()) if running.kernel is not None else ():
            if isinstance(each, Socket) and each.context is context:
                each.close()
        terminate(context)

    for owner, name, replacement in (
        (zmq.Context, "socket", socket),
        (zmq.Context, "term", destroy),
        (zmq.Context, "destroy", destroy),
        (zmq.Poller, "poll", lambda poller, timeout=None: poll(poller.sockets, timeout)),
        (
            zmq.asyncio.Poller,
            "poll",
            lambda poller, timeout=None: poll_async(poller.sockets, timeout),
        ),
    ):
        setattr(owner, name, replacement)
