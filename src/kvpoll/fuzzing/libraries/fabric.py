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
from typing import Any, ClassVar, Final, Literal

import numpy as np

from kvpoll.fuzzing.case import KINDS, Fault
from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.checks.memory import Memory
from kvpoll.fuzzing.checks.memory import Ranges as Ranges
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


@dataclass
class Armed:
    """A fault that waits for a call.

    begin: records that it has fired.
    calls: the different calls that it could have hit so far, in order.
    """

    fault: Fault
    node: str
    spared: int
    begin: Callable[[], None]
    calls: list[str] = field(default_factory=list)


class Port:
    """One agent's end of the fuzzer's network, on which the stand-in for a transfer library is
    built.

    Create it in the process of its rank. Its transfers get the faults of the case, and are checked
    against the pools.

    * name: by which peers ``find`` it; by default a new one.
    * is_cache: it moves KV between an engine and a cache. It may then read pages that are free but
      not yet reused.

    regions: the lengths of its registered memory, by address. is_open: False once it is closed or
    its process is dead.
    """

    def __init__(self, name: str = "", is_cache: bool = False) -> None:
        self.process, self.fabric, self.is_open, self.is_cache = (
            current(),
            Fabric.present,
            True,
            is_cache,
        )
        self.name = name = name or f"port{len(self.fabric.ports)}"
        self.regions: dict[int, int] = {}
        self.notifications: list[tuple[str, bytes]] = []
        self.fabric.ports[name] = self
        self.process.at_exit[self.close] = None

    def find(self, name: str) -> Port | None:
        """The port with this name in any process, even if it has been closed."""
        return self.fabric.ports.get(name)

    def set_up(self, call: Literal["init", "register"]) -> bool:
        """Call this where the library initialises, or registers memory. A fault makes it block, or
        return False.
        """
        if (fault := self.fabric.fire((call, "start"), self)) is None:
            return True
        sleep(math.inf if fault.has("kills") else fault.for_s)
        return not fault.has("errs")

    def connect(self, peer: Port) -> bool:
        """Set up a connection. A fault makes this block, and return False."""
        return self.fabric.connects(self, peer)

    def write(self, peer: Port, rows: Iterable[Sequence[int]]) -> Transfer:
        """Start to write rows of (local address, remote address, bytes), which must be valid
        memory. This may block.
        """
        return self.fabric.post(
            self, peer, [[int(ours), int(theirs), int(size)] for ours, theirs, size in rows], False
        )

    def read(self, peer: Port, rows: Iterable[Sequence[int]]) -> Transfer:
        """As ``write``, from the remote addresses to the local ones."""
        return self.fabric.post(
            self, peer, [[int(theirs), int(ours), int(size)] for ours, theirs, size in rows], True
        )

    def close(self) -> None:
        """The agent has been destroyed, or its process has ended."""
        self.is_open = False
        for transfer in self.fabric.flying:
            if transfer.source is self:
                transfer.leave_source()


class Transfer:
    """A posted transfer. is_ok: what the library has reported; None until then. changed: notified
    when it has.

    landed: how many of its rows have been written.
    """

    def __init__(
        self, own: Port, peer: Port, ranges: Ranges, is_read: bool, move: Move | None
    ) -> None:
        self.source, self.target = (peer, own) if is_read else (own, peer)
        self.ranges, self.is_read, self.changed = ranges, is_read, Signal()
        self.is_ok: bool | None = None
        self.landed, self.is_ordered = 0, False
        self.was_refused = False  # the call itself has failed
        self._fabric, self._sent, self._move = own.fabric, list[bytes](), move
        posted_by = sources.innermost(traceback.walk_stack(sys._getframe()))
        self.write = own.fabric.memory.posted(
            self.source.process, self.target.process, ranges, posted_by, is_read
        )
        own.fabric.flying.append(self)

    def poll(self) -> bool | None:
        """Whether it has succeeded; None while it is in progress. A thread that spins on this lets
        time pass.
        """
        if self.is_ok is None:
            polled()
        return self.is_ok

    def wait(self, timeout_s: float | None = None) -> bool | None:
        """Block until it has ended or the time is over, and return as ``poll``. It goes on after a
        timeout.
        """
        self.is_ordered = self.source.is_cache and running.task is not None and running.task.is_main
        wait(lambda: self.is_ok is not None, (self.changed,), timeout_s)
        self.is_ordered = False
        return self.is_ok

    def leave_source(self) -> None:
        """Take the bytes now, as a socket's buffer does."""
        self._sent = self._sent or [
            ctypes.string_at(address, size) for address, _, size in self.ranges
        ]

    def land(self, share: float = 1.0) -> None:
        """Write this share of the ranges, and report the outcome unless a failure has been
        reported.
        """
        share *= self.target.is_open and (self.source.is_open or not self.is_read)
        if self._move is not None:
            share = share == 1 and self._move()
        ranges, memory = self.ranges[: int(share * len(self.ranges))], self._fabric.memory
        for index, (source, target, size) in enumerate(() if self._move else ranges):
            ctypes.memmove(target, self._sent[index] if self._sent else source, size)
        if self.write is not None:
            if ranges and not self._sent and not self.source.is_cache:
                memory.spoil(self.write, ranges)
            if ranges:
                memory.landed(self.write, ranges, self.is_ordered)
            memory.settled(self.write, share == 1)
        self._move, self.landed = None, len(ranges)
        self._fabric.flying.remove(self)
        self.report(share == 1)

    def report(self, is_ok: bool) -> None:
        """Tell the caller the outcome, once."""
        if self.is_ok is None:
            self.is_ok = is_ok
            self.changed.notify()


