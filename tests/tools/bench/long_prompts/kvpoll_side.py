"""The ranks of one side as kvpoll's endpoints, over the transport ``tcp``."""

from __future__ import annotations

import math
import time

from tools.bench.long_prompts.case import LIMIT_S, PREFILL_HEADS, Case, Memory, Pages

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    Endpoint,
    KVPoll,
    KVPool,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
    Transfer,
)
from kvpoll.runtime.transports.interface import Region
from kvpoll.spec.protocol import load


class KvpollSide:
    """See ``side.Subject``."""

    def __init__(self, side: str, case: Case, memories: list[Memory], address: str) -> None:
        self.address = address
        self.stall_s = 0.0
        self._is_prefill = side == "prefill"
        if self._is_prefill:
            protocol = load()
            server = BootstrapServer(protocol, protocol.profile("reference"), port=0).start()
            self.address = server.address
        self._endpoints: list[Endpoint] = []
        for rank, memory in enumerate(memories):
            endpoint = self._start_endpoint(case, memory, rank, tp_size=len(memories))
            self._time_turns(endpoint)
            self._endpoints.append(endpoint)
        if self._is_prefill:
            self._endpoints[0].wait_registered(LIMIT_S)

    def hand_over(self, room: int, pages: Pages) -> None:
        transfers = [self._admit(endpoint, room) for endpoint in self._endpoints]
        for transfer in transfers:
            transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            if self._is_prefill:
                transfer.send(pages, last=True)
            else:
                transfer.publish(pages)
        for transfer in transfers:
            assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Success, transfer.failure
            transfer.release()

    def _admit(self, endpoint: Endpoint, room: int) -> Transfer:
        if self._is_prefill:
            return endpoint.admit(room)
        return endpoint.admit(room, self.address)

    def _start_endpoint(self, case: Case, memory: Memory, rank: int, tp_size: int) -> Endpoint:
        layout = Layout(
            layers=tuple(range(case.layers)),
            pages=case.page_count,
            page_tokens=case.page_tokens,
            heads=PREFILL_HEADS,
            head_dim=case.head_dim,
            tp_rank=rank,
            tp_size=tp_size,
            offsets=tuple(case.plane_offsets(memory)),
            weights="test",
        )
        identity = {"bootstrap": self.address} if self._is_prefill else {"name": "D"}
        settings = Settings(
            layout,
            sizes=Sizes(tp=tp_size),
            tp=rank,
            epoch=1,
            transport="tcp",
            pool=KVPool(layout, [Region(memory.ctypes.data, memory.nbytes, keep=memory)]),
            skip_checks=["prompt"],
            **identity,
        )
        return PrefillEndpoint(settings) if self._is_prefill else DecodeEndpoint(settings)

    def _time_turns(self, endpoint: Endpoint) -> None:
        """Keep in ``stall_s`` the longest time that the protocol's thread spends between waits."""
        plane = endpoint.host.plane
        wait = plane.wait
        woke_s = math.inf  # The turn that is running now is not timed.

        def timed_wait(timeout_s: float) -> object:
            nonlocal woke_s
            self.stall_s = max(self.stall_s, time.perf_counter() - woke_s)
            result = wait(timeout_s)
            woke_s = time.perf_counter()
            return result

        plane.wait = timed_wait
