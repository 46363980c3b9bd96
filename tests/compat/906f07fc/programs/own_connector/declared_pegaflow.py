"""Declares PegaFlow's cache connector, with a stand-in for its server: ``kvpoll fuzz
declared_pegaflow.py:PegaFlow``.
"""

import ctypes
import itertools
import pickle
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, ClassVar

from kvpoll.fuzzing.api import Cache, Port, Site, Topology


@dataclass
class Server:
    """The server of one engine. It never evicts.

    blocks: by hash, the bytes of each TP rank and layer. parts: the ranks and layers of a complete
    block.
    """

    blocks: dict[bytes, dict[tuple[int, str], Any]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    parts: set[tuple[int, str]] = field(default_factory=set)


@dataclass
class QueryReady:
    """The answer to a lookup. Here the lease is the list of hashes itself."""

    num_hit_blocks: int
    lease: bytes


class LoadState:
    """Stands in for the shared memory in which the server reports a load."""

    all: ClassVar[list["LoadState"]] = []
    transfer: Any

    def __init__(self) -> None:
        self.all.append(self)

    def shm_name(self) -> str:
        return str(self.all.index(self))

    def get_state(self) -> int:
        return {None: 0, True: 1, False: -1}[self.transfer.poll()]

    def is_ready(self) -> bool:
        return self.get_state() != 0


class Client:
    """Stands in for EngineRpcClient, after the type stubs of PegaFlow's native module."""

    servers: ClassVar[dict[str, Server]] = defaultdict(Server)

    def __init__(self, endpoint: str) -> None:
        self.server, self.port = self.servers[endpoint], Port(is_cache=True)
        if not self.port.set_up("init"):
            raise ConnectionError("the server is unreachable")

    def health(self, *arguments: Any) -> tuple[bool, str]:
        return True, ""

    start_session_watcher = unregister_context = release = health

    def register_context_batch(self, *arguments: Any, **more: Any) -> tuple[bool, str]:
        rank, (names, addresses, _, sizes) = arguments[2], arguments[7:11]
        self.layers = {
            name: (pickle.loads(at), size)
            for name, at, size in zip(names, addresses, sizes, strict=True)
        }
        self.server.parts.update((rank, name) for name in names)
        return self.port.set_up("register"), ""

    def query_prefetch(self, instance: str, hashes: list[bytes], **more: Any) -> QueryReady:
        found = list(
            itertools.takewhile(
                lambda key: self.server.blocks[key].keys() == self.server.parts, hashes
            )
        )
        return QueryReady(len(found), pickle.dumps(found) if found else b"")

    def save(
        self, instance: str, rank: int, stage: int, device: int, saves: Any
    ) -> tuple[bool, str]:
        parts = [
            (key, name, block, ctypes.create_string_buffer(self.layers[name][1]))
            for name, blocks, hashes in saves
            for block, key in zip(blocks, hashes, strict=True)
        ]
        is_ok = bool(self.port.write(self.port, [self._row(*each[1:]) for each in parts]).wait())
        for key, name, _, data in parts * is_ok:
            self.server.blocks[key].setdefault((rank, name), data)
        return is_ok, ""

    def load(
        self, instance: str, rank: int, device: int, state: str, groups: Any, loads: Any
    ) -> tuple[bool, str]:
        rows = [
            self._row(name, block, self.server.blocks[key][rank, name])
            for lease, (blocks,) in loads
            for key, block in zip(pickle.loads(lease), blocks, strict=True)
            for name in groups[0]
            if block is not None
        ]
        LoadState.all[int(state)].transfer = self.port.read(self.port, rows)
        return True, ""

    def _row(self, layer: str, block: int, data: Any) -> tuple[int, int, int]:
        address, size = self.layers[layer]
        return address + block * size, ctypes.addressof(data), size


class PegaFlow(Cache):
    """PegaKVConnector of pegaflow-llm 0.25."""

    config: ClassVar = {
        "kv_connector": "PegaKVConnector",
        "kv_connector_module_path": "pegaflow.connector",
    }
    libraries: ClassVar = {
        "pegaflow.ipc_wrapper": {"CudaIPCWrapper": lambda tensor: tensor.data_ptr()},
        "pegaflow.pegaflow": {
            "EngineRpcClient": Client,
            "PyLoadState": LoadState,
            "QueryReady": QueryReady,
            "QueryLoading": type("QueryLoading", (), {}),
        },
    }
    needs_cuda = can_fail = lags = pipelines = True

    def accepts(self, topology: Topology, options: frozenset[str]) -> bool:
        """The stand-in has one storage group."""
        return not options & {"window", "mamba"}

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        """It stores every whole block."""
        return tokens

    def environment(self, site: Site) -> dict[str, str]:
        """The folder's name gives each deployment an empty server."""
        return {"PEGAFLOW_HOST": site.folder, "PEGAFLOW_PORT": str(site.port)}
