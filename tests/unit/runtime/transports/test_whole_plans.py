"""Plans that native code checks, expands and moves in one call, beside what Python does without it."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.copied_memory import WHOLE, Memory, copies_of, disjoint_copies, expected

from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.compact import CompactCopies, Grid, Lattice
from kvpoll.runtime.transports.plans.plan import Plan, planned
from kvpoll.runtime.transports.plans.ranges import BadRange, Space
from kvpoll.runtime.transports.tcp import wire as tcp_wire
from kvpoll.spec.vocabulary import Incarnation

pytestmark = pytest.mark.skipif(
    memcpy.compiled is None, reason="install gcc and python3-dev, then kvpoll again"
)
ROOM = Incarnation(2**64 - 1, 3, 5)
NOTHING = copies_of([])


@contextmanager
def connected() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        yield ours, theirs


def send(plan: Plan, connection: socket.socket, limits: tuple[int, int], stop: bool = False):
    return plan.send(
        connection, msgspec.msgpack.encode(ROOM), 1, limits, b"", 0, False, bytearray([stop])
    )


@st.composite
def grids(draw) -> CompactCopies:
    """One grid, whose target ranges do not overlap, and which may reach outside the regions."""
    planes, pages, slices, nbytes = (draw(st.integers(1, most)) for most in (3, 4, 2, 8))

    def lattice() -> Lattice:
        step = nbytes + draw(st.sampled_from([0, 3]))
        chosen = draw(st.just(range(5)) | st.permutations(range(5)))[:pages]
        first = draw(st.sampled_from([-1, 0, 3900, 4096, WHOLE - 100]))
        starts = first + 5 * slices * step * np.arange(planes)
        return Lattice(starts, np.array(chosen), slices * step, step * np.arange(slices))

    return CompactCopies([Grid(lattice(), lattice(), nbytes)], NOTHING)


@given(
    grids() | disjoint_copies().map(lambda copies: CompactCopies([], copies)),
    st.integers(1, 5),
    st.integers(40, 700),
)
def test_it_refuses_copies_and_sends_the_same_bytes_as_python(copies, ranges_max, bytes_max):
    source, copied, received = Memory(seed=1), Memory(seed=None), np.zeros(WHOLE, np.uint8)
    spaces = source.space, Space(copied.space.sizes.tolist())
    try:
        with patch.object(memcpy, "compiled", None):
            planned(copies, *spaces)
    except BadRange:
        with pytest.raises(BadRange):
            planned(copies, *spaces)
        return
    with connected() as (ours, theirs):
        assert planned(copies, *spaces).copy_watching(copied.space, ours, bytearray(1))
        plan = planned(copies, *spaces)
        sent = send(plan, ours, (ranges_max, bytes_max))
        assert not list(plan.until_taken()) and not len(sent.nbytes) and sent.error is None
        for number in range(1, sent.frames + 1):
            frame = msgspec.msgpack.decode(
                theirs.recv(int.from_bytes(theirs.recv(4), "little")), type=tcp_wire.Frame
            )
            targets, lengths = (
                np.frombuffer(each, np.int64) for each in (frame.target, frame.nbytes)
            )
            assert (frame.number, frame.room) == (number, ROOM)
            assert len(lengths) <= ranges_max and lengths.sum() <= bytes_max
            spaces[1].regions_of("target", targets, lengths)
            for at, nbytes in zip(targets, lengths, strict=True):
                theirs.recv_into(received[at : at + nbytes])
    wanted = expected(source.bytes, copies.expanded())
    assert (copied.bytes == wanted).all() and (received == wanted).all()


@pytest.mark.parametrize("field", ["planes", "pages", "stride", "slices"])
def test_numbers_that_overflow_are_not_accepted(field):
    space, good = Memory(seed=1).space, Lattice(np.array([0]), np.array([4]), 8, np.array([0]))
    bad = good._replace(**{field: 1 << 62 if field == "stride" else np.array([2**63 - 1])})
    with pytest.raises(BadRange):
        planned(CompactCopies([Grid(good, bad, 8)], NOTHING), space, space)


def endless() -> tuple[Plan, Space, np.ndarray]:
    """A plan of 64 TiB, which copies one half of 2 MiB to the other again and again; its space and
    memory.
    """
    memory, zeros = np.zeros(2 << 20, np.uint8), np.zeros(1 << 13, np.int64)
    memory[: 1 << 20] = 1
    space = Space([len(memory)], [memory.ctypes.data])
    sides = (Lattice(zeros + at, zeros, 0, zeros[:1]) for at in (0, 1 << 20))
    return planned(CompactCopies([Grid(*sides, 1 << 20)], NOTHING), space, space), space, memory


@pytest.mark.parametrize("how", ["stop", "the owner's end"])
def test_a_copy_can_be_ended_from_another_thread(how):
    (plan, space, memory), stop, found = endless(), bytearray(1), []
    with connected() as (ours, theirs):
        thread = threading.Thread(
            target=lambda: found.append(plan.copy_watching(space, ours, stop)), daemon=True
        )
        thread.start()
        while not memory[-1]:
            thread.join(0.001)
        stop.__setitem__(0, 1) if how == "stop" else theirs.close()
        thread.join(30)
        assert found == [how == "stop"]


def test_sending_ends_at_a_stop_a_refusal_a_stall_or_an_error():
    plan, _, _memory = endless()
    with connected() as (ours, theirs):
        assert send(plan, ours, (1, 100), stop=True).frames == 0
        answers = tcp_wire.pack(tcp_wire.Answer(None, 7)) + tcp_wire.pack(
            tcp_wire.Answer("revoked", 8)
        )
        theirs.sendall(answers)
        assert send(plan, ours, (1, 100))[:2] == (1, answers)
        stalled = send(plan, ours, (64, 64 << 20))
        assert stalled.frames == 1 and 0 < stalled.done < stalled.nbytes.sum()
        theirs.close()
        assert isinstance(send(plan, ours, (1, 100)).error, ConnectionError)
