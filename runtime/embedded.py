"""The ranks inside an endpoint: ``SenderRank`` and ``ReceiverRank`` with an engine, not a scheduler, around them."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any, Final

from kvpoll.runtime.host import Host
from kvpoll.runtime.pools.aux_row import AuxRow
from kvpoll.spec.trace import Committed, Computed, Released, Reserved
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import FAILED, SUCCESS
from kvpoll.statemachine.decisions import fences
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.ranks.decode import ReceiverRank
from kvpoll.statemachine.ranks.finder import PeerRank
from kvpoll.statemachine.ranks.host import Request, is_of
from kvpoll.statemachine.ranks.prefill import SenderRank
from kvpoll.statemachine.ranks.rank import Entry, Pool, Rank
from kvpoll.statemachine.ranks.uses import Uses

if TYPE_CHECKING:
    from kvpoll.runtime.endpoint import DecodeEndpoint, Endpoint, PrefillEndpoint
    from kvpoll.runtime.live_watch import LiveWatch

Pair = tuple[int, int]

READY_PAUSE_S: Final = 0.0005
"""Between two looks whether source pages are computed."""

UNOPENED_MAX: Final = 4096
UNOPENED_BYTES: Final = 16_384
"""So many rooms, of so many bytes each, may a decode rank announce that no engine here has asked for."""


class TargetPages(Pool):
    """The book of a decode rank's pages, which the engine allocates: which room holds which, each at most one."""

    def __init__(self, host: Any, node: str, size: int, freed: Callable[[Pair, int], None]) -> None:
        self.host, self.node, self.kind, self.size = host, node, "kv", size
        self.held: dict[Pair, tuple[int, ...]] = {}
        self.quarantined: set[Pair] = set()
        self._is_fenced = fences(host.profile)
        self._freed = freed
        self._taken: set[int] = set()

    @property
    def in_use(self) -> int:
        """How many pages are held."""
        return len(self._taken)

    @property
    def free(self) -> range:  # type: ignore[override]
        """As many as are not held; which ones, the engine knows."""
        return range(self.size - self.in_use)

    def holder(self, pages: tuple[int, ...]) -> str | None:
        """Who holds one of these pages already, for people to read."""
        if self._taken.isdisjoint(pages):
            return None
        page = next(page for page in pages if page in self._taken)
        room, attempt = next(pair for pair, theirs in self.held.items() if page in theirs)
        return f"page {page} is still held by room {room} attempt {attempt}: wait for its pages_free"

    def take(self, incarnation: Incarnation, pages: tuple[int, ...]) -> None:
        """The engine has given these pages to a room."""
        pair = incarnation.pair
        self.held[pair] = self.held.get(pair, ()) + pages
        fresh = self._enter(incarnation, pages)
        if fresh and self.host.wants(Reserved):
            self.host.emit(Reserved(self.host.now, self.node, self.kind, incarnation, fresh))

    def release(self, incarnation: Incarnation) -> None:
        """No byte of these pages will be read or written for the room any more, not even one that is on its way."""
        self.fence(incarnation)
        pages = self.held.pop(incarnation.pair, ())
        self.quarantined.discard(incarnation.pair)
        self._leave(incarnation, pages)
        self._freed(incarnation.pair, len(pages))

    def _enter(self, incarnation: Incarnation, pages: tuple[int, ...]) -> tuple[int, ...]:
        """Note who uses them; those that nobody did."""
        self._taken.update(pages)
        return pages

    def _leave(self, incarnation: Incarnation, pages: tuple[int, ...]) -> None:
        self._taken.difference_update(pages)
        self._tell_released(incarnation, pages)

    def _tell_released(self, incarnation: Incarnation, pages: tuple[int, ...]) -> None:
        if self.host.wants(Released):
            self.host.emit(Released(self.host.now, self.node, self.kind, incarnation, pages, len(self.free)))


