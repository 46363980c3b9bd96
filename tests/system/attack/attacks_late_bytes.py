"""Bytes that come when their request is over."""

import contextlib
import os
import resource
import socket
import struct
import threading
from dataclasses import replace

import numpy as np
from support.waiting import until
from system.attack import attack_stage as stage
from system.attack.attack_stage import (
    AT_END,
    LARGE,
    WAIT_S,
    fill,
    holding,
    new_decode,
    new_prefill,
    reaches,
    ready,
)

from kvpoll.runtime import KVPoll
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import PENDING, Copies, Region, Tag
from kvpoll.runtime.transports.shm import ShmTransport
from kvpoll.runtime.transports.tcp import wire as tcp_wire
from kvpoll.spec.vocabulary import Incarnation

PAGES = range(32)
PROXY = "127.0.0.9"


@contextlib.contextmanager
def held_by_proxy(owner, write, nbytes, resets):
    """A proxy takes what ``write()`` sends and ends the writer's connection. After the block it
    delivers all of it.
    """
    port = stage.tcp_port(owner)
    with socket.create_server((PROXY, port)) as listener:
        written = write()
        there, here, held = listener.accept()[0], stage.connect(port), b""
    with there:
        here.sendall(there.recv(1 << 16))  # hello
        there.sendall(here.recv(1 << 16))  # welcome
        while len(held) < nbytes:
            held += there.recv(1 << 20)
        there.settimeout(0.5)
        with contextlib.suppress(TimeoutError):  # the rest, since a frame is longer than its pages
            while more := there.recv(1 << 20):
                held += more
        there.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
    yield written
    assert held.count(0xEE) >= nbytes
    here.sendall(held)
    here.shutdown(socket.SHUT_WR)
    assert list(tcp_wire.answers(bytearray(here.makefile("rb").read()))), (
        "the owner took no frame from the proxy"
    )


def d11_aborted_request_still_sent():
    """An aborted request whose last write waited for an aux row kept its pages, and was sent after
    all.
    """
    may_end, wakes = threading.Event(), []

    class Slow(ShmTransport):
        def __init__(self, node, epoch, wake, on_death):
            super().__init__(node, epoch, wake, on_death)
            wakes.append(wake)

        def poll(self, handle):
            return super().poll(handle) if may_end.is_set() else PENDING

    layout = replace(LARGE, rows=1)
    prefill, decode = new_prefill(layout=layout, transport=Slow), new_decode(layout)
    (first, _), (source, target) = (
        ready(prefill, new_decode(layout), 1, PAGES),
        ready(prefill, decode, 2, PAGES),
    )
    fill(prefill, range(64), 0xEE)
    first.send(PAGES, last=True)
    source.send(range(32, 64), last=True)
    until(
        lambda: prefill.health()["waiting_writes"] == 1, "the second write waits for the only row"
    )
    target.abort("the client left")
    until(
        lambda: target.has_returned_pages and source.has_returned_pages,
        "the pages of the aborted request are free",
    )
    target.release()
    may_end.set()
    wakes[0]()
    reaches(first, KVPoll.Success)
    stage.request(prefill, decode, 3, [40])  # behind whatever still waited
    assert holding(decode, PAGES, 0) == 32, "the aborted request was sent"


def d12_reset_is_no_proof():
    """Bytes that a proxy held were placed after the proof that none would be. That proof is the
    owner's ``revoke``: a write that has drained says only that its writer sends no more.
    """
    size, room = 1 << 20, Incarnation(1, 0, 1)

    def side(name, memory, **options):
        transport = make("tcp", name, 1, lambda: None, lambda *life: None, **options)
        AT_END.callback(transport.close)
        return transport, transport.register([Region(memory.ctypes.data, size, keep=memory)])

    def late_bytes(resets, revokes):
        theirs, whole = np.zeros(size, np.uint8), Copies(*np.array([[0], [0], [size]]))
        owner, descriptor = side("owner", theirs, advertise=PROXY)
        writer, _ = side("writer", np.full(size, 0xEE, np.uint8))
        owner.accept(room, lambda target, nbytes: True)
        peer = writer.connect(descriptor, "owner", 1)
        with held_by_proxy(
            owner, lambda: writer.post(peer, whole, Tag(room, 1)), size, resets
        ) as handle:
            until(lambda: writer.poll(handle).drained, "the write drains")
            assert writer.poll(handle).state == "failed" and (not revokes or owner.revoke(room))
        return np.count_nonzero(theirs)

    assert late_bytes(resets=True, revokes=False) == size, (
        "what the proxy delivers could do no harm"
    )
    assert late_bytes(resets=True, revokes=True) == late_bytes(resets=False, revokes=True) == 0, (
        "late bytes"
    )


def d12b_reset_late_bytes_in_freed_pages():
    """The same with whole endpoints: 32 of 32 pages of the next request were overwritten."""
    prefill = new_prefill(layout=LARGE, transport="tcp")
    decode = new_decode(LARGE, transport="tcp", options={"advertise": PROXY})
    fill(prefill, PAGES, 0xEE)
    source, target = ready(prefill, decode, 1, PAGES)
    nbytes = len(PAGES) * len(LARGE.planes) * LARGE.page_bytes
    with held_by_proxy(
        decode.transport, lambda: source.send(PAGES, last=True), nbytes, resets=False
    ):
        assert reaches(target, KVPoll.Failed).wait_pages_returned(WAIT_S)
        fill(decode, PAGES, 0x11)  # they belong to another request now
    assert holding(decode, PAGES, 0x11) == 32, "pages of the next request were overwritten"


def d21_fd_limit_late_bytes():
    """A prefill that had no files left for decode's shm pool was taken for dead, and then wrote to
    freed pages.
    """
    # no probe takes a file meanwhile
    prefill, decode = stage.pair(numbers={"heartbeat_interval_s": 30})
    source, target = ready(prefill, decode, 3, [2])
    source.abort()
    reaches(target, KVPoll.Failed)  # so both control channels have their files
    (source, target), second = ready(prefill, decode, 1, [0]), ready(prefill, decode, 2)
    limits, taken = resource.getrlimit(resource.RLIMIT_NOFILE), []
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, limits[1]))
    with contextlib.suppress(OSError):
        while True:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    # what wakes the writer and both ends of the connection fit, the pool's files do not
    for file in taken[:3]:
        os.close(file)
    source.send([0], last=True)
    source.wait(timeout_s=WAIT_S)
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert "files: raise the limit" in str(source.failure), (
        f"not for want of the pool's files: {source.failure}"
    )
    reaches(target, KVPoll.Failed)
    assert not second[1].wait_pages_returned(1), (
        "a page is free that a living prefill is about to write to"
    )
    stage.finish(*second)
