"""NIXL alone: decode reads a descriptor for each run of pages, as vLLM's NixlConnector does."""

from __future__ import annotations

import time
from importlib import import_module
from typing import Any

import numpy as np

from kvpoll.runtime import KVPool
from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.nixl.ipc_cache import installed_module
from kvpoll.runtime.transports.plans.ranges import Space


class BareNixl:
    """An agent of its own, with one rank's pages."""

    def __init__(self, name: str, pool: KVPool) -> None:
        api = import_module(f"{installed_module()}._api")
        self._agent = api.nixl_agent(name, api.nixl_agent_config(backends=["UCX"]))
        self._regions = [each for each in pool.regions() if each.kind == "cuda"]
        rows = [(each.address, each.nbytes, 0, "") for each in self._regions]
        self._agent.register_memory(rows, "VRAM")

    def describe(self) -> list[Any]:
        """Return what the reader passes to ``connect``."""
        sizes = [each.nbytes for each in self._regions]
        addresses = [each.address for each in self._regions]
        return [self._agent.get_agent_metadata().hex(), sizes, addresses]

    def connect(self, metadata: str, sizes: list[int], addresses: list[int]) -> None:
        self._peer = self._agent.add_remote_agent(bytes.fromhex(metadata))
        self._theirs = Space(sizes, addresses)

    def read_ms(self, copies: Copies) -> float:
        """Return the time from posting a read that is already made until its end."""
        sides = (Space.of(self._regions), copies.target), (self._theirs, copies.source)
        tables = (
            np.stack([space.locate(offsets).addresses, copies.nbytes, 0 * offsets], 1)
            for space, offsets in sides
        )
        lists = [self._agent.get_xfer_descs(each.view(np.uint64), "VRAM") for each in tables]
        handle = self._agent.initialize_xfer("READ", *lists, self._peer)
        began_s = time.perf_counter()
        state = self._agent.transfer(handle)
        while state == "PROC":
            state = self._agent.check_xfer_state(handle)
        took_s = time.perf_counter() - began_s
        assert state == "DONE", state
        self._agent.release_xfer_handle(handle)
        return 1e3 * took_s
