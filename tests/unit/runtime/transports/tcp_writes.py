"""The write that the tests of the tcp transport post."""

from __future__ import annotations

import socket

import numpy as np
from support.waiting import LIMIT_S

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.shm.memory import allocate, as_array
from kvpoll.runtime.transports.tcp import TcpTransport, wire
from kvpoll.runtime.transports.writing import descriptors
from kvpoll.spec.vocabulary import Incarnation

NBYTES = 1 << 16
ROOM = Incarnation(1, 0, 1)


def transport(node: str, epoch: int = 1, **options: object) -> TcpTransport:
    return TcpTransport(node, epoch, lambda: None, lambda *life: None, **options)  # type: ignore[arg-type]


class Owner:
    """A real owner of 64 KiB of zeros."""

    def __init__(self) -> None:
        self.transport = transport("decode0")
        self.pool = allocate(NBYTES)
        self.descriptor = self.transport.register([self.pool])
        self.body = descriptors.decode("tcp", self.descriptor, wire.Descriptor, "decode0", 1)
        assert self.transport._receiver is not None
        self.cookie = self.transport._receiver.cookie
        for room in (ROOM, ROOM._replace(attempt=1), Incarnation(9, 0, 1)):
            self.transport.accept(
                room, lambda target, nbytes: bool((target + nbytes <= NBYTES).all())
            )

    @property
    def changed(self) -> int:
        return int((as_array(self.pool) != 0).sum())

    def knock(self) -> socket.socket:
        """A raw connection to its port."""
        return socket.create_connection((self.body.host, self.body.port), LIMIT_S)

    def greeted(self, epoch: int = 1) -> socket.socket:
        """A connection of a writer that has been welcomed."""
        raw = self.knock()
        raw.sendall(wire.pack(descriptors.Hello("prefill0", epoch, self.cookie)))
        assert answer(raw) == wire.Answer(None)
        return raw


def answer(raw: socket.socket) -> wire.Answer:
    length = raw.recv(4, socket.MSG_WAITALL)
    told = bytearray(length + raw.recv(int.from_bytes(length, "little"), socket.MSG_WAITALL))
    return next(wire.answers(told))


def one(at: int, nbytes: int) -> Copies:
    return Copies(np.array([at]), np.array([at]), np.array([nbytes]))
