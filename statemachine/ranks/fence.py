"""Gets decode's pages back from a silent prefill whose exit nobody can observe, over a one-sided
transport.

There are three ways. ``protection`` chooses one for each prefill instance, and none depends on
time:

* *Generations.* Every write goes through the generation of the transport that its room was
  published with. The rank opens a new generation, and closes the old one. That is the fence. In
  between, it asks prefill to *switch* each live room to the new one. So the fence waits only for
  writes that are running, and never for a request, which may itself be waiting for the pages that
  the fence frees. A room belongs to the new generation from the question on, so that only the next
  fence covers it. The answer proves nothing: it just keeps this fence from failing a request.
* *Reads.* A writer that has mapped the memory cannot be fenced, so prefill only offers its pages,
  and decode reads them. Prefill may withdraw an offer and reuse the pages at once. A late read then
  fetches wrong bytes, which is harmless: decode commits only on Status Success, and prefill sends
  that only if every read ended while it held the pages. Decode's pages wait for its own reads
  alone, so prefill's acknowledgement or exit proves nothing. A read that does not end is fenced
  with its generation.
* *Grants.* Where there is no fence, a writer asks before its first write. Pages for which nobody
  was granted are free as soon as their request has failed.

Prefill gets its own pages back when its host has *dropped* a failed write, by destroying the agent
that read them. Bytes that were sent before may still arrive, so prefill never reports to decode
that it has ended (``Dropped``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Literal, Protocol

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import FENCE_BEGUN, FENCE_ENDED, Incarnation
from kvpoll.statemachine.ranks.host import Path
from kvpoll.statemachine.ranks.messages import Switch, SwitchAck
from kvpoll.statemachine.ranks.rank import Rank

Protection = Literal["generations", "reads", "grants", ""]

DROPPED_MAX: Final = 1 << 16
"""Most rooms with a dropped write to remember."""


def write_guard(refuses_writes: bool, proves_exit: bool, can_fence: bool) -> str:
    """Return ``Host.write_guard`` for a transport with these abilities."""
    if can_fence:
        return "generations"
    if refuses_writes or proves_exit:
        return ""
    return "grants"


def protection(guard: str, path: Path) -> Protection:
    """Choose how pages are protected from one prefill instance, given ``Host.write_guard``."""
    if guard == "generations":
        wants_reads = path.may_be_mapped or path.prefers_reads
        if wants_reads and path.can_offer:
            return "reads"
        if not path.may_be_mapped:
            return "generations"
    return "grants" if guard else ""


class Route(Protocol):
    """Declares what a fence needs to know of a room's prefill rank (``finder.PeerRank``)."""

    @property
    def node(self) -> str: ...
    @property
    def bit(self) -> int: ...
    @property
    def dummy(self) -> bool: ...
    @property
    def protection(self) -> Protection: ...
    def addressed(self, own: Incarnation) -> Incarnation: ...


