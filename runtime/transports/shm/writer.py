"""The writer's side of shm: it maps an owner's pool and copies into it.

A short write is copied by the thread that posts it; a long one by the thread for that owner, in one
native call (``plans/plan.py``). Between pieces of a few MiB, that call checks whether the write
has failed, and less often whether the owner has exited. So an aborted write stops within one piece.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import socket
import threading
from collections.abc import Iterator
from typing import Final

import msgspec

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.forks import keep_from_children
from kvpoll.runtime.transports.interface import Copies, Tag, TransportError
from kvpoll.runtime.transports.plans.compact import CompactCopies
from kvpoll.runtime.transports.plans.plan import Plan, planned
from kvpoll.runtime.transports.plans.ranges import BadRange, Space
from kvpoll.runtime.transports.shm.memory import Mapping
from kvpoll.runtime.transports.shm.wire import BYE, FILES_MAX, MESSAGE_MAX, Answer, Descriptor
from kvpoll.runtime.transports.writing.descriptors import Hello, try_decode
from kvpoll.runtime.transports.writing.posting import PostedWrites
from kvpoll.runtime.transports.writing.writer_thread import Peer, Refused

PIECE_BYTES: Final = 64 << 20
PIECE_RANGES: Final = 1 << 15
"""Limits of one copy, for a plan that is cut in Python."""

AT_ONCE_BYTES: Final = 2 << 20
AT_ONCE_RANGES: Final = 2048
"""Limits of a write that the posting thread copies itself, in about half a millisecond."""

_ANSWER_LIMIT_S: Final = 30.0
"""Longest wait for the answer to a hello. It can be long, since heartbeats detect a lost owner."""


def pieces(plan: Plan) -> Iterator[Plan]:
    """Cut a plan into the pieces that are copied in one call each."""
    return plan.until_taken() if plan.is_native else plan.windows(PIECE_BYTES, PIECE_RANGES)


class _Pool:
    """An open connection to an owner and the mapping of its pool."""

    def __init__(self, connection: socket.socket, owner: Descriptor, files: list[int]) -> None:
        self.connection = connection
        self.mappings: list[Mapping] = []
        self.is_all_shared = all(owner.shared)
        self._watch = select.poll()
        self._watch.register(connection, select.POLLIN)
        addresses = []
        unmapped_files = iter(files)
        try:
            for nbytes, is_shared in zip(owner.sizes, owner.shared, strict=True):
                if is_shared:
                    self.mappings.append(Mapping(next(unmapped_files), nbytes))
                addresses.append(self.mappings[-1].address if is_shared else 0)
        except BaseException:
            self.close(bye=True)
            raise
        self.space = Space(owner.sizes, addresses)

    def has_owner(self) -> bool:
        """Whether the owner's end of the socket is open. For the writer's thread only."""
        # The owner sends nothing after its welcome, so whatever there is to read is the end.
        return not self._watch.poll(0)

    def close(self, *, bye: bool = False) -> None:
        """Unmap, and only then end the connection, whose end the owner takes as proof of that."""
        for mapping in self.mappings:
            mapping.close()
        if bye:
            # If this fails the owner is gone, and cannot mistake the close for an exit.
            with contextlib.suppress(OSError):
                self.connection.send(BYE, socket.MSG_DONTWAIT)
        self.connection.close()


class ShmPeer(Peer[Plan, None]):
    """One owner as its writer sees it, and the mapping of its pool while there is one.

    source: the writer's own regions.
    """

    def __init__(
        self, owner: Descriptor, source: Space, writes: PostedWrites, node: str, epoch: int
    ) -> None:
        super().__init__(
            name=f"kvpoll-shm-to-{owner.node}",
            owner=f"{owner.node} epoch {owner.epoch}",
            writes=writes,
            space=Space(owner.sizes),
            parts=pieces,
            depth=1,
        )
        self.descriptor = owner
        self._source = source
        self._hello = msgspec.msgpack.encode(Hello(node, epoch, owner.secret))
        self._pool: _Pool | None = None
        self._placing = threading.Lock()

    def check(self, plan: Plan) -> None:
        shared = self.descriptor.shared
        if all(shared):
            return
        located = (self.space.locate(grid.target.planes) for grid in plan.grids)
        if not all(shared[region] for each in located for region in each.regions.tolist()):
            owner = self.descriptor.node
            raise BadRange(
                f"a region of {owner} is not shared memory: "
                "its owner allocates it with shm.allocate"
            )

    def place_at_once(self, copies: Copies | CompactCopies) -> bool:
        """Copy a small write in the calling thread, which is faster than waking the peer's thread.

        Returns False, with nothing placed, if the write is too large, must queue behind another, or
        cannot be made.
        """
        if self._queue or self._current:
            return False
        # Without the lock, the peer's thread could unmap the pool during the copy.
        with self._placing:
            pool = self._pool
            if pool is None or not pool.is_all_shared or self._end_reason is not None:
                return False
            grids, rest = copies if isinstance(copies, CompactCopies) else ((), copies)
            if sum([grid.ranges for grid in grids]) + len(rest.nbytes) > AT_ONCE_RANGES:
                return False
            try:
                plan = planned(copies, self._source, pool.space)
            except BadRange:
                return False
            if plan.total <= AT_ONCE_BYTES:
                plan.copy(is_long=False)
            return plan.total <= AT_ONCE_BYTES

    # -- the thread

    def connect(self) -> None:
        """Map the owner's pool unless that is done. After a failure the next write tries again."""
        if self._pool is None:
            try:
                self._pool = self._connect()
            except (TransportError, OSError) as error:
                raise Refused(f"{self._owner} cannot be reached: {error}") from None

    def begin(self, part: Plan, tag: Tag) -> None:
        """Copy one part."""
        assert self._pool is not None
        try:
            self._heard_s = math.inf
            has_owner = self._copy(part, self._pool)
        finally:
            self._heard_s = clock.wall_s()
        if not has_owner:
            # Its memory is mapped here only and goes with the mapping: whatever was placed, nobody
            # can see it.
            self._stop_accepting(f"{self._owner} has ended")
            raise Refused(f"{self._owner} has ended")

    def _copy(self, part: Plan, pool: _Pool) -> bool:
        """Copy a part. Returns False if the owner has ended."""
        if part.is_native:
            assert self._current is not None
            return part.copy_watching(pool.space, pool.connection, self._current.stop)
        if not pool.has_owner():
            return False
        Plan(part.grids, part.source, pool.space).copy(is_long=True)
        return True

    def interrupt(self, reason: str) -> bool:
        """Return True: this thread does the copying itself, so nothing moves now."""
        return True

    def close(self) -> None:
        """Let go of the owner's memory."""
        with self._placing:
            if self._pool:
                # Only the transport's ``close`` limits the lingering. It sends no BYE, so that the
                # owner reports the end of this writer.
                transport_stays_open = math.isinf(self._linger_until_s)
                self._pool.close(bye=transport_stays_open)
                self._pool = None

    def _idle(self) -> None:
        """Sleep until there is a write, or the owner exits."""
        connection = self._pool.connection if self._pool else None
        if self._wait(connection, select.POLLIN, limit_s=None):
            self._stop_accepting(f"{self._owner} has ended")

    # -- connecting

    def _connect(self) -> _Pool:
        connection = keep_from_children(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        files: list[int] = []
        try:
            connection.setblocking(False)
            connection.connect(self.descriptor.path)
            connection.send(self._hello)
            self._await_answer(connection)
            message, files, _, _ = socket.recv_fds(
                connection, MESSAGE_MAX, FILES_MAX + 1, socket.MSG_CMSG_CLOEXEC
            )
            self._check_answer(message, files)
            return _Pool(connection, self.descriptor, files)
        except BaseException as error:
            # The owner may have admitted us, and would take a close without BYE for this process's
            # exit.
            with contextlib.suppress(OSError):
                connection.send(BYE, socket.MSG_DONTWAIT)
            connection.close()
            if isinstance(error, BlockingIOError):
                raise TransportError("its queue of connections is full") from None
            if isinstance(error, ConnectionRefusedError | FileNotFoundError):
                raise TransportError(
                    "nothing is listening there: it has exited, "
                    "or runs on another host (then use the transport tcp)"
                ) from None
            raise
        finally:
            for file in files:
                os.close(file)

    def _await_answer(self, connection: socket.socket) -> None:
        until_s = clock.wall_s() + _ANSWER_LIMIT_S
        while self._end_reason is None and (left := until_s - clock.wall_s()) > 0:
            if self._wait(connection, select.POLLIN, left):
                return
        raise TransportError(self._end_reason or f"no answer within {_ANSWER_LIMIT_S:g} s")

    def _check_answer(self, message: bytes, files: list[int]) -> None:
        answer = try_decode(message, Answer)
        if answer is None:
            raise TransportError(
                "it closed the connection" if not message else "its answer was not understood"
            )
        if answer.refusal is not None:
            raise TransportError(answer.refusal)
        if len(files) != answer.files or answer.files != sum(self.descriptor.shared):
            raise TransportError(
                f"it sent {len(files)} of {answer.files} files: "
                "raise the limit of open files (ulimit -n)"
            )
