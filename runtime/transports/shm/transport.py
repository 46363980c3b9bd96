"""shm, the default transport on one host: the writer maps the owner's pool and copies into it.

It is nearly as fast as memcpy, and the fastest unprivileged path between two processes. It is
one-sided: the owner cannot reject a byte, so its pages are safe only after the write has settled or
the writer has exited, which the operating system reports (``on_death``). An owner's regions must
come from ``allocate``; a process that only writes may register any host memory.
"""

from __future__ import annotations

import sysconfig
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from kvpoll.runtime.transports.capabilities import Capabilities
from kvpoll.runtime.transports.interface import (
    Caps,
    Copies,
    Death,
    Region,
    Tag,
    TransportError,
    Wake,
)
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.compact import CompactCopies
from kvpoll.runtime.transports.properties import Properties
from kvpoll.runtime.transports.shm.memory import allocate, as_array, as_tensor, seal
from kvpoll.runtime.transports.shm.owner import Listener
from kvpoll.runtime.transports.shm.wire import FILES_MAX, Descriptor
from kvpoll.runtime.transports.shm.writer import ShmPeer
from kvpoll.runtime.transports.writing.posting_transport import PostingTransport

__all__ = ["ShmTransport", "allocate", "as_array", "as_tensor"]
_CLOSE_LIMIT_S: Final = 1.5


WHY_NOT_COMPILED: Final = (
    "free-threaded Python has no native copy routine"
    if sysconfig.get_config_var("Py_GIL_DISABLED")
    else "install gcc and python3-dev, then reinstall kvpoll"
)


class ShmTransport(PostingTransport[ShmPeer]):
    """The shared-memory transport, as writer, owner or both.

    * node, epoch: the name and the process instance of this rank.
    * wake, on_death: callbacks; see ``interface``.
    * copy_kernel: for an endpoint whose memory is on a GPU, which then goes through ``or_tcp.py``.
    """

    name = "shm"
    properties = Properties(
        between_hosts=False,
        registers_memory=False,
        note="" if memcpy.compiled else f"at half speed: {WHY_NOT_COMPILED}",
    )
    caps = Caps(one_sided=True, proves_death=True, memory=frozenset({"host"}))
    form = Descriptor
    allocate = staticmethod(allocate)

    def __init__(
        self, node: str, epoch: int, wake: Wake, on_death: Death, *, copy_kernel: bool | int = False
    ) -> None:
        super().__init__(node, epoch, wake, copy_kernel)
        self._on_death = on_death
        self._listener: Listener | None = None

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), needs_shared_memory=True)

    def _export(self, regions: Sequence[Region]) -> Descriptor:
        """Open the file-backed regions to writers. The others can only be sources."""
        files = [region.file for region in regions if region.file is not None]
        if len(files) > FILES_MAX:
            raise TransportError(
                f"shm: {len(files)} shared regions cannot be registered: "
                f"give {FILES_MAX} at most, and put several layers into one region"
            )
        for file in files:
            seal(file)
        self._listener = Listener(files, self._on_death, self.discards)
        return Descriptor(
            node=self.node,
            epoch=self.epoch,
            path=self._listener.address,
            secret=self._listener.secret,
            sizes=[region.nbytes for region in regions],
            shared=[region.file is not None for region in regions],
        )

    def _make_peer(self, body: Descriptor) -> ShmPeer:
        return ShmPeer(body, self.space, self.writes, self.node, self.epoch)

    def post(self, peer: ShmPeer, copies: Copies | CompactCopies, tag: Tag) -> int:
        """As ``PostingTransport.post``; a small write may be done when this returns."""
        if not self._closed and peer.place_at_once(copies):
            return self.writes.add_ended(tag, wakes=False)
        return super().post(peer, copies, tag)

    def fence(self, node: str, epoch: int) -> bool:
        """Lock out an instance of a writer; see ``Listener.fence``."""
        return self._listener is None or self._listener.fence(node, epoch)

    def _close(self) -> None:
        if self._listener is not None:
            self._listener.close()  # Its writers stop at their next piece.
        self._end_peers(linger_s=0, limit_s=_CLOSE_LIMIT_S)
        self.regions = ()
