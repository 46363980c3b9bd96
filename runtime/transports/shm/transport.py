"""shm, the default transport on one host: the owner's pool is a shared file, which the writer maps
and copies into.

It is nearly as fast as memcpy, and the fastest unprivileged path between two processes. It is
one-sided: the owner cannot reject a byte, so its pages are safe only after the writer's report
(``drained``) or the writer's exit, which the operating system reports (``on_death``). An owner's
regions must come from ``allocate``; a process that only writes may register any host memory.

The two are connected by a Unix socket (SOCK_SEQPACKET). The writer sends one hello. The owner
answers with a status and, if it admits the writer, the file descriptors of its shareable regions.
After that, only the end of the connection matters. The kernel closes a process's sockets after its
last thread has stopped, so the end proves that this instance writes no more; a paused writer's
socket stays open. ``BYE`` before the end means that the writer has unmapped the pool and is still
running.

A short write is copied by the thread that posts it; a long one by the thread for that owner, in one
native call (``whole.py``). Between pieces of a few MiB it checks whether the write was aborted or
the transport closed, and less often whether the owner has exited. So an aborted write stops within
one piece.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import select
import selectors
import socket
import struct
import sysconfig
import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec
import numpy as np

from kvpoll.runtime.system import clock, threads
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.system.forks import keep_from_children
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
from kvpoll.runtime.transports.plans.memcpy import copy
from kvpoll.runtime.transports.plans.ranges import BadRange, Plan, Planned, Space, cut
from kvpoll.runtime.transports.plans.whole import WholePlan
from kvpoll.runtime.transports.properties import Properties
from kvpoll.runtime.transports.retired import accepts_retired_options
from kvpoll.runtime.transports.shm.memory import Mapping, allocate, as_array, as_tensor, seal
from kvpoll.runtime.transports.writing.discards import Discards
from kvpoll.runtime.transports.writing.posting import (
    MISHEARD,
    SECRET_BYTES,
    Body,
    Hello,
    PostedWrites,
    Secret,
    Sizes,
    heard,
    refusal_of,
)
from kvpoll.runtime.transports.writing.writer_thread import Peer, PostingTransport, Refused, accept

BYE: Final = b"bye"
MESSAGE_MAX: Final = 1024
FILES_MAX: Final = 240
"""A message carries at most 253 descriptors (SCM_MAX_FD)."""

PATH_BYTES_MAX: Final = 107


@decodable
class Descriptor(Body):
    """path: of the owner's socket. sizes: bytes of each region; shared: which of them can be
    mapped.
    """

    path: str
    secret: Secret
    sizes: Sizes
    shared: list[bool]

    def __post_init__(self) -> None:
        """Raises ValueError for inconsistent fields, which msgspec turns into a ValidationError."""
        if len(self.shared) != len(self.sizes):
            raise ValueError("shared and sizes differ in length")
        if len(self.path.encode()) > PATH_BYTES_MAX:
            raise ValueError(f"the path has more than {PATH_BYTES_MAX} bytes")


@decodable
class Answer(msgspec.Struct, array_like=True, frozen=True):
    """The owner's answer to a hello: why the writer is refused, or None; and how many file
    descriptors it carries.
    """

    refusal: str | None
    files: int


# -- the owner

_STRANGERS_MAX: Final = 64
"""The most connections without a hello. Beyond it the oldest is closed; a real writer sends its
hello at once.
"""


class _Client:
    """One accepted connection. ``instance`` is the writer's (node, epoch), once it is admitted."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.instance: tuple[str, int] | None = None
        self.sent_bye = False


