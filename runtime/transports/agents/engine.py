"""The base of the transports that use a transfer library (Mooncake, NIXL), called the *engine*
here.

A subclass registers memory (``_export``), writes to one owner (``peer``) and shuts the engine down
(``_shut``). Each peer has a thread that gives the engine its writes in parts, so a stuck peer
delays no other.

The engine's own status is not enough: ``rc != 0``, an exception, a timeout and a cancel all mean
"failed, and bytes may still land". So each unfinished part holds its write, and a part that the
engine broke off holds it until the owner has fenced it (``generations.py``). The protocol decides
how long a write may take, since engines have floors (5 s), defaults (30 s) or no limit at all. An
abort therefore fails the write at once, even while the engine blocks the thread.
"""

from __future__ import annotations

import contextlib
import importlib
import re
from collections.abc import Iterator
from types import ModuleType
from typing import Any, Final

from kvpoll.runtime.transports.agents.libraries import library_of
from kvpoll.runtime.transports.interface import Death, Wake
from kvpoll.runtime.transports.plans.ranges import Planned, Space, cut
from kvpoll.runtime.transports.writing.posting import PostedWrites
from kvpoll.runtime.transports.writing.writer_thread import Peer, PostingTransport
from kvpoll.spec.source import BadInput

MENDS: Final = {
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
"""How to get the shared libraries that the engines' wheels leave to the system."""

_SONAME = re.compile(r"\b(lib[\w.+-]+\.so[\w.]*): cannot open shared object")


def load_engine(module: str, extra: str) -> ModuleType:
    """Import the library of the transport ``extra``. Raises BadInput: one line with cause and
    remedy.
    """
    try:
        return importlib.import_module(module)
    except Exception as error:  # a wheel for another machine fails in many ways
        raise BadInput(
            f"the transport {extra} cannot be used: {cause_and_mend(error, module, extra)}"
        ) from None


def cause_and_mend(error: Exception, module: str, extra: str) -> str:
    """Why an import failed and what to do about it, in one line."""
    top = module.partition(".")[0]
    if isinstance(error, ModuleNotFoundError) and error.name in (top, module):
        return f"{top} is not installed; {library_of(extra).install}"
    text = " ".join(str(error).split())
    found = _SONAME.search(text)
    if found is None:
        return f"{module} cannot be imported: {text}; reinstall the package that it comes with"
    fix = MENDS.get(found[1], f"install the system package that provides {found[1]}")
    return f"the shared library {found[1]} is missing; {fix}"


CLOSING_S: Final = 1.0
"""How long ``close`` waits for threads that an engine may be holding; they are daemons, and stay
behind if need be.
"""

_LEFT_BEHIND: list[Any] = []
"""Transports that were closed while their engine was still at work: they and their memory are never
freed.

A part without proof may still be read from our memory, and an engine that is destroyed under a
running call takes the process with it. The process's end frees both.
"""


class EnginePeer(Peer):
    """An owner that is reached through the engine of ``transport``; body: its descriptor."""

    def __init__(self, transport: Any, body: Any, writes: PostedWrites) -> None:
        space = Space([size for _, size in body.regions], [at for at, _ in body.regions])
        named = (f"{transport.name}-to-{body.node}", f"{body.node} epoch {body.epoch}")
        super().__init__(*named, writes, space, transport._cut, transport.depth)
        self.transport, self.body = transport, body


class EngineTransport(PostingTransport[EnginePeer]):
    """A transport over an engine that moves the bytes.

    * part_ranges, part_bytes: the limits of one part. An abort takes effect between parts.
    * depth: how many parts the engine may hold at once for one peer.
    * peer: the class that writes to one owner.
    """

    peer: type[EnginePeer]

    part_ranges: int = 1024
    part_bytes: int = 64 << 20
    depth: int = 1

    def __init__(self, node: str, epoch: int, wake: Wake, on_death: Death) -> None:
        del on_death  # no engine proves the end of a process
        super().__init__(node, epoch, wake)

    # -- for subclasses

    def _shut(self) -> None:
        """Shut the engine down. It has no part in flight any more."""

    def _cut(self, ranges: Planned) -> Iterator[Any]:
        return cut(ranges, self.part_ranges, self.part_bytes)

    # -- the hooks of PostingTransport

    def _reach(self, body: Any) -> EnginePeer:
        return self.peer(self, body, self.writes)

    def _close(self) -> None:
        """What the engine still works on stays allocated until the process ends: see
        ``_LEFT_BEHIND``.
        """
        if not self._end_peers(0, CLOSING_S):
            _LEFT_BEHIND.append(self)
            return
        with contextlib.suppress(Exception):  # nothing depends on a clean shutdown
            self._shut()
