"""Carries out the fences that ``statemachine/ranks/fence.py`` decides on.

It describes the path from each peer, stops reads, and replaces the transport's agents. An *agent*
is one instance of the transfer library, and each generation has its own.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from kvpoll.runtime.bootstrap.rows import RankInfo
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.system.threads import Thread
from kvpoll.runtime.transports.capabilities import ReadPath, capabilities_of
from kvpoll.runtime.transports.interface import Transport, TransportError, one_line
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.fence import Generations, Protection, protection, write_guard
from kvpoll.statemachine.ranks.host import Path
from kvpoll.statemachine.ranks.rank import Rank

_log = logging.getLogger("kvpoll.runtime")


class DataPath(NamedTuple):
    """Describes the data path from one prefill rank, and how it is guarded.

    protection: how pages are protected from that rank's late writes.
    reason: why, in one line.
    path: the facts that have decided it.
    """

    protection: Protection
    reason: str
    path: Path


class Guard:
    """Opens and closes the generations of a transport in a background thread.

    kind: the value of ``Host.write_guard``.
    closed_below: all generations below this one are closed.
    """

    def __init__(self, loop: Loop, transport: Transport) -> None:
        self._loop = loop
        self._transport = transport
        self._can = capabilities_of(transport)
        caps = transport.caps
        self.kind = write_guard(not caps.one_sided, caps.proves_death, self._can.fence is not None)
        self.closed_below = 0
        self._reader = self._can.reads if self._can.reads and self._can.reads.can_read else None
        # The newest generation that still maps the memory of a process that is gone.
        self._leftovers = -1
        self._thread: Thread | None = None

    def serve(self, rank: Rank) -> None:
        """Arrange for the transport's agents to be replaced when that is needed.

        Prefill replaces its own to get the pages of interrupted writes back. Decode replaces one
        that lacks a restored link, or that maps the memory of a dead peer.
        """
        agents = self._can.agents
        if agents is None:
            return
        profile = rank.host.profile
        drain_s = profile.number("drain_timeout_s")
        if not isinstance(rank, Receiver):
            # A decode that is alive gets the time to fence, and to report that with a heartbeat.
            wait_s = drain_s + 2 * profile.number("heartbeat_interval_s")
            agents.write_only(wait_s / self._loop.speed)
        elif rank.generations is not None:
            agents.on_link_restored = partial(self._loop.post, rank.generations.replace)
            if self._reader is not None:
                renew = partial(self._renew_later, rank.generations, drain_s)
                self._reader.on_leftovers = partial(self._loop.post, renew)

    def _renew_later(self, generations: Generations, delay_s: float, generation: int) -> None:
        """Replace an agent that has read from a process that is gone.

        Its mapping keeps that process's GPU memory allocated. The delay lets one replacement serve
        all ranks of the engine.
        """

        def renew() -> None:
            if generations.current == generation:
                generations.replace()
                self._loop.after(delay_s, renew)

        if generation > self._leftovers:
            self._leftovers = generation
            self._loop.after(delay_s, renew)

    def registration(self, info: RankInfo) -> RankInfo:
        """Add to a prefill rank's registration what decode needs to know of its transport."""
        own_features = self._can.reads.features if self._can.reads else ()
        if not own_features:
            return info
        return msgspec.structs.replace(info, features=(*(info.features or ()), *own_features))

    def path(self, features: Sequence[str], is_sliced: bool) -> DataPath:
        """Describe the path from a prefill rank that has registered these features.

        is_sliced: that rank would write only a slice of each token.
        """
        reads = self._can.reads
        if reads is None:
            path = Path(can_offer=False)
            reason = f"{self._transport.name} has one path"
            return DataPath(protection=protection(self.kind, path), reason=reason, path=path)

        mapper = reads.mapped_by(features)
        can_offer = self._reader is not None
        reason_to_read = self._reason_to_read(reads, features, is_sliced)
        path = Path(
            may_be_mapped=mapper is not None,
            can_offer=can_offer,
            prefers_reads=reason_to_read is not None,
        )
        if mapper is not None:
            reason = f"{mapper} could map the memory"
        elif can_offer and reason_to_read is not None:
            reason = reason_to_read
        else:
            reason = "the bytes pass through a NIC"
        return DataPath(protection=protection(self.kind, path), reason=reason, path=path)

    def _reason_to_read(
        self, reads: ReadPath, features: Sequence[str], is_sliced: bool
    ) -> str | None:
        """Return why decode should read even from a writer that it could fence, or None."""
        if reads.always_reads:
            return "the option reads is set"
        if is_sliced and reads.has_gpu_memory:
            return "prefill has a larger TP size"
        if hazard := self._can.write_hazard() or reads.writer_hazard(features):
            return hazard
        return "the pages are short" if reads.gains_by_packing(features) else None

    def refuse(self, own: Incarnation) -> bool:
        """Take no more bytes or offers for a room. Returns True if no further byte can land."""
        if self._transport.caps.one_sided and self._reader is None:
            return False  # The writer places the bytes, and this rank cannot stop it.
        return bool(self._transport.revoke(own))

    def stop_reads(self, own: Incarnation, then: Callable[[], None]) -> None:
        """Start no more reads for a room, and call ``then`` in the loop once all have settled."""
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
        """Make a change in a thread of its own, because the library may block for long."""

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
