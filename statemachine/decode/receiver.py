"""Runs the protocol on decode: it finds routes, publishes pages, aborts, and frees pages.

Its parts have one job each: ``finder`` (lookups), ``identity`` (which request a message is about),
``receipts`` (whose KV has arrived), ``endings`` (who must still learn of a request's end),
``successors`` (the search for a restarted prefill), ``failing_peers`` (for the health report), and
``keep_alives`` (with the messages that a defect declares).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from operator import attrgetter
from typing import ClassVar, Final, get_args

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.declarations import SENDS_DECLARED, fact_of
from kvpoll.spec.timers import limiting
from kvpoll.spec.trace import Addressed, Fenced, Pair, engine_of, is_of
from kvpoll.spec.vocabulary import DECLINED, DRAINING, Incarnation, Poll
from kvpoll.statemachine.decisions import fences
from kvpoll.statemachine.decode import identity, keep_alives, receipts, repeats
from kvpoll.statemachine.decode.endings import DecodeEndings
from kvpoll.statemachine.decode.failing_peers import FailingPeers
from kvpoll.statemachine.decode.finder import Finder, PeerRank, mask_of
from kvpoll.statemachine.decode.successors import Successors
from kvpoll.statemachine.groups import Pages, PageSet
from kvpoll.statemachine.machine import Argument, Room
from kvpoll.statemachine.ranks import device_waits
from kvpoll.statemachine.ranks.client import Client, Entry, RankConfig
from kvpoll.statemachine.ranks.fence import Generations
from kvpoll.statemachine.ranks.host import Host, PeerInstance, Problem
from kvpoll.statemachine.ranks.messages import (
    Abort,
    AbortAck,
    Answer,
    AnyMessage,
    Destination,
    Goodbye,
    KeepAliveAck,
    Leaving,
    Metadata,
    Publication,
    Status,
    SwitchAck,
    ToDecode,
    WriteGrant,
    WriteRequest,
)
from kvpoll.statemachine.ranks.pool import Pool
from kvpoll.statemachine.ranks.quarantine import UNPROVEN
from kvpoll.statemachine.ranks.rank import LIVE, Rank, Repair, Trigger

IS_DUMMY: Final = attrgetter("dummy")

AWAITS_WRITERS: Final = limiting("writers")

ANSWERS: Final = get_args(Answer)

MISROUTED: Final = ("never_opened", "prefill_lost")
"""With these causes, prefill reports that a request may have been meant for another instance."""

FAILED_MAX: Final = 1 << 16
"""Most failed attempts to remember."""

IDLE_CHECK_S: Final = 0.001
"""Polling interval for pages that are published once the device is done with them."""


class Receiver(Rank):
    """Runs the protocol for one decode rank.

    The engine calls ``admit``, ``publish``, ``abort``, ``commit``, ``release``, ``decline`` and
    ``drain``.

    routes: the prefill ranks of each room.
    publications: the number of each room's pages, which messages name even after the release.
    aux: the aux rows.
    rowless: published pages that wait for an aux row.
    is_starved: all aux rows, or all pages of a group, are quarantined, and no fence will bring them
        back.
    generations: the transport's generations (``ranks/fence.py``), or None if it has none.
    ungranted: published rooms whose writers must ask first, and have not.
    in_use: pages that the device may still access, with the function that reports when it is done.
    failed: the incarnations for which a write, or the answer to an abort, may still arrive. No
        explored request has the number of an earlier one, so the explorer leaves this out.
    """

    role = "receiver"
    FORGETTABLE: ClassVar = {"failed"}
    MESSAGES: ClassVar = get_args(ToDecode)

    def __init__(
        self, host: Host, client: Client, config: RankConfig, taken: PageSet | None = None
    ) -> None:
        super().__init__(host, client, config, host.machines.receiver)
        self.aux = Pool(host, self.node, "aux", config.rows)
        self.routes: dict[tuple[int, ...], tuple[PeerRank, ...]] = {}
        self.publications: dict[tuple[int, ...], int] = {}
        self.rowless: OrderedDict[Entry, Pages] = OrderedDict()
        self.in_use: dict[Entry, tuple[Pages, Callable[[], bool]]] = {}
        self.endings = DecodeEndings(self, self)
        self.finder = Finder(self, self.endings, self._found)
        self.successors = Successors(self, self.endings)
        self.failing_peers = FailingPeers(self)
        self._taken: PageSet = set[int]() if taken is None else taken  # all pages in ``held``
        self._fences = fences(host.profile)
        self.failed: dict[Incarnation, int] = {}
        self.is_starved = False
        guard = host.write_guard if self._fences else ""
        self.generations: Generations | None = None
        if guard == "generations":
            self.generations = Generations(self, self._generation_closed, self._routes_of)
        self.ungranted: set[Incarnation] | None = set() if guard else None

    def kept(self) -> dict[str, int]:
        successor_searches = len(self.successors.searches) + len(self.successors.checks)
        return super().kept() | {
            "peers": len(self.routes),
            "publications": len(self.publications),
            "searches": self.finder.searches() + successor_searches,
            "aux_rows": self.aux.size - len(self.aux.free),
            "rowless": len(self.rowless) + len(self.in_use),
            "introductions": len(self.endings.backoff.due),
            "untold": len(self.endings.ends) + len(self.endings.rejected),
            "endings": len(self.endings.states),
            "ungranted": len(self.ungranted or ()),
            "exposed": 0 if self.generations is None else len(self.generations.exposed),
        }

    def can_serve(self) -> bool:
        return not self.stopped and not self.is_starved

    @property
    def is_drained(self) -> bool:
        return super().is_drained and not self.endings.step_drain_check()

    def idle_engines(self, engines: Iterable[str]) -> Iterator[str]:
        """Yield those of these prefill engines that no request, room or lookup needs."""
        named = {entry.engine for entry in self.entries.values()}
        named.update(end.engine for end in self.endings.ends.values())
        named.update(self.successors.searches, self.finder.first_calls)
        for engine in engines:
            if engine in named or self.finder.is_asking(engine):
                continue
            peers = self.peers.instances(engine)
            if not any(self.concerns(peer.name, peer.epoch) for peer in peers):
                yield engine

    # -- calls of the engine

    def upcoming(self, number: int) -> int:
        attempt = super().upcoming(number)
        # A room's count can be evicted sooner than its failed attempts.
        while self.failed and (number, attempt, self.epoch) in self.failed:
            attempt += 1
        return attempt

    def admit(self, pair: Pair, engine: str, prefill_dp: int | None = None) -> Entry:
        """Start a request. During a drain it fails at once, and prefill is notified as usual.

        engine: the prefill engine that runs its prompt.
        prefill_dp: that engine's DP rank, if the router has named one.
        """
        entry = self._admit(pair, engine, prefill_dp)
        if self.is_draining:
            self.abort(pair, DRAINING)
        return entry

    def _open(self, entry: Entry) -> None:
        own = entry.incarnation
        # A late write or acknowledgement would pass for this request's. A tombstone rejects it too.
        if own in self.failed and self.poll(entry) == "Absent":
            self.reject_request(own)
            return
        if not self.deliver("RequestOpened", own):
            return
        if entry.rejected is None:
            self.finder.find(entry)
            return
        may_send_abort = self.endings.reject(entry)
        if may_send_abort:
            self._remember_failure(own)

    def _remember_failure(self, own: Incarnation) -> None:
        evicted_room = put_newest(self.failed, own, own.room, FAILED_MAX)
        if evicted_room is not None:
            self.numbers.changed(evicted_room)

    def decline(self, pair: Pair, engine: str, prefill_dp: int | None = None) -> None:
        """Report to prefill that this rank will not serve a request."""
        self._admit(pair, engine, prefill_dp)
        self.abort(pair, DECLINED)
        self.release(pair)

    def publish(self, pair: Pair, pages: Pages, is_idle: Callable[[], bool] | None = None) -> None:
        """Send the destination pages to prefill, once they are idle and an aux row is free.

        is_idle: whether the device has finished its work for the pages' previous owner. Prefill's
            writes are not ordered with that work, so it could overwrite them.

        The rank holds the pages until ``Client.pages_freed``; those of a request that has failed
        come back at once.
        """
        entry = self.entries.get(pair)
        if entry is None or self.poll(entry) != "WaitingForInput":
            self.client.pages_freed(Incarnation(*pair, self.epoch), pages, were_taken=False)
        elif is_idle is not None:
            self.in_use[entry] = pages, is_idle
            self._publish_if_idle(entry)
            if entry in self.in_use and device_waits.need_polling([is_idle], self._on_device_event):
                self.timers.repeat(IDLE_CHECK_S, self._check_device)
        elif self.aux.size and (self.rowless or not self.aux.free):
            self.rowless[entry] = pages
            self._publish_waiting()
        else:
            self._publish(entry, pages)

    def _check_device(self) -> bool:
        if self.stopped:
            return False
        device_waits.check(self.in_use, self._awaited, self._publish_if_idle)
        queries = (is_idle for _, is_idle in self.in_use.values())
        return device_waits.need_polling(queries, self._on_device_event)

    def _on_device_event(self) -> None:
        device_waits.check_now(self.timers, IDLE_CHECK_S, self._check_device)

    def _awaited(self, entry: Entry) -> device_waits.Query | None:
        return self.in_use[entry][1] if entry in self.in_use else None

    def _publish_if_idle(self, entry: Entry) -> None:
        pages, is_idle = self.in_use[entry]
        try:
            if not is_idle():
                return
        except BaseException as error:  # raised by the device, or by the engine's function
            self.fail(entry.incarnation, "not_computed", f"{type(error).__name__}: {error}")
        # A failure has already removed the request, and returned its pages.
        if entry in self.in_use:
            del self.in_use[entry]
            self.publish(entry.incarnation.pair, pages)

    def _publish_waiting(self) -> None:
        while self.rowless and self.aux.free:
            entry, pages = self.rowless.popitem(last=False)
            self._publish(entry, pages)
        if self.rowless and self.is_starved:
            starved = self.rowless
            self.rowless = OrderedDict()
            self.timers.spread(self._fail_starved, list(starved.items()))

    def _fail_starved(self, waiting: tuple[Entry, Pages]) -> None:
        entry, pages = waiting
        self.client.pages_freed(entry.incarnation, pages, were_taken=False)
        self.fail(
            entry.incarnation, "memory_quarantined", "all aux rows are quarantined; see health()"
        )

    def _publish(self, entry: Entry, pages: Pages) -> None:
        """Take the pages and an aux row, and send their addresses to prefill."""
        own = entry.incarnation
        if not self._taken.isdisjoint(pages):
            page = next(page for page in pages if page in self._taken)
            room, attempt = next(pair for pair, theirs in self.held.items() if page in theirs)
            self.client.pages_freed(own, pages, were_taken=False)
            reason = (
                f"page {page} is still held by room {room} attempt {attempt}: "
                "wait for its pages_reusable"
            )
            self.fail(own, "page_in_use", reason)
            return
        entry.pages = self.held[own.pair] = pages
        self._taken.update(pages)
        digest, digest_bytes = self.client.expected_digest(entry)
        number = self.host.publication_number(self.node, own)
        entry.publication = Publication(number, digest, digest_bytes)
        self.publications[self.key(own)] = number
        self.endings.step("SidesMet", own)
        self.client.pages_taken(entry, pages)
        rows = self.aux.reserve(own, count=min(1, self.aux.size))
        if self.ungranted is not None and self._writers_ask(own):
            self.ungranted.add(own)
        try:
            if rows:
                entry.row = rows[0]
                self.client.clear_row(entry.row)
        finally:  # The table returns only pages that it knows of.
            is_reserved = self.deliver("PagesReserved", own)
        if is_reserved and self.deliver("MetadataSent", own):
            self.send_metadata(own)

    def _writers_ask(self, own: Incarnation) -> bool:
        """Return whether every prefill rank of a room has to ask for a grant before it writes."""
        routes = self._routes_of(own)
        return self.ungranted is not None and all(route.protection == "grants" for route in routes)

    def commit(self, pair: Pair) -> None:
        """Let the engine decode from the pages until ``release``, unless an abort freed them."""
        entry = self.entries.get(pair)
        if entry is None or entry.is_committed or (entry.pages and pair not in self.held):
            return
        entry.is_committed = True
        self.client.committed(entry)
        self.deliver("Cleared", entry.incarnation)

    def release(self, pair: Pair) -> None:
        """Drop a request and its pages. A Success that was not aborted counts as committed."""
        entry = self.entries.get(pair)
        if entry is None:
            return
        if not entry.is_committed and pair in self.held and self.poll(entry) == "Success":
            self.commit(pair)
        super().release(pair)
        if entry.is_committed:
            self.release_pages(entry.incarnation)

    # -- messages from prefill

    def identify(self, message: AnyMessage) -> Incarnation | None:
        if not isinstance(message, ANSWERS):
            return None
        return identity.identify(self, self._routes_of(message.addressed), message)

    def apply(self, own: Incarnation, message: AnyMessage) -> None:
        if isinstance(message, Status):
            self.receive_status(own, message)
        elif isinstance(message, KeepAliveAck):
            keep_alives.receive(self, self.endings, own, message)
        elif isinstance(message, AbortAck):
            self.receive_ack(own, message)
        elif isinstance(message, WriteRequest):
            self.receive_write_request(own, message)
        elif isinstance(message, SwitchAck) and self.generations is not None:
            self.generations.note_switch(own, message)
        elif isinstance(message, Leaving):
            self.rerouted(message.node)
        elif isinstance(message, Goodbye):
            self.receive_goodbye(message)

    def receive_status(self, own: Incarnation, message: Status) -> None:
        """Handle a prefill rank's report that its part of a transfer has succeeded or failed."""
        index = message.bit
        cause = message.cause
        if message.reason:
            self.host.explain(own, message.reason)
        if cause in MISROUTED and own.pair in self.entries:
            self.finder.drop(self.entries[own.pair].engine)
        problem = None
        if message.outcome == "Success":
            problem = receipts.check(self, self._routes_of(own), own, message)
        if problem is not None:
            self._refuse_kv(own, problem)
        else:
            self.deliver("StatusReceived", own, (index, message.outcome, cause), message)
        if cause not in MISROUTED:
            self.endings.answered(own, index)

    def _refuse_kv(self, own: Incarnation, problem: Problem) -> None:
        if problem is receipts.WRONG_PROMPT:
            self.host.mark(self.node, "other_prompt_refused")
        else:
            self.host.explain(own, problem.reason)
        self.deliver("AbortRequested", own, problem.cause)

    def receive_ack(self, own: Incarnation, message: AbortAck) -> None:
        """Handle a prefill instance's report that none of its writes to this room is running."""
        self.endings.answered(own, message.bit)
        routes = [route for route in self._routes_of(own) if route.bit == message.bit]
        # Prefill cannot know when decode's own reads end.
        if self._may_be_reading(routes):
            return
        for route in routes:
            # A successor's answer does not prove that the old process has stopped writing.
            is_from_writer = route.epoch == message.sender_epoch
            if not is_from_writer and not self.peers.confirm_quiet(route.node, route.epoch):
                return
        fact = fact_of(message.name) if message.name else "AbortAcknowledged"
        self.deliver(fact, own, message.bit, message)

    def receive_write_request(self, own: Incarnation, message: WriteRequest) -> None:
        """Allow a prefill rank to write. For a failed request, the abort is the only answer."""
        entry = self.entries.get(own.pair)
        if entry is None or entry.incarnation != own:
            return
        if entry.pages and self.poll(entry) == "WaitingForInput":
            if self.ungranted is not None:
                self.ungranted.discard(own)
            grant = WriteGrant(addressed=message.sender, node=self.node, sender=own)
            self.host.send(self.node, message.node, grant)

    def keep_alive(self, entry: Entry) -> None:
        """Ask prefill whether it still holds a request, unless this engine cannot serve it."""
        if not self.is_stalled and (entry.pages or not self.is_starved):
            own = entry.incarnation
            keep_alives.send(self, own, self._routes_of(own), has_published=bool(entry.pages))

    # -- actions

    def act(self, action: str, own: Incarnation, argument: Argument, trigger: Trigger) -> None:
        if action == "NotifyPrefill":
            skip = repeats.skipped(self._routes_of(own), trigger)
            self.notify_prefill(own, trigger == "overdue", skip)
        elif action == "SendMetadata":
            self.send_metadata(own, repeats.skipped(self._routes_of(own), trigger))
        elif action == "QuarantinePages":
            self.host.mark(self.node, "pages_quarantined")
            self._reclaim(own)
        elif action in SENDS_DECLARED:
            keep_alives.send_declared(self, action, own, str(argument), trigger)
        else:
            super().act(action, own, argument, trigger)

    def _found(self, own: Incarnation, routes: tuple[PeerRank, ...]) -> None:
        """Record the prefill ranks that a lookup has found for a room."""
        key = self.key(own)
        if key in self.routes:
            self.unindex(self.routes[key], own.room)
        self.routes[key] = routes
        self.index(self.rooms[own.room])
        self.endings.holder_changed(own.room)
        self.endings.step("PrefillFound", own)

    def _routes_of(self, own: Incarnation) -> tuple[PeerRank, ...]:
        return self.routes.get(self.key(own), ())

    def forget(self, incarnation: Incarnation) -> None:
        key = self.key(incarnation)
        self.unindex(self.routes.pop(key, ()), incarnation.room)
        self.publications.pop(key, None)
        self.endings.forget(incarnation)

    def poll_changed(self, own: Incarnation, poll: Poll, cause: str | None) -> None:
        self.client.polled(own.pair, poll, cause)
        if self.endings.rejected:
            self.endings.holder_changed(own.room)
        if poll == "Failed":
            self._failed(own)
        elif poll == "Success":
            if self.generations is not None:
                self.generations.withdraw(own)
            entry = self.entries.get(own.pair)
            if entry is not None:
                self.endings.ended("DecodeSucceeded", entry)
                if self.failing_peers.streaks:
                    self.failing_peers.succeeded(entry)

    def _failed(self, own: Incarnation) -> None:
        if self.tracks_attempts:
            self._remember_failure(own)
        if self.generations is not None:
            self.generations.note_failure(own)
        entry = self.entries.get(own.pair)
        if entry is not None:
            self.endings.ended("DecodeFailed", entry)
            self.failing_peers.failed(entry)
            if entry in self.rowless:
                pages = self.rowless.pop(entry)
                self.client.pages_freed(own, pages, were_taken=False)
            elif entry in self.in_use:
                pages, _ = self.in_use.pop(entry)
                self.client.pages_freed(own, pages, were_taken=False)

    def send_metadata(self, own: Incarnation, skip: int = 0) -> None:
        """Action: send a request's pages to its prefill ranks, except those in the mask ``skip``.

        The first rank fills the aux row.
        """
        room = self.rooms.get(own.room)
        if room is None or room.local.poll in ("Success", "Retired"):
            publication = self.publications.get(self.key(own), 0)
            repeats.remind_dummies(self, own, publication, self._routes_of(own), skip)
            return
        entry = self.entries.get(own.pair)
        if entry is None or entry.publication is None:
            return

        host = self.host
        generation = 0
        if self.generations is not None:
            generation = self.generations.expose(own)
        asks_first = self._writers_ask(own)
        # A writer that has succeeded may have deleted the room, and would take this for a new one.
        skip |= room.local.arrived if self.tracks_attempts else 0
        for index, route in enumerate(self._routes_of(own)):
            if skip & 1 << route.bit:
                continue
            if host.wants(Addressed):
                event = Addressed(
                    host.now, self.node, own, route.node, route.epoch, host.true_epoch(entry.engine)
                )
                host.emit(event)
            wants_digest = self.tracks_attempts and not route.dummy
            destination = Destination(
                node=self.node,
                incarnation=own,
                bit=self.config.tp,
                pages=() if route.dummy else entry.pages,
                row=entry.row if index == 0 else None,
                siblings=route.siblings,
                generation=generation,
                asks_first=asks_first,
                groups=self.config.groups,
                is_read=route.protection == "reads",
                publication=entry.publication.number if self.tracks_attempts else 0,
                digest_bytes=entry.publication.digest_bytes if wants_digest else 0,
                writer_sizes=route.sizes if self.tracks_attempts else None,
            )
            host.send(self.node, route.node, Metadata(route.addressed(own), destination))

    def notify_prefill(self, own: Incarnation, is_repeat: bool, skip: int = 0) -> None:
        """Action: send an abort to the room's prefill ranks, except those in the mask ``skip``.

        A repeat does not go to successors.
        """
        cause = self.cause_of(own)
        publication = self.publications.get(self.key(own), 0)
        for route in self._routes_of(own):
            if skip & 1 << route.bit:
                continue
            for epoch in self.peers.recipients(
                route.node, route.epoch, with_successor=not is_repeat
            ):
                knows_publication = self.tracks_attempts and epoch == route.epoch
                abort = Abort(
                    addressed=Incarnation(own.room, own.attempt, epoch),
                    bit=self.config.tp,
                    node=self.node,
                    sender=own,
                    cause=cause,
                    publication=publication if knows_publication else 0,
                )
                self.host.send(self.node, route.node, abort)

    def release_pages(self, own: Incarnation) -> None:
        """Action: return the pages and the aux row."""
        if self._fences:
            # A host that places bytes itself refuses whatever is still in flight.
            self.host.refuse(self.node, own)
        pages = self.held.pop(own.pair, ())
        self._taken.difference_update(pages)
        self.client.pages_freed(own, pages, were_taken=True)
        self.aux.release(own)
        if self.generations is not None:
            self.generations.withdraw(own)
        if self.ungranted:
            self.ungranted.discard(own)
        if self.is_starved:
            self._check_starvation()
        if self.rowless:
            self._publish_waiting()

    def _reclaim(self, own: Incarnation) -> None:
        """Fence a room's overdue pages if possible, and check what is left to serve with."""
        if self.generations is not None:
            is_exposed = own in self.generations.exposed
            if is_exposed and self.rooms[own.room].local.lease == "Quarantined":
                self.generations.quarantined.add(own)
            self.generations.advance()
        self._check_starvation()
        self._publish_waiting()

    def _check_starvation(self) -> None:
        """Update ``is_starved``. No request can finish while it holds, so health shows it (O2)."""
        is_starved = False
        if self.quarantine is not None:
            lacks_rows = len(self.quarantine.overdue) >= self.aux.size > 0
            is_exhausted = lacks_rows or self.quarantine.exhausts_a_group
            will_be_fenced = self.generations is not None and self.generations.will_free_pages
            is_starved = is_exhausted and not will_be_fenced
        if is_starved != self.is_starved:
            self.is_starved = is_starved
            self.client.health_changed()

    # -- timeouts

    def arm_deadline(self, own: Incarnation, timer: str) -> None:
        self.timers.arm(own, timer)
        if timer in AWAITS_WRITERS and self._fences:
            self.host.after(self.host.profile.number("fence_after_s"), self._fence, own)

    def _fence(self, own: Incarnation) -> None:
        """Shut out the writers that have not acknowledged in time, if the host can."""
        room = self._draining(own)
        if room is None:
            return
        read_mask = mask_of(route for route in self.others(room) if route.protection == "reads")
        undrained = read_mask & ~room.local.drained
        if undrained:
            self.host.stop_reads(self.node, own, partial(self._fenced, own, undrained))
        ended = [
            route
            for route in self.others(room)
            if route.dummy and self.peers.confirm_quiet(route.node, route.epoch)
        ]
        was_never_granted = own in (self.ungranted or ())
        if was_never_granted or self.host.refuse(self.node, own):
            self._fenced(own)
        elif ended:
            # These dummies left while the room was live, and will not acknowledge.
            self.deliver("PeerDied", own, mask_of(ended))

    def _draining(self, own: Incarnation) -> Room | None:
        """Return the room if its pages still wait for proof that no write can reach them."""
        room = self.rooms.get(own.room)
        is_draining = room is not None and room.incarnation == own and room.local.lease in UNPROVEN
        return room if is_draining and not self.stopped else None

    def _generation_closed(self, own: Incarnation) -> None:
        """Count the ranks that used the generation as fenced. One that maps the memory is not."""
        routes = self._routes_of(own)
        fenced = [route for route in routes if route.protection in ("generations", "reads")]
        if fenced:
            self._fenced(own, None if len(fenced) == len(routes) else mask_of(fenced))

    def _fenced(self, own: Incarnation, mask: int | None = None) -> None:
        """Record that no byte from these prefill ranks, by default all, can reach the pages."""
        if self._draining(own) is not None:
            self.host.emit(Fenced(self.host.now, self.node, own))
            self.deliver("WritesRefused", own, mask)

    def _may_be_reading(self, routes: Iterable[PeerRank], confirmed: int = 0) -> bool:
        """Return whether a read from one of these ranks could be running.

        confirmed: the mask of those that have reported Success.
        """
        return any(
            route.protection == "reads" and not route.dummy and not confirmed & (1 << route.bit)
            for route in routes
        )

    def _deadline(self, incarnation: Incarnation, name: str) -> None:
        timer = self.machine.role.timers[name]
        if timer.limits == "record" and self.endings.expire_tombstone(incarnation):
            self.host.mark(self.node, "tombstone_extended")
            self.timers.arm(incarnation, name)
            return
        entry = self.entries.get(incarnation.pair)
        if timer.doubts_route and entry is not None:
            self.finder.drop(entry.engine)
        self._note_deadline(incarnation, name)
        trigger: Trigger = "overdue" if name in AWAITS_WRITERS else None
        self.deliver("DeadlineReached", incarnation, name, trigger)
        if name in AWAITS_WRITERS and self.generations is not None:
            self._reclaim(incarnation)

    def missed(self, peer: PeerInstance, is_refused: bool) -> None:
        super().missed(peer, is_refused)
        self.successors.check(peer)

    # -- conclusions of the peer table

    def others(self, room: Room) -> Iterable[PeerRank]:
        return self.routes.get(self.key(room.incarnation), ())

    def is_owed(self, room: Room) -> bool:
        return room.local.cause is not None or any(map(IS_DUMMY, self.others(room)))

    def repair(self, repair: Repair, room: Room) -> None:
        self.endings.step_repair("LinkRestored", repair, room)

    def rerouted(self, name: str) -> None:
        self.finder.drop(engine_of(name))

    def suspect(self, name: str, epoch: int | None = None) -> None:
        self.rerouted(name)
        super().suspect(name, epoch)

    def declare_dead(self, name: str, epoch: int) -> None:
        """Fail the requests of a prefill instance. Only its proven end frees their pages (S1)."""
        self.rerouted(name)
        is_quiet = self.peers.confirm_quiet(name, epoch)
        self.for_rooms(name, epoch, partial(self._lose_prefill, name, epoch, is_quiet))
        # This goes through the same queue, so that the search starts after the last room.
        self.timers.spread(partial(self.successors.look_for, name), [epoch])

    def _lose_prefill(self, name: str, epoch: int, is_quiet: bool, room: Room) -> None:
        lost = [
            route for route in self.others(room) if is_of(route.node, name) and route.epoch == epoch
        ]
        was_live = room.local.poll in LIVE
        confirmed = room.local.arrived if was_live else 0
        if not is_quiet or self._may_be_reading(lost, confirmed):
            self.deliver("PeerSuspected", room.incarnation)
            return
        # A rank that writes nothing (MLA) may leave before the others' status has arrived.
        if room.local.poll != "Failed" and all(route.dummy for route in lost):
            return
        self.deliver("PeerDied", room.incarnation, mask_of(lost))
        if was_live and any(self.peers.has_successor(route.node, epoch) for route in lost):
            self.endings.step_repair("SuccessorFound", Repair(name), room)
