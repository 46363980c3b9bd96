"""Stand-ins for Mooncake and NIXL over NVLink, on emulated GPUs within one process. Their rules are from the sources:

* A transfer is a copy on a private stream of the caller's GPU. No error and no destructor waits for it or cancels it.
* Mooncake reaches only GPU memory. Within a node it refuses to register any other; between nodes it ignores it.
"""

import ctypes
import os
import socket
import sys
import weakref
from types import SimpleNamespace

from support import nixl_double
from support.emulated_cuda.memory import allocation_at, bus_address
from support.emulated_cuda.streams import Stream, current_gpu


class Link:
    """Installs both. is_failing: transfers of pages end with an error while their copies are still queued.

    descriptors: how many ranges of pages were queued. engines: Mooncake's, by session. nixl: its ``Library``.
    """

    def __init__(self, monkeypatch):
        self.is_failing, self.descriptors, self._streams = False, 0, []
        self.engines = weakref.WeakValueDictionary()
        self.nixl = nixl_double.Library(monkeypatch, lambda: current_gpu().use())
        self.operations = self.nixl.operations
        built = {"SUPPORT_MNNVL": True, "SUPPORT_INTRA_NVLINK": True}
        monkeypatch.setitem(
            sys.modules, "mooncake.engine", SimpleNamespace(TransferEngine=lambda: Engine(self), **built)
        )

        def transfer(agent, handle):
            handle.status = self.queue([(target, source, size) for (_, source, size), (_, target, _) in handle.ranges])

        monkeypatch.setattr(nixl_double.Agent, "transfer", transfer)
        monkeypatch.setattr(nixl_double.Agent, "check_xfer_state", lambda agent, handle: handle.status())

    def queue(self, copies):
        """Queue (target, source, bytes). The result polls them, and returns one of NIXL's states."""
        copies = [(bus_address(target), bus_address(source), size) for target, source, size in copies]
        self._streams.append(stream := Stream())
        stream.launch(lambda: [ctypes.memmove(*each) for each in copies])
        event, has_pages = stream.record_event(), sum(each[2] for each in copies) > 64
        fails = self.is_failing and has_pages
        self.descriptors += has_pages * len(copies)
        return lambda: "ERR" if fails else "DONE" if event.query() else "PROC"


class Engine:
    """Mooncake's ``TransferEngine``, without writes."""

    def __init__(self, link):
        self.link, self.exported, self.batches = link, {}, [None]
        self.listener = socket.create_server(("127.0.0.1", 0))
        weakref.finalize(self, self.listener.close)

    def initialize(self, host, *settings):
        self.link.engines[f"{host}:{self.get_rpc_port()}"] = self
        return 0

    def get_rpc_port(self):
        return self.listener.getsockname()[1]

    def register_memory(self, address, nbytes):
        if allocation_at(address) is None:
            return -1 if "MC_INTRANODE_NVLINK" in os.environ else 0
        self.exported[address] = nbytes
        return 0

    def unregister_memory(self, address):
        self.exported.pop(address, None)

    def send_probe(self, session):
        return 0 if session in self.link.engines else -1

    def batch_transfer_async_read(self, session, own, theirs, sizes):
        exported, copies = self.link.engines[session].exported.items(), list(zip(own, theirs, sizes, strict=True))
        if not all(any(0 <= at - start <= nbytes - size for start, nbytes in exported) for _, at, size in copies):
            return 0
        self.link.operations.add("READ")
        self.batches.append(self.link.queue(copies))
        return len(self.batches) - 1

    def transfer_check_status(self, batch):
        return {"ERR": -1, "PROC": 0, "DONE": 1}[self.batches[batch]()]

    def get_batch_transfer_status(self, batches):
        while not (status := self.transfer_check_status(*batches)):
            pass
        return min(status, 0)