class SourcePages(TargetPages):
    """That of a prefill rank: several rooms may read a page, as they do with a common prefix. A trace knows one owner
    of a page. It is the first reader, until the last one has left.
    """

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._readers: dict[int, list[Incarnation]] = {}  # of each page, where there is a trace

    @property
    def in_use(self) -> int:
        return len(self._readers) if self.host.wants(Reserved) else sum(map(len, self.held.values()))

    def _enter(self, incarnation: Incarnation, pages: tuple[int, ...]) -> tuple[int, ...]:
        if not self.host.wants(Reserved):  # nobody asks how many they are
            return ()
        fresh = tuple(dict.fromkeys(page for page in pages if page not in self._readers))
        for page in pages:
            self._readers.setdefault(page, []).append(incarnation)
        return fresh

    def _leave(self, incarnation: Incarnation, pages: tuple[int, ...]) -> None:
        left: dict[Incarnation, list[int]] = {}
        for page in pages if self._readers else ():
            readers = self._readers[page]
            if len(readers) > 1:
                readers.pop()
            else:
                left.setdefault(readers[0], []).append(page)
        for owner, theirs in left.items():
            for page in theirs:
                del self._readers[page]
            self._tell_released(owner, tuple(theirs))


class RoomsByPeer:
    """Which rooms have to do with a rank of the other side. When it falls silent or comes back, nobody has time to look
    through those of all ranks, which are as many as were served in minutes.
    """

    def __init__(self) -> None:
        self._numbers: dict[str, dict[int, None]] = {}

    def add(self, node: str, number: int) -> None:
        """A room has to do with it."""
        self._numbers.setdefault(node, {})[number] = None

    def remove(self, node: str, number: int) -> None:
        """That room is forgotten."""
        numbers = self._numbers.get(node, {})
        numbers.pop(number, None)
        if not numbers:
            self._numbers.pop(node, None)

    def rooms(self, name: str, known: dict[int, Room]) -> list[Room]:
        """Those of an engine, or a rank, of that name."""
        numbers = [number for node, theirs in self._numbers.items() if is_of(node, name) for number in theirs]
        return [known[number] for number in dict.fromkeys(numbers) if number in known]


def _request(rid: str, pair: Pair) -> Request:
    """A request as ranks know it; what only a scheduler needs is left at zero."""
    return Request(rid, pair, 0.0, 0, 0, 0, 0, 0, 0)


class EmbeddedRank(Rank):
    """What both ranks have in common. Their engine is the endpoint, which is told how transfers go."""

    engine: Endpoint
    host: Host
    kv: TargetPages

    def __init__(self, engine: Endpoint, *place: Any) -> None:
        super().__init__(engine, *place)
        self._by_peer = RoomsByPeer()

    def rooms_of(self, name: str) -> list[Room]:
        return self._by_peer.rooms(name, self.rooms)

    def refused(self, entry: Entry) -> None:
        self.engine.polled(entry.request.pair, "Failed", entry.rejected)

    def waiting_for_rows(self) -> int:
        """Transfers that stand still until an aux row of this rank is free. Any thread may ask."""
        return self.host.writes.waiting

    def quarantined_pages(self) -> int:
        """Pages of failed rooms whose writes are not proven to be over. Any thread may ask."""
        held = [(self.rooms.get(number), pages) for (number, _), pages in list(self.kv.held.items())]
        return sum(len(pages) for room, pages in held if room and room.local.lease in ("Draining", "Quarantined"))


