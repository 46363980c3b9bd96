"""One-sided transfers between virtual processes, and their faults.

A transfer cannot be cancelled. It reads its source when it lands, which is at the next turn unless
a fault delays it. It needs no thread at either end, so pausing a process does not stop it. Nothing
lands in an agent that has been destroyed. If the writer is destroyed, what it has posted may still
land.
"""

from __future__ import annotations

import ctypes
import math
import sys
import traceback
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Final, Literal

import numpy as np
from numpy.typing import NDArray

from kvpoll.fuzzing.case import KINDS, Fault
from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.checks.memory import Memory, Ranges
from kvpoll.fuzzing.virtual.kernel import (
    Kernel,
    Signal,
    current,
    polled,
    running,
    sleep,
    switch_point,
    wait,
)

LATENCY_S: Final = 0.005

Move = Callable[[], bool]
"""Has a real library do a transfer. Returns whether it has succeeded."""


Rows = NDArray[np.int64]
"""A table of addresses and sizes."""


@dataclass
class Armed:
    """A fault that waits for a call on a node.

    * spared: how many matching calls may still pass.
    * begin: records that it has fired.
    * calls: the different calls that it could have hit so far, in order.
    """

    fault: Fault
    node: str
    spared: int
    begin: Callable[[], None]
    calls: list[str] = field(default_factory=list)


class Port:
    """Connects a stand-in for a transfer library to the fuzzer's network.

    Create one for each agent (an instance of the library), in the process of its rank. The fuzzer
    injects the case's faults into its transfers, and checks which pages they touch.

    * name: the name that peers pass to ``find``; by default a new one.
    * is_cache: it moves KV between an engine and a cache. It may then read pages that are free but
      not yet reused.
    * regions: the lengths of its registered memory, by address.
    * is_open: False once it is closed or its process is dead.
    """

    def __init__(self, name: str = "", is_cache: bool = False) -> None:
        self.process = current()
        self.fabric = Fabric.present
        self.name = name or f"port{len(self.fabric.ports)}"
        self.is_cache = is_cache
        self.is_open = True
        self.regions: dict[int, int] = {}
        self.notifications: list[tuple[str, bytes]] = []
        self.fabric.ports[self.name] = self
        self.process.at_exit[self.close] = None

    def find(self, name: str) -> Port | None:
        """Return the port with this name in any process, even if it has been closed."""
        return self.fabric.ports.get(name)

    def set_up(self, call: Literal["init", "register"]) -> bool:
        """Call this where the library initialises, or registers memory.

        A fault makes it block, or return False.
        """
        fault = self.fabric.fire((call, "start"), self)
        if fault is None:
            return True
        sleep(math.inf if fault.has("kills") else fault.for_s)
        return not fault.has("errs")

    def connect(self, peer: Port) -> bool:
        """Set up a connection. A fault makes this block, and return False."""
        return self.fabric.connects(self, peer)

    def write(self, peer: Port, rows: Iterable[Sequence[int]]) -> Transfer:
        """Start to write rows of (local address, remote address, bytes). This may block.

        The addresses must be valid memory.
        """
        ranges = [[int(local), int(remote), int(size)] for local, remote, size in rows]
        return self.fabric.post(self, peer, ranges, is_read=False)

    def read(self, peer: Port, rows: Iterable[Sequence[int]]) -> Transfer:
        """As ``write``, from the remote addresses to the local ones."""
        ranges = [[int(remote), int(local), int(size)] for local, remote, size in rows]
        return self.fabric.post(self, peer, ranges, is_read=True)

    def close(self) -> None:
        """Call this when the agent is destroyed. The end of its process does so too."""
        self.is_open = False
        for transfer in self.fabric.flying:
            if transfer.source is self:
                transfer.leave_source()


