"""NIXL's Python API within one process, for kvpoll's real ``nixl`` transport. It checks what NIXL
would check.
"""

import ctypes
import sys
import weakref
from dataclasses import dataclass
from types import SimpleNamespace

from kvpoll.runtime.transports.agents.agent_peer import SCRATCH_BYTES
from kvpoll.runtime.transports.agents.generations import SAMPLES_BYTES

OPTIONS = {"module": "nixl_double"}


class Library:
    """outcome: the state of further transfers; only "DONE" copies. written: (kind, address) of each
    source range.

    on_call: called in every thread that calls an agent. reach: gives the host address of a
        registered one.
    long_ranges: how many ranges of GPU memory were moved, tests and samples aside.
    """

    def __init__(self, monkeypatch, on_call=lambda: None, reach=int):
        self.reach, self.operations, self.long_ranges = reach, set(), 0
        self.agents, self.outcome, self.written, self.on_call = (
            weakref.WeakValueDictionary(),
            "DONE",
            [],
            on_call,
        )
        api = SimpleNamespace(
            __name__="nixl_double",
            nixl_agent=lambda name, config: Agent(self, name, **config),
            nixl_agent_config=dict,
        )
        monkeypatch.setitem(sys.modules, "nixl_double._api", api)
        # These agents listen on no port, and the kernel takes long to list all sockets of the
        # machine.
        monkeypatch.setattr("kvpoll.runtime.transports.agents.generations.listeners", dict)


class Native:
    """What is destroyed with an agent. registered: (kind, address, bytes)."""

    def __init__(self):
        self.registered = []

    def is_scratch(self, kind, address, nbytes):
        return nbytes <= SCRATCH_BYTES and any(
            size == SAMPLES_BYTES and 0 <= address - at < size for _, at, size in self.registered
        )

    def holds(self, kind, address, nbytes):
        return any(
            kind == its and at <= address <= at + size - nbytes for its, at, size in self.registered
        )


@dataclass(eq=False)
class Handle:
    """A transfer. Like NIXL's, it keeps its agent alive."""

    ranges: list
    state: str
    _agent: Native


class Agent:
    def __init__(self, library, name, enable_prog_thread, backends):
        library.on_call()
        self.nixl, self.name = library, name
        self.agent = library.agents[name] = Native()
        self.agent.has_progress_thread = enable_prog_thread

    def register_memory(self, rows, kind):
        self.nixl.on_call()
        self.agent.registered += [(kind, address, nbytes) for address, nbytes, _, _ in rows]

    def get_agent_metadata(self):
        return self.name.encode()

    def get_xfer_descs(self, rows, kind):
        return [(kind, address, nbytes) for address, nbytes, _ in rows.tolist()]

    def initialize_xfer(self, operation, local, remote, peer):
        assert all(self.agent.holds(*each) for each in local), "a source range is not registered"
        assert all(self.nixl.agents[peer].holds(*each) for each in remote), (
            "a target range is not registered"
        )
        if operation == "READ":
            local, remote = remote, local
        self.nixl.operations.add(operation)
        is_test = (len(local) == 1 and local[0][2] <= 64) or self.agent.is_scratch(*remote[0])
        self.nixl.long_ranges += sum(kind == "VRAM" and not is_test for kind, _, _ in local)
        state = "DONE" if is_test else self.nixl.outcome
        return Handle(ranges=list(zip(local, remote, strict=True)), state=state, _agent=self.agent)

    def transfer(self, handle):
        self.nixl.on_call()
        return "PROC"

    def check_xfer_state(self, handle):
        if handle.state == "PROC":
            handle.state = "DONE" if self.nixl.outcome == "DONE" else "PROC"
        while handle.state == "DONE" and handle.ranges:
            (kind, source, nbytes), (_, target, _) = handle.ranges.pop()
            self.nixl.written.append((kind, source))
            ctypes.memmove(self.nixl.reach(target), self.nixl.reach(source), nbytes)
        return handle.state

    def _no_op(self, *arguments):
        self.nixl.on_call()

    def get_new_notifs(self, backends=()):
        self.nixl.on_call()
        return {}

    send_notif = _no_op
    create_backend = deregister_memory = add_remote_agent = remove_remote_agent = (
        release_xfer_handle
    ) = _no_op
