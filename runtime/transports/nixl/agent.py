"""One NIXL agent as an ``Agent``, and the descriptor by which peers reach it.

``transport.py`` lists the limits of NIXL that this code works around. NIXL has no call that
destroys an agent: that happens with its last reference. Handles, prepared lists and tracebacks all
refer to it, so none of them may outlive ``close``.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import threading
import traceback
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Literal

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.agents.setup_checks import advice
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.nixl import stalled
from kvpoll.runtime.transports.nixl.ipc_cache import VIEWS_FROM, allows_views
from kvpoll.runtime.transports.nixl.lists import Lists
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.runtime.transports.reading.paths import process_id
from kvpoll.runtime.transports.writing.descriptors import Body, Places
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused

Kind = Literal["host", "cuda"]
MEMORY: Final = {"host": "DRAM", "cuda": "VRAM"}

PROGRESS_PAUSE_US: Final = 20_000
"""Longest sleep of UCX's progress thread, which an event ends at once.

NIXL's Python API sets 0, which keeps a core busy.
"""

POLLING_PAUSE_US: Final = 1000
"""The same for other backends, whose thread may sleep through an event."""

STUCK_S: Final = 10.0
"""Duration of one call into NIXL after which the rank reports that it is not ready."""

LOCAL: Final = ""
"""NIXL's name for the calling agent in a prepared list."""

_connection_numbers = itertools.count(1)


@decodable
class Descriptor(Body, omit_defaults=True):
    """How to reach one agent. ``AgentDescriptor`` explains the other fields.

    * agent, metadata: its name, and the result of its ``get_agent_metadata``.
    * kind, device: the kind of its KV memory, and the GPU's number (0 for host memory).
    * on_host: the regions that are host memory beside a GPU's.
    * cached_as: the key under which UCX caches mappings of its process.
    * is_mapped: it is a decode rank that never reads, and whose GPU memory a writer may map.
    """

    agent: str
    metadata: bytes
    regions: Places
    kind: Kind
    device: int
    on_host: tuple[int, ...] = ()
    generation: int = 0
    scratch: int = 0
    process: str = ""
    cached_as: str = ""
    is_mapped: bool = False
    library: str = ""


class _Ticket:
    """The only reference to a transfer's handle, so that ``close`` can take it away."""

    def __init__(self, handle: object) -> None:
        self.handle = handle
        self.first_state: str | None = None  # What ``transfer`` returned. It saves the first poll.


