"""NIXL: one-sided writes and reads of the memory of another process, by default through its UCX backend.

What was measured, and what follows from it:

- ``release_xfer_handle`` succeeds while bytes keep landing, so a handle is released only after "DONE".
- A transfer to a paused owner stays "PROC" without a timeout. It fails when it is aborted, and is still polled, because
  a late "DONE" proves that it has drained.
- ``transfer`` may raise, or copy everything before it returns, so the peer's own thread calls it.
- By default UCX connects over TCP with a blocking call, under the lock of the whole agent. If the peer drops packets,
  that takes two minutes. So it is told not to block.
- Without its progress thread, a target that is busy in Python receives nothing, so an owner always has one.
- That thread has no CUDA context and can crash a process that writes from a GPU (ai-dynamo/nixl#2102). Such a process
  starts none: its peers' threads, which have selected the GPU, make progress when they poll.
- Over TCP, UCX emulates a read with messages, and the process that serves it can crash if the reader vanishes.
- Deregistering memory does not stop a write in flight. Destroying the agent does, unless the writer reaches the memory
  by itself (``BYPASSES``).

UCX chooses its own devices and transports. GPU memory is registered as VRAM; that has not run on a GPU.
"""

from __future__ import annotations

import contextlib
import importlib.util
import logging
import math
import os
import secrets
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Literal

import numpy as np

from kvpoll.runtime.system.addresses import is_loopback
from kvpoll.runtime.transports.agents.engine import load_engine
from kvpoll.runtime.transports.agents.nics import chosen
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Caps, Death, Region, TransportError, Wake
from kvpoll.runtime.transports.nixl.lists import Lists
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.runtime.transports.reading.paths import Mapper, TwoPathTransport, machine
from kvpoll.runtime.transports.retired import accepts_retired_options
from kvpoll.runtime.transports.writing.posting import Body, Places, one_line
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused

Kind = Literal["host", "cuda"]
MEMORY: Final = {"host": "DRAM", "cuda": "VRAM"}
MODULES: Final = ("nixl", "nixl_cu13", "nixl_cu12")
"""The package that engines import, which picks the build for their CUDA; then the builds themselves."""

BYPASSES: Final = {
    "cma": ("sm", "shm"),
    "knem": ("sm", "shm"),
    "xpmem": ("sm", "shm", "mm"),
    "cuda_ipc": ("cuda",),
    "rocm_ipc": ("rocm",),
}
"""UCX transports by which a writer reaches memory without the owner's agent, and the aliases that include each."""

IMEX: Final = Path("/dev/nvidia-caps-imex-channels")
"""Without these devices, no GPU memory can be shared with another machine over NVLink."""

PROGRESS_PAUSE_US: Final = 1000
"""How long the progress thread may sleep without an event. NIXL's Python API sets 0, which keeps a core busy."""


NON_BLOCKING: Final = "TCP_CONN_NB=y"
"""``UCX_TCP_CONN_NB``, as UCX takes it from a program. A later setting of the user replaces it."""

IPC_READS: Final = "CUDA_IPC_ENABLE_GET_ZCOPY=on"
"""Without it, UCX reads through CUDA IPC only if the GPUs have NVLink."""

STUCK_S: Final = 10.0


class Descriptor(Body, omit_defaults=True):
    """agent: the name that its metadata carries. metadata: of ``get_agent_metadata``. regions: [(address, nbytes)].

    kind: of the KV memory; device: its device number (0 for host). on_host: the regions that are host memory beside a
    GPU's. generation, scratch: see ``generations.py``.
    """

    agent: str
    metadata: bytes
    regions: Places
    kind: Kind
    device: int
    on_host: tuple[int, ...] = ()
    generation: int = 0
    scratch: int = 0


class _Ticket:
    """The only reference to a transfer's handle. A handle keeps its agent alive, so ``close`` takes it away."""

    def __init__(self, handle: Any) -> None:
        self.handle = handle


class _TimedLock:
    """A lock that knows since when it is held."""

    def __init__(self) -> None:
        self._lock, self.taken_s = threading.Lock(), math.inf

    def __enter__(self) -> None:
        self._lock.acquire()
        self.taken_s = time.monotonic()

    def __exit__(self, *exception: object) -> None:
        self.taken_s = math.inf
        self._lock.release()


