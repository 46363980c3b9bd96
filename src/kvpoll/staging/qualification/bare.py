"""The speed of a path without kvpoll's protocol, planning and threads. One side is the target, the other measures."""

from __future__ import annotations

import socket
import threading
import time
from typing import Any

import numpy as np

from kvpoll.runtime.system.addresses import listen
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.reading.paths import TwoPathTransport
from kvpoll.runtime.transports.writing.posting import decode
from kvpoll.staging.qualification.pages import PLANES


class BareLibrary:
    """One call of NIXL or Mooncake for contiguous memory, through the agent that an idle endpoint has made."""

    def __init__(self, transport: TwoPathTransport, nbytes: int) -> None:
        self._transport, self._nbytes = transport, nbytes

    def target(self) -> list[Any]:
        """What the other side passes to ``seconds``."""
        transport = self._transport
        descriptor = transport.descriptor_of[transport.agent]
        return [descriptor, transport.node, transport.epoch, transport.regions[0].kind]

    def progress(self) -> bool:
        """Drive a target that has no thread of its own. Returns whether it is one."""
        if self._transport.needs_progress:
            self._transport.agent.progress()
        return self._transport.needs_progress

    def seconds(self, target: list[Any], is_read: bool) -> float:
        """The duration of one transfer."""
        transport, (descriptor, node, epoch, kind) = self._transport, target
        body: Any = decode(transport.name, descriptor, transport.form, node, epoch)
        own, size = transport.regions[0], self._nbytes // PLANES
        here = Side(np.array([own.address]), np.arange(PLANES) * size, own.kind == "cuda")
        there = Side(np.array([body.regions[0][0]]), here.columns, kind == "cuda")
        agent = transport.reading_agent(max(transport.agents)) if is_read else transport.agent
        began_s = time.perf_counter()
        ticket = agent.start(body, Part(here, there, np.full(PLANES, size)), is_read)
        while not agent.landed(ticket):
            time.sleep(0)
        return time.perf_counter() - began_s


class BareSocket:
    """One TCP connection between host buffers."""

    def __init__(self, host: str, advertised: str, port: int, nbytes: int) -> None:
        self._advertised = advertised
        self._address, self._buffer = (host, port), np.ones(nbytes, np.uint8).data

    def target(self) -> list[Any]:
        """Listen for one transfer. Returns what the other side passes to ``seconds``."""
        listener = listen(*self._address)
        threading.Thread(target=self._receive, args=(listener,), daemon=True).start()
        return [self._advertised, listener.getsockname()[1]]

    def progress(self) -> bool:
        """False: the target has a thread."""
        return False

    def seconds(self, target: list[Any], is_read: bool) -> float:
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
