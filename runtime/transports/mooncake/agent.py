"""One Mooncake transfer engine as an ``Agent``, and the descriptor by which peers reach it.

``transport.py`` lists the limits of Mooncake that this code works around. Three of the engine's C++
methods are called through ctypes, because the Python bindings lack them or hold a lock meanwhile.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from kvpoll.runtime.system import threads
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.system.open_files import descriptors, diverted, hang_up, listeners
from kvpoll.runtime.transports.agents.engine import load_engine
from kvpoll.runtime.transports.agents.setup_checks import advice
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.mooncake.batches import BatchLimits, Columns
from kvpoll.runtime.transports.plans.memcpy import sums
from kvpoll.runtime.transports.plans.parts import Part
from kvpoll.runtime.transports.reading.paths import process_id
from kvpoll.runtime.transports.tcp.wire import keep_alive
from kvpoll.runtime.transports.writing.descriptors import Body, Places
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused

OPEN_SEGMENT: Final = (
    "_ZN8mooncake14TransferEngine11openSegment"
    "ERKNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEE"
)
"""``TransferEngine::openSegment(const std::string&)``. The name also fixes the string's layout."""

GET_TRANSPORT: Final = (
    "_ZN8mooncake14TransferEngine12getTransport"
    "ERKNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEE"
)
"""``TransferEngine::getTransport(const std::string&)``; null for one that is not installed."""

FREE_ENGINE: Final = "_ZN8mooncake14TransferEngine10freeEngineEv"
"""``TransferEngine::freeEngine()``, which does the destructor's work and may be repeated."""

DIAL_LIMIT_S: Final = 2.0
"""How long the check of a peer's data port waits for a connection."""

HANDSHAKE_LIMIT_S: Final = 5.0
"""How long an unanswered handshake may delay the end of an engine."""


@decodable
class Descriptor(Body, omit_defaults=True):
    """How to reach one engine. ``AgentDescriptor`` explains the other fields.

    session: the host and port at which it answers handshakes.
    data_port: where it takes bytes over TCP, or 0.
    """

    session: str
    regions: Places
    generation: int = 0
    scratch: int = 0
    data_port: int = 0
    process: str = ""
    library: str = ""


