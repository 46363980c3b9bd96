"""How many objects a finished request leaves for the garbage collector, in its tombstones.

A full collection visits each of them while it holds the GIL, and so stalls the scheduler.
"""

import gc
from contextlib import ExitStack

from kvpoll.harness.workers.worker import Report, Worker
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
    Transfer,
)
from kvpoll.spec.protocol import load

LAYOUT = Layout((0,), pages=4, page_tokens=16, heads=1, head_dim=8, rows=4, weights="test")
LIMIT_S = 60

WARM_UP_ROOMS = range(1, 50)
"""These create what exists only once, such as connections and memoized steps."""

MEASURED_ROOMS = range(50, 550)


def objects_per_request() -> dict[str, float]:
    """Return by how many tracked objects a request grows the process of each side."""
    with ExitStack() as stack:
        protocol = load()
        server = stack.enter_context(
            BootstrapServer(protocol, protocol.profile("reference"), port=0)
        )
        workers = [Worker(side, limit_s=LIMIT_S) for side in ("prefill", "decode")]
        for worker in workers:
            stack.callback(worker.kill)
            worker.start(Side, worker.name, server.address)
            worker.post("serve", WARM_UP_ROOMS)
            worker.post("serve", MEASURED_ROOMS)
        growth = {}
        for worker in workers:
            before = worker.receive()
            after = worker.receive()
            growth[worker.name] = (after - before) / len(MEASURED_ROOMS)
        return growth


class Side:
    """A plain endpoint, in a ``Worker``."""

    def __init__(self, report: Report, side: str, bootstrap: str) -> None:
        self._report = report
        self._is_prefill = side == "prefill"
        self._bootstrap = bootstrap
        if self._is_prefill:
            self._endpoint = PrefillEndpoint(Settings(LAYOUT, bootstrap=bootstrap))
        else:
            self._endpoint = DecodeEndpoint(Settings(LAYOUT, skip_checks=["prompt"]))

    def serve(self, rooms: range) -> None:
        """Serve these requests, and then report the number of tracked objects in this process."""
        for room in rooms:
            with self._admit(room) as transfer:
                transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                if self._is_prefill:
                    transfer.send([0], last=True)
                else:
                    transfer.publish([0])
                assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Success, transfer.failure
        self._endpoint.status()  # It returns after the protocol's thread has seen the last release.
        for _ in range(3):  # Each pass untracks one level of nested tuples.
            gc.collect()
        self._report(len(gc.get_objects()))

    def _admit(self, room: int) -> Transfer:
        if self._is_prefill:
            return self._endpoint.admit(room)
        return self._endpoint.admit(room, self._bootstrap)
