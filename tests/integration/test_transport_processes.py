"""Which other processes can get at an shm pool: neither a writer's child nor another user."""

from __future__ import annotations

import os
import textwrap
from collections.abc import Iterator

import msgspec
import pytest
from support import processes
from support.waiting import until

from kvpoll.runtime.transports.shm import ShmTransport, allocate, as_array
from kvpoll.runtime.transports.writing.descriptors import Hello

WRITER = """
    import os, sys, time
    import numpy as np
    from kvpoll.runtime.transports.interface import Copies, Tag
    from kvpoll.runtime.transports.shm import ShmTransport, allocate
    from kvpoll.runtime.transports.writing.descriptors import Hello
    from kvpoll.spec.vocabulary import Incarnation

    made = ShmTransport("prefill0", 1, lambda: None, lambda *instance: None)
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
            "decode0", 1, lambda: None, lambda *instance: self.deaths.append(instance)
        )
        self.pool = allocate(1 << 16)
        as_array(self.pool)[:] = 9
        self.descriptor = self.transport.register([self.pool])


@pytest.fixture
def owner() -> Iterator[Owner]:
    made = Owner()
    yield made
    made.transport.close()


@pytest.fixture
def writer(owner: Owner) -> Iterator[processes.Process]:
    """A process that writes zeros into the owner's pool and then forks. Its child prints a line."""
    command = processes.python("-c", textwrap.dedent(WRITER), owner.descriptor.hex())
    with processes.Process(command, forked=True) as process:
        yield process


def test_a_writers_child_does_not_map_the_owners_pool(
    owner: Owner, writer: processes.Process
) -> None:
    word, mapped_pools, _ = writer.read_line().split()
    assert word == "child"
    assert not as_array(owner.pool).any(), "the writer had mapped the pool, and has written to it"
    assert int(mapped_pools) == 1, "the child maps only the writer's own pool"


def test_a_writers_child_does_not_hide_its_death(owner: Owner, writer: processes.Process) -> None:
    _, _, child_pid = writer.read_line().split()
    writer.kill()
    until(lambda: owner.deaths == [("prefill0", 1)], "the owner sees the writer's death")
    assert not processes.has_ended(int(child_pid))


OTHER_USER = """
    import array, os, socket, sys  # recv_fds needs array, which the other user may be unable to read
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
    done = processes.run(processes.python("-c", textwrap.dedent(OTHER_USER), address, hello.hex()))
    answer, files = done.stdout.split()
    refusal = msgspec.msgpack.decode(bytes.fromhex(answer))
    assert refusal == ["the process belongs to another user", 0]
    assert files == "0"