class Sender(EmbeddedRank, SenderRank):
    """A prefill rank that does what its engine says."""

    uses: Uses

    def __init__(self, engine: PrefillEndpoint, *place: Any) -> None:
        super().__init__(engine, *place)
        self.uses = engine.uses
        self.kv = SourcePages(self.host, self.node, self.kv.size, engine.freed)
        self._unready: dict[Pair, deque[tuple[Any, ...]]] = {}
        self._announced: dict[int, dict[str, int]] = {}
        self._unopened: Counter[str] = Counter()

    # -- from decode

    def receive(self, message: str, incarnation: Incarnation, *arguments: Any) -> None:
        number, size = incarnation.room, 1
        if message == "Metadata":
            (destination,) = arguments
            peer, theirs, memory = destination.node, destination.incarnation, destination.memory
            size += (40 * len(destination.pages) + len(memory.descriptor) + len(memory.layout)) // UNOPENED_BYTES
        else:
            _, peer, theirs, _ = arguments
        room = self.rooms.get(number)
        if (room is None or not room.local.owned) and self._unopened[peer] + size > UNOPENED_MAX:
            self._refuse(message, peer, theirs)
            return
        super().receive(message, incarnation, *arguments)
        room = self.rooms.get(number)
        if room is None:
            return
        if peer in [each.node for each in self.others(room)]:
            self._by_peer.add(peer, number)
        if room.local.poll == "Announced":
            sizes = self._announced.setdefault(number, {})
            sizes[peer] = sizes.get(peer, 0) + size
            self._unopened[peer] += size
            if self.engine.is_draining:
                self._never_open(room)

    def _refuse(self, message: str, peer: str, theirs: Incarnation) -> None:
        """Remember nothing of a room that nobody here has asked for."""
        self.host.plane.drop("too_many_rooms", f"{message} of {peer} for room {theirs.room}")
        if message == "Metadata":
            self.host.send(self.node, peer, "Status Failed", theirs, self.unique_index, "Failed", "too_many_rooms")
        else:
            self.host.send(self.node, peer, "AbortAck", theirs, self.unique_index, self.epoch)

    def forget(self, incarnation: Incarnation) -> None:
        number, known = incarnation.room, self.destinations.get(self.key(incarnation), {}).values()
        self._was_opened(number)
        for destination in known:
            self._by_peer.remove(destination.node, number)
        super().forget(incarnation)

    def _was_opened(self, number: int) -> None:
        """Or forgotten: it does not count any more against who has announced it."""
        for peer, size in self._announced.pop(number, {}).items():
            self._unopened[peer] -= size
            if not self._unopened[peer]:
                del self._unopened[peer]

    def entry_key(self, pair: Pair) -> Hashable:
        """Decode may have counted otherwise."""
        return pair[0] if pair[0] in self.uses else super().entry_key(pair)

    def wanted(self, pair: Pair) -> int:
        """How many pages decode asks for."""
        known = self.destinations.get(self.key(Incarnation(*pair, self.epoch)), {}).values()
        return max([len(each.pages) for each in known] or [0])

    # -- from the engine

    def begin(self, pair: Pair, rid: str, engine: str) -> None:
        """Open a room."""
        if self.engine.is_closed:
            return  # it fails with the endpoint
        entry = Entry(_request(rid, pair), self.epoch)
        self.by_pair[pair] = entry
        self._was_opened(pair[0])
        self.open(entry)

    def send_chunk(self, pair: Pair, pages: tuple[int, ...], last: bool, row: AuxRow | None, after: Any = None) -> None:
        """The next pages of a prompt, and with the last of them what ``row`` says: write them once they are computed,
        one chunk after the other.
        """
        if after is None and pair not in self._unready:
            self._send(pair, pages, last, row)
            return
        is_computed = getattr(after, "query", after or (lambda: True))
        self._unready.setdefault(pair, deque()).append((is_computed, pages, last, row))
        if len(self._unready[pair]) == 1:
            self._look(pair)

    def _look(self, pair: Pair) -> None:
        """Send the chunks that are computed."""
        waiting = self._unready[pair]
        while waiting:
            try:
                if self._is_wanted(pair) and not waiting[0][0]():
                    self.host.after(READY_PAUSE_S * self.host.loop.speed, self._look, pair)
                    return
            except BaseException as error:  # the device has failed, or the engine's function
                self.host.explain(Incarnation(*pair, self.epoch), f"{type(error).__name__}: {error}")
                self.give_up(pair, "not_computed")
            self._send(pair, *waiting.popleft()[1:])
        del self._unready[pair]

    def _is_wanted(self, pair: Pair) -> bool:
        """Would pages of this request be sent? Those of one that was given up are the engine's again at once."""
        entry = self.by_pair.get(pair)
        return entry is not None and self.poll(entry) in ("WaitingForInput", "Transferring")

    def _send(self, pair: Pair, pages: tuple[int, ...], last: bool, row: AuxRow | None) -> None:
        if not self._is_wanted(pair):
            self.engine.freed(pair, len(pages))
            return
        entry = self.by_pair[pair]
        own, first = entry.incarnation, len(entry.pages)
        if not self.has_place_for(entry, first + len(pages), last):
            self.engine.freed(pair, len(pages))
            return
        if row is not None:
            self.host.writes.said[pair] = row
        self.kv.take(own, pages)
        self.deliver("PagesReserved", own)
        entry.pages += pages
        chunk, entry.chunk = entry.chunk, entry.chunk + 1
        if self.host.wants(Computed):
            self.host.emit(Computed(self.host.now, self.node, own, chunk, pages))
        self.host.fetch(pages)
        self.post(entry, chunk, first, pages, last)

    def give_up(self, pair: Pair, cause: str) -> None:
        """The engine aborts."""
        entry = self.by_pair.get(pair)
        if entry is not None and entry.rejected is None and self.poll(entry) != "Retired":
            self.deliver("AbortRequested", entry.incarnation, cause)

    def finish(self, pair: Pair) -> None:
        """The engine is done with a request."""
        entry = self.by_pair.pop(pair, None)
        if entry is None:
            return
        if entry.rejected is None:
            if self.poll(entry) not in ("Failed", "Success", "Retired", "Absent"):
                self.deliver("AbortRequested", entry.incarnation, "released")
            self.deliver("Cleared", entry.incarnation)
        self.engine.over(pair)

    # -- what the machine orders

    def register(self, fact: str) -> None:
        before = self.registration.state
        super().register(fact)
        if self.registration.state != before:
            self.host.moment(self.registration.state.lower(), server=self.engine.name)

    def poll_changed(self, room: Room) -> None:
        pair, poll = room.incarnation.pair, room.local.poll
        self.engine.polled(pair, poll, self.host.why(room) if poll == "Failed" else None)
        super().poll_changed(room)
        if poll == "Retired":
            for destination in self.others(room):
                self._part(destination.node)

    def release_pages(self, own: Incarnation, about: Any, origin: Any) -> None:
        self.host.writes.said.pop(own.pair, None)
        super().release_pages(own, about, origin)

    def standing(self) -> tuple[bool, str]:
        """Can requests reach this rank, and how it is registered."""
        state = self.registration.state
        return state == "Registered" and not self.stopped, state.lower()

    # -- leaving

    def leave(self, then: Callable[[], None] = lambda: None) -> None:
        """Its engine admits nothing more. Who waits for a room that nobody has opened hears of it now, and who has
        nothing to do with this rank any more asks the server for its successor.
        """
        for room in list(self.rooms.values()):
            self._never_open(room)
        for node in list(self.host.directory):
            self._part(node)
        super().leave(then)

    def _never_open(self, room: Room) -> None:
        if room.local.poll == "Announced":
            self.host.explain(room.incarnation, "this prefill drains")
            self.timers.cancel(room.incarnation, "announced")
            self._deadline(room.incarnation, "announced")

    def _part(self, node: str) -> None:
        if self.engine.is_draining and not self.concerns(node):
            self.host.part(node)