class MooncakeAgent:
    """One transfer engine; see ``agents.agent.Agent``. It releases the GIL while it moves bytes."""

    def __init__(self, host: str, protocol: str, device: str) -> None:
        module = load_engine("mooncake.engine", "mooncake")
        listeners_before = listeners()
        self._engine = _with_weak_references(module.TransferEngine)()
        self._open_segment = _native_method(
            module, OPEN_SEGMENT, ctypes.c_int64, ctypes.POINTER(_String)
        )
        self._get_transport = _native_method(
            module, GET_TRANSPORT, ctypes.c_void_p, ctypes.POINTER(_String)
        )
        self._free = _native_method(module, FREE_ENGINE, ctypes.c_int)
        name = f"[{host}]" if ":" in host else host
        status = self._engine.initialize(name, "P2PHANDSHAKE", protocol, device)
        if status != 0:
            raise TransportError(
                f"mooncake does not start on {host} over {protocol}: status {status}; "
                f"{advice('start')}"
            )
        self._port: int | None = self._engine.get_rpc_port()
        self._session = f"{name}:{self._port}"
        self._batch_limits = BatchLimits()
        self._registered: list[int] = []
        self._native = weakref.ref(self._engine)
        self._has_answered: dict[str, bool] = {}  # By session. It is False after a failure.

        # Mooncake does not report its data port, so it is found among the new listening sockets.
        data_listeners = {
            port: file
            for port, file in listeners().items()
            if port not in listeners_before and port != self._port
        }
        self._data_port = next(iter(data_listeners)) if len(data_listeners) == 1 else 0
        for file in data_listeners.values():
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(file)) as listener:
                keep_alive(listener)

    def has_transport(self, name: bytes) -> bool:
        """Return whether the engine is known to have installed this transport of Mooncake's."""
        if self._get_transport is None:
            return False
        return bool(
            self._get_transport(self._engine.get_engine_ptr(), _String(data=name, size=len(name)))
        )

    def register(self, regions: Sequence[Region]) -> None:
        """Register memory. Mooncake finds out by itself which GPU an address is on."""
        for index, region in enumerate(regions):
            status = self._engine.register_memory(region.address, region.nbytes)
            if status != 0:
                remedy = advice("register_gpu" if region.kind == "cuda" else "register")
                raise TransportError(
                    f"mooncake does not register region {index} ({region.nbytes} bytes): "
                    f"{status}; {remedy}"
                )
            self._registered.append(region.address)

    def describe(self, regions: Sequence[Region], **common: Any) -> Descriptor:
        places = [(each.address, each.nbytes) for each in regions]
        return Descriptor(
            session=self._session,
            regions=places,
            data_port=self._data_port,
            process=process_id(os.getpid()),
            **common,
        )

    def connection(self, body: Descriptor) -> int:
        """Return 0: Mooncake reconnects by itself."""
        return 0

    def is_wanted_by_others(self, body: Descriptor) -> bool:
        """Return False: all peers use it together."""
        return False

    def start(
        self, body: Descriptor, part: Part, is_read: bool, is_test: bool = False
    ) -> int | None:
        """Move a part in batches, and wait for each. Raises Broken unless all of it is placed.

        Mooncake can poll only a batch of one range. So only a connection test returns at once, with
        its batch id as the ticket.
        """
        columns = _columns(part)
        if part.rider is not None:
            for column, more in zip(columns, _columns(part.rider), strict=True):
                column += more
        if is_test:
            return self._start_test(body, is_read, columns)
        for batch in self._batch_limits.cut(columns):
            batch_id = self._submit(body, is_read, batch)
            # Despite its name, this call blocks until the batch has ended, for up to 30 s.
            status = self._engine.get_batch_transfer_status([batch_id]) if batch_id else -1
            if status != 0:
                raise Broken(
                    f"mooncake returned {status} for {len(batch[0])} ranges to {body.session}"
                )
        return None

    def landed(self, ticket: int | None) -> bool:
        if ticket is None:  # ``start`` has waited for this part.
            return True
        status = self._engine.transfer_check_status(ticket)
        if status < 0:
            raise Broken(f"mooncake returned {status} for a test of the connection")
        return bool(status)

    def keep_mapped(self, body: Descriptor) -> None:
        """No-op: mappings last as long as the engine."""

    def progress(self) -> None:
        """No-op: the engine has its own threads."""

    def is_full(self) -> bool:
        """Return False: an engine has no limit of peers."""
        return False

    def disconnect(self, body: Descriptor) -> None:
        """Make the next test check the peer's ports first. Mooncake reconnects by itself."""
        self._has_answered[body.session] = False

    def _submit(self, body: Descriptor, is_read: bool, batch: Columns) -> int:
        """Start a batch. Returns its id, or 0 if Mooncake has not taken it."""
        if is_read:
            return int(self._engine.batch_transfer_async_read(body.session, *batch))
        return int(self._engine.batch_transfer_async_write(body.session, *batch))

    def _start_test(self, body: Descriptor, is_read: bool, batch: Columns) -> int:
        has_answered = self._has_answered.get(body.session)
        has_failed_before = has_answered is False
        if has_failed_before and body.data_port:
            host = body.session.rpartition(":")[0].strip("[]")
            _check_data_port(host, body.data_port)
        if not has_answered and not self._fetch_segment(body.session):
            raise Refused(f"mooncake gets no answer from {body.session}")
        self._has_answered[body.session] = True
        batch_id = self._submit(body, is_read, batch)
        if not batch_id:
            operation = "read from" if is_read else "write to"
            raise Refused(f"mooncake does not take a {operation} {body.session}")
        return batch_id

    def _fetch_segment(self, session: str) -> bool:
        """Fetch a peer's metadata, and return whether it has answered.

        The first transfer would do so under a lock that the transfers to all peers need.
        """
        if self._open_segment is None:
            # Without the C++ method, a probe shows at least that the peer answers.
            return bool(self._engine.send_probe(session) == 0)
        name = session.encode()
        segment = self._open_segment(self._engine.get_engine_ptr(), _String(name, len(name)))
        return segment != -1

    # -- destruction

    def close(self) -> None:
        """Destroy the engine, after which nothing is written through it. Raises TransportError.

        Deregistering revokes the RDMA keys, and the destructor joins the threads that place bytes.
        """
        if self._port is not None:
            self._end_handshakes(self._port)
        while self._registered:
            self._engine.unregister_memory(self._registered.pop())
        # The bindings would destroy the C++ engine while they hold the GIL, which can take over
        # 10 s. A reference keeps it alive beyond them, so that ``_free`` can do that work instead.
        core = None
        address = 0
        if self._free is not None and hasattr(self._engine, "get_engine"):
            core = self._engine.get_engine()
            address = self._engine.get_engine_ptr()
        self._engine = None
        if self._native() is not None:
            raise TransportError(
                "mooncake: the engine is still referenced, so it was not destroyed"
            )
        if core is not None and self._free is not None:
            with _limited_handshakes(list(self._has_answered)):
                self._free(address)

    def _end_handshakes(self, port: int) -> None:
        """Move the handshake listener to a port that no peer knows.

        A handshake during the destructor would crash the process. One thread answers them in turn,
        so none is under way once it has answered our probe at the new port.
        """
        host = "::1" if self._session.startswith("[") else "127.0.0.1"
        try:
            with diverted(port, host) as new_port:
                self._port = None
                name = f"[{host}]" if ":" in host else host
                self._engine.send_probe(f"{name}:{new_port}")
        except (OSError, KeyError) as error:
            raise TransportError(
                f"mooncake: its handshake port {port} cannot be closed: {one_line(error)}"
            ) from None


