"""Mooncake's transfer engine: one-sided writes and reads of the memory of another process, over
tcp, RDMA or NVLink.

Mooncake's limits, and how this transport handles them:

- A batch above its queue is refused in part, and may wedge the peer for good: the queue's limits
  are raised before the engine is made, and a batch fills at most half of it.
- It reports a batch as failed at its first failed range, or after 30 s, while other ranges are
  still being written: the write fails, and is not drained. The one proof that it gives is a batch
  that was submitted once and has completed. ``batch_transfer_sync_write`` submits a failed batch
  again and returns 0 for the copy, so it is not used.
- It has no cancel: an abort takes effect between batches, and the write is drained when the running
  one returns 0.
- It takes a local address that is not registered: ranges are checked here.
- Its handshake and data ports are open on every interface, in any configuration, and the data port
  takes writes into registered memory from any client. So on a networked host it starts only with
  ``allow_all_interfaces``.
- Destroying the engine stops a write in flight, which is its fence. Its destructor frees the RDMA
  queues before it stops the thread that answers handshakes, and a writer that reconnects then
  crashes the process. So that port is taken away first. After a cut the destructor waits over 10 s
  for its queue pairs, so it is run without the GIL. It also joins workers that reconnect after a
  failure, and wait a minute for a paused peer. So those connections are ended.
- The first write to an owner fetches its segment under a lock that every write takes, for up to a
  minute if the owner drops packets. So the segment is fetched before, by a call without that lock.
- It never closes a connection to an owner, and never notices that a writer's host has vanished. So
  a writer replaces its engine after an owner has gone, and an owner's ports get TCP keep-alives.
- From its source: an engine uses NVLink for all peers or for none, and then reaches only GPU
  memory. Between machines, the memory that is read must come from its fabric allocator, and the
  reader never releases its handle. No GPU has been tried.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import socket
import struct
import sys
import threading
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from kvpoll.runtime.system import threads
from kvpoll.runtime.system.addresses import advertised, resolve
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.system.linux import leave_network as leave_network
from kvpoll.runtime.system.open_files import diverted, hang_up, listeners
from kvpoll.runtime.transports.agents.engine import load_engine
from kvpoll.runtime.transports.agents.libraries import release_of
from kvpoll.runtime.transports.agents.nics import chosen, of_gpu
from kvpoll.runtime.transports.agents.setup_checks import advice
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Caps, Death, Region, TransportError, Wake
from kvpoll.runtime.transports.mooncake.batches import ADMISSIONS, BATCH_RANGES, QUEUE, BatchLimits
from kvpoll.runtime.transports.mooncake.properties import PROPERTIES
from kvpoll.runtime.transports.plans.memcpy import sums
from kvpoll.runtime.transports.plans.parts import Part
from kvpoll.runtime.transports.reading.paths import Mapper, TwoPathTransport, process_id
from kvpoll.runtime.transports.retired import accepts_retired_options
from kvpoll.runtime.transports.tcp.owner import keep_alive
from kvpoll.runtime.transports.writing.posting import Body, Places, one_line
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused
from kvpoll.spec.causes import known_causes

ISOLATE: Final = (
    "start the process in a namespace of its own: unshare -rn sh -c 'ip link set lo up; "
    'exec "$@"\' - COMMAND'
)

_SIOCGIFFLAGS: Final = 0x8913
_UP: Final = 0x1
_LOOPBACK: Final = 0x8
_IFREQ: Final = struct.Struct("16sH22x")


def open_interfaces() -> list[str]:
    """Interfaces that are up and not loopback, by name. Raises OSError where this cannot be known.

    Asked by ioctl, because /sys shows the namespace in which it was mounted, not that of this
    process. Interfaces that are down (a fresh namespace may have tunnels of that kind) can receive
    nothing.
    """
    if sys.platform != "linux":
        raise OSError(f"the flags of interfaces cannot be read on {sys.platform}")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        return [
            name
            for _, name in socket.if_nameindex()
            if _flags(asked, name) & (_UP | _LOOPBACK) == _UP
        ]


def _flags(asked: socket.socket, name: str) -> int:
    answer = fcntl.ioctl(asked, _SIOCGIFFLAGS, _IFREQ.pack(name.encode(), 0))
    return int(_IFREQ.unpack(answer)[1])


SETTINGS: Final = {
    QUEUE: "65535",
    ADMISSIONS: "65535",
    "MC_TCP_ADMISSION_TIMEOUT_MS": "30000",
    "MC_LOG_LEVEL": "ERROR",
    "MC_TE_METRIC": "0",
}
"""Read by the engine when it is made; a value that the environment already has is left alone."""


NVLINK: Final = {"MC_INTRANODE_NVLINK": "SUPPORT_INTRA_NVLINK", "MC_FORCE_MNNVL": "SUPPORT_MNNVL"}
"""The settings that select NVLink, with any value, and the attribute of a build that has each."""

MAPPING: Final = (*NVLINK, "MC_CXL_DEV_PATH", "MC_USE_TENT", "MC_USE_TEV1")
"""Settings with which a writer may map the owner's memory, so that no fence holds."""