class NixlAgent:
    """One NIXL agent. It has no locks of its own, so threads take turns."""

    def __init__(
        self,
        api: ModuleType,
        name: str,
        backend: str,
        parameters: dict[str, str],
        device: int | None,
        has_thread: bool = True,
    ) -> None:
        self.name, self._device = name, device
        self._lock = _TimedLock()
        self._registered: list[Any] = []
        self._remotes: set[str] = set()
        self._lists: dict[str, Lists] = {}
        self._tickets: weakref.WeakSet[_Ticket] = weakref.WeakSet()
        self._agent = api.nixl_agent(name, api.nixl_agent_config(enable_prog_thread=has_thread, backends=[]))
        with contextlib.suppress(AttributeError, TypeError):  # other bindings keep the busy thread
            config = api.nixlBind.nixlAgentConfig()
            config.useProgThread, config.pthrDelay = has_thread, PROGRESS_PAUSE_US
            self._agent.agent = api.nixlBind.nixlAgent(name, config)
        self._agent.create_backend(backend, parameters)
        self._native = weakref.ref(self._agent.agent)

    @property
    def is_stuck(self) -> bool:
        """Has one call kept all others waiting for ``STUCK_S``?"""
        return time.monotonic() > self._lock.taken_s + STUCK_S

    def register(self, regions: Sequence[Region]) -> None:
        if self._device is None:
            self._device = index_of(regions) or 0
        try:
            with self._lock:
                for kind in {region.kind for region in regions}:
                    rows = [
                        (each.address, each.nbytes, self._number(kind), "") for each in regions if each.kind == kind
                    ]
                    self._registered.append(self._agent.register_memory(rows, MEMORY[kind]))
        except Exception as error:
            raise TransportError(f"nixl does not register the memory: {one_line(error)}") from None

    def describe(self, regions: Sequence[Region], **common: Any) -> Descriptor:
        kind: Kind = "cuda" if any(region.kind == "cuda" for region in regions) else "host"
        on_host = tuple(place for place, region in enumerate(regions) if region.kind != kind)
        with self._lock:
            metadata = self._agent.get_agent_metadata()
        places = [(region.address, region.nbytes) for region in regions]
        self._lists[""] = Lists("", places, self._number(kind))
        return Descriptor(
            agent=self.name,
            metadata=metadata,
            regions=places,
            kind=kind,
            device=self._number(kind),
            on_host=on_host,
            **common,
        )

    def _number(self, kind: Kind) -> int:
        return (self._device or 0) if kind == "cuda" else 0

    def start(self, body: Descriptor, part: Part, is_read: bool, is_test: bool = False) -> _Ticket:
        with self._lock:
            try:
                if body.agent not in self._remotes:
                    self._agent.add_remote_agent(body.metadata)
                    self._remotes.add(body.agent)
                    self._lists[body.agent] = Lists(body.agent, body.regions, body.device)
                ticket = _Ticket(self._request("READ" if is_read else "WRITE", body, part))
            except Exception as error:  # nothing was posted
                traceback.clear_frames(error.__traceback__)  # their lists would keep the agent alive
                raise Refused(f"nixl: {one_line(error)}") from None
            self._tickets.add(ticket)
            self._state(self._agent.transfer, ticket)
        return ticket

    def _request(self, operation: str, body: Descriptor, part: Part) -> Any:
        if (paged := part.paged) is not None:
            own = self._lists[""].find(self._agent, paged.own, paged.nbytes, _memory(part.own))
            theirs = self._lists[body.agent].find(self._agent, paged.theirs, paged.nbytes, _memory(part.theirs))
            if own is not None and theirs is not None:
                here, there = own.indices(paged.own, paged.planes), theirs.indices(paged.theirs, paged.planes)
                return self._agent.make_prepped_xfer(operation, own.handle, here, theirs.handle, there)
        local = self._ranges(part.own, part.nbytes, self._number("cuda"))
        return self._agent.initialize_xfer(
            operation, local, self._ranges(part.theirs, part.nbytes, body.device), body.agent
        )

    def _ranges(self, side: Side, nbytes: Integers, device: int) -> Any:
        rows = np.empty((len(side.rows), len(nbytes), 3), np.int64)
        np.add(side.rows[:, None], side.columns, out=rows[..., 0])
        rows[..., 1], rows[..., 2] = nbytes, device if side.on_device else 0
        return self._agent.get_xfer_descs(rows.view(np.uint64).reshape(-1, 3), _memory(side))

    def progress(self) -> None:
        """Asking for notifications drives UCX's workers."""
        with self._lock:
            if self._agent is not None:
                self._agent.get_new_notifs()

    def landed(self, ticket: _Ticket) -> bool:
        with self._lock:
            is_done = self._state(self._agent.check_xfer_state, ticket) == "DONE"
            if is_done:
                self._agent.release_xfer_handle(ticket.handle)
        return is_done

    def _state(self, asked: Callable[[Any], str], ticket: _Ticket) -> str:
        """The state of a transfer. Raises Broken for ERR, and for what NIXL raises when the owner is gone."""
        try:
            state, why = asked(ticket.handle), "the transfer ended with ERR"
        except Exception as error:
            state, why = "ERR", one_line(error)
        if state == "ERR":
            raise Broken(f"nixl: {why}")
        return state

    def disconnect(self, body: Descriptor) -> None:
        with self._lock, contextlib.suppress(Exception):  # NIXL removes one whose connection broke by itself
            self._lists.pop(body.agent, None)
            self._remotes.remove(body.agent)
            self._agent.remove_remote_agent(body.agent)

    def close(self) -> None:
        with self._lock:
            for ticket in self._tickets:
                ticket.handle = None
            self._lists.clear()
            while self._remotes:  # which ends what is still being sent to them
                with contextlib.suppress(Exception):
                    self._agent.remove_remote_agent(self._remotes.pop())
            while self._registered:
                self._agent.deregister_memory(self._registered.pop())
            if self._agent is not None:
                self._agent.agent = self._agent = None
        if self._native() is not None:
            raise TransportError("nixl: the agent is still referenced, so it was not destroyed")


