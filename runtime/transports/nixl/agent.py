"""One NIXL agent, and the descriptor by which peers reach it. ``transport.py`` lists what NIXL
demands.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import traceback
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Literal

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.agents.setup_checks import advice
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Region, TransportError
from kvpoll.runtime.transports.nixl.ipc_cache import VIEWS_FROM, allows_views
from kvpoll.runtime.transports.nixl.lists import Lists
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.runtime.transports.reading.paths import process_id
from kvpoll.runtime.transports.writing.posting import Body, Places, one_line
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused

Kind = Literal["host", "cuda"]
MEMORY: Final = {"host": "DRAM", "cuda": "VRAM"}

PROGRESS_PAUSE_US: Final = 1000
"""How long the progress thread may sleep without an event. NIXL's Python API sets 0, which keeps a
core busy.
"""


STUCK_S: Final = 10.0


@decodable
class Descriptor(Body, omit_defaults=True):
    """agent: the name that its metadata carries. metadata: of ``get_agent_metadata``. regions:
    [(address, nbytes)].

    kind: of the KV memory; device: its device number (0 for host). on_host: the regions that are
    host memory beside a GPU's. generation, scratch: see ``generations.py``. process, cached_as: its
    ``process_id``, and UCX's name for it.
    is_mapped: it is a decode rank that never reads, and whose GPU memory a writer may map.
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


class _Ticket:
    """The only reference to a transfer's handle. A handle keeps its agent alive, so ``close`` takes
    it away.
    """

    def __init__(self, handle: Any) -> None:
        self.handle = handle
        self.state: str | None = None  # from its start, until ``landed`` has used it


