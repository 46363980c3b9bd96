"""The speed of a path without kvpoll's protocol, planning and threads.

One side is the target, the other measures.
"""

from __future__ import annotations

import socket
import threading
import time
from typing import Any

import numpy as np

from kvpoll.harness.qualification.pages import PLANES
from kvpoll.runtime.system.addresses import listen
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.reading.paths import TwoPathTransport
from kvpoll.runtime.transports.writing.descriptors import decode


class BareLibrary:
    """Moves a range of each plane in one call of NIXL or Mooncake, on an idle endpoint's agent."""

    def __init__(self, transport: TwoPathTransport, planes: list[int], nbytes: int) -> None:
        self._transport = transport
        self._planes = planes
        self._nbytes = nbytes

    def target(self) -> list[Any]:
        """What the other side passes to ``seconds``."""
        transport = self._transport
        descriptor = transport.descriptor_of[transport.agent]
        return [
            descriptor,
            transport.node,
            transport.epoch,
            transport.regions[0].kind,
            self._planes,
        ]

    def progress(self) -> bool:
        """Drive a target that has no thread of its own. Returns whether it is one."""
        if self._transport.needs_progress:
            self._transport.agent.progress()
        return self._transport.needs_progress

    def seconds(self, target: list[Any], way: str) -> float:
        """The duration of one transfer."""
        transport = self._transport
        descriptor, node, epoch, kind, planes = target
        body: Any = decode(transport.name, descriptor, transport.form, node, epoch)
        size = self._nbytes // PLANES
        is_read = way != "writes"
        here = Side(np.array([0]), np.array(self._planes), transport.regions[0].kind == "cuda")
        there = Side(np.array([0]), np.array(planes), kind == "cuda")
        agent = transport.agent
        if is_read:
            agent = transport.reading_agent(max(transport.agents), way == "reads")
        began_s = time.perf_counter()
        ticket = agent.start(body, Part(here, there, np.full(PLANES, size)), is_read)
        while not agent.landed(ticket):
            time.sleep(0)
        return time.perf_counter() - began_s


class BareSocket:
    """One TCP connection between host buffers."""

    def __init__(self, host: str, advertised: str, port: int, nbytes: int) -> None:
        self._advertised = advertised
        self._address = (host, port)
        self._buffer = np.ones(nbytes, np.uint8).data

    def target(self) -> list[Any]:
        """Listen for one transfer. Returns what the other side passes to ``seconds``."""
        listener = listen(*self._address)
        threading.Thread(target=self._receive, args=(listener,), daemon=True).start()
        return [self._advertised, listener.getsockname()[1]]

    def progress(self) -> bool:
        """False: the target has a thread."""
        return False

    def seconds(self, target: list[Any], way: str) -> float:
        """The duration of one transfer."""
        with socket.create_connection((target[0], target[1])) as connection:
            began_s = time.perf_counter()
            connection.sendall(self._buffer)
            connection.recv(1)
            return time.perf_counter() - began_s

    def _receive(self, listener: socket.socket) -> None:
        with listener:
            connection, _ = listener.accept()
        with connection, connection.makefile("rb") as stream:
            stream.readinto(self._buffer)
