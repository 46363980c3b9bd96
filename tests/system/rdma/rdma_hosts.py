"""The hosts of ``host_network``, each with an RDMA device. Their Ethernet carries only control
messages.
"""

import logging
import os
import signal
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from support import host_engine, waiting
from support.host_network import Host, Network
from system.rdma.fabric import LOGS, NICS, switch

from kvpoll.harness.workers.worker import Report
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.spec.protocol import load
from kvpoll.statemachine.mapping import Sizes

NUMBERS = {
    "heartbeat_interval_s": 2, "heartbeat_max_failure": 2, "heartbeat_max_silent": 8, "drain_timeout_s": 2,
    "http_timeout_s": 20, "topology_attempts": 100, "bootstrap_timeout_s": 60, "admission_timeout_s": 50,
}  # fmt: skip
"""A silent peer is lost after 16 s. Less would mistake an emulated process that starts an agent for
a lost one.
"""

# Asking more often would leave the emulated CPU no time for the work.
waiting.PAUSE_MIN_S = waiting.PAUSE_MAX_S = 0.25

WHOLE = Layout((0, 1), pages=64, page_tokens=16, heads=4, head_dim=64, rows=4, weights="test")


class Engine(host_engine.HostEngine):
    layout = replace(host_engine.LAYOUT, pages=640)

    def __init__(self, *arguments: Any) -> None:
        tune_nixl()
        # kvpoll's warnings go to the host's log, with their time, to explain a failed run.
        logging.basicConfig(format="%(asctime)s %(message)s")
        super().__init__(*arguments)
        self.stepped_s, self.stall_s = time.monotonic(), 0.0

    def step(self) -> None:
        self.stall_s, self.stepped_s = (
            max(self.stall_s, time.monotonic() - self.stepped_s),
            time.monotonic(),
        )
        super().step()

    def longest_stall_s(self) -> float:
        """The longest time between two steps of the engine, since the last call."""
        found, self.stall_s = self.stall_s, 0.0
        return found

    def forbid_mappings(self) -> None:
        """Treat prefill's memory as a GPU's that could never be unmapped."""
        transport = self.endpoint.transport
        transport.mapping_key = lambda *given: "a key"
        transport.leak, transport.has_detour, transport._ipc = "it would stay mapped", True, "cma"

    def ethernet_bytes(self) -> int:
        """How many this host has received."""
        return int(Path("/proc/self/net/dev").read_text().partition("eth0:")[2].split()[0])


class Group:
    """All TP ranks of an engine in one process. It reports once they have started."""

    def __init__(
        self, report: Report, side: str, transport: str, size: int, options: dict[str, bool]
    ) -> None:
        tune_nixl()
        common = host_engine.guide_settings(transport, NICS[side])["common"] | {
            "numbers": NUMBERS,
            "epoch": 1,
        }
        common["options"] = common.get("options", {}) | options
        self.is_prefill, self.bootstrap = side == "prefill", "10.0.0.1:8998"
        if self.is_prefill:
            self.server = BootstrapServer(
                load(), load().profile("reference"), "0.0.0.0", 8998, common["token"]
            ).start()
        common |= {"bootstrap": self.bootstrap} if self.is_prefill else {"name": "decode"}
        endpoint = PrefillEndpoint if self.is_prefill else DecodeEndpoint
        layouts = [replace(WHOLE, tp_rank=tp, tp_size=size) for tp in range(size)]
        self.group = [
            endpoint(
                Settings(
                    each, sizes=Sizes(tp=size), tp=each.tp_rank, skip_checks=["prompt"], **common
                )
            )
            for each in layouts
        ]
        report(None)

    def transfer_in_group(self, count: int) -> list[tuple[str, int]]:
        """One request of this many pages. For each rank: how it has ended, and how many elements of
        its pool are wrong.
        """
        pages = np.random.default_rng(self.is_prefill + 1).permutation(WHOLE.pages)[:count].tolist()
        prompt = np.random.default_rng(0).integers(
            1, 1 << 16, (4, count, 16, WHOLE.heads, 64), np.uint16
        )
        transfers, pools = [], []
        for rank, heads in zip(self.group, np.split(prompt, len(self.group), axis=3), strict=True):
            expected = np.zeros((4, WHOLE.pages, *heads.shape[2:]), np.uint16)
            expected[:, pages] = heads
            memory = bytes_of(rank.pool.regions()[0])[: expected.nbytes].view(np.uint16)
            memory[:] = expected.ravel() * self.is_prefill
            pools.append((memory, expected.ravel()))
            transfers.append(rank.admit(1) if self.is_prefill else rank.admit(1, self.bootstrap))
        for transfer in transfers:
            while transfer.poll() is KVPoll.Bootstrapping:
                time.sleep(0.05)
            transfer.send(pages, last=True) if self.is_prefill else transfer.publish(pages)
        while any(each.poll() not in (KVPoll.Success, KVPoll.Failed) for each in transfers):
            time.sleep(0.05)
        wrong = [int((memory != expected).sum()) for memory, expected in pools]
        return [
            (transfer.failure or "ok", count)
            for transfer, count in zip(transfers, wrong, strict=True)
        ]


def tune_nixl() -> None:
    """Adapt this process to a network namespace. Call it before a transport is made."""
    # the NICs' addresses stay in the first namespace
    os.environ["UCX_IB_ROCE_REACHABILITY_MODE"] = "all"


class RdmaHost(Host):
    engine = Engine

    def __init__(self, network: Network, number: int) -> None:
        super().__init__(network, number)
        environment = os.environ | self.environment  # with the guest's UCX variables
        self.worker.place = self.worker.place._replace(
            environment=environment, log=LOGS / f"host{number}.log"
        )
        self.worker.step_s = 0.1

    def start(self, side: str, transport: str, **settings: Any) -> None:
        super().start(side, transport, nic=NICS[side], **settings)

    def pause(self) -> None:
        """Without waiting for its threads, during which the write could end."""
        self.worker.signal(signal.SIGSTOP)

    def cut(self) -> None:
        """Drop every packet of both networks."""
        super().cut()
        switch("drop")

    def reconnect(self) -> None:
        switch("up")
        super().reconnect()

    def limit(self, mbit: float) -> None:
        """Slow down RDMA towards decode. 0 lifts the limit."""
        switch("limit", int(mbit * 1000))


class RdmaNetwork(Network):
    host = RdmaHost

    def __exit__(self, *exception: object) -> None:
        super().__exit__(*exception)
        switch("up")
        switch("limit", 0)
