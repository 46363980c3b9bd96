"""Prefill and decode processes in network namespaces, with data paths that a test can cut.

They can use any transport. ``shm`` and ``cuda_ipc`` reach only one host, so their processes share a
namespace. The GPU is emulated.
"""

import copy
import ctypes
import gc
import itertools
import os
import subprocess
from collections import Counter
from pathlib import Path

from kvpoll.harness.workers import engine
from kvpoll.harness.workers.worker import Worker
from kvpoll.runtime import KVPool
from kvpoll.runtime.hosting import outages, silences
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.runtime.system.open_files import listeners
from kvpoll.runtime.transports.agents import agent_peer
from kvpoll.runtime.transports.tcp import wire as tcp_wire
from kvpoll.runtime.transports.writing.posting import Write
from kvpoll.runtime.transports.writing.writer_thread import Peer
from support import libfabric, processes
from support.host_engine import LAYOUT, HostEngine
from support.host_network import LIMIT_S, Host, Network
from support.host_soak import until

TRANSPORTS = ("tcp", "shm", "cuda_ipc", "nixl", "mooncake", *libfabric.IF_INSTALLED)
ONE_HOST = ("shm", "cuda_ipc")
NUMBERS = {
    "heartbeat_interval_s": 0.2, "heartbeat_max_failure": 10, "heartbeat_max_silent": 40, "drain_timeout_s": 0.3,
}  # fmt: skip
"""A peer is lost after 2 s if its connection is closed, and otherwise after 8 s.

Requests keep their default timeouts.
"""

MIDWAY = "midway"
"""In place of a condition: the packets that follow the first part of a long write."""

LIMITS = {
    "LIMIT_S": silences,
    "REMEMBERED_S": outages,
    "LOST_AFTER_S": agent_peer,
    "TEST_LIMIT_S": agent_peer,
    "STALL_S": tcp_wire,
}
"""The constants that a test can change, and the module of each."""


class FleetEngine(HostEngine):
    """The engine in a member's process. Its setting ``limits`` has values for ``LIMITS``."""

    def __init__(self, report, side, transport, settings):
        self.set_limits(settings.pop("limits"))
        if transport in ONE_HOST:
            settings |= {"transport": transport, "host": "127.0.0.1", "allowed_prefills": None}
        if transport == "cuda_ipc":
            settings |= {"pool": _pool_on_gpu()}
            self.layout = settings["pool"].layout
        super().__init__(report, side, "tcp" if transport in ONE_HOST else transport, settings)

    def set_limits(self, limits):
        for name, value in limits.items():
            setattr(LIMITS[name], name, value)

    def use_prefill(self, bootstrap):
        """Send further requests to the prefill with this bootstrap address."""
        self.bootstrap = bootstrap

    def written(self):
        """Have bytes arrived for any request that is open?"""
        return any(self.pages.written(each.pages) for each in self.requests.values())

    def ports(self):
        """Return the ports on which this process listens."""
        return set(listeners())

    def answer_writers(self, should_answer):
        """Block or resume the thread that hands the shared memory to writers.

        This stands in for a cut, because a Unix socket has no packets to drop.
        """
        lock = self.endpoint.transport._listener._admitting
        if should_answer:
            lock.release()
        else:
            lock.acquire()

    def usage(self):
        """Return the resources that this process holds.

        heap_kib: what malloc has allocated, also for the libraries, less the free bounce buffers.
        """
        gc.collect()
        process = processes.usage(os.getpid())
        rank = self.endpoint.rank
        bounces = getattr(self.endpoint.transport, "bounces", None)
        free_bounce_bytes = bounces.nbytes * len(bounces._free) if bounces else 0
        return {
            "files": process.files,
            "threads": process.threads,
            "shared_mappings": Path("/proc/self/maps").read_text().count("/memfd:"),
            "objects": sum(issubclass(type(each), Peer | Write) for each in gc.get_objects()),
            "peers": len(rank.peers.instances()),
            "quota": len(rank.inbox.backlog.announced) if self.is_prefill else 0,
            "heap_kib": (_heap_bytes() - free_bounce_bytes) // 1024,
        }


def _pool_on_gpu():
    """Give this process an emulated GPU, and return a pool on it.

    The engine has no kernels, so it uses the pool's bytes directly.
    """
    from support.emulated_cuda import memory, torch_api

    torch_api.install()
    engine.bytes_of = lambda region: memory.backing(bytes_of(region)).numpy()
    return KVPool.on_cuda(LAYOUT)


class _MallocInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _names = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
    _fields_ = tuple((name, ctypes.c_size_t) for name in _names.split())