class _TimedLock:
    """A lock that knows since when it is held."""

    def __init__(self) -> None:
        self._lock, self.taken_s = threading.Lock(), math.inf

    def __enter__(self) -> None:
        self._lock.acquire()
        self.taken_s = clock.wall_s()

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
        is_mapped: bool = False,
    ) -> None:
        self.name, self._device, self._is_mapped = name, device, is_mapped
        self._lock = _TimedLock()
        self._is_closing = False
        self._registered: list[Any] = []
        self._remotes: set[str] = set()
        self._lists: dict[str, Lists] = {}
        self._can_view = backend == "UCX" and allows_views(parameters)
        self._views: dict[str, int | None] = {}
        self._tickets: weakref.WeakSet[_Ticket] = weakref.WeakSet()
        self._agent = api.nixl_agent(
            name, api.nixl_agent_config(enable_prog_thread=has_thread, backends=[])
        )
        with contextlib.suppress(AttributeError, TypeError):  # other bindings keep the busy thread
            config = api.nixlBind.nixlAgentConfig()
            config.useProgThread, config.pthrDelay = has_thread, PROGRESS_PAUSE_US
            self._agent.agent = api.nixlBind.nixlAgent(name, config)
        self._agent.create_backend(backend, parameters)
        self._native = weakref.ref(self._agent.agent)

    @property
    def is_stuck(self) -> bool:
        """Has one call kept all others waiting for ``STUCK_S``? ``close`` may take longer, but no
        peer waits for it.
        """
        return not self._is_closing and clock.wall_s() > self._lock.taken_s + STUCK_S

    def register(self, regions: Sequence[Region]) -> None:
        if self._device is None:
            self._device = index_of(regions) or 0
        try:
            with self._lock:
                for kind in {region.kind for region in regions}:
                    rows = [
                        (each.address, each.nbytes, self._number(kind), "")
                        for each in regions
                        if each.kind == kind
                    ]
                    self._registered.append(self._agent.register_memory(rows, MEMORY[kind]))
        except Exception as error:
            remedy = advice(
                "register_gpu" if any(each.kind == "cuda" for each in regions) else "register",
                str(error),
            )
            raise TransportError(
                f"nixl does not register the memory: {one_line(error)}; {remedy}"
            ) from None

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
            process=process_id(os.getpid()),
            cached_as=f"the process id {os.getpid()} in {Path('/proc/self/ns/pid').readlink()}",
            is_mapped=self._is_mapped,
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
                # their lists would keep the agent alive
                traceback.clear_frames(error.__traceback__)
                raise Refused(f"nixl: {one_line(error)}") from None
            self._tickets.add(ticket)
            ticket.state = self._state(self._agent.transfer, ticket)
        return ticket

    def _request(self, operation: str, body: Descriptor, part: Part) -> Any:
        if (paged := part.paged) is not None:
            own = self._lists[""].find(self._agent, paged.own, paged.nbytes, _memory(part.own))
            theirs = self._lists[body.agent].find(
                self._agent, paged.theirs, paged.nbytes, _memory(part.theirs)
            )
            if own is not None and theirs is not None:
                here, there = (
                    own.indices(paged.own, paged.planes),
                    theirs.indices(paged.theirs, paged.planes),
                )
                return self._agent.make_prepped_xfer(
                    operation, own.handle, here, theirs.handle, there
                )
        local = self._ranges(part.own, part.nbytes, self._number("cuda"))
        return self._agent.initialize_xfer(
            operation, local, self._ranges(part.theirs, part.nbytes, body.device), body.agent
        )

    def _ranges(self, side: Side, nbytes: Integers, device: int) -> Any:
        if len(side.rows) == len(nbytes) == 1:
            row = (
                side.rows.item() + side.columns.item(),
                nbytes.item(),
                device if side.on_device else 0,
            )
            return self._agent.get_xfer_descs(np.array([row], np.uint64), _memory(side))
        rows = np.empty((len(side.rows), len(nbytes), 3), np.int64)
        np.add(side.rows[:, None], side.columns, out=rows[..., 0])
        rows[..., 1], rows[..., 2] = nbytes, device if side.on_device else 0
        return self._agent.get_xfer_descs(rows.view(np.uint64).reshape(-1, 3), _memory(side))

    def keep_mapped(self, body: Descriptor) -> None:
        """A memory view holds UCX's mappings while its cache is off.

        The call waits for UCX's handshake without a limit. A completed transfer shows that this is
        over.
        """
        with self._lock:
            if body.agent in self._views or body.agent not in self._remotes:
                return
            self._views[body.agent] = None
            rows = [
                (*each, body.device, body.agent)
                for at, each in enumerate(body.regions)
                if at not in body.on_host
            ]
            why = f"it needs NIXL {VIEWS_FROM} and UCX's error handling"
            try:
                if self._can_view and hasattr(self._agent, "prep_mem_view"):
                    self._views[body.agent] = self._agent.prep_mem_view(
                        self._agent.get_remote_descs(rows, "VRAM")
                    )
                    return
            except Exception as error:  # NIXL's exceptions share no class
                why = one_line(error)
        raise TransportError(
            f"there is no memory view ({why}); if NVLink or CUDA IPC leads to this peer, "
            "each transfer maps its memory again, which UCX_CUDA_IPC_CACHE=y avoids"
        )

    def _remove(self, remote: str) -> None:
        self._lists.pop(remote, None)
        with contextlib.suppress(Exception):
            if view := self._views.pop(remote, None):
                self._agent.release_mem_view(view)
        with contextlib.suppress(Exception):  # NIXL removes one whose connection broke by itself
            self._remotes.remove(remote)
            self._agent.remove_remote_agent(remote)

    def progress(self) -> None:
        """Asking for notifications drives UCX's workers."""
        with self._lock:
            if self._agent is not None:
                self._agent.get_new_notifs()

    def landed(self, ticket: _Ticket) -> bool:
        with self._lock:
            state, ticket.state = ticket.state, None
            is_done = (state or self._state(self._agent.check_xfer_state, ticket)) == "DONE"
            if is_done:
                self._agent.release_xfer_handle(ticket.handle)
        return is_done

    def _state(self, asked: Callable[[Any], str], ticket: _Ticket) -> str:
        """The state of a transfer. Raises Broken for ERR, and for what NIXL raises when the owner
        is gone.
        """
        try:
            state, why = asked(ticket.handle), "the transfer ended with ERR"
        except Exception as error:
            state, why = "ERR", one_line(error)
        if state == "ERR":
            raise Broken(f"nixl: {why}")
        return state

    def disconnect(self, body: Descriptor) -> None:
        with self._lock:
            self._remove(body.agent)

    def close(self) -> None:
        self._is_closing = True
        with self._lock:
            for ticket in self._tickets:
                ticket.handle = None
            self._lists.clear()
            for remote in list(self._remotes):  # which ends what is still being sent to them
                self._remove(remote)
            while self._registered:
                self._agent.deregister_memory(self._registered.pop())
            if self._agent is not None:
                self._agent.agent = self._agent = None
        if self._native() is not None:
            raise TransportError("nixl: the agent is still referenced, so it was not destroyed")


def _memory(side: Side) -> str:
    return MEMORY["cuda" if side.on_device else "host"]