class Transfer:
    """A transfer that ``Port.write`` or ``Port.read`` has started.

    * is_ok: the outcome that the library reports, or None until there is one.
    * changed: a signal that is notified when ``is_ok`` is set.
    * landed: how many of its rows have been written.
    * was_refused: the call that posted it has failed.
    * is_ordered: the engine is waiting for it, so nothing that the engine does can overtake it.
    """

    def __init__(
        self, own: Port, peer: Port, ranges: Ranges, is_read: bool, move: Move | None
    ) -> None:
        self.source = peer if is_read else own
        self.target = own if is_read else peer
        self.ranges = ranges
        self.is_read = is_read
        self.is_ok: bool | None = None
        self.changed = Signal()
        self.landed = 0
        self.was_refused = False
        self.is_ordered = False
        self._fabric = own.fabric
        self._move = move
        self._buffered: list[bytes] = []  # Its bytes, if they have left the source early.
        posted_by = sources.innermost(traceback.walk_stack(sys._getframe()))
        self.write = own.fabric.memory.posted(
            self.source.process, self.target.process, ranges, posted_by, is_read
        )
        own.fabric.flying.append(self)

    def poll(self) -> bool | None:
        """Return whether it has succeeded, or None while it is in progress.

        A thread that spins on this lets time pass.
        """
        if self.is_ok is None:
            polled()
        return self.is_ok

    def wait(self, timeout_s: float | None = None) -> bool | None:
        """Block until it has ended or the time is over, and return as ``poll``.

        The transfer goes on after a timeout.
        """
        blocks_engine = running.task is not None and running.task.is_main
        self.is_ordered = self.source.is_cache and blocks_engine
        wait(lambda: self.is_ok is not None, (self.changed,), timeout_s)
        self.is_ordered = False
        return self.is_ok

    def leave_source(self) -> None:
        """Copy the source bytes now, as a socket's buffer does, instead of when they land."""
        if not self._buffered:
            self._buffered = [ctypes.string_at(address, size) for address, _, size in self.ranges]

    def land(self, share: float = 1.0) -> None:
        """Write the first ``share`` (0 to 1) of the rows, and report the outcome if none was."""
        is_reachable = self.target.is_open and (self.source.is_open or not self.is_read)
        if not is_reachable:
            share = 0.0
        if self._move is not None:
            # A real library moves all or nothing.
            has_moved = share == 1 and self._move()
            share = 1.0 if has_moved else 0.0
        ranges = self.ranges[: int(share * len(self.ranges))]
        if self._move is None:
            self._copy(ranges)
        self._check_pools(ranges, is_complete=share == 1)
        self._move = None  # It refers to the library's handle, which may now be freed.
        self.landed = len(ranges)
        self._fabric.flying.remove(self)
        self.report(share == 1)

    def _copy(self, ranges: Ranges) -> None:
        for index, (source, target, size) in enumerate(ranges):
            ctypes.memmove(target, self._buffered[index] if self._buffered else source, size)

    def _check_pools(self, ranges: Ranges, is_complete: bool) -> None:
        if self.write is None:
            return
        memory = self._fabric.memory
        if ranges:
            if not self._buffered and not self.source.is_cache:
                # The source has been read only now, and may have been freed since the post.
                memory.spoil(self.write, ranges)
            memory.landed(self.write, ranges, self.is_ordered)
        memory.settled(self.write, is_complete)

    def report(self, is_ok: bool) -> None:
        """Set ``is_ok``, and wake the threads that wait for it. A second call has no effect."""
        if self.is_ok is None:
            self.is_ok = is_ok
            self.changed.notify()


