"""NIXL and Mooncake as with a 400 Gb/s NIC: KV takes its time and no CPU, and is not moved. Aux
rows are.

NIXL is real except for posting KV. Each call releases the GIL once, as the libraries' calls do.
"""

import ctypes
import os
import sys
import time
from types import SimpleNamespace

BYTES_PER_S = 50e9
_releasing, _holding = ctypes.CDLL(None), ctypes.PyDLL(None)


class Nic:
    def __init__(self, page_bytes):
        self.page_bytes, self._free_s = page_bytes, 0.0

    def queue(self, nbytes):
        """When these bytes will have arrived."""
        self._free_s = max(self._free_s, time.monotonic()) + nbytes / BYTES_PER_S
        return self._free_s


def under_nixl(nic):
    from nixl._api import nixl_agent

    real = SimpleNamespace(**vars(nixl_agent))
    posted = {}  # the requests for KV, by their handle's id

    def add_remote_agent(agent, metadata):
        agent.peer = real.add_remote_agent(agent, metadata)
        return agent.peer

    def make_prepped_xfer(
        agent, operation, own, indices, theirs, their_indices, notif_msg=b"", **more
    ):
        handle = real.make_prepped_xfer(
            agent, operation, own, indices, theirs, their_indices, notif_msg, **more
        )
        posted[id(handle)] = SimpleNamespace(nbytes=len(indices) * nic.page_bytes, note=notif_msg)
        return handle

    def initialize_xfer(agent, operation, own, *rest, **more):
        handle = real.initialize_xfer(agent, operation, own, *rest, **more)
        posted.pop(id(handle), None)
        # runs of pages; reading every length would count as the connector's time
        if (count := own.descCount()) >= 32:
            posted[id(handle)] = SimpleNamespace(nbytes=count * own[0][1], note=b"")
        return handle

    def transfer(agent, handle, *note):
        if (kv := posted.get(id(handle))) is None:
            return real.transfer(agent, handle, *note)
        kv.done_s = nic.queue(kv.nbytes)
        agent.send_notif(agent.peer, kv.note) if kv.note else _releasing.getpid()
        return "PROC"

    def check_xfer_state(agent, handle):
        if (kv := posted.get(id(handle))) is None:
            return real.check_xfer_state(agent, handle)
        _releasing.getpid()
        return "PROC" if time.monotonic() < kv.done_s else "DONE"

    def get_xfer_telemetry(agent, handle):
        return SimpleNamespace(xferDuration=1, postDuration=1, totalBytes=1, descCount=1)

    for method in (
        add_remote_agent,
        make_prepped_xfer,
        initialize_xfer,
        transfer,
        check_xfer_state,
        get_xfer_telemetry,
    ):
        setattr(nixl_agent, method.__name__, method)


def under_mooncake(nic):
    """An engine's port is its process id, so this needs a PID namespace, where those are small."""

    class TransferEngine:
        initialize = register_memory = batch_register_memory = unregister_memory = send_probe = (
            lambda *given: 0
        )
        transfer_check_status = staticmethod(lambda batch: 1)
        get_rpc_port = staticmethod(os.getpid)

        def _post(self, session, own, theirs, lengths):
            self._done_s, pid = nic.queue(sum(lengths)), int(session.rpartition(":")[2])
            rows = [at for at in range(-min(len(lengths), 32), 0) if lengths[at] % nic.page_bytes]
            vectors = (ctypes.c_long * 2) * len(rows)
            here, there = (
                vectors(*((int(side[at]), lengths[at]) for at in rows)) for side in (own, theirs)
            )
            assert _holding.process_vm_writev(pid, here, len(rows), there, len(rows), 0) >= 0

        def batch_transfer_async_write(self, *batch):
            self._post(*batch)
            return _releasing.getpid()

        def get_batch_transfer_status(self, batches):
            left_us = round(1e6 * (self._done_s - time.monotonic()))
            _releasing.usleep(left_us) if left_us > 0 else _releasing.getpid()
            return 0

        def batch_transfer_sync_write(self, *batch):
            return self.get_batch_transfer_status(self._post(*batch))

    sys.modules["mooncake.engine"] = SimpleNamespace(TransferEngine=TransferEngine)
