"""A process with one transport: the writer of a test, or the owner of the pages.

It takes method calls as JSON lines, and answers each with one line. Both sides draw the same random
pool from a seed, so the owner can check every byte without trusting the writer.
"""

from __future__ import annotations

import base64
import mmap
import os
import threading
import time
from typing import Any

import numpy as np
from support.json_calls import serve

from kvpoll.runtime import transports
from kvpoll.runtime.system.linux import memfd_create
from kvpoll.runtime.transports.interface import Copies, Region, Tag
from kvpoll.spec.vocabulary import Incarnation

PAUSE_S = 0.002


class Rank:
    """The memory, the transport and the peers of this process."""

    def __init__(self) -> None:
        self.woken = threading.Event()
        self.transport: Any = None
        self.peers: dict[str, Any] = {}
        self.pool = np.empty(0, np.uint8)
        self.page_bytes = 1

    def start(
        self,
        name: str,
        node: str,
        epoch: int,
        pages: int,
        page_bytes: int,
        regions: int = 1,
        seed: int | None = None,
        **options: Any,
    ) -> dict[str, Any]:
        """Make the transport and register memory: zeros, or the random pool of a seed."""
        self.page_bytes = page_bytes
        nbytes = pages * page_bytes
        # A file under the memory, for the transports that share it by descriptor.
        file = memfd_create("kvpoll-rank")
        os.ftruncate(file, nbytes)
        self.memory = mmap.mmap(file, nbytes)
        self.pool = np.frombuffer(self.memory, np.uint8)
        self.pool[:] = 0 if seed is None else drawn(seed, nbytes)
        self.transport = transports.make(
            name, node, epoch, self.woken.set, lambda *instance: None, **options
        )
        each = nbytes // regions
        address = self.pool.ctypes.data
        given = [
            Region(
                address + place * each, each, keep=self.memory, file=file if regions == 1 else None
            )
            for place in range(regions)
        ]
        descriptor = self.transport.register(given)
        self.transport.accept(Incarnation(7, 0, 0), lambda target, nbytes: True)
        return {"descriptor": base64.b64encode(descriptor).decode(), "pid": os.getpid()}

    def connect(self, descriptor: str, node: str, epoch: int) -> dict[str, Any]:
        key = f"{node}#{epoch}"
        self.peers[key] = self.transport.connect(base64.b64decode(descriptor), node, epoch)
        return {"peer": key}

    def disconnect(self, node: str, epoch: int) -> dict[str, Any]:
        self.transport.disconnect(node, epoch)
        return {}

    def post(
        self, peer: str, source: list[int], target: list[int], nbytes: list[int] | int
    ) -> dict[str, Any]:
        lengths = np.full(len(source), nbytes) if isinstance(nbytes, int) else np.array(nbytes)
        copies = Copies(
            np.array(source, np.int64), np.array(target, np.int64), lengths.astype(np.int64)
        )
        self.woken.clear()
        return {
            "handle": self.transport.post(self.peers[peer], copies, Tag(Incarnation(7, 0, 0), 1))
        }

    def await_begun(self, limit_s: float) -> dict[str, Any]:
        """Wait until the library holds a part of a write, or for the limit."""
        until = time.monotonic() + limit_s
        while not self._has_begun() and time.monotonic() < until:
            time.sleep(PAUSE_S)
        return {"begun": self._has_begun()}

    def _has_begun(self) -> bool:
        return any(peer.holds for peer in self.peers.values())

    def poll(self, handle: int) -> dict[str, Any]:
        return dict(self.transport.poll(handle)._asdict())

    def wait(self, handle: int, limit_s: float, drained: bool = False) -> dict[str, Any]:
        """Poll until the write is over (and ``drained``), or the limit."""
        until = time.monotonic() + limit_s
        while time.monotonic() < until:
            seen = self.transport.poll(handle)
            if seen.drained or (seen.state != "pending" and not drained):
                break
            self.woken.wait(PAUSE_S)
        return self.poll(handle)

    def abort(self, handle: int) -> dict[str, Any]:
        self.transport.abort(handle)
        return self.poll(handle)

    def forget(self, handle: int) -> dict[str, Any]:
        self.transport.forget(handle)
        return {}

    def revoke(self) -> dict[str, Any]:
        return {"proven": self.transport.revoke(Incarnation(7, 0, 0))}

    def zero(self) -> dict[str, Any]:
        """Clear the pages, as their next owner would."""
        self.pool[:] = 0
        return {}

    def touched(self) -> dict[str, Any]:
        """Count the pages that hold a byte other than zero."""
        return {"pages": int(self.pool.reshape(-1, self.page_bytes).any(axis=1).sum())}

    def await_touched(self, pages: int, limit_s: float) -> dict[str, Any]:
        """Wait until this many pages have been written to, or for the limit."""
        until = time.monotonic() + limit_s
        while self.touched()["pages"] < pages and time.monotonic() < until:
            time.sleep(PAUSE_S)
        return self.touched()

    def check(self, seed: int, source: list[int], target: list[int], nbytes: int) -> dict[str, Any]:
        """Count the bytes that differ from these copies of the seed's pool, or elsewhere from 0."""
        wanted = np.zeros_like(self.pool)
        theirs = drawn(seed, len(self.pool))
        for start, end in zip(source, target, strict=True):
            wanted[end : end + nbytes] = theirs[start : start + nbytes]
        return {"wrong": int((wanted != self.pool).sum())}

    def close(self) -> dict[str, Any]:
        began = time.monotonic()
        self.transport.close()
        return {"took_s": time.monotonic() - began}


def drawn(seed: int, nbytes: int) -> np.ndarray:
    return np.frombuffer(np.random.default_rng(seed).bytes(nbytes), np.uint8)


serve(Rank())
