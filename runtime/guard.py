"""The runtime's side of ``statemachine/ranks/fence.py``: agents are replaced off the protocol's thread."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from kvpoll.runtime.loop import Loop
from kvpoll.runtime.threads import Thread
from kvpoll.runtime.transports.generations import AgentTransport
from kvpoll.runtime.transports.interface import Transport, TransportError
from kvpoll.runtime.transports.posting import one_line
from kvpoll.statemachine.ranks.fence import write_guard
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.receiver import Receiver

_log = logging.getLogger("kvpoll.runtime")


class Guard:
    """Opens and closes the generations of a transport in a background thread.

    kind: the value of ``Host.write_guard``. closed_below: all generations below this one are closed.
    """

    def __init__(self, loop: Loop, transport: Transport) -> None:
        self._loop = loop
        self._transport: Any = transport
        caps = transport.caps
        self.kind = write_guard(not caps.one_sided, caps.proves_death, getattr(transport, "can_fence", False))
        self.closed_below = 0
        self._thread: Thread | None = None

    def serve(self, rank: Rank) -> None:
        """Let prefill replace its own agent, and let decode replace an agent that lacks a restored link."""
        transport, number = self._transport, rank.host.profile.number
        if not isinstance(transport, AgentTransport):
            return
        if not isinstance(rank, Receiver):  # a living decode has time to report its fence first
            transport.write_only((number("drain_timeout_s") + 2 * number("heartbeat_interval_s")) / self._loop.speed)
        elif rank.generations is not None:
            transport.on_link_restored = partial(self._loop.post, rank.generations.replace)

    def open(self, generation: int, then: Callable[[bool], None]) -> None:
        """Open a generation. ``then(succeeded)`` is called in the loop's thread."""
        self._run(self._transport.open_generation, generation, then)

    def close(self, generation: int, then: Callable[[bool], None]) -> None:
        """Close a generation. ``then(succeeded)`` is called in the loop's thread."""
        self._run(self._close, generation, then)

    def join(self, limit_s: float) -> None:
        """Wait for a change that is under way, before the transport is closed."""
        if self._thread is not None and self._thread.ident is not None:
            self._thread.join(limit_s)

    def _close(self, generation: int) -> None:
        self._transport.close_generation(generation)
        self.closed_below = generation + 1

    def _run(self, change: Callable[[int], None], generation: int, then: Callable[[bool], None]) -> None:
        def failed(reason: str) -> None:
            _log.error("%s: the fence failed, so pages stay quarantined: %s", self._loop.plane.node, reason)
            self._loop.post(then, False)

        def work() -> None:
            try:
                change(generation)
            except TransportError as error:
                failed(one_line(error))
            else:
                self._loop.post(then, True)

        self._thread = Thread("kvpoll-fence", work, failed, defects=self._loop.defects)
        try:
            self._thread.start()
        except RuntimeError as error:
            failed(one_line(error))