class NixlTransport(TwoPathTransport):
    """One process's side of NIXL.

    module: the NIXL package; by default the one that is installed. device: number of the GPU; by default that of the
    memory. backend, parameters: as ``create_backend`` takes them. host: on a loopback address, UCX listens only there.
    advertise, fence, reads: see ``TwoPathTransport``. nics: see ``nics.of_gpu``.
    progress_thread: whether a prefill rank starts NIXL's progress thread; by default only for host memory.
    """

    name = "nixl"
    caps = Caps(one_sided=True, proves_death=False, memory=frozenset({"host", "cuda"}))
    form = Descriptor
    part_ranges = 8192
    depth = 2

    @accepts_retired_options
    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        *,
        module: str | None = None,
        device: int | None = None,
        backend: str = "UCX",
        parameters: dict[str, str] | None = None,
        host: str = "127.0.0.1",
        fence: bool | None = None,
        progress_thread: bool | None = None,
        advertise: str | None = None,
        reads: bool | None = None,
        nics: str | Mapping[Any, str] = "",
    ) -> None:
        super().__init__(node, epoch, wake, on_death, (host, advertise), fence, reads)
        os.environ.setdefault("NIXL_LOG_LEVEL", "ERROR")
        module = module or next(filter(_is_installed, MODULES), MODULES[0])
        self._api = load_engine(f"{module}._api", "nixl")
        logging.getLogger(self._api.__name__).setLevel(logging.WARNING)
        self._device, self._backend, self._parameters = device, backend, dict(parameters or {})
        self._is_local = is_loopback(host)
        self._progress_thread, self._wanted_nics = progress_thread, nics

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        if not generation:
            is_host_memory = all(region.kind == "host" for region in regions)
            self._choose_nics(index_of(regions) or self._device or 0)
            self._choose_transports(is_host_memory)
            if self._progress_thread is None:
                self._progress_thread = is_host_memory
            self.needs_progress = not (self._progress_thread or self.is_written_to)
            self.start_agent()
        return super()._export(regions, generation)

    def _choose_nics(self, gpu: int) -> None:
        """NIXL splits its list at ", ", and appends port 1 to each name."""
        others = {
            f"the backend {self._backend}": self._backend != "UCX",
            "UCX_NET_DEVICES": self._setting("NET_DEVICES"),
            "the parameter device_list": self._parameters.get("device_list"),
        }
        if names := chosen(self._wanted_nics, gpu, next(filter(others.get, others), None)):
            self._parameters["device_list"] = ", ".join(names)

    def _choose_transports(self, is_host_memory: bool) -> None:
        """For host memory, leave out cma, which would defeat the fence. UCX's environment variables take precedence."""
        if self._backend != "UCX":
            return
        is_local = self._is_local and "device_list" not in self._parameters
        own = ("TLS=tcp,NET_DEVICES=lo" if is_local else "TLS=^cma") if is_host_memory else ""
        settings = [NON_BLOCKING, "" if is_host_memory else IPC_READS, self._parameters.get("engine_config", own)]
        self._parameters["engine_config"] = ",".join(filter(None, settings))

    def obstacle(self) -> str | None:
        """All writes take turns at the agent."""
        agent = self.agent
        if isinstance(agent, NixlAgent) and agent.is_stuck:
            return f"a call into NIXL has not returned for {STUCK_S:g} s"
        return super().obstacle()

    def _make_agent(self) -> NixlAgent:
        # Names must differ between agents, or an old one's metadata would be taken for the new one's.
        name = f"{self.node}#{self.epoch}#{secrets.token_hex(4)}"
        has_thread = not self.needs_progress
        try:
            return NixlAgent(self._api, name, self._backend, self._parameters, self._device, has_thread)
        except Exception as error:  # NIXL's exceptions share no class
            text = f"nixl does not start with its backend {self._backend}: {one_line(error)}"
            raise TransportError(f"{text}; check UCX_TLS and UCX_NET_DEVICES") from None

    def _setting(self, name: str) -> str:
        given = dict(each.partition("=")[::2] for each in self._parameters.get("engine_config", "").split(","))
        return os.environ.get(f"UCX_{name}") or given.get(name, "")

    def _find_mapper(self, regions: Sequence[Region]) -> Mapper | None:
        if self._backend != "UCX":
            return Mapper(f"NIXL's backend {self._backend}")
        found = bypasses(self._setting("TLS") or "all", regions)
        return Mapper(f"UCX's {' or '.join(found)}", "cuda_ipc" in found and self._has_fabric()) if found else None

    def _has_fabric(self) -> bool:
        asked = self._setting("CUDA_IPC_ENABLE_MNNVL").lower()
        return asked in ("y", "yes", "on", "1") or (asked not in ("n", "no", "off", "0") and IMEX.exists())

    def _find_links(self, regions: Sequence[Region]) -> tuple[str, ...]:
        """All but those on which UCX emulates reads. Its IPC handles are valid within one PID namespace."""
        if self._backend != "UCX":
            return super()._find_links(regions)
        has_ipc = not {"cuda_ipc", "rocm_ipc"}.isdisjoint(bypasses(self._setting("TLS") or "all", regions))
        namespace = f"{machine()} {Path('/proc/self/ns/pid').readlink()}"
        found = {"rdma": bool(self._nics), "fabric": has_ipc and self._has_fabric(), namespace: has_ipc}
        return tuple(name for name, exists in found.items() if exists)

    def _port_range(self) -> tuple[str, str]:
        return self._setting("TCP_PORT_RANGE").partition("-")[::2]


def bypasses(selection: str, regions: Sequence[Region]) -> list[str]:
    """The transports of ``BYPASSES`` that this value of UCX_TLS allows and that could reach this memory."""
    names = {each.strip().removeprefix("\\") for each in selection.removeprefix("^").split(",")}
    possible = ["cma", *(name for name in ("knem", "xpmem") if Path("/dev", name).exists())]
    if any(region.kind == "cuda" for region in regions):
        possible += ["cuda_ipc", *(["rocm_ipc"] if Path("/dev/kfd").exists() else [])]
    is_named = {name: not names.isdisjoint({name, "all", *BYPASSES[name]}) for name in possible}
    return [name for name in possible if is_named[name] != selection.startswith("^")]


def _memory(side: Side) -> str:
    return MEMORY["cuda" if side.on_device else "host"]


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ValueError:
        return False
