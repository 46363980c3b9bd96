"""The real NIXL on emulated GPUs, between processes. Like a NIC, it reaches device memory at its bus address.

Give the transport the option ``{"module": "support.emulated_cuda.real_nixl"}``. UCX's own CUDA code does not run.
"""

import json
import sys
from types import SimpleNamespace

import numpy as np
from nixl_cu12 import _api

from support.emulated_cuda.memory import allocation_at, bus_address


class Agent(_api.nixl_agent):
    """windows: for this agent and its peers, (address, bytes, distance to the bus address) of registered memory."""

    def __init__(self, name, config):
        super().__init__(name, config)
        self.windows = {name: []}

    def register_memory(self, rows, kind):
        assert all((allocation_at(at) is not None) == (kind == "VRAM") for at, *_ in rows), "the wrong kind of memory"
        self.windows[self.name] += [(at, nbytes, bus_address(at) - at) for at, nbytes, *_ in rows]
        return super().register_memory([(bus_address(at), nbytes, 0, "") for at, nbytes, *_ in rows], "DRAM")

    def get_agent_metadata(self):
        return json.dumps({self.name: self.windows[self.name]}).encode() + b"\n" + super().get_agent_metadata()

    def add_remote_agent(self, metadata):
        windows, _, rest = metadata.partition(b"\n")
        self.windows |= json.loads(windows)
        return super().add_remote_agent(rest)

    def get_xfer_descs(self, rows, kind):
        return rows

    def initialize_xfer(self, operation, local, remote, peer):
        return super().initialize_xfer(operation, self._on_bus(local, self.name), self._on_bus(remote, peer), peer)

    def _on_bus(self, rows, owner):
        moved = rows * np.array([1, 1, 0], np.uint64)
        for at, nbytes, distance in self.windows[owner]:
            moved[(rows[:, 0] >= at) & (rows[:, 0] < at + nbytes), 0] += distance
        return super().get_xfer_descs(moved, "DRAM")


sys.modules[f"{__name__}._api"] = SimpleNamespace(**vars(_api) | {"nixl_agent": Agent})
