"""What all transports share: descriptors, the writer's hello, and the table of posted writes.

A descriptor tells peers how to reach a process's memory. It is one line of text,
``kvpoll-transport/3 tcp {json}``, so it is readable, and that of another transport is recognized.
It contains the secret that admits a writer, so it is as confidential as the memory itself.
"""

from __future__ import annotations

import hmac
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec

from kvpoll.runtime.system import threads
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.interface import DONE, PENDING, Progress, Tag, TransportError, Wake
from kvpoll.runtime.transports.interface import one_line as one_line
from kvpoll.runtime.transports.plans.ranges import Planned
from kvpoll.statemachine.decode.reads import frees_source

VERSION: Final = 3
"""The version of descriptors and of the handshake between transports."""
_BYTES_MAX: Final = 1 << 20


# -- descriptors

Size = Annotated[int, msgspec.Meta(gt=0, lt=1 << 62)]
"""Bytes of one region."""

Sizes = Annotated[list[Size], msgspec.Meta(min_length=1)]
"""Bytes of each region, in the order in which they were registered."""

Places = list[tuple[Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)], Size]]
"""(address, bytes) of each region, as the writer's transfer engine addresses it."""


@decodable
class Body(msgspec.Struct):
    """The fields of every descriptor: whose memory it is. Fields of bytes travel as base64."""

    node: str
    epoch: int


Form = TypeVar("Form", bound=Body)


def encode(transport: str, body: Body) -> bytes:
    """Descriptor of ``transport``."""
    return _mark(transport) + msgspec.json.encode(body)


def decode(transport: str, descriptor: bytes, form: type[Form], node: str, epoch: int) -> Form:
    """Parse a descriptor, which must be of this transport and of this instance of ``node``.

    Raises TransportError otherwise, naming what was found and what was expected.
    """
    mark = _mark(transport)
    if len(descriptor) > _BYTES_MAX or not descriptor.startswith(mark):
        raise TransportError(
            f"{transport}: the peer's descriptor begins {descriptor[:32]!r}, not {mark!r}: "
            f"use the same transport and run the same kvpoll on both sides"
        )
    try:
        body = msgspec.json.decode(descriptor[len(mark) :], type=form)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise TransportError(
            f"{transport}: the descriptor is damaged ({error}): fetch it from the peer again"
        ) from None
    if (body.node, body.epoch) != (node, epoch):
        raise TransportError(
            f"{transport}: the descriptor is of {body.node} epoch {body.epoch}, "
            f"not of {node} epoch {epoch}: fetch the peer's current descriptor"
        )
    return body


def is_descriptor_of(transport: str, descriptor: bytes) -> bool:
    """Is this a descriptor of that transport, in this version?"""
    return descriptor.startswith(_mark(transport))


def _mark(transport: str) -> bytes:
    return f"kvpoll-transport/{VERSION} {transport} ".encode()


# -- the handshake from a writer to the owner of the memory

SECRET_BYTES: Final = 32
NODE_BYTES_MAX: Final = 255

