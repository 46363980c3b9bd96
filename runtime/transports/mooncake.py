"""Mooncake's transfer engine: one-sided writes into the memory of another process, over tcp (or rdma).

What was measured and what is done about it:

- A batch above its queue is refused in part, and may wedge the peer for good: at most 1024 ranges go into a batch, and
  the queue's limits are raised before the engine is made.
- ``rc != 0`` after a failure, and after its own time-out of 30 s, comes while pages are still being written: the write
  fails, and is not drained. ``rc == 0`` of every batch that was begun is the one proof that it gives.
- It has no cancel: an abort takes effect between batches, and the write is drained when the running one returns 0.
- It takes a local address that is not registered: ranges are checked here.
- Its handshake and data ports are open on every interface, whatever it is told, and the data port takes writes into
  registered memory from whoever connects. So it starts only where every interface that is up is a loopback one, which a
  network namespace of its own provides without any privilege.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import socket
import struct
import sys
from collections.abc import Sequence
from typing import Final

from kvpoll.runtime.transports.engine import EnginePeer, EngineTransport, load_engine
from kvpoll.runtime.transports.interface import Caps, Death, Region, Tag, TransportError, Wake
from kvpoll.runtime.transports.posting import Body, Places
from kvpoll.runtime.transports.ranges import Plan
from kvpoll.runtime.transports.writer_thread import Broken

MEND: Final = (
    "start the process in a namespace of its own: unshare -rn sh -c 'ip link set lo up; exec \"$@\"' - COMMAND"
)

_CLONE_NEWUSER: Final = 0x1000_0000
_CLONE_NEWNET: Final = 0x4000_0000
_SIOCGIFFLAGS: Final = 0x8913
_SIOCSIFFLAGS: Final = 0x8914
_UP: Final = 0x1
_LOOPBACK: Final = 0x8
_RUNNING: Final = 0x40
_IFREQ: Final = struct.Struct("16sH22x")


def open_interfaces() -> list[str]:
    """Interfaces that are up and not loopback, by name. Raises OSError where this cannot be known.

    Asked by ioctl, because /sys shows the namespace in which it was mounted, not that of this process. Interfaces
    that are down (a fresh namespace may have tunnels of that kind) can receive nothing.
    """
    if sys.platform != "linux":
        raise OSError(f"the flags of interfaces cannot be read on {sys.platform}")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        return [name for _, name in socket.if_nameindex() if _flags(asked, name) & (_UP | _LOOPBACK) == _UP]


def leave_network() -> None:
    """Give this process, which may have one thread only, a network of its own with nothing but loopback. Raises OSError
    without the right to.
    """
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWUSER | _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        flags = _flags(asked, "lo") | _UP | _RUNNING
        fcntl.ioctl(asked, _SIOCSIFFLAGS, _IFREQ.pack(b"lo", flags))


def _flags(asked: socket.socket, name: str) -> int:
    answer = fcntl.ioctl(asked, _SIOCGIFFLAGS, _IFREQ.pack(name.encode(), 0))
    return int(_IFREQ.unpack(answer)[1])


SETTINGS: Final = {
    "MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER": "65535",
    "MC_TCP_MAX_PENDING_ADMISSIONS_PER_PEER": "65535",
    "MC_TCP_ADMISSION_TIMEOUT_MS": "30000",
    "MC_LOG_LEVEL": "ERROR",
    "MC_TE_METRIC": "0",
}
"""Read by the engine when it is made; a value that the environment already has is left alone."""


class Descriptor(Body):
    """session: host:port of the owner's handshake. regions: [(address, nbytes)]."""

    session: str
    regions: Places


class Batches(EnginePeer):
    """Batches to one session. The engine lets go of the interpreter's lock while it works."""

    def begin(self, part: Plan, tag: Tag) -> None:
        """Write a batch and wait for it. Raises Broken unless the engine says that all of it is placed."""
        status = self.transport.engine.batch_transfer_sync_write(
            self.body.session, part.source.tolist(), part.target.tolist(), part.nbytes.tolist()
        )
        if status != 0:
            raise Broken(f"mooncake returned {status} for {len(part.nbytes)} ranges to {self.body.session}")


class MooncakeTransport(EngineTransport):
    """One process's engine.

    host: the address that peers are given. protocol, device: as ``TransferEngine.initialize`` takes them.
    allow_all_interfaces: start although the engine's ports are open to other machines.
    """

    name = "mooncake"
    caps = Caps(one_sided=True, proves_death=False, memory=frozenset({"host"}))
    form = Descriptor
    peer = Batches

    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        *,
        host: str = "127.0.0.1",
        protocol: str = "tcp",
        device: str = "",
        allow_all_interfaces: bool = False,
    ) -> None:
        super().__init__(node, epoch, wake, on_death)
        if not allow_all_interfaces:
            refuse_open_interfaces()
        for setting, value in {**SETTINGS, "MC_TCP_BIND_ADDRESS": host}.items():
            os.environ.setdefault(setting, value)
        self.engine = load_engine("mooncake.engine", "mooncake").TransferEngine()
        status = self.engine.initialize(host, "P2PHANDSHAKE", protocol, device)
        if status != 0:
            raise TransportError(
                f"mooncake does not start on {host} over {protocol}: status {status}; check the address and the device"
            )
        self.session = f"{host}:{self.engine.get_rpc_port()}"

    def _export(self, regions: Sequence[Region]) -> Descriptor:
        for place, region in enumerate(regions):
            status = self.engine.register_memory(region.address, region.nbytes)
            if status != 0:
                for done in regions[:place]:
                    self.engine.unregister_memory(done.address)
                raise TransportError(f"mooncake does not register region {place} ({region.nbytes} bytes): {status}")
        known = [(region.address, region.nbytes) for region in regions]
        return Descriptor(self.node, self.epoch, self.session, known)

    def _shut(self) -> None:
        for region in self.regions:
            self.engine.unregister_memory(region.address)


def refuse_open_interfaces() -> None:
    """Raises TransportError where another machine could reach the engine's ports."""
    try:
        names = open_interfaces()
    except OSError as error:
        raise TransportError(
            f"mooncake listens on every interface, and they cannot be listed: {error}; "
            f"{MEND}, or set allow_all_interfaces=True"
        ) from None
    if names:
        raise TransportError(
            f"mooncake listens on every interface, {', '.join(names)} included, and accepts writes from anyone who "
            f"connects; {MEND}, or set allow_all_interfaces=True"
        )
