"""The runtime's side of ``statemachine/ranks/fence.py``: the path from each peer, reads, and
replacing agents.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from kvpoll.runtime.bootstrap.rows import RankInfo
from kvpoll.runtime.control.messages import ASKS
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.system.threads import Thread
from kvpoll.runtime.transports.capabilities import capabilities_of
from kvpoll.runtime.transports.interface import Transport, TransportError
from kvpoll.runtime.transports.reading.paths import OFFERS
from kvpoll.runtime.transports.writing.posting import one_line
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.fence import Generations, Protection, protection, write_guard
from kvpoll.statemachine.ranks.host import Path
from kvpoll.statemachine.ranks.rank import Rank

_log = logging.getLogger("kvpoll.runtime")


class DataPath(NamedTuple):
    """How pages are protected from one prefill rank, the reason in one line, and the facts that
    decide it.
    """

    protection: Protection
    reason: str
    path: Path


class Guard:
    """Opens and closes the generations of a transport in a background thread.

    kind: the value of ``Host.write_guard``. closed_below: all generations below this one are
    closed.
    """

    def __init__(self, loop: Loop, transport: Transport) -> None:
        self._loop = loop
        self._transport, self._can = transport, capabilities_of(transport)
        caps = transport.caps
        self.kind = write_guard(not caps.one_sided, caps.proves_death, self._can.fence is not None)
        self.closed_below = 0
        self._reader = self._can.reads if self._can.reads and self._can.reads.can_read else None
        self._leftovers = -1  # the newest generation that has any
        self._thread: Thread | None = None

    def serve(self, rank: Rank) -> None:
        """Let prefill replace its own agent, and let decode replace an agent that lacks a restored
        link.
        """
        transport, number = self._can.agents, rank.host.profile.number
        if transport is None:
            return
        if not isinstance(rank, Receiver):  # a living decode has time to report its fence first
            transport.write_only(
                (number("drain_timeout_s") + 2 * number("heartbeat_interval_s")) / self._loop.speed
            )
        elif rank.generations is not None:
            transport.on_link_restored = partial(self._loop.post, rank.generations.replace)
            if self._reader is not None:
                renew = partial(self._renew_later, rank.generations, number("drain_timeout_s"))
                self._reader.on_leftovers = partial(self._loop.post, renew)

    def _renew_later(self, generations: Generations, delay_s: float, generation: int) -> None:
        """Replace an agent that has read from a process that is gone: its mapping keeps that GPU
        memory allocated.

        The delay lets one replacement serve all ranks of the engine.
        """

        def renew() -> None:
            if generations.current == generation:
                generations.replace()
                self._loop.after(delay_s, renew)

        if generation > self._leftovers:
            self._leftovers = generation
            self._loop.after(delay_s, renew)

    def registration(self, info: RankInfo) -> RankInfo:
        """A prefill rank's registration with what decode needs to know of its transport."""
        own = self._can.reads.features if self._can.reads else ()
        return (
            msgspec.structs.replace(info, features=(*(info.features or ()), *own)) if own else info
        )

    def path(self, features: Sequence[str], is_sliced: bool) -> DataPath:
        """The path from a prefill rank with these features. is_sliced: it would write a slice of
        each token.
        """
        transport, path = self._can.reads, Path(False, False, ASKS in features)
        reason = f"{self._transport.name} has one path"
        if transport is not None:
            mapper, can_offer = (
                transport.mapped_by(features),
                self._reader is not None and OFFERS in features,
            )
            prefers_reads = transport.always_reads or (is_sliced and transport.has_gpu_memory)
            path = Path(mapper is not None, can_offer, path.can_ask, prefers_reads)
            if mapper is not None:
                reason = f"{mapper} could map the memory" + (
                    "" if OFFERS in features else ", and prefill is too old to offer"
                )
            elif can_offer and prefers_reads:
                reason = (
                    "the option reads is set"
                    if transport.always_reads
                    else "prefill has a larger TP size"
                )
            else:
                reason = "the bytes pass through a NIC"
        return DataPath(protection(self.kind, path), reason, path)

    def refuse(self, own: Incarnation) -> bool:
        """Take no more bytes or offers for a room. True proves that none of its bytes is placed any
        more.
        """
        return (self._reader is not None or not self._transport.caps.one_sided) and bool(
            self._transport.revoke(own)
        )

    def stop_reads(self, own: Incarnation, then: Callable[[], None]) -> None:
        """Start no more reads for a room. ``then`` is called in the loop's thread once all have
        drained.
        """
        assert self._reader is not None
        self._reader.stop_reads(own, partial(self._loop.post, then))

    def open(self, generation: int, then: Callable[[bool], None]) -> None:
        """Open a generation. ``then(succeeded)`` is called in the loop's thread."""
        assert self._can.fence is not None
        self._run(self._can.fence.open_generation, generation, then)

    def close(self, generation: int, then: Callable[[bool], None]) -> None:
        """Close a generation. ``then(succeeded)`` is called in the loop's thread."""
        self._run(self._close, generation, then)

    def join(self, limit_s: float) -> None:
        """Wait for a change that is under way, before the transport is closed."""
        if self._thread is not None and self._thread.ident is not None:
            self._thread.join(limit_s)

    def _close(self, generation: int) -> None:
        assert self._can.fence is not None
        self._can.fence.close_generation(generation)
        self.closed_below = generation + 1

    def _run(
        self, change: Callable[[int], None], generation: int, then: Callable[[bool], None]
    ) -> None:
        def failed(reason: str) -> None:
            _log.error(
                "%s: the fence failed, so pages stay quarantined: %s", self._loop.plane.node, reason
            )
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
