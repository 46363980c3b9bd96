"""shm: who is admitted, and what a mapping demands of a stranger's file."""

from __future__ import annotations

import errno
import gc
import os
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import msgspec
import numpy as np
import pytest
from support.own_process import sockets
from support.slow_transports import SlowShm
from support.waiting import LIMIT_S, until

from kvpoll.runtime.system.linux import MFD_ALLOW_SEALING, memfd_create
from kvpoll.runtime.transports.interface import Copies, Progress, Region, Tag, TransportError
from kvpoll.runtime.transports.shm import ShmTransport, allocate, as_array, as_tensor, wire
from kvpoll.runtime.transports.shm.memory import Mapping, is_sealed
from kvpoll.runtime.transports.shm.owner import Listener
from kvpoll.runtime.transports.writing import descriptors
from kvpoll.spec.vocabulary import Incarnation

NBYTES = 1 << 16
ROOM = Incarnation(1, 0, 1)


def answered(message: bytes) -> tuple[str | None, int]:
    return msgspec.msgpack.decode(message, type=tuple[str | None, int])


def one(at: int, nbytes: int) -> Copies:
    return Copies(np.array([at]), np.array([at]), np.array([nbytes]))


class Owner:
    """A real owner of 64 KiB of zeros; ``deaths`` is what its transport was told to report."""

    def __init__(self) -> None:
        self.deaths: list[tuple[str, int]] = []
        self.transport = ShmTransport(
            "decode0", 1, lambda: None, lambda *life: self.deaths.append(life)
        )
        self.pool = allocate(NBYTES)
        self.descriptor = self.transport.register([self.pool])
        self.body = descriptors.decode("shm", self.descriptor, wire.Descriptor, "decode0", 1)
        assert self.transport._listener is not None
        self.secret = self.transport._listener.secret

    @property
    def changed(self) -> int:
        return int((as_array(self.pool) != 0).sum())

    def knock(self, message: bytes | None = None) -> socket.socket:
        raw = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        raw.settimeout(LIMIT_S)
        raw.connect(self.body.path)
        if message is not None:
            raw.send(message)
        return raw

    def hello(self, epoch: int = 1, secret: bytes | None = None) -> bytes:
        return msgspec.msgpack.encode(descriptors.Hello("prefill0", epoch, secret or self.secret))


@pytest.fixture
def owner() -> Iterator[Owner]:
    made = Owner()
    yield made
    made.transport.close()


def writer(node: str = "prefill9", kind: type = ShmTransport, **options: object) -> ShmTransport:
    made: ShmTransport = kind(node, 1, lambda: None, lambda *life: None, **options)
    source = allocate(NBYTES)
    as_array(source)[:] = 5
    made.register([source])
    return made


def write(made: ShmTransport, owner: Owner, copies: Copies) -> Progress:
    handle = made.post(made.connect(owner.descriptor, "decode0", 1), copies, Tag(ROOM, 1))
    assert until(lambda: made.poll(handle).state != "pending")
    return made.poll(handle)


# --- strangers ------------------------------------------------------------------------------------


@pytest.mark.parametrize("message", [b"x", b"KVSH" + b"\xff" * 60, b"\0" * 1000])
def test_a_stranger_is_refused_and_gets_no_file(owner: Owner, message: bytes) -> None:
    with owner.knock(message) as raw:
        answer, files, _, _ = socket.recv_fds(raw, 256, 8)
        assert answered(answer) == (descriptors.BAD_HELLO, 0) and files == []
        assert raw.recv(1) == b""
    assert owner.deaths == []


def test_a_wrong_secret_gets_no_file(owner: Owner) -> None:
    with owner.knock(owner.hello(secret=b"\0" * descriptors.SECRET_BYTES)) as raw:
        answer, files, _, _ = socket.recv_fds(raw, 256, 8)
        assert "secret is wrong" in str(answered(answer)[0]) and files == []


def test_an_owner_s_thread_may_see_the_end_before_it_is_woken(owner: Owner) -> None:
    """It closed the file that wakes it, which had another owner when it was written to a moment
    later.
    """
    keeper = owner.transport._listener
    assert keeper is not None
    with owner.knock():
        keeper._stopping = True
        os.eventfd_write(keeper._wake, 1)
        assert until(lambda: not keeper._thread.is_alive())
    owner.transport.close()


def test_a_forked_child_that_closes_its_copy_leaves_the_owner_s_thread_asleep(owner: Owner) -> None:
    """They share the file that wakes it, which nobody read: the thread turned for ever, at the cost
    of a core.
    """
    keeper = owner.transport._listener
    assert keeper is not None
    os.eventfd_write(keeper._wake, 1)
    assert until(lambda: not select.select([keeper._wake], [], [], 0)[0])