@decodable
class Descriptor(Body, omit_defaults=True):
    """session: host:port of the owner's handshake. regions: [(address, nbytes)]. data_port: where
    it takes bytes over TCP, or 0. process: its ``process_id``. For the rest see ``generations``.
    """

    session: str
    regions: Places
    generation: int = 0
    scratch: int = 0
    data_port: int = 0
    process: str = ""


OPEN_SEGMENT: Final = (
    "_ZN8mooncake14TransferEngine11openSegment"
    "ERKNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEE"
)
"""``TransferEngine::openSegment(const std::string&)``. The name also fixes the layout of the
string.
"""

GET_TRANSPORT: Final = (
    "_ZN8mooncake14TransferEngine12getTransport"
    "ERKNSt7__cxx1112basic_stringIcSt11char_traitsIcESaIcEEE"
)
"""``TransferEngine::getTransport(const std::string&)``, which returns null for one that is not
installed.
"""

FREE_ENGINE: Final = "_ZN8mooncake14TransferEngine10freeEngineEv"
"""``TransferEngine::freeEngine()``, which does the destructor's work and may be repeated."""

DIAL_LIMIT_S: Final = 2.0
HANDSHAKE_LIMIT_S: Final = 5.0
"""How long an unanswered handshake may delay the end of an engine."""


class _String(ctypes.Structure):
    """A ``std::string`` of libstdc++ that is only read."""

    _fields_ = (
        ("data", ctypes.c_char_p),
        ("size", ctypes.c_size_t),
        ("capacity", ctypes.c_size_t * 2),
    )


def _native_method(module: Any, symbol: str, result: Any, *arguments: Any) -> Any:
    """A C++ method of the engine, or None if this build hides it. It holds neither the GIL nor the
    bindings' lock.
    """
    try:
        function = ctypes.CDLL(module.__file__)[symbol]
    except (OSError, AttributeError):
        return None
    function.argtypes, function.restype = (ctypes.c_void_p, *arguments), result
    return function if hasattr(module.TransferEngine, "get_engine_ptr") else None


