"""One side of a transport conformance check: a transport and its memory.

For a transport between processes, each ``Party`` runs in a child process (``SpawnedParty``), so
that it can be killed and paused. For an in-process transport the check calls it directly.

Memory is filled with a pattern in which every 8-byte word differs, so a misplaced byte is detected.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import os
import signal
import sys
import threading
import time
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from kvpoll.harness.workers.worker import Place, Report, Worker
from kvpoll.runtime.pools.pool import bytes_of, to_host
from kvpoll.runtime.transports.interface import (
    Caps,
    Copies,
    Progress,
    Region,
    Tag,
    Transport,
    TransportError,
)
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.testing.serving import Serving

Bytes = NDArray[np.uint8]
Numbers = NDArray[np.int64]

BLANK: Final = 0xA5
"""Every byte of an owner's pages before a write, and after they are reused."""


def pattern(nbytes: int, seed: int) -> Bytes:
    """``nbytes`` bytes (a multiple of 8) in which every 8-byte word differs from every other."""
    words = np.arange(nbytes // 8, dtype=np.uint64) + np.uint64(seed << 40)
    return (words * np.uint64(0x9E3779B97F4A7C15)).view(np.uint8)


def read(region: Region) -> Bytes:
    """The region's bytes: a view of host memory, a copy of a GPU's."""
    return to_host(bytes_of(region))


def write(region: Region, content: Bytes | int) -> None:
    """Fill the region with these bytes, or with one value. On a GPU it waits for the copy."""
    memory = bytes_of(region)
    if region.kind == "host":
        memory[:] = content
        return
    import torch

    memory[:] = content if isinstance(content, int) else torch.from_numpy(content).to(memory.device)
    torch.cuda.synchronize()


class Party:
    """A writer or an owner, made by ``suite``. Methods take and return plain data, so they can be
    called through a pipe.
    """

    def __init__(self, suite: Any) -> None:
        self._suite = suite
        self._transport: Transport | None = None
        self._regions: list[Region] = []
        self._peers: list[Any] = []
        self._rang = threading.Event()
        self._rings = 0
        self._serving: Serving | None = None
        self._deaths: list[tuple[str, int]] = []
        self._threads = set(threading.enumerate())

    def begin(
        self, node: str, epoch: int, sizes: list[int], seed: int | None, slow: bool
    ) -> tuple[bytes, Caps]:
        """Create a transport over new regions of ``sizes`` bytes. Returns its descriptor and
        capabilities.

        seed: of the pattern that fills them; None leaves them blank. slow: use the suite's
        ``make_slow``.
        """
        make = self._suite.make_slow if slow else self._suite.make
        self._transport = make(node, epoch, self._wake, self._died)
        self._regions = [self._suite.allocate(nbytes) for nbytes in sizes]
        if seed is None:
            self.blank()
        else:
            self._put(pattern(sum(sizes), seed))
        return self._transport.register(self._regions), self._transport.caps

    def _wake(self) -> None:
        self._rings += 1
        self._rang.set()

    def _died(self, node: str, epoch: int) -> None:
        self._deaths.append((node, epoch))
        self._wake()

    @property
    def _made(self) -> Transport:
        assert self._transport is not None, "call begin first"
        return self._transport

    # --- as writer --------------------------------------------------------------------------------

    def connect(self, descriptor: bytes, node: str, epoch: int) -> int:
        """Connect to an owner, and return the peer number for ``post``."""
        self._peers.append(self._made.connect(descriptor, node, epoch))
        return len(self._peers) - 1

    def refuses(self, descriptor: bytes, node: str, epoch: int) -> str | None:
        """The message with which ``connect`` rejects this descriptor, or None if it accepts it."""
        try:
            self._made.connect(descriptor, node, epoch)
        except TransportError as error:
            return str(error)
        return None

    def post(
        self,
        peer: int,
        copies: tuple[Numbers, Numbers, Numbers],
        incarnation: Incarnation,
        number: int,
    ) -> int:
        """Start a write and return its handle. copies: source offsets, target offsets and lengths,
        in bytes.
        """
        return self._made.post(self._peers[peer], Copies(*copies), Tag(incarnation, number))

    def poll(self, handle: int) -> Progress:
        """The progress of a write, after one call of the suite's ``drive``."""
        self._suite.drive()
        return self._made.poll(handle)

    def slowest_poll_s(self, handle: int, times: int) -> float:
        """Call ``poll`` this many times, and return the seconds that the slowest call took."""
        longest = 0.0
        for _ in range(times):
            began = time.monotonic()
            self._made.poll(handle)
            longest = max(longest, time.monotonic() - began)
        return longest

    def await_end(self, handle: int, limit_s: float, *, drained: bool) -> Progress:
        """Poll, and sleep until woken, until the write has ended (or settled), for at most
        ``limit_s``.
        """
        until_s = time.monotonic() + limit_s
        while True:
            self._rang.clear()
            progress = self.poll(handle)
            if (
                progress.drained
                or (progress.state != "pending" and not drained)
                or time.monotonic() > until_s
            ):
                return progress
            self._rang.wait(0 if self._suite.in_process else 0.05)

    def await_wake(self, handle: int, limit_s: float) -> bool:
        """Whether the transport calls ``wake`` when the write ends, without being polled."""
        until_s = time.monotonic() + limit_s
        while not self._rings and time.monotonic() < until_s:
            self._suite.drive()
            self._rang.wait(0 if self._suite.in_process else 0.05)
        return self._rings > 0 and self._made.poll(handle).state != "pending"

    def abort(self, handle: int) -> Progress:
        """Abort a write, and return its progress right afterwards."""
        self._made.abort(handle)
        return self._made.poll(handle)

    def forget(self, handle: int) -> None:
        """Have the transport forget a write."""
        self._made.forget(handle)

    # --- as owner ---------------------------------------------------------------------------------

    def accept(self, incarnation: Incarnation, below: int = 1 << 62) -> None:
        """Publish the memory below an offset, by default all, for this incarnation."""
        # a transport written for the first release accepts everything
        if hasattr(self._made, "accept"):
            self._made.accept(
                incarnation, lambda target, nbytes: bool((target + nbytes <= below).all())
            )

    def call_transport(self, method: str, *arguments: Any) -> Any:
        """Call a method of the transport whose arguments and result are plain data."""
        return getattr(self._made, method)(*arguments)

    def serve(self, bootstrap: str, is_prefill: bool) -> str:
        """Start an endpoint on a new transport, and one side of a request. Returns
        ``Serving.bootstrap``.
        """
        self._serving = Serving(self._suite, bootstrap, is_prefill)
        return self._serving.bootstrap

    def served(self) -> str | None:
        """Advance that request. Returns None until it has ended; then what went wrong, or ""."""
        assert self._serving is not None, "call serve first"
        self._suite.drive()
        return self._serving.outcome()

    def revoke(self, incarnation: Incarnation) -> bool:
        """Revoke an incarnation. Returns whether that fenced it; if so, all memory is blanked at
        once, as if reused.
        """
        fenced = self._made.revoke(incarnation)
        if fenced:
            self.blank()
        return fenced

    def blank(self) -> None:
        """Fill all memory with ``BLANK``, as if another request had got it."""
        for region in self._regions:
            write(region, BLANK)

    def changed(self) -> int:
        """How many bytes are not blank."""
        return int((self._all() != BLANK).sum())

    def await_changed(self, nbytes: int, limit_s: float) -> int:
        """Busy-wait at most ``limit_s`` until ``nbytes`` have changed. Returns an estimate of how
        many have.
        """
        until_s = time.monotonic() + limit_s
        step = max(1, sum(region.nbytes for region in self._regions) // 8192)
        while time.monotonic() < until_s:
            self._suite.drive()
            sample = (
                sum(int((read(region)[::step] != BLANK).sum()) for region in self._regions) * step
            )
            if sample >= nbytes:
                return sample  # the write could end while all are counted
        return self.changed()

    def damage(
        self, seed: int, total: int, copies: tuple[Numbers, Numbers, Numbers]
    ) -> tuple[int, int]:
        """Compare memory with the result of these copies from ``pattern(total, seed)``.

        Returns how many bytes inside the copies are wrong, and how many outside them have changed.
        """
        sent, want = (
            pattern(total, seed),
            np.full(sum(r.nbytes for r in self._regions), BLANK, np.uint8),
        )
        meant = np.zeros(len(want), bool)
        for begin, to, nbytes in zip(*(column.tolist() for column in copies), strict=True):
            want[to : to + nbytes] = sent[begin : begin + nbytes]
            meant[to : to + nbytes] = True
        differs = self._all() != want
        return int((differs & meant).sum()), int((differs & ~meant).sum())

    def deaths(self) -> list[tuple[str, int]]:
        """The (node, epoch) of each call of ``on_death`` so far."""
        return list(self._deaths)

    def await_death(self, limit_s: float) -> list[tuple[str, int]]:
        """Wait at most ``limit_s`` for a call of ``on_death``, and return ``deaths()``."""
        until_s = time.monotonic() + limit_s
        while not self._deaths and time.monotonic() < until_s:
            time.sleep(0.01)
        return list(self._deaths)

    # --- both -------------------------------------------------------------------------------------

    def _all(self) -> Bytes:
        parts = [read(region) for region in self._regions]
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    def _put(self, content: Bytes) -> None:
        at = 0
        for region in self._regions:
            write(region, content[at : at + region.nbytes])
            at += region.nbytes

    def close(self) -> tuple[float, list[str]]:
        """Close the transport. Returns the seconds that took, and the names of its threads that
        still run.
        """
        began = time.monotonic()
        if self._serving is not None:
            self._serving.close()
        if self._transport is not None:
            self._transport.close()
        took_s = time.monotonic() - began
        return took_s, [
            thread.name for thread in threading.enumerate() if thread not in self._threads
        ]

    def end(self) -> None:
        """Close and forget everything; ``begin`` may be called again."""
        self.close()
        self.__init__(self._suite)  # type: ignore[misc]


# --- a party in a child process -------------------------------------------------------------------


class SpawnedParty:
    """A ``Party`` in a child process, with the same methods.

    A call raises AssertionError if the method raises, takes over ``limit_s`` seconds, or ends the
    process.
    """

    def __init__(self, suite: type, limit_s: float) -> None:
        path = getattr(sys.modules[suite.__module__], "__file__", None) or ""
        self._child = Worker("transport", Place(log=Path(os.devnull)), limit_s)
        self._child.start(_party, suite.__module__, path, suite.__qualname__, explains=True)

    def __getattr__(self, order: str) -> Any:
        if order.startswith("_"):
            raise AttributeError(order)
        return functools.partial(self._child.expect, order)

    def stop(self) -> None:
        """Pause the process with SIGSTOP."""
        self._child.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process with SIGCONT."""
        self._child.signal(signal.SIGCONT)

    def kill(self) -> None:
        """SIGKILL the process, and wait until it is gone."""
        self._child.kill()


def _party(_: Report, name: str, path: str, qualname: str) -> Party:
    """A party whose suite is the class ``qualname`` of the module ``name`` at ``path``."""
    return Party(attrgetter(qualname)(_module(name, path))())


def _module(name: str, path: str) -> ModuleType:
    """The module that defines the suite, by name if it can be imported, else from its file."""
    found = importlib.util.find_spec(name) if name != "__main__" else None
    if found is not None and (not path or found.origin == path):
        return importlib.import_module(name)
    spec = importlib.util.spec_from_file_location("conformance_suite_" + Path(path).stem, path)
    assert spec is not None and spec.loader is not None, f"{path} cannot be imported"
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module