def test_an_admitted_writer_s_end_is_reported_once_and_a_bye_is_none(owner: Owner) -> None:
    first, second = owner.knock(owner.hello()), owner.knock(owner.hello())
    for raw in (first, second):
        answer, files, _, _ = socket.recv_fds(raw, 64, 8)
        assert answered(answer) == (None, 1)
        assert all(is_sealed(file) for file in files)
        for file in files:
            os.close(file)
    first.close()
    assert owner.deaths == [], "its life goes on in another connection"
    second.close()
    assert until(lambda: owner.deaths) and owner.deaths == [("prefill0", 1)]
    third = owner.knock(owner.hello(epoch=2))
    for file in socket.recv_fds(third, 64, 8)[1]:
        os.close(file)
    third.send(wire.BYE)
    third.close()
    assert owner.transport.fence("prefill0", 1)
    with owner.knock(owner.hello(epoch=1)) as late:
        assert "is fenced" in str(answered(late.recv(256))[0])
    assert owner.deaths == [("prefill0", 1)]


def test_a_former_life_that_was_fenced_while_it_wrote_is_over_with_its_bye(owner: Owner) -> None:
    """It lived on and let go of the owner, whose pages were kept for an end that was never told."""
    made = writer()
    assert write(made, owner, one(0, 8)).state == "done"
    assert not owner.transport.fence("prefill9", 1)
    made.let_go("decode0")
    assert until(lambda: owner.deaths) and owner.deaths == [("prefill9", 1)]
    made.close()


