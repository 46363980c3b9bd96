"""NIXL's Python API within one process, for kvpoll's real ``nixl`` transport.

It checks what NIXL would check.
"""

import ctypes
import os
import sys
import weakref
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple

from kvpoll.runtime.transports.agents.agent_peer import SCRATCH_BYTES
from kvpoll.runtime.transports.agents.generations import SAMPLES_BYTES

OPTIONS = {"module": "nixl_double"}
LISTS = "NIXL_PLUGIN_UCX_SGL_ENABLE"


class Range(NamedTuple):
    """A piece of memory. kind: "DRAM" or "VRAM"."""

    kind: str
    address: int
    nbytes: int


class Library:
    """Installs the double as the module of ``OPTIONS``, and records what its agents do.

    on_call: is called in every thread that calls an agent.
    reach: returns the host address of a registered address.
    outcome: the state of further transfers. Only "DONE" copies.
    written: the (kind, address) of each source range that was copied.
    long_ranges: how many ranges of GPU memory were moved, apart from path tests and samples.
    """

    def __init__(self, monkeypatch, on_call=lambda: None, reach=int):
        self.reach = reach
        self.operations = set()
        self.long_ranges = 0
        self.agents = weakref.WeakValueDictionary()
        self.outcome = "DONE"
        self.written = []
        self.on_call = on_call
        api = SimpleNamespace(
            __name__="nixl_double",
            nixl_agent=lambda name, config: Agent(self, name, **config),
            nixl_agent_config=dict,
        )
        monkeypatch.setitem(sys.modules, "nixl_double._api", api)
        monkeypatch.setenv(LISTS, "1")
        # These agents listen on no port, and the kernel takes long to list all sockets of the
        # machine.
        monkeypatch.setattr("kvpoll.runtime.transports.agents.ports.listeners", dict)


class Native:
    """The native part of an agent: what is destroyed with it."""

    def __init__(self):
        self.registered = []

    def is_scratch(self, piece):
        """Return whether a range is short, and starts in the registered buffer for samples."""
        if piece.nbytes > SCRATCH_BYTES:
            return False
        return any(
            region.nbytes == SAMPLES_BYTES and 0 <= piece.address - region.address < region.nbytes
            for region in self.registered
        )

    def holds(self, piece):
        """Return whether a range lies within one registered region."""
        return any(
            piece.kind == region.kind
            and 0 <= piece.address - region.address <= region.nbytes - piece.nbytes
            for region in self.registered
        )


@dataclass(eq=False)
class Handle:
    """A transfer. Like NIXL's, it keeps its agent alive."""

    ranges: list
    state: str
    _agent: Native


class Agent:
    """Stands in for ``nixl_agent``. A transfer's bytes move when its state is checked."""

    def __init__(self, library, name, enable_prog_thread, backends):
        library.on_call()
        self.nixl = library
        self.name = name
        self.agent = library.agents[name] = Native()
        self.agent.has_progress_thread = enable_prog_thread
        self.can_read = True

    def register_memory(self, rows, kind):
        self.nixl.on_call()
        self.agent.registered += [Range(kind, address, nbytes) for address, nbytes, _, _ in rows]

    def get_agent_metadata(self):
        return self.name.encode()

    def get_xfer_descs(self, rows, kind):
        return [Range(kind, address, nbytes) for address, nbytes, _ in rows.tolist()]

    def initialize_xfer(self, operation, local, remote, peer):
        assert operation != "READ" or self.can_read, "UCX has no protocol to read a list"
        for piece in local:
            assert self.agent.holds(piece), "a source range is not registered"
        for piece in remote:
            assert self.nixl.agents[peer].holds(piece), "a target range is not registered"
        sources = remote if operation == "READ" else local
        targets = local if operation == "READ" else remote
        self.nixl.operations.add(operation)
        is_one_short_range = len(sources) == 1 and sources[0].nbytes <= 64
        if is_one_short_range or self.agent.is_scratch(targets[0]):
            state = "DONE"  # A test of the path always succeeds.
        else:
            state = self.nixl.outcome
            self.nixl.long_ranges += sum(source.kind == "VRAM" for source in sources)
        return Handle(
            ranges=list(zip(sources, targets, strict=True)), state=state, _agent=self.agent
        )

    def transfer(self, handle):
        self.nixl.on_call()
        return "PROC"

    def check_xfer_state(self, handle):
        if handle.state == "PROC" and self.nixl.outcome == "DONE":
            handle.state = "DONE"
        reach = self.nixl.reach
        while handle.state == "DONE" and handle.ranges:
            source, target = handle.ranges.pop()
            self.nixl.written.append((source.kind, source.address))
            ctypes.memmove(reach(target.address), reach(source.address), source.nbytes)
        return handle.state

    def _no_op(self, *arguments):
        self.nixl.on_call()

    def get_new_notifs(self, backends=()):
        self.nixl.on_call()
        return {}

    def create_backend(self, backend, parameters):
        """Follow NIXL's main branch, whose lists need a protocol that an allow-list may lack."""
        self.nixl.on_call()
        has_lists = os.environ.get(LISTS) != "0"
        self.can_read = not (has_lists and "PROTO[S]=" in parameters.get("engine_config", ""))

    send_notif = deregister_memory = _no_op
    add_remote_agent = remove_remote_agent = release_xfer_handle = _no_op
