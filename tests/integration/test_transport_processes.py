"""shm between real processes that fork: a child must not stand between its parent's death and the owner."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator

import msgspec
import pytest

from kvpoll.runtime.transports.shm import Hello, ShmTransport, allocate, as_array

WRITER = """
    import os, sys, time
    import numpy as np
    from kvpoll.runtime.transports.interface import Copies, Tag
    from kvpoll.runtime.transports.shm import Hello, ShmTransport, allocate
    from kvpoll.spec.vocabulary import Incarnation

    made = ShmTransport("prefill0", 1, lambda: None, lambda *life: None)
    pool = allocate(1 << 16)
    made.register([pool])
    peer = made.connect(bytes.fromhex(sys.argv[1]), "decode0", 1)
    copies = Copies(*(np.array([n]) for n in (0, 0, 1 << 16)))
    handle = made.post(peer, copies, Tag(Incarnation(1, 0, 1), 1))
    while made.poll(handle).state == "pending":
        time.sleep(0.005)
    assert made.poll(handle).state == "done", made.poll(handle)
    child = os.fork()
    if child == 0:
        with open("/proc/self/maps") as maps:
            pools = [line for line in maps if "memfd:kvpoll" in line]
        os.write(1, f"child {len(pools)} {os.getpid()}\\n".encode())
        time.sleep(600)
        os._exit(0)
    time.sleep(600)
"""


class Owner:
    def __init__(self) -> None:
        self.deaths: list[tuple[str, int]] = []
        self.transport = ShmTransport("decode0", 1, lambda: None, lambda *life: self.deaths.append(life))
        self.pool = allocate(1 << 16)
        as_array(self.pool)[:] = 9
        self.descriptor = self.transport.register([self.pool])


@pytest.fixture
def owner() -> Iterator[Owner]:
    made = Owner()
    yield made
    made.transport.close()


def test_a_forked_child_of_a_killed_writer_hides_nothing_and_holds_no_pool(owner: Owner) -> None:
    writer = subprocess.Popen(
        [sys.executable, "-P", "-c", textwrap.dedent(WRITER), owner.descriptor.hex()], stdout=subprocess.PIPE
    )
    child = None
    try:
        assert writer.stdout is not None
        word, pools, child = writer.stdout.readline().split()
        assert word == b"child" and int(pools) == 1, "the child maps its own pool, and nothing of the owner's"
        assert not as_array(owner.pool).any()
        writer.kill()
        writer.wait(30)
        assert _within_limit(lambda: owner.deaths == [("prefill0", 1)]), "seen although the child lives"
        os.kill(int(child), 0)
    finally:
        writer.kill()
        writer.wait(30)
        if child is not None:
            os.kill(int(child), signal.SIGKILL)


STRANGER = """
    import os, socket, sys
    os.setuid(65534)
    raw = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    raw.connect(sys.argv[1].replace("@", "\\0"))
    raw.send(bytes.fromhex(sys.argv[2]))
    answer, files, _, _ = socket.recv_fds(raw, 64, 8)
    print(answer.hex(), len(files))
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_another_user_is_refused_even_with_the_secret(owner: Owner) -> None:
    listener = owner.transport._listener
    assert listener is not None
    hello = msgspec.msgpack.encode(Hello("prefill0", 1, listener.secret))
    told = subprocess.run(
        [sys.executable, "-P", "-c", textwrap.dedent(STRANGER), listener.address.replace("\0", "@"), hello.hex()],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    answer, files = told.stdout.split()
    assert msgspec.msgpack.decode(bytes.fromhex(answer)) == ["the process belongs to another user", 0] and files == "0"


def _within_limit(holds: Callable[[], bool]) -> bool:
    until_s = time.monotonic() + 30
    while not holds() and time.monotonic() < until_s:
        time.sleep(0.01)
    return bool(holds())