def test_a_writer_that_cannot_take_the_files_is_not_taken_for_dead(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At its limit of open files it closed without a word, and the pages that it was about to write
    to were reused.
    """

    def refuse(*given: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    made, before = writer(), sockets()
    with monkeypatch.context() as context:
        context.setattr("kvpoll.runtime.transports.shm.writer.Mapping", refuse)
        assert write(made, owner, one(0, 8)).state == "failed"
    assert until(lambda: sockets() <= before), "both ends have closed the connection"
    assert owner.deaths == [] and write(made, owner, one(0, 8)).state == "done"
    made.close()


def test_a_closed_writer_is_reported_and_a_closed_owner_ends_the_writes(owner: Owner) -> None:
    made, slow = writer(), writer("prefill8", SlowShm, bytes_per_s=1000)
    assert write(made, owner, one(0, 8)).state == "done"
    made.close()
    assert until(lambda: owner.deaths == [("prefill9", 1)])
    handle = slow.post(slow.connect(owner.descriptor, "decode0", 1), one(0, NBYTES), Tag(ROOM, 1))
    assert until(lambda: owner.changed > 8)
    owner.transport.close()
    assert until(lambda: slow.poll(handle).drained)
    assert slow.poll(handle).state == "failed" and owner.deaths == [("prefill9", 1)]
    late = slow.post(slow.connect(owner.descriptor, "decode0", 1), one(0, 8), Tag(ROOM, 2))
    assert until(lambda: slow.poll(late).state == "failed") and slow.poll(late).drained
    slow.close()


# --- memory ---------------------------------------------------------------------------------------


def test_a_pool_keeps_itself_alive_in_every_view() -> None:
    region = allocate(NBYTES)
    array = as_array(region)
    array[:4] = (1, 2, 3, 4)
    del region
    assert array[:5].tolist() == [1, 2, 3, 4, 0]
    with pytest.raises(TransportError, match="0 bytes"):
        allocate(0)
    with pytest.raises(TransportError, match="smaller pool"):
        allocate(1 << 60)


def test_a_pool_that_the_machine_has_no_memory_for_is_not_begun(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It can be mapped, and was then filled until the kernel killed this process, and others before
    it.
    """
    monkeypatch.setattr(
        os, "posix_fallocate", lambda *given: pytest.fail("the kernel is asked for the pages")
    )
    with pytest.raises(
        TransportError, match=r"are not free: this machine has \d+: use a smaller pool"
    ):
        allocate(1 << 42)


def test_a_tensor_shares_the_pool() -> None:
    torch = pytest.importorskip("torch")
    region = allocate(64)
    tensor = as_tensor(region)
    tensor[3] = 7
    assert tensor.dtype == torch.uint8 and as_array(region)[3] == 7


def test_a_file_that_could_shrink_or_is_too_small_is_not_mapped() -> None:
    """Touching what a peer has cut off would kill this process with SIGBUS."""
    file = memfd_create("test", MFD_ALLOW_SEALING)
    os.ftruncate(file, 4096)
    with pytest.raises(TransportError, match="not sealed"):
        Mapping(file, 4096)
    os.close(file)
    small = allocate(4096)
    assert small.file is not None
    with pytest.raises(TransportError, match="smaller than the 8192"):
        Mapping(small.file, 8192)
    with pytest.raises(OSError, match="not permitted"):
        os.ftruncate(small.file, 0)


def test_plain_memory_can_be_read_from_but_not_written_to(owner: Owner) -> None:
    plain = ShmTransport("decode1", 1, lambda: None, lambda *life: None)
    memory = np.zeros(NBYTES, np.uint8)
    descriptor = plain.register([Region(memory.ctypes.data, NBYTES, keep=memory)])
    made = writer()
    handle = made.post(made.connect(descriptor, "decode1", 1), one(0, 8), Tag(ROOM, 1))
    assert until(lambda: made.poll(handle).state == "failed")
    assert "not shared memory" in str(made.poll(handle).reason) and made.poll(handle).drained
    memory[:] = 6
    assert write(plain, owner, one(0, 8)).state == "done" and as_array(owner.pool)[0] == 6
    for each in (made, plain):
        each.close()


def test_memory_that_cannot_be_used_is_named() -> None:
    made = ShmTransport("decode0", 1, lambda: None, lambda *life: None)
    for regions, words in (
        ([Region(0, 8, "cuda")], "cuda memory"),
        ([], "at least one"),
        ([Region(4096, 8, file=os.open(os.devnull, os.O_RDONLY))], "cannot be sealed"),
    ):
        with pytest.raises(TransportError, match=words) as error:
            made.register(regions)
        assert "\n" not in str(error.value)
    made.close()


def test_disconnecting_an_instance_does_not_feign_a_death(owner: Owner) -> None:
    made, before = writer(), sockets()
    assert write(made, owner, one(0, 8)).state == "done"
    older = made.connect(owner.descriptor, "decode0", 1)
    assert made.connect(owner.descriptor, "decode0", 1) is older
    made.connect(
        descriptors.encode("shm", msgspec.structs.replace(owner.body, epoch=2)), "decode0", 2
    )
    assert write(made, owner, one(0, 8)).state == "done", "a predecessor may still be draining"
    made.disconnect("decode0", 1)
    assert until(lambda: sockets() <= before), "both ends have closed the connection"
    progress = made.poll(made.post(older, one(0, 8), Tag(ROOM, 2)))
    assert progress.drained and "was disconnected" in str(progress.reason)
    made.close()
    assert owner.deaths == []


def test_close_leaves_no_thread_and_no_file() -> None:
    def mine() -> list[str]:
        return [
            thread.name for thread in threading.enumerate() if thread.name.startswith("kvpoll-shm")
        ]

    gc.collect()
    before = len(list(Path("/proc/self/fd").iterdir())), mine()
    owner, made = Owner(), writer()
    assert write(made, owner, one(0, 8)).state == "done"
    made.close()
    owner.transport.close()
    del owner, made
    gc.collect()  # the owner and the function that it gave to its transport refer to each other
    assert (len(list(Path("/proc/self/fd").iterdir())), mine()) == before


def test_callers_that_never_greet_leave_room_for_a_writer(owner: Owner) -> None:
    """A thousand of them, and every write failed: its queue of connections was full."""
    with ExitStack() as idle:
        for _ in range(100):
            idle.enter_context(owner.knock(None))
        made = writer()
        idle.callback(made.close)
        assert write(made, owner, one(0, 64)).state == "done"


@pytest.mark.parametrize("sends_bye", [True, False])
def test_a_writer_that_closes_with_the_answer_unread_has_exited_only_without_its_bye(
    owner: Owner, monkeypatch: pytest.MonkeyPatch, sends_bye: bool
) -> None:
    """Linux then reports a reset before the messages that are still queued."""
    has_answered, closed = threading.Event(), threading.Event()
    admit = Listener._admit

    def admit_and_pause(*arguments):
        admit(*arguments)
        has_answered.set()
        closed.wait(LIMIT_S)

    monkeypatch.setattr(Listener, "_admit", admit_and_pause)
    with owner.knock(owner.hello()) as raw:
        assert has_answered.wait(LIMIT_S)
        if sends_bye:
            raw.send(wire.BYE)
    closed.set()
    # The end of a later writer shows that the owner has read all of this one.
    for epoch in (2, 3):
        with owner.knock(owner.hello(epoch)) as later:
            later.recv(64)
        until(lambda epoch=epoch: ("prefill0", epoch) in owner.deaths, "a later writer's end")
    assert (("prefill0", 1) in owner.deaths) != sends_bye
