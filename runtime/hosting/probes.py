"""Answers ``kvpoll doctor --peer``, by writing a test pattern through prefill's real transport."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np

from kvpoll.runtime.control.messages import (
    Command,
    Envelope,
    Probe,
    ProbeResult,
    as_command,
    shortened,
)
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.memory import PROBE
from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.interface import Copies, Tag, Transport, TransportError
from kvpoll.spec.vocabulary import Incarnation

PROBE_ROOM: Final = Incarnation(room=1, attempt=0, epoch=0)
LIMIT_S: Final = 10.0
PROBES_MAX: Final = 8
POLL_S: Final = 0.01
LINGER_S: Final = 30.0
"""The channel to the doctor stays open this long after an answer."""


class Probes:
    """Answers the doctor's probes of one rank.

    probe_at: the offset of the test pattern in the rank's registered memory, if it has one.
    hang_up: closes the channel to an address, unless the asker is a peer.
    hello: this rank's.
    """

    def __init__(
        self,
        loop: Loop,
        transport: Transport,
        probe_at: int | None,
        hang_up: Callable[[str], None],
        hello: Command,
    ) -> None:
        self._loop = loop
        self._transport = transport
        self._probe_at = probe_at
        self._hang_up = hang_up
        self._hello = hello
        self._running = 0

    def answer(self, asker: Envelope, probe: Probe) -> None:
        """Start to write the test pattern, or answer at once if there is nothing to write."""
        if not probe.descriptor:  # It asks only for the release and the transport.
            self._loop.plane.send(asker.endpoint, asker.node, asker.epoch, self._hello)
            self._reply(asker, None)
        elif self._probe_at is None:
            self._reply(asker, "this rank's transport has no test pattern to write")
        elif self._running >= PROBES_MAX:
            self._reply(asker, f"{PROBES_MAX} tests are running already; try again")
        else:
            try:
                peer = self._transport.connect(probe.descriptor, asker.node, asker.epoch)
            except TransportError as error:
                self._reply(asker, str(error))
                return
            copies = Copies(
                source=np.array([self._probe_at]),
                target=np.array([0]),
                nbytes=np.array([len(PROBE)]),
            )
            handle = self._transport.post(peer, copies, Tag(PROBE_ROOM, 0))
            self._running += 1
            self._poll(asker, handle, clock.now_s() + LIMIT_S)

    def _poll(self, asker: Envelope, handle: int, until_s: float) -> None:
        progress = self._transport.poll(handle)
        if progress.state == "pending" and clock.now_s() < until_s:
            self._loop.after(POLL_S, self._poll, asker, handle, until_s)
            return
        self._running -= 1
        self._transport.abort(handle)
        self._transport.forget(handle)
        self._transport.let_go(asker.node)
        problem = None
        if progress.state != "done":
            problem = progress.reason or f"not done after {LIMIT_S:g} s"
        self._reply(asker, problem)

    def _reply(self, asker: Envelope, problem: str | None) -> None:
        result = ProbeResult(self._transport.name, problem and shortened(problem))
        self._loop.plane.send(asker.endpoint, asker.node, asker.epoch, as_command(result))
        self._loop.after(LINGER_S, self._hang_up, asker.endpoint)