class Fabric:
    """The transfers of one cluster. present: that of the running case."""

    present: ClassVar[Fabric]

    def __init__(self, kernel: Kernel, memory: Memory) -> None:
        self.kernel, self.memory, Fabric.present = kernel, memory, self
        self.ports: dict[str, Port] = {}
        self.flying: list[Transfer] = []
        self.armed: list[Armed] = []
        self.hit_calls: dict[Fault, str] = {}
        self.made_calls: set[tuple[str, str]] = set()

    def fire(
        self, call: str | tuple[str, ...], *ports: Port, pools: Collection[str] = ()
    ) -> Fault | None:
        """The fault of a "transfer", "notify", "connect" or set-up call of these agents, if one is
        due.

        pools: those that the transfer writes to.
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
            # Only a fault of the start allows an engine to exit, so the others wait until it is up.
            has_part = is_cache == (fault.part == "cache") or fault.call == name
            if fault.has("in_call") and not (process.is_ready and has_part):
                continue
            if name not in armed.calls:
                armed.calls.append(name)
            if fault.call in (None, name, armed.calls.index(name)) and self._count_down(armed):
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
        """Set up a connection, which a fault makes block and fail."""
        if (fault := self.fire("connect", own, peer)) and fault.for_s:
            sleep(fault.for_s)
        return fault is None

    def copy(self, own: Port, ranges: Ranges) -> Transfer:
        """Start a copy of a device, which can be slow but does not fail. This does not block."""
        transfer, fault = Transfer(own, own, ranges, False, None), self.fire("transfer_slow", own)
        self.kernel.later(LATENCY_S + (fault.for_s if fault else 0.0), transfer.land)
        return transfer

    def post(
        self, own: Port, peer: Port, ranges: Ranges, is_read: bool, move: Move | None = None
    ) -> Transfer:
        """Start a transfer of checked ranges. This may block. A read that has failed writes nothing
        more.
        """
        switch_point()
        transfer = Transfer(own, peer, ranges, is_read, move)
        write = transfer.write
        fault = (
            self.fire("transfer", own, peer, pools={pool for pool, _ in write.holders})
            if write
            else None
        )
        kind, delay_s = (fault.kind, fault.for_s) if fault else ("", 0.0)
        share = KINDS[kind].parameters.get("places", 1.0) if fault else 1.0
        if kind == "transfer_late" and is_read:
            share = 0.5
        if kind == "transfer_fail" and not delay_s:
            transfer.was_refused = True
            transfer.land(share)
            return transfer
        if kind == "transfer_late" and not is_read:
            transfer.leave_source()
            self.kernel.later(LATENCY_S, lambda: transfer.report(False))
        self.kernel.later(delay_s + LATENCY_S, lambda: transfer.land(share))
        if kind == "transfer_block":
            block_in_local_call(delay_s)
        return transfer


def block_in_local_call(for_s: float) -> None:
    """Hold the calling thread in a call of the library that does not wait for a peer.

    No connector can keep such calls out of a step, so this is no blocked step (L6).
    """
    task = running.task
    assert task is not None
    task.is_resting = True
    sleep(for_s)
    task.is_resting = False


def is_registered(regions: dict[int, int], rows: Any) -> bool:
    """Whether each row of (address, length), int64 [n, 2], lies within one of the regions."""
    starts, lengths = np.array(list(regions.items()), int).reshape(-1, 2).T
    begin, size = rows[:, :1], rows[:, 1:]
    return bool(((starts <= begin) & (size >= 0) & (begin + size <= starts + lengths)).any(1).all())
