"""NIXL and Mooncake as with a 400 Gb/s NIC: KV takes its time and no CPU, and is not moved.

Aux rows are really moved, because decode reads them. Each call releases the GIL once, as the real
library's call would, so the connectors' threads contend for it as often as with the real one.
"""

import ctypes
import os
import sys
import time
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

BYTES_PER_S = 50e9

KV_DESCRIPTORS_MIN = 32
"""KV has a range in each of 80 layers or more. A smaller request has only aux rows."""

AUX_RANGES_MAX = 32
"""In a batch for Mooncake, the aux rows are among so many ranges at its end."""

_libc = ctypes.CDLL(None)
_libc_with_gil = ctypes.PyDLL(None)

_release_gil = _libc.getpid
"""Any cheap C function will do, since ctypes releases the GIL around the call."""


class Nic:
    """A link that sends one transfer after the other. page_bytes: the size of a page of KV."""

    def __init__(self, page_bytes: int) -> None:
        self.page_bytes = page_bytes
        self._free_s = 0.0

    def queue(self, nbytes: int) -> float:
        """Return the time at which these bytes will have arrived."""
        self._free_s = max(self._free_s, time.monotonic()) + nbytes / BYTES_PER_S
        return self._free_s


def install(library: str, page_bytes: int) -> None:
    """Put a NIC under "nixl" or "mooncake", for the rest of this process."""
    installers = {"nixl": _install_under_nixl, "mooncake": _install_as_mooncake}
    installers[library](Nic(page_bytes))


@dataclass
class _KVRequest:
    """A request of NIXL that is not really posted. done_s: set when it would have been."""

    nbytes: int
    notification: bytes = b""
    done_s: float = 0.0


def _install_under_nixl(nic: Nic) -> None:
    """NIXL stays real, and still builds every request. Only those for KV are not posted."""
    from nixl._api import nixl_agent

    real = SimpleNamespace(**vars(nixl_agent))
    kv_requests: dict[int, _KVRequest] = {}  # By the id of their handle.

    def add_remote_agent(agent, metadata):
        agent.peer = real.add_remote_agent(agent, metadata)
        return agent.peer

    def make_prepped_xfer(
        agent, operation, local, local_indices, remote, remote_indices, notif_msg=b"", **kwargs
    ):
        handle = real.make_prepped_xfer(
            agent, operation, local, local_indices, remote, remote_indices, notif_msg, **kwargs
        )
        kv_requests[id(handle)] = _KVRequest(len(local_indices) * nic.page_bytes, notif_msg)
        return handle

    def initialize_xfer(agent, operation, local, *args, **kwargs):
        handle = real.initialize_xfer(agent, operation, local, *args, **kwargs)
        kv_requests.pop(id(handle), None)  # An earlier handle may have had this id.
        count = local.descCount()
        if count >= KV_DESCRIPTORS_MIN:
            # The first run of pages stands for all. Reading every length would count as the
            # connector's time.
            _, first_length, *_ = local[0]
            kv_requests[id(handle)] = _KVRequest(count * first_length)
        return handle

    def transfer(agent, handle, *args):
        request = kv_requests.get(id(handle))
        if request is None:
            return real.transfer(agent, handle, *args)
        request.done_s = nic.queue(request.nbytes)
        if request.notification:
            agent.send_notif(agent.peer, request.notification)
        else:
            _release_gil()
        return "PROC"

    def check_xfer_state(agent, handle):
        request = kv_requests.get(id(handle))
        if request is None:
            return real.check_xfer_state(agent, handle)
        _release_gil()
        return "PROC" if time.monotonic() < request.done_s else "DONE"

    def get_xfer_telemetry(agent, handle):
        return SimpleNamespace(xferDuration=1, postDuration=1, totalBytes=1, descCount=1)

    nixl_agent.add_remote_agent = add_remote_agent
    nixl_agent.make_prepped_xfer = make_prepped_xfer
    nixl_agent.initialize_xfer = initialize_xfer
    nixl_agent.transfer = transfer
    nixl_agent.check_xfer_state = check_xfer_state
    nixl_agent.get_xfer_telemetry = get_xfer_telemetry


def _install_as_mooncake(nic: Nic) -> None:
    class TransferEngine(_MooncakeEngine):
        _nic = nic

    sys.modules["mooncake.engine"] = SimpleNamespace(TransferEngine=TransferEngine)
    from kvpoll.runtime.transports.mooncake.transport import MooncakeTransport

    # No RDMA device is open, so kvpoll would send the KV itself.
    setattr(MooncakeTransport, "_uses_tcp", lambda _: False)  # noqa: B010


class _MooncakeEngine:
    """Replaces all of Mooncake's ``TransferEngine``.

    Its port is its process id, which tells a peer where to copy the aux rows. That needs a PID
    namespace, in which ids are small enough to be ports.
    """

    _nic: Nic
    _done_s: float

    def _succeed(self, *arguments: object) -> int:
        return 0

    initialize = _succeed
    register_memory = _succeed
    batch_register_memory = _succeed
    unregister_memory = _succeed
    send_probe = _succeed

    def get_rpc_port(self) -> int:
        return os.getpid()

    def batch_transfer_async_write(self, *batch) -> int:
        """Return an id for the batch. Any number above 0 will do."""
        self._post(_libc_with_gil.process_vm_writev, *batch)
        _release_gil()
        return 1

    def batch_transfer_async_read(self, *batch) -> int:
        self._post(_libc_with_gil.process_vm_readv, *batch)
        _release_gil()
        return 1

    def get_batch_transfer_status(self, batch_ids: list[int]) -> int:
        """Wait until all that was posted has arrived."""
        left_us = round(1e6 * (self._done_s - time.monotonic()))
        if left_us > 0:
            _libc.usleep(left_us)
        else:
            _release_gil()
        return 0

    def transfer_check_status(self, batch_id: int) -> int:
        """1 means that the batch is complete."""
        return 1

    def batch_transfer_sync_write(self, *batch) -> int:
        self._post(_libc_with_gil.process_vm_writev, *batch)
        return self.get_batch_transfer_status([])

    def _post(self, copy: Any, session: str, own: list, theirs: list, lengths: list) -> None:
        """Queue the whole batch on the NIC, and copy the ranges that are not whole pages."""
        self._done_s = self._nic.queue(sum(lengths))
        pid = int(session.rpartition(":")[2])
        has_pages = lengths[0] % self._nic.page_bytes == 0  # Otherwise it has samples.
        tail = range(max(0, len(lengths) - AUX_RANGES_MAX) * has_pages, len(lengths))
        aux = [index for index in tail if lengths[index] % self._nic.page_bytes]
        io_vectors = (ctypes.c_long * 2) * len(aux)
        local = io_vectors(*((int(own[index]), lengths[index]) for index in aux))
        remote = io_vectors(*((int(theirs[index]), lengths[index]) for index in aux))
        copied = copy(pid, local, len(aux), remote, len(aux), 0)
        assert copied >= 0