Secret = Annotated[bytes, msgspec.Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
"""The secret that authenticates a writer. Each process instance of an owner has a new one."""


@decodable
class Hello(msgspec.Struct, array_like=True, frozen=True):
    """A writer's first message to an owner.

    * node, epoch: the writer.
    * secret: from the owner's descriptor.
    * memory: how to reach the writer's memory, if the owner fetches the bytes.
    * writer: a random id, which distinguishes two writers that claim the same node and epoch.
    * connection: which of the writer's two connections this is.
    """

    node: Annotated[str, msgspec.Meta(min_length=1, max_length=NODE_BYTES_MAX)]
    epoch: int
    secret: bytes
    version: Literal[3] = VERSION
    memory: bytes = b""
    writer: bytes = b""
    connection: Literal[0, 1] = 0


MISHEARD: Final = "the hello was not understood: run the same kvpoll on both sides"


def refusal_of(hello: Hello, secrets: Iterable[bytes]) -> str | None:
    """Why an owner rejects this writer, or None. Epochs are not compared: a predecessor may still
    be draining.
    """
    if not any(hmac.compare_digest(hello.secret, known) for known in secrets):
        return "the secret is wrong: fetch the owner's descriptor again"
    return None


M = TypeVar("M", bound=msgspec.Struct)


def heard(message: bytes, kind: type[M]) -> M | None:
    """Decode a message of this type. Returns None for anything else."""
    try:
        return msgspec.msgpack.decode(message, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


# -- writes


@dataclass(slots=True, eq=False)
class Write:
    """One posted write.

    * plan: the ranges to copy; dropped once the write has drained.
    * parts: the parts of the plan, if several threads perform it. Each takes the next one.
    * holds: how many threads or parts may still be placing its bytes.
    * dropped: how many of the holds are parts whose agent has been destroyed.
    * aborted: set by ``abort``, and read by the thread that performs the write.
    * stop: one byte that is set when the write has failed, for native code to read.
    * is_offer: the owner reads it (``offers.py``), so it has drained as soon as it has failed.
    * nudge: wakes the thread that performs it.
    """

    tag: Tag
    plan: Planned | None = None
    parts: Iterator[Any] | None = None
    handle: int = 0
    progress: Progress = PENDING
    holds: int = 0
    dropped: int = 0
    aborted: bool = False
    forgotten: bool = False
    stop: bytearray = field(default_factory=lambda: bytearray(1))
    is_offer: bool = False
    nudge: Wake | None = None

    @property
    def is_pending(self) -> bool:
        """Whether it is neither done nor failed."""
        return self.progress.state == "pending"


W = TypeVar("W", bound=Write)


class PostedWrites:
    """The writes of one transport by handle, until they are forgotten. Only this class changes a
    write's state.

    Two facts change independently and each only once: pending becomes done or failed, and drained
    becomes true. The first reason is kept. A failed write has drained when it has no holds left: a
    hold is a thread, or a part that an engine was given, that may still be placing bytes. Safe to
    use from any thread.
    """

    def __init__(self, wake: Wake) -> None:
        self.lock = threading.RLock()
        self._wake = wake
        self._writes: dict[int, Write] = {}
        self._last = 0
        self._unseen: dict[int, None] = {}

    def __len__(self) -> int:
        return len(self._writes)

    # -- called by the transport's user

    def add(self, write: W) -> W:
        """Register a new write and assign its handle."""
        with self.lock:
            self._last += 1
            write.handle = self._last
            self._writes[write.handle] = write
        return write

    def add_ended(self, tag: Tag, refusal: str | None = None, tells: bool = True) -> int:
        """Add a write that has already ended, refused or done, and return its handle. ``tells``:
        also call ``wake``.
        """
        write = Write(tag)
        write.progress = DONE if refusal is None else Progress("failed", True, refusal)
        self.add(write)
        if tells:
            self.tell()
        return write.handle

    def poll(self, handle: int) -> Progress:
        """Return the state of a write. Raises KeyError for an unknown or forgotten handle."""
        return self._writes[handle].progress

    def take_changed(self) -> list[int]:
        """The handles whose state has changed since the last call."""
        with self.lock:
            changed, self._unseen = list(self._unseen), {}
        return changed

    def is_dropped(self, handle: int) -> bool:
        """Whether only parts whose agent was destroyed hold the write.

        Such a write no longer reads its source, but its bytes may still arrive.
        """
        with self.lock:
            write = self._writes[handle]
            return 0 < write.holds == write.dropped

    def abort(self, handle: int) -> bool:
        """Fail a write, and wake its thread. Returns whether it still has holds.

        A write without holds has drained at once. Any other drains when its holds are released.
        """
        with self.lock:
            write = self._writes.get(handle)
            if write is None or write.progress.drained:
                return False
            write.aborted = True
        self.fail(write, "aborted by its user")
        if write.holds and (nudge := write.nudge) is not None:
            nudge()
        return write.holds > 0

    def fail_handle(self, handle: int, reason: str) -> None:
        """``fail``, for a handle. Raises KeyError for an unknown one."""
        self.fail(self._writes[handle], reason)

    def forget(self, handle: int) -> None:
        """Remove a handle. The thread that performs the write keeps its own reference."""
        with self.lock:
            write = self._writes.pop(handle, None)
            self._unseen.pop(handle, None)
            if write is not None:
                write.forgotten = True

    # -- called by the thread that performs the write

    def begin(self, write: Write) -> bool:
        """Take the first hold of a write. Returns False if it has already ended."""
        with self.lock:
            write.holds += write.is_pending
            return write.is_pending

    def hold(self, write: Write) -> None:
        """Add a hold, for a part that may be placing bytes."""
        with self.lock:
            write.holds += 1

    def release(self, write: Write) -> None:
        """Remove a hold. With the last one, a pending write is done and a failed one
        has drained.
        """
        with self.lock:
            write.holds -= 1
            changed = write.holds == 0 and self._changed(write, DONE)
            changed |= write.dropped > 0 and self._note(write)
        if changed:
            self.tell()

    def drop(self, write: Write) -> None:
        """Record that the agent of one of the write's interrupted parts has been destroyed."""
        with self.lock:
            write.dropped += 1
            self._note(write)
        self.tell()

    def fail(self, write: Write, reason: str, *, drained: bool = False) -> None:
        """Fail a write, unless it has ended before. drained: also drop all its holds."""
        self.fail_each([write], reason, drained=drained)

    def fail_each(self, writes: Iterable[Write], reason: str, *, drained: bool = False) -> None:
        """``fail`` for several writes, with one call of ``wake``."""
        changed = False
        with self.lock:
            for write in writes:
                if drained:
                    write.holds = 0
                is_free = frees_source(write.is_offer, write.holds != 0)
                changed |= self._changed(write, Progress("failed", is_free, reason))
        if changed:  # outside the lock: the user may call back from here
            self.tell()

    def fail_all(self, reason: str, *, drained: bool = False) -> None:
        """Fail the pending writes when the transport closes. drained: also drop all holds.

        Writes with dropped parts are left as they are.
        """
        with self.lock:
            held = [
                write
                for write in self._writes.values()
                if not write.progress.drained and not write.dropped
            ]
        self.fail_each(held, reason, drained=drained)

    def tell(self) -> None:
        """Call ``wake``. What it raises is logged: it must not end the thread that happened to call
        it.
        """
        try:
            self._wake()
        except Exception as error:
            threads.note(error, "the transport's wake function")

    def _changed(self, write: Write, after: Progress) -> bool:
        """Set a pending write's progress to ``after``, or mark an ended one as drained if it has no
        holds.

        Returns whether the transport's user must be woken. The caller holds the lock.
        """
        before = write.progress
        write.progress = (
            after
            if write.is_pending
            else before._replace(drained=before.drained or write.holds == 0)
        )
        write.stop[0] = write.progress.state == "failed"
        if write.holds <= 0:
            write.plan = write.parts = write.nudge = None
        return write.progress != before and self._note(write)

    def _note(self, write: Write) -> bool:
        """Record a change, unless the write is forgotten. The caller holds the lock."""
        if not write.forgotten:
            self._unseen[write.handle] = None
        return not write.forgotten
