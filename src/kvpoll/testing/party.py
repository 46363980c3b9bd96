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
from typing import Any, ClassVar, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from kvpoll.harness.workers.worker import Place, Report, Worker
from kvpoll.runtime.pools.pool import bytes_of, to_host
from kvpoll.runtime.transports.interface import (
    Caps,
    Copies,
    Death,
    Progress,
    Region,
    Tag,
    Transport,
    TransportError,
    Wake,
)
from kvpoll.spec.node_name import OwnName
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


class Suite(Protocol):
    """The part of ``TransportConformance`` that a party uses."""

    in_process: ClassVar[bool]

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport: ...

    def make_slow(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport: ...

    def allocate(self, nbytes: int) -> Region: ...

    def drive(self) -> None: ...


class Party:
    """A writer or an owner. Its methods take and return plain data, which can cross a pipe."""

    def __init__(self, suite: Suite) -> None:
        self._suite = suite
        self._transport: Transport | None = None
        self._regions: list[Region] = []
        self._peers: list[Any] = []
        self._woken = threading.Event()
        self._wake_count = 0
        self._serving: Serving | None = None
        self._deaths: list[tuple[str, int]] = []
        self._earlier_threads = set(threading.enumerate())

    def begin(
        self, node: str, epoch: int, sizes: list[int], seed: int | None, slow: bool
    ) -> tuple[bytes, Caps]:
        """Create a transport over new regions. Return its descriptor and its capabilities.

        * sizes: the bytes of each region.
        * seed: of the pattern that fills them. None leaves them blank.
        * slow: use the suite's ``make_slow``.
        """
        make = self._suite.make_slow if slow else self._suite.make
        self._transport = make(node, epoch, self._wake, self._note_death)
        self._regions = [self._suite.allocate(nbytes) for nbytes in sizes]
        if seed is None:
            self.blank()
        else:
            self._fill(pattern(sum(sizes), seed))
        return self._transport.register(self._regions), self._transport.caps

    def _wake(self) -> None:
        self._wake_count += 1
        self._woken.set()

    def _note_death(self, node: str, epoch: int) -> None:
        self._deaths.append((node, epoch))
        self._wake()

    @property
    def _started(self) -> Transport:
        assert self._transport is not None, "call begin first"
        return self._transport

    # --- as writer --------------------------------------------------------------------------------

    def connect(self, descriptor: bytes, node: str, epoch: int) -> int:
        """Connect to an owner, and return the peer number for ``post``."""
        self._peers.append(self._started.connect(descriptor, OwnName(node), epoch))
        return len(self._peers) - 1

    def refuses(self, descriptor: bytes, node: str, epoch: int) -> str | None:
        """The message with which ``connect`` rejects this descriptor, or None if it accepts it."""
        try:
            self._started.connect(descriptor, OwnName(node), epoch)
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
        """Start a write and return its handle.

        copies: source offsets, target offsets and lengths, in bytes.
        """
        return self._started.post(self._peers[peer], Copies(*copies), Tag(incarnation, number))

    def poll(self, handle: int) -> Progress:
        """The progress of a write, after one call of the suite's ``drive``."""
        self._suite.drive()
        return self._started.poll(handle)

    def slowest_poll_s(self, handle: int, times: int) -> float:
        """Call ``poll`` this many times, and return the seconds that the slowest call took."""
        longest = 0.0
        for _ in range(times):
            began = time.monotonic()
            self._started.poll(handle)
            longest = max(longest, time.monotonic() - began)
        return longest

    def await_end(self, handle: int, limit_s: float, *, drained: bool) -> Progress:
        """Wait at most ``limit_s`` until a write has ended or, with ``drained``, has settled."""
        until_s = time.monotonic() + limit_s
        while True:
            self._woken.clear()
            progress = self.poll(handle)
            is_finished = progress.drained or (not drained and progress.state != "pending")
            if is_finished or time.monotonic() > until_s:
                return progress
            self._sleep_until_woken()

    def await_wake(self, handle: int, limit_s: float) -> bool:
        """Whether the transport calls ``wake`` when the write ends, without being polled."""
        until_s = time.monotonic() + limit_s
        while not self._wake_count and time.monotonic() < until_s:
            self._suite.drive()
            self._sleep_until_woken()
        return self._wake_count > 0 and self._started.poll(handle).state != "pending"

    def _sleep_until_woken(self) -> None:
        """An in-process transport advances only in ``drive``, so there is nothing to wait for."""
        if not self._suite.in_process:
            self._woken.wait(0.05)

    def abort(self, handle: int) -> Progress:
        """Abort a write, and return its progress right afterwards."""
        self._started.abort(handle)
        return self._started.poll(handle)

    def forget(self, handle: int) -> None:
        """Have the transport forget a write."""
        self._started.forget(handle)

    # --- as owner ---------------------------------------------------------------------------------

    def accept(self, incarnation: Incarnation, below: int = 1 << 62) -> None:
        """Publish the memory below an offset, by default all, for this incarnation."""
        self._started.accept(
            incarnation, lambda target, nbytes: bool((target + nbytes <= below).all())
        )

    def call_transport(self, method: str, *arguments: Any) -> Any:
        """Call a method of the transport whose arguments and result are plain data."""
        return getattr(self._started, method)(*arguments)

    def serve(self, bootstrap: str, is_prefill: bool) -> str:
        """Start an endpoint on a new transport, and one side of a request.

        Returns ``Serving.bootstrap``.
        """
        self._serving = Serving(self._suite, bootstrap, is_prefill)
        return self._serving.bootstrap

    def served(self) -> str | None:
        """Advance that request. Returns None until it has ended; then what went wrong, or ""."""
        assert self._serving is not None, "call serve first"
        self._suite.drive()
        return self._serving.outcome()

    def revoke(self, incarnation: Incarnation) -> bool:
        """Revoke an incarnation.

        Returns whether that fenced it; if so, all memory is blanked at once, as if reused.
        """
        fenced = self._started.revoke(incarnation)
        if fenced:
            self.blank()
        return fenced

    def blank(self) -> None:
        """Fill all memory with ``BLANK``, as if another request had got it."""
        for region in self._regions:
            write(region, BLANK)

    def changed(self) -> int:
        """How many bytes are not blank."""
        return int((self._all_bytes() != BLANK).sum())

    def await_changed(self, nbytes: int, limit_s: float) -> int:
        """Busy-wait at most ``limit_s`` until ``nbytes`` have changed.

        Returns an estimate of how many have.
        """
        until_s = time.monotonic() + limit_s
        step = max(1, sum(region.nbytes for region in self._regions) // 8192)
        while time.monotonic() < until_s:
            self._suite.drive()
            sampled = [np.count_nonzero(read(region)[::step] != BLANK) for region in self._regions]
            estimate = int(sum(sampled)) * step
            if estimate >= nbytes:
                return estimate  # The write could end while all bytes are counted.
        return self.changed()

    def damage(
        self, seed: int, total: int, copies: tuple[Numbers, Numbers, Numbers]
    ) -> tuple[int, int]:
        """Compare memory with the result of these copies from ``pattern(total, seed)``.

        Returns how many bytes inside the copies are wrong, and how many outside them have changed.
        """
        source = pattern(total, seed)
        expected = np.full(sum(region.nbytes for region in self._regions), BLANK, np.uint8)
        is_posted = np.zeros(len(expected), bool)
        for begin, to, nbytes in zip(*(column.tolist() for column in copies), strict=True):
            expected[to : to + nbytes] = source[begin : begin + nbytes]
            is_posted[to : to + nbytes] = True
        differs = self._all_bytes() != expected
        return int((differs & is_posted).sum()), int((differs & ~is_posted).sum())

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

    def _all_bytes(self) -> Bytes:
        parts = [read(region) for region in self._regions]
        return parts[0] if len(parts) == 1 else np.concatenate(parts)

    def _fill(self, content: Bytes) -> None:
        at = 0
        for region in self._regions:
            write(region, content[at : at + region.nbytes])
            at += region.nbytes

    def close(self) -> tuple[float, list[str]]:
        """Close the transport.

        Returns the seconds that took, and the names of its threads that still run.
        """
        began = time.monotonic()
        if self._serving is not None:
            self._serving.close()
        if self._transport is not None:
            self._transport.close()
        took_s = time.monotonic() - began
        return took_s, [
            thread.name for thread in threading.enumerate() if thread not in self._earlier_threads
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
        self._child.start(_build_party, suite.__module__, path, suite.__qualname__, explains=True)

    def __getattr__(self, method: str) -> Any:
        if method.startswith("_"):
            raise AttributeError(method)
        return functools.partial(self._child.expect, method)

    def stop(self) -> None:
        """Pause the process with SIGSTOP."""
        self._child.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process with SIGCONT."""
        self._child.signal(signal.SIGCONT)

    def kill(self) -> None:
        """SIGKILL the process, and wait until it is gone."""
        self._child.kill()


def _build_party(_: Report, name: str, path: str, qualname: str) -> Party:
    """A party whose suite is the class ``qualname`` of the module ``name`` at ``path``."""
    return Party(attrgetter(qualname)(_import_suite_module(name, path))())


def _import_suite_module(name: str, path: str) -> ModuleType:
    """The module that defines the suite, by name if it can be imported, else from its file."""
    found = importlib.util.find_spec(name) if name != "__main__" else None
    if found is not None and (not path or found.origin == path):
        return importlib.import_module(name)
    spec = importlib.util.spec_from_file_location("conformance_suite_" + Path(path).stem, path)
    if spec is None or spec.loader is None:
        raise AssertionError(f"{path} cannot be imported")
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module
