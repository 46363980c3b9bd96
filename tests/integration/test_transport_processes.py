"""shm between real processes that fork: a child must not stand between its parent's death and the
owner.
"""

from __future__ import annotations

import os
import textwrap
from collections.abc import Iterator

import msgspec
import pytest
from support import processes
from support.waiting import until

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
        self.transport = ShmTransport(
            "decode0", 1, lambda: None, lambda *life: self.deaths.append(life)
        )
        self.pool = allocate(1 << 16)
        as_array(self.pool)[:] = 9
        self.descriptor = self.transport.register([self.pool])


@pytest.fixture
def owner() -> Iterator[Owner]:
    made = Owner()
    yield made
    made.transport.close()


def test_a_forked_child_of_a_killed_writer_hides_nothing_and_holds_no_pool(owner: Owner) -> None:
    with processes.Process(
        processes.python("-c", textwrap.dedent(WRITER), owner.descriptor.hex()), forked=True
    ) as writer:
        word, pools, child = writer.read_line().split()
        assert word == "child" and int(pools) == 1, (
            "the child maps its own pool, and nothing of the owner's"
        )
        assert not as_array(owner.pool).any()
        writer.kill()
        until(
            lambda: owner.deaths == [("prefill0", 1)], "the death is seen although the child lives"
        )
        assert not processes.has_ended(int(child))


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
    address = listener.address.replace("\0", "@")
    told = processes.run(processes.python("-c", textwrap.dedent(STRANGER), address, hello.hex()))
    answer, files = told.stdout.split()
    assert (
        msgspec.msgpack.decode(bytes.fromhex(answer)) == ["the process belongs to another user", 0]
        and files == "0"
    )