@functools.cache
def _with_weak_references(engine_class: type) -> Callable[[], Any]:
    """Return a subclass, so that ``close`` can see the engine's end through a weak reference.

    From Mooncake 0.3.15 on, the class itself allows none.
    """
    return type(engine_class.__name__, (engine_class,), {})


@contextlib.contextmanager
def _limited_handshakes(sessions: Iterable[str]) -> Iterator[None]:
    """During the block, end this process's handshakes that these peers leave unanswered.

    The destructor joins its workers, which would wait a minute for a paused peer.
    """
    addresses = [session.rpartition(":") for session in sessions]
    peers = {(host.strip("[]"), int(port)) for host, _, port in addresses if port.isdecimal()}
    is_over = threading.Event()

    def watch() -> None:
        while not is_over.wait(HANDSHAKE_LIMIT_S / 5):
            with contextlib.suppress(OSError):
                hang_up(peers, HANDSHAKE_LIMIT_S, among=descriptors())

    watcher = threads.Thread("kvpoll-mooncake-close", watch)
    with contextlib.suppress(RuntimeError):  # Without a thread, the block only takes longer.
        watcher.start()
    try:
        yield
    finally:
        is_over.set()
        if watcher.is_alive():
            watcher.join()


def _columns(part: Part) -> Columns:
    """Return the local addresses, the peer's addresses and the lengths of a part's ranges."""
    own = sums(part.own.rows, part.own.columns, as_list=True)
    theirs = sums(part.theirs.rows, part.theirs.columns, as_list=True)
    lengths = part.nbytes.tolist() * len(part.own.rows)
    return [own, theirs, lengths]


def _check_data_port(host: str, port: int) -> None:
    """Raise Refused if a port drops packets. Other errors are left to Mooncake.

    Mooncake's own attempt would block its connection for two minutes, even if the port reopened.
    """
    try:
        socket.create_connection((host, port), DIAL_LIMIT_S).close()
    except TimeoutError:
        raise Refused(f"mooncake's data port {port} at {host} does not answer") from None
    except OSError:
        return


class _String(ctypes.Structure):
    """A ``std::string`` of libstdc++ that is only read."""

    _fields_ = (
        ("data", ctypes.c_char_p),
        ("size", ctypes.c_size_t),
        ("capacity", ctypes.c_size_t * 2),
    )


def _native_method(
    module: Any, symbol: str, result: type, *arguments: type
) -> Callable[..., int | None] | None:
    """Return a C++ method of the engine, or None if this build hides it.

    A call holds neither the GIL nor the bindings' lock. Its first argument is ``get_engine_ptr()``.
    """
    try:
        function = ctypes.CDLL(module.__file__)[symbol]
    except (OSError, AttributeError):
        return None
    function.argtypes = (ctypes.c_void_p, *arguments)
    function.restype = result
    return function if hasattr(module.TransferEngine, "get_engine_ptr") else None