class Generations:
    """Opens and closes the generations of one decode rank.

    At most two are open: ``oldest``, and ``current`` for new requests.

    exposed: the newest generation through which each room's pages may be written.
    has_failed: the host's last attempt to open or close a generation has failed.
    on_fenced: is called with each room whose generation has been closed.
    routes: returns the prefill ranks of a room.
    quarantined: the exposed rooms that need a fence.
    switching: the live rooms that keep the old generation open, each with the mask of the writers
        that have switched.
    """

    def __init__(
        self,
        rank: Rank,
        on_fenced: Callable[[Incarnation], None],
        routes: Callable[[Incarnation], Iterable[Route]],
    ) -> None:
        self.rank = rank
        self.on_fenced = on_fenced
        self.routes = routes
        self.oldest = 0
        self.current = 0
        self.exposed: dict[Incarnation, int] = {}
        self.quarantined: set[Incarnation] = set()
        self.switching: dict[Incarnation, int] = {}
        self.is_changing = False
        self.has_failed = False

    def normalize(self) -> None:
        """Order the rooms, so that the explorer sees equal tables as equal."""
        if len(self.exposed) > 1:
            self.exposed = dict(sorted(self.exposed.items()))
            self.switching = dict(sorted(self.switching.items()))

    @property
    def will_free_pages(self) -> bool:
        """Return whether quarantined pages wait for a fence that is expected to work."""
        return bool(self.quarantined) and not self.has_failed

    def expose(self, own: Incarnation) -> int:
        """Record and return a room's generation. It keeps it when it is published again."""
        return self.exposed.setdefault(own, self.current)

    def withdraw(self, own: Incarnation) -> None:
        """Record that nothing is written to a room any more."""
        self.quarantined.discard(own)
        self.switching.pop(own, None)
        generation = self.exposed.pop(own, None)
        # An attempt that has failed is not repeated for every request of the new generation.
        if self.oldest != self.current and (generation == self.oldest or not self.has_failed):
            self.advance()

    def note_failure(self, own: Incarnation) -> None:
        """Record that a request has failed, so it no longer keeps its generation open."""
        self.switching.pop(own, None)

    def replace(self) -> None:
        """Replace the current generation, because it cannot use a link that works again.

        The host repeats this call until there is a new one.
        """
        self.advance(is_stale=True)

    def advance(self, is_stale: bool = False) -> None:
        """Open a generation if pages are quarantined, or close the old one once it is unused."""
        rank = self.rank
        if self.is_changing or rank.stopped:
            return
        if self.oldest == self.current and (is_stale or self.quarantined):
            self.is_changing = True
            rank.host.open_generation(rank.node, self.current + 1, self._opened)
        elif self.oldest != self.current and not self.switching:
            self.is_changing = True
            rank.host.close_generation(rank.node, rank.epoch, self.oldest, self._closed)

    def _opened(self, is_done: bool) -> None:
        if is_done:
            self.current += 1
            self.rank.host.mark(self.rank.node, FENCE_BEGUN)
            rooms = self.rank.rooms
            self.switching = {
                own: 0 for own in self.exposed if rooms[own.room].local.poll != "Failed"
            }
            if self._ask_all():
                # A question or its answer can be lost, or arrive before prefill takes the pages.
                interval_s = self.rank.host.profile.number("heartbeat_interval_s")
                self.rank.timers.repeat(interval_s, self._ask_all)
        self._changed(is_done)

    def _ask_all(self) -> bool:
        """Ask every writer that has not switched yet. Returns whether there may be any."""
        if not self.rank.stopped:
            self.rank.timers.spread(self._ask, list(self.switching))
        return bool(self.switching)

    def _ask(self, own: Incarnation) -> None:
        if own not in self.switching:
            return
        self.exposed[own] = self.current
        rank = self.rank
        for route in self._unswitched(own):
            is_read = route.protection == "reads"
            switch = Switch(route.addressed(own), rank.node, own, self.current, is_read=is_read)
            rank.host.send(rank.node, route.node, switch)
        self._close_if_switched(own)

    def note_switch(self, own: Incarnation, message: SwitchAck) -> None:
        """Record that a prefill rank no longer needs the old generation for a room."""
        if own in self.switching and message.generation == self.current:
            for route in self._unswitched(own):
                if route.node == message.node:
                    self.switching[own] |= 1 << route.bit
            self._close_if_switched(own)

    def _unswitched(self, own: Incarnation) -> list[Route]:
        """Return the ranks that may still write to a room through the old generation."""
        done = self.switching[own] | self.rank.rooms[own.room].local.arrived
        return [route for route in self.routes(own) if not (route.dummy or done >> route.bit & 1)]

    def _close_if_switched(self, own: Incarnation) -> None:
        if own in self.switching and not self._unswitched(own):
            del self.switching[own]
            self.advance()

    def _closed(self, is_done: bool) -> None:
        if is_done and not self.rank.stopped:
            self.rank.host.mark(self.rank.node, FENCE_ENDED)
            fenced = [own for own, generation in self.exposed.items() if generation == self.oldest]
            self.oldest += 1
            self.rank.timers.spread(self._fence, fenced)
        # This goes through the same queue, so that it runs after the last room is fenced.
        self.rank.timers.spread(self._changed, [is_done])

    def _fence(self, own: Incarnation) -> None:
        if self.exposed.get(own, self.oldest) < self.oldest:
            self.withdraw(own)
            self.on_fenced(own)

    def _changed(self, is_done: bool) -> None:
        """End a change. A failed one is retried at the next drain timeout of a quarantined room."""
        self.is_changing = False
        self.has_failed = not is_done
        if is_done:
            self.advance()


class Dropped:
    """Remembers the decode rooms to which a write was dropped. This record outlasts the rooms."""

    def __init__(self) -> None:
        self._rooms: dict[tuple[str, Incarnation], None] = {}
        self._instances: dict[tuple[str, int], None] = {}

    def add(self, node: str, theirs: Incarnation) -> None:
        """Record that bytes may arrive in this room at any time."""
        put_newest(self._rooms, (node, theirs), None, DROPPED_MAX)
        put_newest(self._instances, (node, theirs.epoch), None, DROPPED_MAX)

    def has(self, node: str, theirs: Incarnation) -> bool:
        """Return whether a write to this room was dropped, which forbids an AbortAck."""
        return (node, theirs) in self._rooms

    def concerns(self, node: str, epoch: int) -> bool:
        """Return whether a write to this instance was dropped, which forbids a Goodbye."""
        return (node, epoch) in self._instances