class Fabric:
    """The transfers of one cluster, and the faults that wait for them.

    * present: the fabric of the running case.
    * flying: the transfers that have not landed.
    * hit_calls, made_calls: see ``Evidence``.
    """

    present: ClassVar[Fabric]

    def __init__(self, kernel: Kernel, memory: Memory) -> None:
        self.kernel = kernel
        self.memory = memory
        self.ports: dict[str, Port] = {}
        self.flying: list[Transfer] = []
        self.armed: list[Armed] = []
        self.hit_calls: dict[Fault, str] = {}
        self.made_calls: set[tuple[str, str]] = set()
        Fabric.present = self

    def fire(
        self, call: str | tuple[str, ...], *ports: Port, pools: Collection[str] = ()
    ) -> Fault | None:
        """Fire and return the fault that is due at an operation of these agents, if any.

        * call: how the kinds of its faults begin: "transfer", "notify", "connect" or a set-up call.
        * pools: those that a transfer writes to.
        """
        parts = ("cache",) if ports[0].is_cache else (None, *pools)
        for armed in self.armed:
            fault = armed.fault
            if fault.aims_at_call or not fault.kind.startswith(call):
                continue
            has_part = fault.part in parts or fault.has("in_setup")
            has_rank = any(port.process.name == armed.node for port in ports)
            if has_part and has_rank and self._count_down(armed):
                return fault
        return None

    def fire_at_call(self, name: str, can_fail: bool, is_cache: bool) -> Fault | None:
        """Fire and return the fault that is due at this call of the calling process, if any."""
        process = current()
        if process.is_ready:
            self.made_calls.add((process.name, name))
        for armed in self.armed:
            fault = armed.fault
            if not fault.aims_at_call or armed.node != process.name:
                continue
            if fault.has("errs") and not can_fail:
                continue
            is_of_this_library = is_cache == (fault.part == "cache") or fault.call == name
            # Only a fault of the start allows an engine to exit, so the others wait until it is up.
            if fault.has("in_call") and not (process.is_ready and is_of_this_library):
                continue
            if name not in armed.calls:
                armed.calls.append(name)
            # A fault aims at any call, at one by its name, or at the n-th different one.
            is_aimed_here = fault.call in (None, name, armed.calls.index(name))
            if is_aimed_here and self._count_down(armed):
                self.hit_calls[fault] = name
                return fault
        return None

    def _count_down(self, armed: Armed) -> bool:
        """Count a call that a fault waits for, and begin the fault unless it spares this one."""
        armed.spared -= 1
        if armed.spared >= 0:
            return False
        self.armed.remove(armed)
        armed.begin()
        return True

    def connects(self, own: Port, peer: Port) -> bool:
        """Set up a connection, and return whether that has worked. A fault makes this block."""
        fault = self.fire("connect", own, peer)
        if fault and fault.for_s:
            sleep(fault.for_s)
        return fault is None

    def copy(self, own: Port, ranges: Ranges) -> Transfer:
        """Start a copy of a device, which can be slow but does not fail. This does not block."""
        transfer = Transfer(own, own, ranges, is_read=False, move=None)
        fault = self.fire("transfer_slow", own)
        delay_s = fault.for_s if fault else 0.0
        self.kernel.later(LATENCY_S + delay_s, transfer.land)
        return transfer

    def post(
        self, own: Port, peer: Port, ranges: Ranges, is_read: bool, move: Move | None = None
    ) -> Transfer:
        """Start a transfer of checked ranges. This may block."""
        switch_point()
        transfer = Transfer(own, peer, ranges, is_read, move)
        fault = None
        if transfer.write:  # Only a transfer into a watched pool gets faults.
            pools = {pool for pool, _ in transfer.write.holders}
            fault = self.fire("transfer", own, peer, pools=pools)
        if fault:
            self._post_with_fault(transfer, fault)
        else:
            self.kernel.later(LATENCY_S, transfer.land)
        return transfer

    def _post_with_fault(self, transfer: Transfer, fault: Fault) -> None:
        share = KINDS[fault.kind].parameters.get("places", 1.0)
        if fault.kind == "transfer_fail" and not fault.for_s:
            transfer.was_refused = True
            transfer.land(share)
            return
        if fault.kind == "transfer_late" and transfer.is_read:
            # A read that has failed writes nothing more, so it cannot land after its error.
            share = 0.5
        elif fault.kind == "transfer_late":
            transfer.leave_source()
            self.kernel.later(LATENCY_S, lambda: transfer.report(False))
        self.kernel.later(fault.for_s + LATENCY_S, lambda: transfer.land(share))
        if fault.kind == "transfer_block":
            block_in_local_call(fault.for_s)


def block_in_local_call(for_s: float) -> None:
    """Hold the calling thread in a call of the library that does not wait for a peer.

    No connector can keep such calls out of a step, so this is no blocked step (L6).
    """
    task = running.task
    assert task is not None
    task.is_resting = True
    sleep(for_s)
    task.is_resting = False


def is_registered(regions: dict[int, int], rows: Rows) -> bool:
    """Return whether each row of (address, length) lies within one of the regions."""
    region_starts = np.array(list(regions), int)
    region_ends = region_starts + np.array(list(regions.values()), int)
    # As columns, so that each comparison gives [row, region].
    starts = rows[:, :1]
    lengths = rows[:, 1:]
    is_inside = (region_starts <= starts) & (lengths >= 0) & (starts + lengths <= region_ends)
    return bool(is_inside.any(axis=1).all())