class MooncakeAgent:
    """One transfer engine. It releases the GIL while it writes."""

    def __init__(self, host: str, protocol: str, device: str) -> None:
        module, before = load_engine("mooncake.engine", "mooncake"), listeners()
        self._engine = module.TransferEngine()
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
        self._has_answered: dict[str, bool] = {}  # by session; False after a failure
        others = {
            port: file
            for port, file in listeners().items()
            if port not in before and port != self._port
        }
        self._data_port = next(iter(others)) if len(others) == 1 else 0
        for file in others.values():
            with contextlib.suppress(OSError), socket.socket(fileno=os.dup(file)) as listener:
                keep_alive(listener)

    def has_transport(self, name: bytes) -> bool:
        """Return whether the engine has installed this transport of Mooncake's; False if the build
        does not tell.
        """
        if self._get_transport is None:
            return False
        return bool(
            self._get_transport(self._engine.get_engine_ptr(), _String(data=name, size=len(name)))
        )

    def register(self, regions: Sequence[Region]) -> None:
        """Mooncake finds out by itself which GPU an address is on."""
        for place, region in enumerate(regions):
            status = self._engine.register_memory(region.address, region.nbytes)
            if status != 0:
                text = (
                    f"mooncake does not register region {place} ({region.nbytes} bytes): {status}"
                )
                raise TransportError(
                    f"{text}; {advice('register_gpu' if region.kind == 'cuda' else 'register')}"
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

    def start(
        self, body: Descriptor, part: Part, is_read: bool, is_test: bool = False
    ) -> int | None:
        """Move a part in batches, and wait for each. Raises Broken unless the engine reports that
        all of it is placed.

        A test of the connection is only started, and its batch is the ticket. Mooncake can poll a
        single range only.
        """
        columns = _columns(part)
        for column, more in zip(columns, _columns(part.rider), strict=True) if part.rider else ():
            column += more
        if is_test:
            return self._start_test(body, is_read, columns)
        for batch in self._batch_limits.cut(columns):
            number = self._submit(body, is_read, batch)
            status = self._engine.get_batch_transfer_status([number]) if number else -1
            if status != 0:
                raise Broken(
                    f"mooncake returned {status} for {len(batch[0])} ranges to {body.session}"
                )
        return None

    def _submit(self, body: Descriptor, is_read: bool, batch: Sequence[list[int]]) -> int:
        submit = (
            self._engine.batch_transfer_async_read
            if is_read
            else self._engine.batch_transfer_async_write
        )
        return int(submit(body.session, *batch))

    def keep_mapped(self, body: Descriptor) -> None:
        """No-op: mappings last as long as the engine."""

    def progress(self) -> None:
        """No-op: the engine has its own threads."""

    def _start_test(self, body: Descriptor, is_read: bool, batch: Sequence[list[int]]) -> int:
        has_answered = self._has_answered.get(body.session)
        if has_answered is False and body.data_port:
            _dial(body.session.rpartition(":")[0].strip("[]"), body.data_port)
        if not has_answered and not self._fetch_segment(body.session):
            raise Refused(f"mooncake gets no answer from {body.session}")
        self._has_answered[body.session] = True
        if number := self._submit(body, is_read, batch):
            return number
        raise Refused(
            f"mooncake does not take a {'read from' if is_read else 'write to'} {body.session}"
        )

    def _fetch_segment(self, session: str) -> bool:
        """Without the C++ call, a probe shows at least that the owner answers."""
        if self._open_segment is None:
            return bool(self._engine.send_probe(session) == 0)
        name = session.encode()
        return bool(
            self._open_segment(self._engine.get_engine_ptr(), _String(name, len(name))) != -1
        )

    def landed(self, ticket: int | None) -> bool:
        """True for pages, for which ``start`` has waited."""
        status = 1 if ticket is None else self._engine.transfer_check_status(ticket)
        if status < 0:
            raise Broken(f"mooncake returned {status} for a test of the connection")
        return bool(status)

    def disconnect(self, body: Descriptor) -> None:
        """Mooncake reconnects by itself, but the next test checks the way first."""
        self._has_answered[body.session] = False

    def close(self) -> None:
        """Its destructor joins the threads that place bytes, and deregistering revokes the RDMA
        keys.
        """
        if self._port is not None:
            self._end_handshakes(self._port)
        while self._registered:
            self._engine.unregister_memory(self._registered.pop())
        can_free = self._free is not None and hasattr(self._engine, "get_engine")
        # The core outlives the bindings' object, whose destructor still calls it.
        core, address = (
            (self._engine.get_engine(), self._engine.get_engine_ptr()) if can_free else (None, 0)
        )
        self._engine = None
        if self._native() is not None:
            raise TransportError(
                "mooncake: the engine is still referenced, so it was not destroyed"
            )
        if core is not None:
            with _limited_handshakes(list(self._has_answered)):
                self._free(address)

    def _end_handshakes(self, port: int) -> None:
        """One thread answers them in turn. Once it has answered at the new port, no peer's
        handshake is under way.
        """
        host = "::1" if self._session.startswith("[") else "127.0.0.1"
        try:
            with diverted(port, host) as unknown:
                self._port = None
                self._engine.send_probe(
                    f"[{host}]:{unknown}" if ":" in host else f"{host}:{unknown}"
                )
        except (OSError, KeyError) as error:
            raise TransportError(
                f"mooncake: its handshake port {port} cannot be closed: {one_line(error)}"
            ) from None


@contextlib.contextmanager
def _limited_handshakes(sessions: Iterable[str]) -> Iterator[None]:
    """If the block is slow, end the unanswered handshakes with these peers, whichever engine has
    begun them.
    """
    split = [each.rpartition(":") for each in sessions]
    peers, is_over = (
        {(host.strip("[]"), int(port)) for host, _, port in split if port.isdecimal()},
        threading.Event(),
    )

    def watch() -> None:
        while not is_over.wait(HANDSHAKE_LIMIT_S / 5):
            with contextlib.suppress(OSError):
                hang_up(peers, HANDSHAKE_LIMIT_S)

    watcher = threads.Thread("kvpoll-mooncake-close", watch)
    with contextlib.suppress(RuntimeError):  # without a thread, the block only takes longer
        watcher.start()
    try:
        yield
    finally:
        is_over.set()
        if watcher.is_alive():
            watcher.join()


def _columns(part: Part) -> list[list[int]]:
    """The local addresses, the peer's addresses and the lengths of a part's ranges."""
    addresses = [sums(side.rows, side.columns, as_list=True) for side in (part.own, part.theirs)]
    return [*addresses, part.nbytes.tolist() * len(part.own.rows)]


def _dial(host: str, port: int) -> None:
    """Raises Refused if a port drops packets. An attempt of Mooncake's own would block its
    connection for two minutes, also after the port is open again. Other errors are left to
    Mooncake.
    """
    try:
        socket.create_connection((host, port), DIAL_LIMIT_S).close()
    except TimeoutError:
        raise Refused(f"mooncake's data port {port} at {host} does not answer") from None
    except OSError:
        return


class MooncakeTransport(TwoPathTransport):
    """One process's side of Mooncake.

    host, advertise: the address that peers are given is ``advertise``, or else ``host``. protocol,
    device: as ``TransferEngine.initialize`` takes them; device may be a table from GPU number to
    its NICs. allow_all_interfaces: start although the engine's ports are open to other machines.
    fence, reads, keep_mappings, tcp_fallback: see ``TwoPathTransport``. nics: like device, but
    checked; see ``nics.of_gpu``.
    """

    name = "mooncake"
    properties = PROPERTIES
    caps = Caps(one_sided=True, proves_death=False, memory=frozenset({"host", "cuda"}))
    form = Descriptor
    part_ranges = BATCH_RANGES
    growth_max = 30
    mixes_memory = True
    depth = 2
    keeps_connections = True

    @accepts_retired_options
    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        *,
        host: str = "127.0.0.1",
        protocol: str = "tcp",
        device: str | Mapping[Any, str] = "",
        allow_all_interfaces: bool = False,
        advertise: str | None = None,
        fence: bool | None = None,
        reads: bool | None = None,
        nics: str | Mapping[Any, str] = "",
        keep_mappings: bool | None = None,
        tcp_fallback: bool = True,
    ) -> None:
        super().__init__(
            node=node,
            epoch=epoch,
            wake=wake,
            on_death=on_death,
            listens=(host, advertise),
            fence=fence,
            reads=reads,
            keep_mappings=keep_mappings,
            tcp_fallback=tcp_fallback,
        )
        if not allow_all_interfaces:
            refuse_open_interfaces()
        self._host, self._protocol = resolve(advertised(host, advertise)), protocol
        self._devices, self._wanted_nics, self._device = device, nics, ""
        ipv6 = {"MC_USE_IPV6": "1"} if ":" in self._host else {}
        for setting, value in (SETTINGS | ipv6).items():
            os.environ.setdefault(setting, value)
        self.read_advice = (
            f"; {known_causes()['no-nvlink'].remedy}" if NVLINK.keys() & os.environ.keys() else ""
        )
        self._module = load_engine("mooncake.engine", "mooncake")
        self.library = release_of("mooncake", self._module)

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        if not generation:
            gpu = index_of(regions) or 0
            other = (
                "MC_FORCE_TCP"
                if "MC_FORCE_TCP" in os.environ
                else "the option device"
                if self._devices
                else None
            )
            self._device = ",".join(chosen(self._wanted_nics, gpu, other)) or nics_of(
                self._devices, gpu
            )
            self.start_agent()
            self.reaches_host = not (
                any(each.kind == "cuda" for each in regions) and self._uses_nvlink()
            )
            if problem := self._setup_problem(regions):
                raise TransportError(f"{problem}, or use the transport tcp")
            if not self.reaches_host and not self._is_selected("MC_INTRANODE_NVLINK"):
                self._note_leak("use the transport nixl")
        return super()._export(regions, generation)

    def _setup_problem(self, regions: Sequence[Region]) -> str | None:
        """Return why the engine would give wrong bytes or none although it has started, with the
        remedy; or None.
        """
        if self._uses_tcp() and self.library.is_flawed:
            return str(self.library)
        # Decode proves a path before it reads through it, and otherwise falls back to tcp. Writes
        # have no such check.
        could_be_mapped = not self._is_never_mapped and self._find_mapper(regions) is not None
        if self._may_read and (self.always_reads or could_be_mapped):
            return None
        if self._uses_tcp() and os.environ.get("MC_TCP_PROTO") == "1":
            return (
                "Mooncake's old TCP protocol reports a write as complete before it has arrived; "
                "unset MC_TCP_PROTO"
            )
        if "MC_USE_IPV6" in os.environ and ":" not in self._host:
            return (
                f"Mooncake would connect only over IPv6, but this rank's address is {self._host}; "
                "unset MC_USE_IPV6"
            )
        if "MC_FORCE_SHM" in os.environ and self._has_only_shm():
            return (
                "Mooncake's SHM transport reaches only memory that it has allocated itself; "
                "unset MC_FORCE_SHM"
            )
        return None

    def _has_only_shm(self) -> bool:
        """Ask the engine, since the effect of MC_FORCE_SHM depends on the release, the build and
        other variables.
        """
        agent = self.agent
        assert isinstance(agent, MooncakeAgent)
        has_network = agent.has_transport(b"tcp") or agent.has_transport(b"rdma")
        can_combine = getattr(self._module, "SUPPORT_MULTI_PROTOCOL", False)
        return agent.has_transport(b"shm") and not (has_network and can_combine)

    def _make_agent(self) -> MooncakeAgent:
        return MooncakeAgent(self._host, self._protocol, self._device)

    def _is_selected(self, setting: str) -> bool:
        return setting in os.environ and getattr(self._module, NVLINK[setting], True)

    def _uses_tcp(self) -> bool:
        """Mooncake falls back to TCP when it finds no NIC, also with the protocol "rdma"."""
        has_no_other = self.reaches_host and not self._nics and self._protocol in ("tcp", "rdma")
        return has_no_other or "MC_FORCE_TCP" in os.environ

    def _uses_nvlink(self) -> bool:
        """A build with NVLink between machines also takes it when it finds no NIC."""
        is_asked = any(map(self._is_selected, NVLINK))
        is_default = getattr(self._module, "SUPPORT_MNNVL", False) and not self._nics
        return "MC_FORCE_TCP" not in os.environ and (is_asked or is_default)

    def _find_mapper(self, regions: Sequence[Region]) -> Mapper | None:
        if not self.reaches_host:
            return Mapper("Mooncake's NVLink")
        if named := [name for name in MAPPING if name in os.environ]:
            return Mapper(f"Mooncake's {named[0]}")
        if self._protocol not in ("tcp", "rdma"):
            return Mapper(f"Mooncake's protocol {self._protocol}")
        if all(each.kind == "host" for each in regions) or "MC_FORCE_TCP" in os.environ:
            return None
        is_known = bool(self._nics) or hasattr(self._module, "SUPPORT_MNNVL")
        has_other_ipc = any(
            getattr(self._module, built, False) for built in ("SUPPORT_HIP", "SUPPORT_MUSA")
        )
        return None if is_known and not has_other_ipc else Mapper("this build of Mooncake")

    def mapping_key(self, body: Descriptor, generation: int) -> str | None:
        """Each engine has a cache of its own."""
        return (
            None
            if self.reaches_host
            else f"the address {body.session} in generation {generation} of {self.node}"
        )

    def _port_range(self) -> tuple[str, str]:
        return os.environ.get("MC_MIN_RPC_PORT", ""), os.environ.get("MC_MAX_RPC_PORT", "")


def nics_of(device: str | Mapping[Any, str], gpu: int) -> str:
    """The NICs of one GPU. Raises TransportError if a table has none for it."""
    return ",".join(of_gpu(device, gpu))


def refuse_open_interfaces() -> None:
    """Raises TransportError where another machine could reach the engine's ports."""
    try:
        names = open_interfaces()
    except OSError as error:
        raise TransportError(
            f"mooncake listens on every interface, and they cannot be listed: {error}; "
            f"{ISOLATE}, or set allow_all_interfaces=True"
        ) from None
    if names:
        raise TransportError(
            f"mooncake listens on every interface, {', '.join(names)} included, and accepts "
            "writes from anyone who connects; "
            f"on a trusted network set the option allow_all_interfaces=True, or {ISOLATE}"
        )
