"""The rows of ``peers``, and the growing cluster on which they are measured."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from statistics import median
from typing import Final, NamedTuple

from tools.bench import children
from tools.bench.children import Child
from tools.bench.peers.ranks import DecodeCost, Request
from tools.bench.rounds import Rounds, significant
from tools.bench.rows import Row

from kvpoll.runtime import BootstrapServer
from kvpoll.spec.protocol import load

PEER_COUNTS: Final = (1, 10, 100, 500, 1000, 1001)
RANKS_PER_PROCESS: Final = 100
REQUESTS_PER_ROUND: Final = 200


def peers(rounds: Rounds) -> Iterator[Row]:
    """Yield decode's memory and latency for each number of peers."""
    with ExitStack() as stack:
        cluster = Cluster(stack)
        for count in PEER_COUNTS:
            rounds.show_progress(f"{count:,} peers")
            cluster.add_engine(dp_size=count - len(cluster.ranks))
            evenly_spread = [
                cluster.ranks[index * count // REQUESTS_PER_ROUND]
                for index in range(REQUESTS_PER_ROUND)
            ]
            costs = [cluster.request_from(evenly_spread) for _ in range(rounds.count)]
            resident_mib = median(cost.resident_mib for cost in costs)
            latency_ms = median(cost.latency_ms for cost in costs)
            known = f"{count:,} peers" if count > 1 else "1 peer"
            yield Row(
                f"memory of a decode endpoint with {known}", significant(resident_mib), " MiB"
            )
            yield Row(f"a request with {known}", significant(latency_ms), " ms")


class PrefillRank(NamedTuple):
    """One DP rank of the engine with this bootstrap address."""

    bootstrap: str
    dp_size: int
    dp: int


class Cluster:
    """One decode process, and the prefill engines that have been added so far."""

    def __init__(self, stack: ExitStack) -> None:
        self.ranks: list[PrefillRank] = []
        self._stack = stack
        self._prefills: dict[str, list[Child]] = {}  # By their engine's bootstrap address.
        self._request_numbers = itertools.count(1)
        self._decode = self._start_process()
        self._decode.receive()

    def add_engine(self, dp_size: int) -> None:
        """Start an engine, and have decode get KV from each of its ranks once."""
        protocol = load()
        server = BootstrapServer(protocol, protocol.profile("reference"), port=0)
        self._stack.enter_context(server)
        processes = []
        for first_dp in range(0, dp_size, RANKS_PER_PROCESS):
            count = min(RANKS_PER_PROCESS, dp_size - first_dp)
            processes.append(self._start_process(server.address, first_dp, count, dp_size))
        for process in processes:
            process.receive()
        self._prefills[server.address] = processes

        new_ranks = [PrefillRank(server.address, dp_size, dp) for dp in range(dp_size)]
        self.ranks += new_ranks
        self.request_from(new_ranks)

    def request_from(self, ranks: list[PrefillRank]) -> DecodeCost:
        """Have decode get KV from each of these ranks, one after the other.

        Prefill admits all requests first, so that decode never waits for that.
        """
        requests = [self._new_request(rank) for rank in ranks]
        for bootstrap, processes in self._prefills.items():
            rooms = [request.room for request in requests if request.bootstrap == bootstrap]
            if not rooms:
                continue
            for process in processes:
                process.send(rooms)
                process.receive()
        self._decode.send(requests)
        return DecodeCost(*self._decode.receive())

    def _new_request(self, rank: PrefillRank) -> Request:
        room = next(self._request_numbers) * rank.dp_size + rank.dp
        return Request(rank.bootstrap, room)

    def _start_process(self, *arguments: object) -> Child:
        return Child(self._stack, children.command(sys.executable, "peers.ranks", *arguments))
