"""Declares a connector's proxy, topologies and library. In this folder: kvpoll fuzz
declared.py:Declared
"""

from typing import Any, ClassVar

from kvpoll.fuzzing.api import Call, Connector, Port, Proxy, Topology


class Link:
    """Stands in for fastlink.Link. layers: the address and the block size of each, in bytes."""

    all: ClassVar[dict[str, "Link"]] = {}

    def __init__(self, name: str, layers: list[tuple[int, int]]) -> None:
        self.port, self.layers, self.all[name] = Port(name), layers, self

    def read(self, name: str, blocks: list[tuple[int, int]]) -> bool:
        peer = self.all[name]
        rows = [
            (ours + local * size, theirs + remote * size, size)
            for (ours, size), (theirs, _) in zip(self.layers, peer.layers, strict=True)
            for local, remote in blocks
        ]
        return self.port.connect(peer.port) and bool(self.port.read(peer.port, rows).wait())


class TicketProxy(Proxy):
    def prefill(self, call: Call) -> dict[str, Any]:
        return {"keep": True}

    def decode(self, call: Call, answer: Any) -> dict[str, Any]:
        return {"ticket": {"engine": call.prefill.engine_id, **answer}}


class Declared(Connector):
    config = {"kv_connector": "TicketConnector", "kv_connector_module_path": "ticket_connector"}
    proxy = TicketProxy
    libraries = {"fastlink": {"Link": Link}}

    def accepts(self, topology: Topology, options: frozenset[str]) -> bool:
        return topology.prefill.tp == topology.decode.tp == 1 and "prefix_cache" not in options