class _TimedLock:
    """A lock that knows since when it is held."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.taken_s = math.inf

    def acquire(self, blocking: bool = True) -> bool:
        is_taken = self._lock.acquire(blocking)
        if is_taken:
            self.taken_s = clock.wall_s()
        return is_taken

    def release(self, *exception: object) -> None:
        self.taken_s = math.inf
        self._lock.release()

    __enter__ = acquire
    __exit__ = release


class NixlAgent:
    """One NIXL agent; see ``agents.agent.Agent``. NIXL takes no locks, so our threads take turns.

    * api: NIXL's module ``_api``.
    * device: the GPU's number; None for that of the first memory that is registered.
    * has_thread: start NIXL's progress thread.
    * is_mapped: the value for ``Descriptor.is_mapped``.
    """

    def __init__(
        self,
        api: ModuleType,
        name: str,
        backend: str,
        parameters: dict[str, str],
        device: int | None,
        has_thread: bool = True,
        is_mapped: bool = False,
    ) -> None:
        self.name = name
        self._device = device
        self._is_mapped = is_mapped
        self._lock = _TimedLock()
        self._is_closing = False
        self._registered: list[object] = []
        self._remotes: dict[str, int] = {}  # The number of the connection to each.
        self._lists: dict[str, Lists] = {}
        self._can_view = backend == "UCX" and allows_views(parameters)
        self._views: dict[str, int | None] = {}  # By remote agent; None if there can be no view.
        self._tickets: weakref.WeakSet[_Ticket] = weakref.WeakSet()
        self._agent = api.nixl_agent(
            name, api.nixl_agent_config(enable_prog_thread=has_thread, backends=[])
        )
        # Only the native class takes the thread's pause, so the wrapper's agent is replaced.
        # Bindings without that option keep the busy thread.
        with contextlib.suppress(AttributeError, TypeError):
            config = api.nixlBind.nixlAgentConfig()
            config.useProgThread = has_thread
            config.pthrDelay = PROGRESS_PAUSE_US if backend == "UCX" else POLLING_PAUSE_US
            self._agent.agent = api.nixlBind.nixlAgent(name, config)
        start_backend = partial(self._agent.create_backend, backend, parameters)
        self._connections = stalled.Connections(start_backend)
        self._native = weakref.ref(self._agent.agent)

    @property
    def is_stuck(self) -> bool:
        """Whether one call has held the lock for ``STUCK_S``. No peer waits for a slow close."""
        return not self._is_closing and clock.wall_s() > self._lock.taken_s + STUCK_S

    def register(self, regions: Sequence[Region]) -> None:
        if self._device is None:
            self._device = index_of(regions) or 0
        try:
            with self._lock:
                for kind in {region.kind for region in regions}:
                    rows = [
                        (each.address, each.nbytes, self._device_number(kind), "")
                        for each in regions
                        if each.kind == kind
                    ]
                    self._registered.append(self._agent.register_memory(rows, MEMORY[kind]))
        except Exception as error:
            has_gpu_memory = any(region.kind == "cuda" for region in regions)
            remedy = advice("register_gpu" if has_gpu_memory else "register", str(error))
            raise TransportError(
                f"nixl does not register the memory: {one_line(error)}; {remedy}"
            ) from None

    def describe(self, regions: Sequence[Region], **common: Any) -> Descriptor:
        kind: Kind = "cuda" if any(region.kind == "cuda" for region in regions) else "host"
        on_host = tuple(index for index, region in enumerate(regions) if region.kind != kind)
        with self._lock:
            metadata = self._agent.get_agent_metadata()
        places = [(region.address, region.nbytes) for region in regions]
        self._lists[LOCAL] = Lists(LOCAL, places, self._device_number(kind))
        return Descriptor(
            agent=self.name,
            metadata=metadata,
            regions=places,
            kind=kind,
            device=self._device_number(kind),
            on_host=on_host,
            process=process_id(os.getpid()),
            cached_as=f"the process id {os.getpid()} in {Path('/proc/self/ns/pid').readlink()}",
            is_mapped=self._is_mapped,
            **common,
        )

    def _device_number(self, kind: Kind) -> int:
        return (self._device or 0) if kind == "cuda" else 0

    def connection(self, body: Descriptor) -> int:
        return self._remotes.get(body.agent, 0)

    def is_wanted_by_others(self, body: Descriptor) -> bool:
        """Return False: all peers use it together."""
        return False

    def start(self, body: Descriptor, part: Part, is_read: bool, is_test: bool = False) -> _Ticket:
        with self._lock:
            try:
                if body.agent not in self._remotes:
                    self._add_remote(body)
                ticket = _Ticket(self._make_handle("READ" if is_read else "WRITE", body, part))
            except Exception as error:
                # The traceback's frames hold descriptor lists, which would keep the agent alive.
                traceback.clear_frames(error.__traceback__)
                # Bytes move only from ``transfer`` on, so this part is not broken.
                raise Refused(f"nixl: {one_line(error)}") from None
            self._tickets.add(ticket)
            ticket.first_state = self._checked_state(self._agent.transfer, ticket)
        return ticket

    def _add_remote(self, body: Descriptor) -> None:
        self._agent.add_remote_agent(body.metadata)
        self._remotes[body.agent] = next(_connection_numbers)
        self._lists[body.agent] = Lists(body.agent, body.regions, body.device)

    def landed(self, ticket: _Ticket) -> bool:
        with self._lock:
            state = ticket.first_state or self._checked_state(self._poll, ticket)
            ticket.first_state = None
            if state != "DONE":
                return False
            # An earlier release would succeed too, while bytes keep landing.
            self._agent.release_xfer_handle(ticket.handle)
        return True

    def _poll(self, handle: object) -> str:
        state: str = self._agent.check_xfer_state(handle)
        return state

    def _checked_state(self, call: Callable[[object], str], ticket: _Ticket) -> str:
        """Start or poll a transfer, and return "PROC" or "DONE". Raises Broken."""
        why = "the transfer ended with ERR"
        try:
            state = call(ticket.handle)
        except Exception as error:
            # Raising here would chain NIXL's exception, whose traceback keeps the agent alive.
            state = "ERR"
            why = one_line(error)
        if state == "ERR":
            raise Broken(f"nixl: {why}")
        return state

    def _make_handle(self, operation: str, body: Descriptor, part: Part) -> object:
        """Create a transfer: by indices into prepared lists if possible, or else by addresses."""
        agent = self._agent
        paged = part.paged
        if paged is not None:
            own = self._lists[LOCAL].find(agent, paged.own, paged.nbytes, _memory(part.own))
            theirs = self._lists[body.agent].find(
                agent, paged.theirs, paged.nbytes, _memory(part.theirs)
            )
            if own is not None and theirs is not None:
                own_indices = own.indices(paged.own, paged.planes)
                their_indices = theirs.indices(paged.theirs, paged.planes)
                return agent.make_prepped_xfer(
                    operation, own.handle, own_indices, theirs.handle, their_indices
                )
        local = self._ranges(part.own, part.nbytes, self._device_number("cuda"))
        remote = self._ranges(part.theirs, part.nbytes, body.device)
        return agent.initialize_xfer(operation, local, remote, body.agent)

    def _ranges(self, side: Side, nbytes: Integers, gpu: int) -> object:
        """Return NIXL's list of (address, length, device) for one side of a part."""
        device = gpu if side.on_device else 0
        if len(side.rows) == len(nbytes) == 1:
            address = side.rows.item() + side.columns.item()
            table = np.array([(address, nbytes.item(), device)], np.uint64)
            return self._agent.get_xfer_descs(table, _memory(side))
        rows = np.empty((len(side.rows), len(nbytes), 3), np.int64)
        np.add(side.rows[:, None], side.columns, out=rows[..., 0])
        rows[..., 1] = nbytes
        rows[..., 2] = device
        return self._agent.get_xfer_descs(rows.view(np.uint64).reshape(-1, 3), _memory(side))

    def keep_mapped(self, body: Descriptor) -> None:
        """Make a memory view of a peer, which holds UCX's mappings while its cache is off.

        NIXL waits here for UCX's handshake, without a limit and under our lock. So call it only
        after a transfer has completed.
        """
        with self._lock:
            if body.agent in self._views or body.agent not in self._remotes:
                return
            self._views[body.agent] = None  # If this attempt fails, it is not repeated.
            rows = [
                (address, nbytes, body.device, body.agent)
                for index, (address, nbytes) in enumerate(body.regions)
                if index not in body.on_host
            ]
            why = f"it needs NIXL {VIEWS_FROM} and UCX's error handling"
            try:
                if self._can_view and hasattr(self._agent, "prep_mem_view"):
                    ranges = self._agent.get_remote_descs(rows, "VRAM")
                    self._views[body.agent] = self._agent.prep_mem_view(ranges)
                    return
            except Exception as error:  # NIXL's exceptions share no class.
                why = one_line(error)
        raise TransportError(
            f"there is no memory view ({why}); if NVLink or CUDA IPC leads to this peer, "
            "each transfer maps its memory again, which UCX_CUDA_IPC_CACHE=y avoids"
        )

    def _remove_remote(self, remote: str) -> None:
        self._lists.pop(remote, None)
        with contextlib.suppress(Exception):
            if view := self._views.pop(remote, None):
                self._agent.release_mem_view(view)
        # If the connection has broken, NIXL has already removed the remote agent, and raises.
        with contextlib.suppress(Exception):
            del self._remotes[remote]
            self._agent.remove_remote_agent(remote)

    def progress(self) -> None:
        """Drive UCX's workers, which NIXL does whenever it is asked for notifications."""
        with self._lock:
            if self._agent is not None:
                self._agent.get_new_notifs()

    def is_full(self) -> bool:
        """Return False: UCX has no limit of peers."""
        return False

    def disconnect(self, body: Descriptor) -> None:
        # Without a free descriptor this fails, and the remote agent must still be removed.
        with contextlib.suppress(OSError):
            self._connections.end_stalled(body.metadata)
        with self._lock:
            self._remove_remote(body.agent)

    def close(self) -> None:
        """Drop every reference to the agent. Raises TransportError if it has survived that."""
        self._is_closing = True
        with self._lock:
            for ticket in self._tickets:
                ticket.handle = None
            self._lists.clear()
            # Removing a remote agent ends what is still being sent to it.
            for remote in list(self._remotes):
                self._remove_remote(remote)
            while self._registered:
                self._agent.deregister_memory(self._registered.pop())
            if self._agent is not None:
                self._agent.agent = None
                self._agent = None
        if self._native() is not None:
            raise TransportError("nixl: the agent is still referenced, so it was not destroyed")


def _memory(side: Side) -> str:
    return MEMORY["cuda" if side.on_device else "host"]