class Receiver(EmbeddedRank, ReceiverRank):
    """A decode rank that does what its engine says."""

    def __init__(self, engine: DecodeEndpoint, watch: LiveWatch | None, *place: Any) -> None:
        super().__init__(engine, *place)
        self.kv = TargetPages(self.host, self.node, self.kv.size, engine.freed)
        self.committed: set[Pair] = set()
        self._presumed = None if watch is None else watch.presumed(self)
        self._rowless: deque[tuple[Pair, tuple[int, ...]]] = deque()

    # -- from prefill

    def found(self, own: Incarnation, peers: tuple[PeerRank, ...]) -> None:
        for peer in peers:
            self._by_peer.add(peer.node, own.room)
        super().found(own, peers)

    def forget(self, incarnation: Incarnation) -> None:
        for peer in self.peers.get(self.key(incarnation), ()):
            self._by_peer.remove(peer.node, incarnation.room)
        super().forget(incarnation)

    def receive_status(self, incarnation: Incarnation, index: int, outcome: str, cause: str | None) -> None:
        if self._presumed is not None and outcome == "Success":
            self._presumed.quiet(incarnation, index)
        super().receive_status(incarnation, index, outcome, cause)

    def receive_ack(self, incarnation: Incarnation, index: int, epoch: int) -> None:
        if self._presumed is not None:
            self._presumed.quiet(incarnation, index, epoch)
        super().receive_ack(incarnation, index, epoch)

    def declare_dead(self, name: str, alive_since: int, ended: int | None = None) -> None:
        if self._presumed is not None:
            self._presumed.ended(name, alive_since, ended)
        super().declare_dead(name, alive_since, ended)

    # -- from the engine

    def begin(self, pair: Pair, rid: str, engine: str) -> None:
        """Open a room, and find the way to its prefill ranks."""
        if self.engine.is_closed:
            return  # it fails with the endpoint
        entry = Entry(_request(rid, pair), self.epoch)
        entry.engine = engine
        self.host.watch_server(engine)
        self.by_pair[pair] = entry
        if self.deliver("RequestOpened", entry.incarnation) and entry.rejected is None:
            self.finder.find(entry)

    def publish_to(self, pair: Pair, pages: tuple[int, ...]) -> None:
        """The engine has memory for a request. It waits for an aux row where there are some and all are in use."""
        self._rowless.append((pair, pages))
        self._publish_next()

    def _publish_next(self) -> None:
        while self._rowless and (self.aux.free or not self.aux.size or not self._waits(self._rowless[0][0])):
            pair, pages = self._rowless.popleft()
            entry = self.by_pair.get(pair)
            holder = self.kv.holder(pages) if self._waits(pair) else None
            if entry is None or holder is not None or not self._waits(pair):
                self.engine.freed(pair, len(pages))
                if holder is not None and entry is not None:
                    self.host.explain(entry.incarnation, holder)
                    self.give_up(pair, "page_in_use")
                continue
            self.kv.take(entry.incarnation, pages)
            rows = self.aux.reserve(entry.incarnation, min(1, self.aux.size))
            assert rows is not None
            self.publish(entry, pages, rows[0] if rows else -1)

    def _waits(self, pair: Pair) -> bool:
        """Does this room wait for memory?"""
        room = self.rooms.get(pair[0])
        waits = room is not None and room.incarnation.pair == pair and room.local.poll == "WaitingForInput"
        return waits and pair in self.by_pair

    def waiting_for_rows(self) -> int:
        return 0 if self.aux.free or not self.aux.size else len(self._rowless)

    def row_of(self, pair: Pair) -> int | None:
        """The aux row of a room. Any thread may ask."""
        rows = self.aux.held.get(pair)
        return rows[0] if rows else None

    def row_owner(self, entry: Entry) -> tuple[Pair | None, str | None]:
        """Where the layout has no rows, there is none that could be another's."""
        return super().row_owner(entry) if self.aux.size else (entry.request.pair, None)

    def give_up(self, pair: Pair, cause: str) -> None:
        """The engine aborts."""
        entry = self.by_pair.get(pair)
        if entry is not None and entry.rejected is None and pair not in self.committed:
            self.deliver("AbortRequested", entry.incarnation, cause)

    def commit(self, pair: Pair) -> None:
        """The engine decodes from the pages now: the room is over, the pages are the engine's until ``finish``. What it
        has aborted after Success has no pages any more.
        """
        entry = self.by_pair.get(pair)
        if entry is not None and pair in self.kv.held and self.report(entry).poll == SUCCESS:
            self.committed.add(pair)
            if self.host.wants(Committed):
                own = entry.incarnation
                self.host.emit(Committed(self.host.now, self.node, own, (), None, *self.row_owner(entry)))
            self.deliver("Cleared", entry.incarnation)

    def finish(self, pair: Pair) -> None:
        """The engine is done with a request and, if it was committed, with its pages."""
        self.commit(pair)
        entry = self.by_pair.pop(pair, None)
        if entry is None:
            return
        own = entry.incarnation
        if pair in self.committed:
            self.committed.discard(pair)
            self.kv.release(own)
            self.aux.release(own)
            self._publish_next()
        elif entry.rejected is None:
            if self.report(entry).poll != FAILED:
                self.deliver("AbortRequested", own, "released")
            self.deliver("Cleared", own)
        self.engine.over(pair)

    def leave(self, then: Callable[[], None] = lambda: None) -> None:
        """Nobody lists a decode rank."""
        then()

    # -- what the machine orders

    def memory_came_back(self) -> None:
        self._publish_next()

    def poll_changed(self, room: Room) -> None:
        pair, local = room.incarnation.pair, room.local
        if local.poll != "Failed":
            if local.poll == "Success":
                self.host.bring(self.kv.held.get(pair, ()))
            self.engine.polled(pair, local.poll, None)
            return
        cause, entry = self.host.why(room), self.by_pair.get(pair)
        if entry is not None and str(cause).startswith(("topology_", "route_")):
            cause = f"{cause}: {self.host.misfits.get(entry.engine)}"
        self.engine.polled(pair, local.poll, cause)
        for waiting in [each for each in self._rowless if each[0] == pair]:
            self._rowless.remove(waiting)
            self.engine.freed(pair, len(waiting[1]))

    def standing(self) -> tuple[bool, str]:
        """Can requests finish on this rank?"""
        return not self.stopped, "serving"