def _heap_bytes():
    """Return what malloc has handed out, in mappings of their own and in its arenas."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = _MallocInfo
    info = mallinfo()
    return info.hblkhd + info.uordblks


class Member(Host):
    """A process, and the namespace that it is in."""

    engine = FleetEngine

    def beside(self):
        """Another process in this namespace."""
        other = copy.copy(self)
        other.worker = Worker(self.worker.name, self.worker.place, LIMIT_S)
        return other

    def drop(self, match):
        """Drop the incoming packets that meet an nftables condition, until ``heal``."""
        chain = (
            "add table inet cut; add chain inet cut input { type filter hook input priority 0; }"
        )
        self.sh(f"nft '{chain}; add rule inet cut input {match} counter drop'")

    def has_dropped(self):
        """Return whether every rule of ``drop`` has hit a packet."""
        command = [*self.enter, "nft", "list", "table", "inet", "cut"]
        rules = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        return "counter packets 0 " not in rules

    def heal(self):
        self.sh("nft delete table inet cut")


class Fleet(Network):
    """A network of members that use one transport. ``ended`` has decode's outcomes, by room."""

    host = Member

    def __init__(self, transport, numbers=None, options=None, **limits):
        if transport == "cuda_ipc":
            from support.emulated_cuda.launch import require_cpu_torch  # the members need no pytest

            require_cpu_torch()
        super().__init__()
        self.transport = transport
        self.numbers = NUMBERS | (numbers or {})
        self.limits = limits
        self.rooms = itertools.count(1)
        self._ports = itertools.count(7000)
        self.control_ports = set()
        self.options = options or {}
        self.members = []
        self.ended = {}

    def add(self, side, prefill=None, variables=None):
        """Start a process, on a host of its own if the transport allows that.

        prefill: the member that a decode process uses first.
        variables: more of its environment.
        """
        if self.transport in ONE_HOST and self.hosts:
            member = self.hosts[0].beside()
        else:
            member = self.add_host()
            # Linux's default: a quarter of an hour
            member.sh("echo 15 > /proc/sys/net/ipv4/tcp_retries2")
        member.environment.update(variables or {})
        self.members.append(member)
        member.address = "127.0.0.1" if self.transport in ONE_HOST else f"10.0.0.{len(self.hosts)}"
        port = next(self._ports)
        http_port = next(self._ports)
        self.control_ports |= {port, http_port}
        member.bootstrap = f"{member.address}:{http_port}" if prefill is None else prefill.bootstrap
        member.start(
            side,
            self.transport,
            port=port,
            bootstrap=member.bootstrap,
            numbers=self.numbers,
            limits=self.limits,
            options=self.options,
        )
        return member

    def cut_data_path(self, member, condition=""):
        """Drop a process's incoming packets that meet an nftables condition.

        Those of the control plane and of HTTP still pass.
        """
        if condition == MIDWAY:  # cuda_ipc sends only the offsets
            condition = (
                "quota over 6 kbytes" if self.transport == "cuda_ipc" else "quota over 1 mbytes"
            )
        if self.transport == "shm":
            member.call("answer_writers", False)
        elif self.transport in ONE_HOST:
            (port,) = member.call("ports") - self.control_ports
            member.drop(f"tcp dport {port} {condition}")
        else:
            member.drop(f"tcp dport != 7000-7999 tcp sport != 7000-7999 {condition}")

    def cut_library(self, prefill):
        """Drop the packets to a prefill's transfer library. Its offers still reach decode."""
        ports = ", ".join(map(str, prefill.call("ports") - self.control_ports))
        prefill.drop(f"tcp dport {{ {ports} }}")

    def repair(self, member):
        """Undo a cut, and assert that it has dropped packets if it could."""
        if self.transport == "shm":
            member.call("answer_writers", True)
        else:
            assert member.has_dropped()
            member.heal()

    def admit(self, prefill, decode, count=1, pages=3):
        """Start requests, and return their rooms."""
        rooms = {next(self.rooms): pages for _ in range(count)}
        decode.call("use_prefill", prefill.bootstrap)
        for member in (prefill, decode):
            member.call("admit", rooms)
        return list(rooms)

    def outcomes(self, decode, rooms):
        """Count the requests in these rooms that have ended so far, by cause."""
        self.ended |= decode.call("collect")
        return Counter(self.ended[room].partition(":")[0] for room in rooms if room in self.ended)

    def finish(self, decode, rooms):
        """Wait until the requests in these rooms have ended, and count them by cause."""
        until(
            lambda: self.outcomes(decode, rooms).total() == len(rooms),
            lambda: self.outcomes(decode, rooms),
        )
        return self.outcomes(decode, rooms)

    def serve(self, prefill, decode, count=1, pages=3):
        """Serve requests one after the other, and assert that each succeeds."""
        for _ in range(count):
            rooms = self.admit(prefill, decode, 1, pages)
            assert self.finish(decode, rooms) == {"ok": 1}, self.ended[rooms[0]]

    def __exit__(self, *exception):
        for member in self.members:
            member.kill()
        super().__exit__(*exception)
