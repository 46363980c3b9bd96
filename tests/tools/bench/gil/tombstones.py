"""How many objects a finished request leaves for the garbage collector to visit, until its
tombstones expire.
"""

import gc
from contextlib import ExitStack

from kvpoll.harness.workers.worker import Worker
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.spec.protocol import load

LAYOUT = Layout((0,), pages=4, page_tokens=16, heads=1, head_dim=8, rows=4)
LIMIT_S = 60


class Side:
    def __init__(self, report, is_prefill, address):
        self._report = report
        self._is_prefill = is_prefill
        if is_prefill:
            self._where = ()
            self._endpoint = PrefillEndpoint(Settings(LAYOUT, bootstrap=address))
        else:
            self._where = (address,)
            self._endpoint = DecodeEndpoint(Settings(LAYOUT, bootstrap=""))

    def serve(self, rooms):
        """Report the tracked objects of this process after these requests."""
        for room in rooms:
            with self._endpoint.admit(room, *self._where) as transfer:
                transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                if self._is_prefill:
                    transfer.send([0], last=True)
                else:
                    transfer.publish([0])
                assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Success, transfer.failure
        self._endpoint.status()
        for _ in range(3):  # each pass untracks one level of nested tuples
            gc.collect()
        self._report(len(gc.get_objects()))


def tracked_objects(requests=500):
    """Per request, on prefill and on decode."""
    with ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(load(), load().profile("reference"), port=0))
        sides = [Worker(name, limit_s=LIMIT_S) for name in ("prefill", "decode")]
        for side in sides:
            stack.callback(side.kill)
            side.start(Side, side.name == "prefill", server.address)
            side.post("serve", range(1, 50))
            side.post("serve", range(50, 50 + requests))
        return [(-side.receive() + side.receive()) / requests for side in sides]
