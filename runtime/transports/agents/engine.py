"""The base of the transports that use a transfer library (NIXL, or Mooncake's transfer engine).

A subclass registers memory (``_export``), writes to one owner (``peer``) and shuts the library down
(``_shut_down``). Each peer has its own thread, so a stuck peer delays no other.
"Engine" in this file means that library, and never vLLM or SGLang.

The library's own status is not enough: ``rc != 0``, an exception, a timeout and a cancel all mean
"failed, and bytes may still land". So each unfinished part holds its write, and a broken part
holds it until the owner has fenced it (``generations.py``). The protocol decides how long a write
may take, since libraries have floors (5 s), defaults (30 s) or no limit at all. An abort therefore
fails the write at once, even while the library blocks the thread.
"""

from __future__ import annotations

import importlib
import logging
import re
from collections.abc import Iterator
from types import ModuleType
from typing import Any, Final

from kvpoll.runtime.transports.agents.agent import AgentDescriptor
from kvpoll.runtime.transports.agents.libraries import library_of
from kvpoll.runtime.transports.interface import Death, Wake, one_line
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.writing.posting import PostedWrites
from kvpoll.runtime.transports.writing.posting_transport import PostingTransport
from kvpoll.runtime.transports.writing.writer_thread import PartT, Peer, TicketT
from kvpoll.spec.source import BadInput

REMEDIES: Final = {
    "libibverbs.so.1": "apt-get install libibverbs1",
    "libmlx5.so.1": "apt-get install ibverbs-providers",
    "librdmacm.so.1": "apt-get install librdmacm1",
    "libnl-3.so.200": "apt-get install libnl-3-200",
    "libnl-route-3.so.200": "apt-get install libnl-route-3-200",
    "libnuma.so.1": "apt-get install libnuma1",
    "libcurl.so.4": "apt-get install libcurl4",
    "libcudart.so.12": "pip install nvidia-cuda-runtime-cu12",
    "libcudart.so.13": "pip install nvidia-cuda-runtime",
    "libcuda.so.1": (
        "it is part of the NVIDIA driver: run on a machine with a GPU, "
        "or install a build without CUDA"
    ),
}
"""How to get the shared libraries that the wheels leave to the system."""

_log = logging.getLogger("kvpoll.runtime")

_SONAME = re.compile(r"\b(lib[\w.+-]+\.so[\w.]*): cannot open shared object")


def load_engine(module: str, extra: str) -> ModuleType:
    """Import the library of the transport ``extra``. Raises BadInput with cause and remedy."""
    try:
        return importlib.import_module(module)
    except Exception as error:  # A wheel for another machine fails in many ways.
        raise BadInput(
            f"the transport {extra} cannot be used: {cause_and_remedy(error, module, extra)}"
        ) from None


def cause_and_remedy(error: Exception, module: str, extra: str) -> str:
    """Return why an import failed and what to do about it, in one line."""
    top = module.partition(".")[0]
    if isinstance(error, ModuleNotFoundError) and error.name in (top, module):
        return f"{top} is not installed; {library_of(extra).install}"
    text = " ".join(str(error).split())
    found = _SONAME.search(text)
    if found is None:
        return f"{module} cannot be imported: {text}; reinstall the package that it comes with"
    fix = REMEDIES.get(found[1], f"install the system package that provides {found[1]}")
    return f"the shared library {found[1]} is missing; {fix}"


CLOSING_S: Final = 1.0
"""How long ``close`` waits for threads that are blocked in the library. They are daemons."""

_LEFT_BEHIND: list[object] = []
"""Transports that were closed while their library was still at work, and must never be freed.

An unsettled part may still read our memory, an agent that was not destroyed may write to it, and
destroying a library under a running call crashes the process.
"""


class LibraryPeer(Peer[PartT, TicketT]):
    """An owner that is reached through a ``LibraryTransport``.

    body: the owner's descriptor.
    """

    def __init__(self, transport: Any, body: AgentDescriptor, writes: PostedWrites) -> None:
        # Mooncake does not need to know which regions are on a GPU, so its descriptor lacks that.
        on_device: set[int] = set()
        if getattr(body, "kind", "host") == "cuda":
            on_device = set(range(len(body.regions))).difference(getattr(body, "on_host", ()))
        space = Space(
            sizes=[nbytes for _, nbytes in body.regions],
            addresses=[address for address, _ in body.regions],
            on_device=on_device,
        )
        super().__init__(
            name=f"{transport.name}-to-{body.node}",
            owner=f"{body.node} epoch {body.epoch}",
            writes=writes,
            space=space,
            parts=transport._cut,
            depth=transport.depth,
        )
        self.transport = transport
        self.body = body


class LibraryTransport(PostingTransport[LibraryPeer[Any, Any]]):
    """A transport whose bytes a library moves.

    * part_ranges, part_bytes: the limits of one part. An abort takes effect between parts.
    * depth: how many parts the library may hold at once for one peer.
    * peer: the class that writes to one owner.
    """

    peer: type[LibraryPeer[Any, Any]]

    part_ranges: int = 1024
    part_bytes: int = 64 << 20
    depth: int = 1

    def __init__(
        self, node: str, epoch: int, wake: Wake, on_death: Death, copy_kernel: bool | int = False
    ) -> None:
        del on_death  # Neither library proves the end of a process.
        super().__init__(node, epoch, wake, copy_kernel)

    # -- for subclasses

    def _shut_down(self) -> None:
        """Shut the library down. It has no part in flight any more.

        It may block for good, since ``close`` limits the wait for it.
        """

    def _cut(self, plan: Plan) -> Iterator[Plan]:
        return plan.windows(self.part_bytes, self.part_ranges)

    # -- the hooks of PostingTransport

    def _make_peer(self, body: AgentDescriptor) -> LibraryPeer[Any, Any]:
        return self.peer(self, body, self.writes)

    def _close(self) -> None:
        reason = "a transfer has not ended"
        if self._end_peers(linger_s=0, limit_s=CLOSING_S):
            try:
                self._shut_down()
            except Exception as error:  # The libraries' exceptions share no class.
                reason = one_line(error)
            else:
                return
        _LEFT_BEHIND.append(self)
        _log.warning(
            "%s: %s could not be shut down (%s), and keeps its memory until this process exits",
            self.node,
            self.name,
            reason,
        )