class Listener:
    """Listens for writers. ``files``: descriptors of the shareable regions. discards: counts
    refused writers.
    """

    def __init__(self, files: Sequence[int], on_death: Death, discards: Discards) -> None:
        self._discards = discards
        self.secret = secrets.token_bytes(SECRET_BYTES)
        self._files = list(files)
        self._on_death = on_death
        self._fenced: set[tuple[str, int]] = set()
        self._admitting = threading.Lock()
        self._clients: dict[_Client, None] = {}  # in the order in which they came
        self._stopping = False
        # Abstract: bound to no file, so a killed owner leaves nothing behind. Seen only within one
        # network namespace.
        self.address = f"\0kvpoll-{secrets.token_hex(16)}"
        self._socket = keep_from_children(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self._socket.bind(self.address)
        self._socket.listen(128)
        self._socket.setblocking(False)
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._thread = threads.Thread("kvpoll-shm-owner", self._run)
        self._thread.start()

    def close(self) -> None:
        """Stop listening and let go of all writers; no death is reported any more."""
        self._stopping = True
        os.eventfd_write(self._wake, 1)
        self._thread.join(2.0)
        if not self._thread.is_alive():
            os.close(self._wake)
            # a thread that has died leaves them open, so that ``fence`` stays truthful
            self._close_sockets()

    def _close_sockets(self) -> None:
        for client in self._clients:
            client.connection.close()
        self._socket.close()

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._socket, selectors.EVENT_READ)
            selector.register(self._wake, selectors.EVENT_READ)
            threads.repeat(partial(self._step, selector), lambda: not self._stopping)
        self._close_sockets()

    def _step(self, selector: selectors.BaseSelector) -> None:
        """Handle what has arrived. An exception never drops an admitted writer, which may still be
        writing.
        """
        for key, _ in selector.select():
            if key.fileobj is self._socket:
                self._accept(selector)
            elif not isinstance(key.data, _Client):  # by a forked child, unless this is the end
                os.eventfd_read(self._wake)
            elif key.data in self._clients:
                self._hear(selector, key.data)

    def _accept(self, selector: selectors.BaseSelector) -> None:
        if (connection := accept(self._socket)) is None:
            return
        try:
            unidentified = [client for client in self._clients if client.instance is None]
            if len(unidentified) >= _STRANGERS_MAX:
                self._let_go(selector, unidentified[0])
            connection.setblocking(False)
            client = _Client(connection)
            selector.register(connection, selectors.EVENT_READ, client)
        except BaseException:
            connection.close()  # so that its writer does not wait for an answer
            raise
        self._clients[client] = None

    def _hear(self, selector: selectors.BaseSelector, client: _Client) -> None:
        try:
            message = client.connection.recv(MESSAGE_MAX)
        except BlockingIOError:
            return
        except OSError:
            message = b""
        if not message:
            self._let_go(selector, client)
        elif client.instance is None:
            self._admit(selector, client, message)
        elif message == BYE:
            client.sent_bye = True

    def _admit(self, selector: selectors.BaseSelector, client: _Client, message: bytes) -> None:
        is_welcome = False
        try:
            is_welcome = self._answer(client, heard(message, Hello))
        finally:
            if not is_welcome:  # it has not been given the memory
                client.instance = None
                self._let_go(selector, client)

    def _answer(self, client: _Client, hello: Hello | None) -> bool:
        """Answer a hello. True if the writer is admitted, and has been sent the files."""
        with self._admitting:  # before it is given the memory, ``fence`` knows of it
            refusal = self._refusal_of(client.connection, hello)
            if refusal is None and hello is not None:
                client.instance = (hello.node, hello.epoch)
        if refusal is not None and hello is not None:
            self._discards.add("not_admitted", hello.node, None, refusal)
        files = self._files if refusal is None else []
        answer = msgspec.msgpack.encode(Answer(refusal, len(files)))
        try:
            if files:
                socket.send_fds(client.connection, [answer], files)
            else:
                client.connection.send(answer)
        except OSError:
            return False
        return refusal is None

    def fence(self, node: str, epoch: int) -> bool:
        """Lock out an instance of a writer. Returns True if it is not connected, so it has no
        mapping. Any thread.
        """
        with self._admitting:
            self._fenced.add((node, epoch))
            return all(client.instance != (node, epoch) for client in list(self._clients))

    def _refusal_of(self, connection: socket.socket, hello: Hello | None) -> str | None:
        if hello is None:
            return MISHEARD
        _, user, _ = struct.unpack(
            "3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        )
        if user not in (0, os.geteuid()):
            return "the process belongs to another user"
        if (hello.node, hello.epoch) in self._fenced:
            return "this process was replaced and is fenced; a restarted one needs a new epoch"
        return refusal_of(hello, (self.secret,))

    def _let_go(self, selector: selectors.BaseSelector, client: _Client) -> None:
        selector.unregister(client.connection)
        client.connection.close()
        self._clients.pop(client, None)
        if client.instance is None or self._stopping:
            return
        if client.sent_bye and client.instance not in self._fenced:
            # it may come again; one that was fenced may not, and this is the end that ``fence`` had
            # waited for
            return
        if any(other.instance == client.instance for other in self._clients):
            return  # it connected again before its old connection was seen to end
        threads.contain(self._on_death, *client.instance)


# -- the writer

PIECE_BYTES: Final = 64 << 20
PIECE_RANGES: Final = 1 << 15
AT_ONCE_BYTES: Final = 2 << 20
AT_ONCE_RANGES: Final = 2048
"""A write within both limits is copied by the thread that posts it, in about half a millisecond."""

_ANSWER_LIMIT_S: Final = 30.0
"""An owner that is paused answers late. Its loss is detected by heartbeats, which then abort the
write.
"""


def pieces(plan: Planned) -> Iterator[Plan | WholePlan]:
    """Cut a plan into the pieces that are copied in one call each."""
    return (
        plan.until_taken() if isinstance(plan, WholePlan) else cut(plan, PIECE_RANGES, PIECE_BYTES)
    )


class _Pool:
    """An open connection to an owner and the mapping of its pool."""

    def __init__(self, connection: socket.socket, owner: Descriptor, files: list[int]) -> None:
        self.connection = connection
        self.mappings: list[Mapping] = []
        self.is_whole = all(owner.shared)
        self._watch = select.poll()
        self._watch.register(connection, select.POLLIN)
        bases, rest = [], iter(files)
        try:
            for nbytes, shared in zip(owner.sizes, owner.shared, strict=True):
                if shared:
                    self.mappings.append(Mapping(next(rest), nbytes))
                bases.append(self.mappings[-1].address if shared else 0)
        except BaseException:
            self.close(bye=True)
            raise
        self.space = Space(owner.sizes, bases)

    def has_owner(self) -> bool:
        """Whether the owner's end of the socket is open. For the writer's thread only."""
        # The owner sends nothing after its welcome, so whatever there is to read is the end.
        return not self._watch.poll(0)

    def close(self, *, bye: bool = False) -> None:
        """Unmap, then end the connection: in this order its end proves that nothing is written any
        more.
        """
        for mapping in self.mappings:
            mapping.close()
        if bye:
            # If this fails the owner is gone, and cannot mistake the close for an exit.
            with contextlib.suppress(OSError):
                self.connection.send(BYE, socket.MSG_DONTWAIT)
        self.connection.close()


class ShmPeer(Peer):
    """One owner as its writer sees it, and the mapping of its pool while there is one. source: what
    is copied from.
    """

    def __init__(
        self, owner: Descriptor, source: Space, writes: PostedWrites, node: str, epoch: int
    ) -> None:
        name, instance = f"kvpoll-shm-to-{owner.node}", f"{owner.node} epoch {owner.epoch}"
        super().__init__(name, instance, writes, Space(owner.sizes), pieces, 1)
        self.descriptor, self._source = owner, source
        self._hello = msgspec.msgpack.encode(Hello(node, epoch, owner.secret))
        self._pool: _Pool | None = None
        self._placing = threading.Lock()

    def check(self, plan: Planned) -> None:
        if (
            not all(self.descriptor.shared)
            and not np.asarray(self.descriptor.shared)[plan.target_region].all()
        ):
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
        if (
            isinstance(copies, CompactCopies)
            or len(copies.nbytes) > AT_ONCE_RANGES
            or self._queue
            or self._current
        ):
            return False
        if copies.total > AT_ONCE_BYTES:
            return False
        with self._placing:  # the thread unmaps under this lock
            pool = self._pool
            # the thread watches the owner's end
            if pool is None or not pool.is_whole or self._gone is not None:
                return False
            return copy(copies, self._source, pool.space, is_long=False)

    # --- the thread -------------------------------------------------------------------------------

    def connect(self) -> None:
        """Map the owner's pool unless that is done. After a failure the next write tries again."""
        if self._pool is None:
            try:
                self._pool = self._connect()
            except (TransportError, OSError) as error:
                raise Refused(f"{self._owner} cannot be reached: {error}") from None

    def begin(self, part: Plan | WholePlan, tag: Tag) -> None:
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
            self._take_no_more(f"{self._owner} has ended")
            raise Refused(f"{self._owner} has ended")

    def _copy(self, part: Plan | WholePlan, pool: _Pool) -> bool:
        """False if the owner has ended."""
        if isinstance(part, WholePlan):
            assert self._current is not None
            return part.copy(pool.space, pool.connection, self._current.stop)
        if not pool.has_owner():
            return False
        copies = Copies(
            self._source.offsets_of(part.source, part.source_region), part.target, part.nbytes
        )
        if not copy(copies, self._source, pool.space, is_long=True):
            raise Refused("a range is in no registered region")
        return True

    def interrupt(self, reason: str) -> bool:
        """Nothing to stop: this thread does the copying itself."""
        return True

    def close(self) -> None:
        """Let go of the owner's memory."""
        with self._placing:
            if self._pool:
                # without BYE, it reports this transport's end
                self._pool.close(bye=math.isinf(self._until_s))
                self._pool = None

    def _rest(self) -> None:
        """Sleep until there is a write, or the owner exits."""
        if self._wait(self._pool.connection if self._pool else None, select.POLLIN, None):
            self._take_no_more(f"{self._owner} has ended")

    # --- connecting -------------------------------------------------------------------------------

    def _connect(self) -> _Pool:
        connection = keep_from_children(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        files: list[int] = []
        try:
            connection.setblocking(False)
            connection.connect(self.descriptor.path)
            connection.send(self._hello)
            self._await(connection)
            message, files, _, _ = socket.recv_fds(
                connection, MESSAGE_MAX, FILES_MAX + 1, socket.MSG_CMSG_CLOEXEC
            )
            self._check(message, files)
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

    def _await(self, connection: socket.socket) -> None:
        until_s = clock.wall_s() + _ANSWER_LIMIT_S
        while self._gone is None and (left := until_s - clock.wall_s()) > 0:
            if self._wait(connection, select.POLLIN, left):
                return
        raise TransportError(self._gone or f"no answer within {_ANSWER_LIMIT_S:g} s")

    def _check(self, message: bytes, files: list[int]) -> None:
        answer = heard(message, Answer)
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


# -- the transport

__all__ = ["ShmTransport", "allocate", "as_array", "as_tensor"]
_CLOSE_LIMIT_S: Final = 2.0


WHY_NOT_COMPILED: Final = (
    "free-threaded Python has no native copy routine"
    if sysconfig.get_config_var("Py_GIL_DISABLED")
    else "install gcc and python3-dev, then reinstall kvpoll"
)


class ShmTransport(PostingTransport[ShmPeer]):
    """The shared-memory transport, as writer, owner or both. It has no options.

    node, epoch: the name and the process instance of this rank. wake, on_death: callbacks; see
    ``interface``.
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

    @accepts_retired_options
    def __init__(self, node: str, epoch: int, wake: Wake, on_death: Death) -> None:
        super().__init__(node, epoch, wake)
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
        sizes, shared = (
            [region.nbytes for region in regions],
            [region.file is not None for region in regions],
        )
        return Descriptor(
            self.node, self.epoch, self._listener.address, self._listener.secret, sizes, shared
        )

    def _reach(self, body: Descriptor) -> ShmPeer:
        """The connection itself is made by the first write."""
        return ShmPeer(body, self.space, self.writes, self.node, self.epoch)

    def post(self, peer: ShmPeer, copies: Copies | CompactCopies, tag: Tag) -> int:
        """As ``PostingTransport.post``; a small write may be over when this returns."""
        if not self._closed and peer.place_at_once(copies):
            return self.writes.add_ended(tag, tells=False)
        return super().post(peer, copies, tag)

    def fence(self, node: str, epoch: int) -> bool:
        """Lock out an instance of a writer; see ``Listener.fence``."""
        return self._listener is None or self._listener.fence(node, epoch)

    def _close(self) -> None:
        if self._listener is not None:  # its writers stop at their next piece
            self._listener.close()
        if self._end_peers(0, _CLOSE_LIMIT_S):  # else a thread may still read from them
            self.regions = ()
