"""The prefill side of the protocol: destinations, writes, status messages and drain."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, ClassVar, Final

from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import decisions, groups
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.ranks.aux_rows import AuxRows, LastChunk
from kvpoll.statemachine.ranks.backlog import Backlog
from kvpoll.statemachine.ranks.client import Client, Entry, RankConfig
from kvpoll.statemachine.ranks.engine import prefill_timers
from kvpoll.statemachine.ranks.epochs import refuses_epochs
from kvpoll.statemachine.ranks.fence import Dropped
from kvpoll.statemachine.ranks.host import Destination, Host, Listing, PeerInstance, unique_index
from kvpoll.statemachine.ranks.rank import KEYS, LIVE, Rank
from kvpoll.statemachine.ranks.registration import Registrar
from kvpoll.statemachine.ranks.rejections import CONFLICT_CHECK_S, Conflicts
from kvpoll.statemachine.ranks.uses import unless_taken, use_of

SENDING: Final = ("WaitingForInput", "Transferring")
"""The polls in which pages are written."""

Part = tuple[int, tuple[int, ...]]
"""One write: where its targets begin among the published pages, and its source pages."""

BY_BIT: Final = attrgetter("bit")

SHED_PAGES: Final = 64
"""A longer page list is dropped when its room is over, and not kept until the tombstone expires."""

READY_PAUSE_S: Final = 0.0005
"""The interval at which a chunk is checked for being computed."""


class Sender(Rank):
    """One prefill rank. The engine calls ``admit``, ``send``, ``abort``, ``release`` and ``drain``.

    destinations: what each decode rank has published for a room. askers: the decode ranks that have aborted it.
    waiters: those that had no pages yet when they sent a keep-alive (``memory_waits.py``).
    unique_index: the bit by which decode ranks count this rank. is_server_down: its bootstrap server does not answer.
    """

    role = "sender"
    ORDERS: ClassVar = {
        **Rank.ORDERS,
        "NotifyDecode": "notify_decode",
        "AnswerDecode": "answer_decode",
        "AcknowledgeAbort": "acknowledge_abort",
        "AnswerKeepAlive": "answer_keep_alive",
    }
    MESSAGES: ClassVar = {
        **Rank.MESSAGES,
        "Metadata": "receive_metadata",
        "Abort": "receive_abort",
        "KeepAlive": "receive_keep_alive",
        "WriteGrant": "receive_write_grant",
    }

    def __init__(self, host: Host, client: Client, config: RankConfig) -> None:
        super().__init__(host, client, config, host.machines.sender, prefill_timers(host.profile))
        self.unique_index = unique_index(config.sizes, config.pp, config.tp, config.cp)
        self.destinations: dict[tuple[int, ...], dict[int, Destination]] = {}
        self.askers: dict[tuple[int, ...], dict[int, tuple[str, Incarnation]]] = {}
        self.waiters: dict[tuple[int, ...], dict[str, Incarnation]] = {}
        self.registrar = Registrar(self, self._part, self._is_found)
        self.backlog = Backlog()
        self.dropped: Dropped | None = None
        self.conflicts: Conflicts | None = None
        if config.sizes.dp > 1 and decisions.searches_late(host.profile):
            self.conflicts = Conflicts(self, self.backlog, self._fail_decode)
        self.rows = AuxRows(self, config.rows)
        self._writes = self._unsent_chunks = 0
        self.is_server_down = False
        self._admits_first = False  # decode gets a request only after this rank has admitted it
        self._counts_pages = decisions.counts_pages(host.profile)
        self._stops_writes = decisions.stops_writes(host.profile)

    def kept(self) -> dict[str, int]:
        return super().kept() | {
            "destinations": len(self.destinations),
            "askers": len(self.askers),
            "waiters": len(self.waiters),
            "early": self.backlog.early_count,
            "announced": len(self.backlog.announced),
            "untold": len(self.registrar.unsent) + len(self.registrar.accepted),
            "aux_rows": len(self.rows.in_use),
            "waiting_writes": self.rows.waiting_count,
        }

    def can_serve(self) -> bool:
        is_listed = self.registrar.state == "Registered" and not self.is_server_down
        return is_listed and not self.stopped and not self.is_starved

    @property
    def is_starved(self) -> bool:
        """Is every aux row held by a failed write that has not settled? Any thread."""
        return self.rows.is_starved

    @property
    def is_quiet(self) -> bool:
        return not self._writes and not self._unsent_chunks

    # -- calls of the engine

    def admit(self, pair: Pair, is_computing: bool = False, prefill_dp: int | None = None) -> Entry:
        """Start a request.

        is_computing: the engine computes the prompt before decode gets the request. No timeout runs out until
        ``computed``, except the overall limit. prefill_dp: the DP rank that the router has named to both sides.
        """
        entry = self._admit(pair, self.config.engine, prefill_dp)
        entry.is_computing = is_computing
        self._admits_first = is_computing and self.timers.has_clock
        return entry

    def computed(self, pair: Pair) -> None:
        """The prompt of a request that was admitted with ``is_computing`` is complete; the wait for decode starts."""
        entry = self.entries.get(pair)
        if entry is not None and entry.is_computing:
            entry.is_computing = False
            if self._renewal_s and entry.rejected is None:
                self.deliver("ProgressMade", entry.incarnation)

    def _open(self, entry: Entry) -> None:
        """Open the room, then register or check the DP rank that runs the request."""
        own, config, profile = entry.incarnation, self.config, self.host.profile
        known = list(self.destinations.get(self.key(own), {}).values())
        required = 0 if config.cp else max([each.siblings for each in known], default=1)
        if self.backlog.announced:
            self._await_retry_confirmation(entry)
            self.backlog.refund(own.room)
        if self.uses.is_forgotten(own):
            self.reject_request(own, None, None)
            return
        if not self.deliver("RequestOpened", own, required):
            return
        for destination in known if known and entry.rejected is None and self.poll(entry) in LIVE else ():
            self._check(own, destination)
        if config.sizes.dp == 1:
            return
        dp = decisions.known_rank(profile, config.dp, config.dp_attention)
        cause = decisions.conflict(profile, own.room, config.sizes.dp, config.follows_room, dp, entry.prefill_dp)
        if cause is not None:
            self.host.mark(self.node, "dp_conflict")
            self.deliver("DpConflictFound", own, cause)
            if self.conflicts is not None and not self.unique_index and entry.rejected is None and not known:
                self.conflicts.report(own, dp)
        elif decisions.must_register(profile, config.sizes.dp, config.follows_room) and not self.unique_index:
            self.registrar.register_dp_rank(own, dp)

    def _is_found(self, own: Incarnation) -> bool:
        return self.key(own) in self.waiters or self.key(own) in self.destinations

    def _await_retry_confirmation(self, entry: Entry) -> None:
        """Handle a request whose room decode has already aborted, where the engine gives no attempt numbers.

        It is either the aborted request or a retry. It counts as a retry only if decode sends another message for the
        room within ``reuse_wait_s``.
        """
        room = self.rooms.get(entry.incarnation.room)
        if room is not None and room.local.poll == "Announced" and room.incarnation.room in self.uses:
            entry.earlier_abort = room.local.cause if room.incarnation.attempt < entry.incarnation.attempt else None
            if entry.earlier_abort is not None:
                self.host.later(self.host.profile.number("reuse_wait_s"), self._fail_unconfirmed_retry, entry)

    def _fail_unconfirmed_retry(self, entry: Entry) -> None:
        own = entry.incarnation
        is_unheard = self.poll(entry) == "Bootstrapping" and self.key(own) not in self.destinations
        if entry.earlier_abort is not None and is_unheard and not entry.is_computing and not self.stopped:
            self.fail(own, entry.earlier_abort, "decode gave the request up before it reached prefill")

    def wanted(self, pair: Pair) -> int:
        """How many pages decode has published for a request, in the groups that this rank has."""
        return sum(self.wanted_by_group(pair))

    def wanted_by_group(self, pair: Pair) -> tuple[int, ...]:
        """How many pages decode has published for each group of this rank; 0 for a group that decode lacks."""
        wanted = (0,) * (len(self.config.groups) or 1)
        for each in self.destinations.get(self.key(Incarnation(*pair, self.epoch)), {}).values():
            counts = [span.pages if span else 0 for span in each.spans] if each.spans else (len(each.pages),)
            wanted = tuple(map(max, wanted, counts)) if each.pages else wanted
        return wanted

    def send(
        self,
        pair: Pair,
        pages: tuple[int, ...],
        last: bool,
        aux: Any = None,
        is_computed: Callable[[], bool] | None = None,
    ) -> None:
        """Write the next pages of a prompt, in order, each chunk once ``is_computed`` returns True.

        The rank holds the pages until ``Client.pages_freed``; those of a request that has failed come back at once.
        """
        entry = self.entries.get(pair)
        if entry is None:
            self.client.pages_freed(Incarnation(*pair, self.epoch), pages, False)
        elif entry.unsent:
            entry.unsent.append((pages, last, aux, is_computed))
            self._unsent_chunks += 1
        elif self._has_grants(entry) and is_computed is None:
            self._write(entry, pages, last, aux)
        else:
            entry.unsent = deque([(pages, last, aux, is_computed)])
            self._unsent_chunks += 1
            self._send_computed(entry)

    def _has_grants(self, entry: Entry) -> bool:
        """May this request write? The first call asks the decode ranks that require it."""
        if entry.asked is None and self.poll(entry) in SENDING:
            known = self.destinations.get(self.key(entry.incarnation), {}).values()
            if asked := tuple([each.node for each in known if each.asks_first and each.pages]):
                entry.asked = asked
                self._ask(entry)
        return not entry.asked

    def _ask(self, entry: Entry) -> None:
        own = entry.incarnation
        for each in self.destinations.get(self.key(own), {}).values():
            if each.node in (entry.asked or ()):
                self.host.send(self.node, each.node, "WriteRequest", each.incarnation, self.node, own)

    def _stop_waiting(self, entry: Entry, asked: tuple[str, ...]) -> None:
        entry.asked = asked
        self._send_computed(entry)

    def _send_computed(self, entry: Entry) -> None:
        if entry.asked:
            return
        while entry.unsent:
            pages, last, aux, is_computed = entry.unsent[0]
            try:
                if is_computed is not None and self.poll(entry) in SENDING and not is_computed():
                    self.host.after(READY_PAUSE_S, self._send_computed, entry)
                    return
            except BaseException as error:  # raised by the device, or by the engine's function
                self.fail(entry.incarnation, "not_computed", f"{type(error).__name__}: {error}")
            entry.unsent.popleft()
            self._unsent_chunks -= 1
            self._write(entry, pages, last, aux)
        entry.unsent = None

    def _write(self, entry: Entry, pages: tuple[int, ...], last: bool, aux: Any) -> None:
        own, first = entry.incarnation, len(entry.pages)
        targets = [each for each in self.destinations.get(self.key(own), {}).values() if each.pages]
        targets.sort(key=BY_BIT)  # which write gets an aux row first must not depend on the order of their metadata
        if self.poll(entry) not in SENDING or not self._fits(entry, targets, pages, last):
            self.client.pages_freed(own, pages, False)
            return
        entry.pages = self.held[own[:2]] = entry.pages + pages
        self.client.pages_taken(entry, pages)
        if not entry.chunks:
            self.deliver("PagesReserved", own)
        entry.chunks += 1
        self.post(entry, targets, first, pages, last, aux)

    def _fits(self, entry: Entry, targets: list[Destination], pages: tuple[int, ...], last: bool) -> bool:
        """Fail a prompt whose length differs from what decode published: pages would stay unwritten (sglang#30233)."""
        for destination in targets if self._counts_pages else ():
            counts = [("", len(entry.pages) + len(pages), len(destination.pages))]
            if destination.spans:
                counts = [
                    (f" of group {group.name or index!r}", sent + len(part), span.pages)
                    for index, (group, sent, part, span) in enumerate(self._by_group(entry, destination, pages))
                    if span
                ]
            for where, count, wanted in counts:
                if count > wanted or (last and count < wanted):
                    reason = f"prefill has {count} pages{'' if last else ' or more'}{where}, decode published {wanted}"
                    self.fail(entry.incarnation, "page_count_mismatch", reason)
                    return False
        return True

    def _by_group(
        self, entry: Entry, destination: Destination, pages: tuple[int, ...]
    ) -> Iterable[tuple[groups.Group, int, tuple[int, ...], groups.Span | None]]:
        """Each group of this rank, how many of its pages were sent before, those among ``pages``, and its targets."""
        own = self.config.all_groups
        return zip(own, entry.sent or (0,) * len(own), groups.split(own, pages), destination.spans, strict=True)

    def parts(self, entry: Entry, destination: Destination, pages: tuple[int, ...]) -> list[Part]:
        """The writes of a chunk: one for each group that has pages in it and exists on decode, and at least one."""
        by_group = self._by_group(entry, destination, pages)
        return [(span.first + sent, part) for _, sent, part, span in by_group if span and part] or [(0, ())]

    def post(
        self, entry: Entry, targets: list[Destination], first: int, pages: tuple[int, ...], last: bool, aux: Any
    ) -> None:
        """Post one write per destination and group. The last one to a destination carries the aux row."""
        own = entry.incarnation
        if not targets:
            self.deliver("WritePosted", own, last)
            self.deliver("WriteCompleted", own)
        for destination in targets:
            parts = self.parts(entry, destination, pages) if destination.spans else [(first, pages)]
            if len(parts) > 1:
                entry.extra_writes += len(parts) - 1
            for part in parts:
                ends = last and part is parts[-1]
                if self.poll(entry) in SENDING and self.deliver(
                    "WritePosted", own, ends and destination is targets[-1]
                ):
                    self._writes += 1
                    if ends and destination.row is not None and self.rows.size:
                        self.rows.post(LastChunk(own, destination, entry.chunks - 1, *part, ends, aux))
                    else:
                        self.host.post(self, own, destination, entry.chunks - 1, *part, ends, aux)
        if targets and targets[0].spans:
            entry.sent = tuple([sent + len(part) for _, sent, part, _ in self._by_group(entry, targets[0], pages)])

    def write_ended(self, incarnation: Incarnation, outcome: str) -> None:
        """Take the host's report on a write: "completed"; or "failed", and later "settled" when no byte can move.

        "dropped" in place of "settled": the source pages are no longer read, but bytes may still arrive (``fence.py``).
        """
        if outcome == "dropped":
            self.host.mark(self.node, "write_dropped")
            self.dropped, outcome = self.dropped or Dropped(), "settled"
            for each in self.destinations.get(self.key(incarnation), {}).values():
                self.dropped.add(each.node, each.incarnation)
        self._writes -= outcome != "failed"
        self.deliver(f"Write{outcome.capitalize()}", incarnation)
        if outcome == "failed":
            for each in list(self.destinations.get(self.key(incarnation), {}).values()):
                self._settle_if_ended(each.node, each.epoch)

    def _settle_if_ended(self, name: str, epoch: int) -> None:
        """Failed writes to a process that has ended are over, whatever the transport reports: nobody receives what it
        may still read. A successor or silence is no proof of that end.
        """
        peer = self.peers.find(name, epoch)
        if self._writes and peer is not None and peer.has_ended:
            self.host.settle_writes(self.node, peer)

    # -- messages from decode

    def receive_metadata(self, addressed: Incarnation, destination: Destination) -> None:
        """A decode rank has published its pages."""
        node, theirs = destination[:2]
        if destination.siblings > 1 and refuses_epochs(self, addressed[0], destination, self.destinations, self.askers):
            return
        own = self._local_incarnation("Metadata", addressed, node, theirs, (destination,), destination.nbytes)
        if own is None:
            return
        key, peer = self.key(own), self.peers.meet(node, Listing(theirs.epoch))
        aborted = self.rooms.get(own.room) if self.askers else None
        if aborted is not None and self.key(aborted.incarnation) not in self.askers:
            aborted = None
        if destination.pages and (destination.groups or self.config.groups):
            pages, spans = groups.arranged(self.config.all_groups, destination.all_groups, destination.pages)
            destination = destination._replace(pages=pages, spans=spans)
        self.destinations.setdefault(key, {})[destination.bit] = destination
        self.deliver("DestinationRegistered", own, (destination.bit, destination.siblings), destination)
        room = self.rooms.get(own.room)
        if room is None or self.key(room.incarnation) != key:
            self.destinations.pop(key, None)
            return
        self._index(node, own.room)
        if room.local.poll == "Announced":
            self._announced(room, node, destination.nbytes)
            if aborted is not None and aborted.incarnation != own:
                self._expire_announcement_soon(room, aborted)
        elif own[:2] in self.entries:
            self._check(own, destination, peer.is_replaced)

    def receive_abort(
        self, addressed: Incarnation, index: int, node: str, theirs: Incarnation, cause: str | None, reason: str = ""
    ) -> None:
        """A decode rank has given up. The abort applies to this instance even if decode addressed its predecessor."""
        arguments = (index, node, theirs, cause, reason)
        own = self._local_incarnation("Abort", addressed._replace(epoch=self.epoch), node, theirs, arguments, 0)
        if own is None:
            return
        if reason:
            self.host.explain(own, reason)
        key = self.key(own)
        self.peers.meet(node, Listing(theirs.epoch))
        self.askers.setdefault(key, {})[index] = (node, theirs)
        self.deliver("PeerAborted", own, (index, cause or "aborted_by_decode"), (node, theirs))
        room = self.rooms.get(own.room)
        if room is None or self.key(room.incarnation) != key:
            self.askers.pop(key, None)
            if room is None:
                self._forget_number(own)
            elif (former := self.former.get(own.room)) and former[0].incarnation == own:
                self._expire_announcement_soon(room, former[0])
        elif room.local.poll == "Announced":
            self._announced(room, node, 0)

    def _expire_announcement_soon(self, room: Room, former: Room) -> None:
        """Expire an announced room early if decode aborted the previous attempt although that succeeded here.

        Without attempt numbers, that KV may have gone to an earlier request with the same room. The announced request
        is then its real owner, and will not arrive again.
        """
        if room.local.poll == "Announced" and former.local.cause is None and room.incarnation.room in self.uses:
            self.host.later(self.host.profile.number("reuse_wait_s"), self._end_announcement, room.incarnation)

    def _end_announcement(self, own: Incarnation) -> None:
        room = self.rooms.get(own.room)
        if room is not None and room.incarnation == own and not self.stopped:
            self._never_open(room, "its KV has gone to another request with this room")

    def receive_write_grant(self, own: Incarnation, node: str, theirs: Incarnation) -> None:
        """A decode rank allows the writes to its pages."""
        entry = self.entries.get(own.pair)
        if entry is not None and entry.incarnation == own and node in (asked := entry.asked or ()):
            known = self.destinations.get(self.key(own), {}).values()
            if any(each[:2] == (node, theirs) for each in known):
                self._stop_waiting(entry, tuple([each for each in asked if each != node]))

    def receive_keep_alive(self, addressed: Incarnation, node: str, theirs: Incarnation, has_published: bool) -> None:
        """A decode rank still holds a request. This creates no room, and does not decide which attempt is meant."""
        room = self.rooms.get(addressed.room)
        if room is None:
            self._refuses_late("KeepAlive", addressed, node, theirs)
        if room is None or not self._renewal_s:
            return
        own = self.uses.peek(room, addressed, use_of(node, theirs))
        if own != room.incarnation:
            return
        self.peers.meet(node, Listing(theirs.epoch))
        if room.local.poll in ("Failed", "Retired"):
            self.deliver("KeepAliveReceived", own, False, (node, theirs))
            return
        if not has_published and self.timers.has_clock:
            self.waiters.setdefault(self.key(own), {})[node] = theirs
        if not self.is_stalled:
            if (entry := self.entries.get(own[:2])) is not None:
                entry.earlier_abort = None
            if not (has_published and self._waits_for(node, own)):
                self.deliver("KeepAliveReceived", own, self._is_busy_since(own.room), (node, theirs))

    def _waits_for(self, node: str, own: Incarnation) -> bool:
        """Does this rank lack the pages, or the grant, of a decode rank that has published?

        Then a message was lost and each side waits for the other, so neither may renew its timeout.
        """
        entry, known = self.entries.get(own[:2]), self.destinations.get(self.key(own), {}).values()
        return all(each.node != node for each in known) or (entry is not None and node in (entry.asked or ()))

    def _is_busy_since(self, number: int) -> bool:
        """Has the engine worked on earlier requests, and admitted none, since this room was announced?

        Then the request may be waiting in its inbox. An engine that is idle, or admits others, has lost it. A request
        that only waits for decode's pages is no work: it may be waiting for those of this room.
        """
        since_s, newest = self.backlog.announced_s.get(number), next(reversed(self.entries.values()), None)
        if since_s is None or newest is None or newest.admitted_s > since_s:
            return False
        polls = ((entry, self.poll(entry)) for entry in self.entries.values())
        return any(poll in LIVE and (poll != "Bootstrapping" or entry.is_computing) for entry, poll in polls)

    def _local_incarnation(
        self,
        message: str,
        addressed: Incarnation,
        node: str,
        theirs: Incarnation,
        arguments: tuple[Any, ...],
        nbytes: int,
    ) -> Incarnation | None:
        """The local incarnation that a message of decode is about. None if it was refused, or has to wait."""
        room = self.rooms.get(addressed.room)
        if room is None and self._refuses_late(message, addressed, node, theirs):
            return None
        # The abort of a known room is never refused: it would be acknowledged, and its pages written all the same.
        is_new = room is None or (message == "Metadata" and not room.local.owned)
        if is_new and not self._make_room(addressed.room, node, nbytes):
            self.host.dropped("too_many_rooms", f"{message} of {node} for room {theirs.room}")
            self._refuse(message, node, theirs, "too_many_rooms")
            return None
        own = addressed
        if room is not None or addressed.epoch == self.epoch:
            own = self.uses.resolve(room, message, addressed, use_of(node, theirs))
        for known in (self.destinations.get(own[:2]), self.askers.get(own[:2])):
            if known:
                own = unless_taken(own, node, theirs, known.values())
        if room is None or own[1] <= room[0][1]:
            return own
        if self.uses.was_skipped(room, own) and own.room not in self._parked:
            self._refuse(message, node, theirs, "room_in_use")  # prefill rejected it, so nobody will open this attempt
            return None
        if not self.machine.is_ahead(room, own):
            return own
        if self.backlog.defer(own.room, (message, own, *arguments)):
            self.host.mark(self.node, "attempt_ahead")
        return None

    def _refuses_late(self, message: str, addressed: Incarnation, node: str, theirs: Incarnation) -> bool:
        """Answer a message that is about a room which has been deleted. Returns whether it is."""
        cause = self.uses.cause_if_late(addressed, may_be_new=message != "Abort" and not self._admits_first)
        if cause is not None:
            self.host.mark(self.node, "late_message_refused")
            self._refuse(message, node, theirs, cause)
        return cause is not None

    def _make_room(self, number: int, node: str, nbytes: int) -> bool:
        """May a peer announce this room? Its announcements that are over are evicted as needed."""
        while not self.backlog.has_room(number, node, nbytes):
            oldest = self.backlog.pop_oldest_over(node)
            if oldest is None:
                return False
            if oldest != number:
                self.host.mark(self.node, "room_evicted")
                self.deliver("RoomEvicted", self.rooms[oldest].incarnation)
        return True

    def _refuse(self, message: str, node: str, theirs: Incarnation, cause: str) -> None:
        """Acknowledge decode's abort, or answer another message with a failure, without keeping anything."""
        self.peers.meet(node, Listing(theirs.epoch))
        if message != "Abort":
            self.host.send(self.node, node, "Status Failed", theirs, self.unique_index, "Failed", cause)
        else:
            self._acknowledge(node, theirs)

    def _announced(self, room: Room, node: str, nbytes: int) -> None:
        self.backlog.charge(room.incarnation.room, node, nbytes, self.timers.clock_s())
        if room.local.cause is not None:
            self._shed(room.incarnation)
        if self.is_draining:
            self._never_open(room)
        elif self.conflicts is not None:
            self.timers.repeat(CONFLICT_CHECK_S, self.conflicts.check)

    def _shed(self, own: Incarnation) -> None:
        """A room will write nothing more. Keep one page of each destination, which tells it from a dummy."""
        if self.backlog.announced:
            self.backlog.mark_over(own.room)
        known = self.destinations.get(self.key(own), {})
        for bit, each in known.items():
            if len(each.pages) > SHED_PAGES:
                known[bit] = each._replace(pages=each.pages[:1])

    def _check(self, own: Incarnation, destination: Destination, is_replaced: bool = False) -> None:
        """Fail a request at once, not after its KV is computed, if this rank cannot write to its destination."""
        if is_replaced:
            reason = f"{destination.node} epoch {destination.epoch} has ended; a restarted process needs a new epoch"
            self.fail(own, "decode_lost", reason)
        elif destination.pages and (problem := self._problem(destination)) is not None:
            self.fail(own, "layout_mismatch", problem)

    def _problem(self, destination: Destination) -> str | None:
        problem, config = None, self.config
        if destination.spans:
            problem = groups.unmatched(config.all_groups, destination.all_groups, config.sizes.pp == 1)
        return problem or self.host.problem(destination)

    def keep_alive(self, entry: Entry) -> None:
        """Renew the timeout of a request that has made progress since the last check."""
        own = entry.incarnation
        destinations = sum(bool(each.pages) for each in self.destinations.get(self.key(own), {}).values())
        completed = entry.chunks * destinations + entry.extra_writes - self.rooms[own.room].local.outstanding
        if (entry.is_computing and not self.is_stalled) or completed > entry.progress:
            entry.progress = completed
            self.deliver("ProgressMade", own)

    # -- actions

    def poll_changed(self, own: Incarnation, poll: str, cause: str | None) -> None:
        self.client.polled(own[:2], poll, cause)
        if self.registrar.accepted:
            self.registrar.accepted.pop(own, None)
        if poll == "Failed" and (entry := self.entries.get(own[:2])) is not None and entry.asked:
            self._stop_waiting(entry, ())
        if poll == "Failed" and self._stops_writes:
            self.rows.cancel(own)
            self.host.abandon(self.node, own)
        elif self.backlog.early_count and poll in ("Retired", "Absent"):
            for message in self.backlog.resume(own.room):
                self.host.after(0.0, self.receive, *message)
        if poll == "Retired" and self.key is KEYS[True]:
            self._shed(own)
        if self.is_draining:
            self._withdraw()

    def forget(self, incarnation: Incarnation) -> None:
        key, number = self.key(incarnation), incarnation.room
        for destination in self.destinations.pop(key, {}).values():
            self._unindex(destination.node, number)
        self.askers.pop(key, None)
        self.waiters.pop(key, None)
        self.backlog.refund(number)

    def _send_status(self, destination: Destination, outcome: str, own: Incarnation) -> None:
        if destination.pages:
            self._report(destination.node, destination.incarnation, outcome, own)

    def _report(self, node: str, theirs: Incarnation, outcome: str, own: Incarnation) -> None:
        cause = None if outcome == "Success" else self.host.why(own.pair, self.cause_of(own) or self._unknown(own))
        self.host.send(self.node, node, f"Status {outcome}", theirs, self.unique_index, outcome, cause)

    def _fail_decode(self, own: Incarnation, cause: str) -> None:
        """Report a failure to the decode ranks of a room that was never opened here. They answer with an abort."""
        for each in self.destinations.get(self.key(own), {}).values():
            self.host.send(self.node, each.node, "Status Failed", each.incarnation, self.unique_index, "Failed", cause)

    def _unknown(self, own: Incarnation) -> str:
        """Why there is no such room: it was meant for another instance, another request has it, or it is long over."""
        if own.epoch != self.epoch:
            return "prefill_lost"
        room = self.rooms.get(own.room)
        return "room_in_use" if room is not None and room.incarnation.attempt > own.attempt else "room_lost"

    def notify_decode(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Action: send the outcome to every decode rank that has published a destination, and a failure to waiters."""
        known = self.destinations.get(self.key(own), {}).values()
        for destination in known:
            self._send_status(destination, about, own)
        for node, theirs in self.waiters.get(self.key(own), {}).items() if about == "Failed" else ():
            if all(each.node != node for each in known):
                self._report(node, theirs, about, own)

    def answer_decode(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Action: send the outcome to the decode rank whose metadata or keep-alive has just arrived."""
        if isinstance(origin, Destination):
            self._send_status(origin, about[0], own)
        elif origin is not None:
            self._report(origin[0], origin[1], about[0], own)

    def acknowledge_abort(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Action: report to decode that no write of this room is running and none will start."""
        chosen = self.askers.get(self.key(own), {}).values() if about is None else [origin]
        for node, theirs in chosen:
            self._acknowledge(node, theirs)

    def _acknowledge(self, node: str, theirs: Incarnation) -> None:
        if self.dropped is None or not self.dropped.has(node, theirs):
            self.host.send(self.node, node, "AbortAck", theirs, self.unique_index, self.epoch)

    def answer_keep_alive(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Action: report to the decode rank that asked that the request is still here."""
        node, theirs = origin
        self.host.send(self.node, node, "KeepAliveAck", theirs)

    def release_pages(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Action: return the source pages, which no write reads any more."""
        self.client.pages_freed(own, self.held.pop(own[:2], ()), True)

    # -- drain

    def drain(self) -> None:
        """Reject new requests, and fail at once those that only decode knows of. Admitted requests finish."""
        super().drain()
        for room in list(self.rooms.values()):
            self._never_open(room)
        self._withdraw()

    def _never_open(self, room: Room, reason: str = "this prefill drains") -> None:
        if room.local.poll == "Announced":
            self.host.explain(room.incarnation, reason)
            self.timers.cancel(room.incarnation, "announced")
            self._deadline(room.incarnation, "announced")

    def _withdraw(self) -> None:
        """Unregister, but not while decode may still have to look this rank up for an admitted request."""
        if self.registrar.state == "Left":
            self._part()
        elif not any(entry.is_parked or self.poll(entry) == "Bootstrapping" for entry in self.entries.values()):
            self.registrar.register("LeaveRequested")

    def _part(self) -> None:
        """Make every peer look for the successor: by Goodbye if it has no request here any more, else by Leaving."""
        for peer in self.peers.instances():
            message = "Leaving" if self.concerns(peer.name, peer.epoch) else "Goodbye"
            if peer.last_notice not in (message, "Goodbye"):
                self._notify(peer, message)

    def _notify(self, peer: PeerInstance, message: str) -> None:
        """Goodbye proves that all writes have ended, so a peer with a dropped write gets only Leaving."""
        if self.dropped is None or not self.dropped.concerns(peer.name, peer.epoch):
            super()._notify(peer, message)
        elif peer.last_notice != "Leaving":
            super()._notify(peer, "Leaving")

    # -- conclusions of the peer table

    def others(self, room: Room) -> Iterable[Destination]:
        return self.destinations.get(self.key(room.incarnation), {}).values()

    def restored(self, name: str) -> None:
        super().restored(name)
        for entry in self.entries.values() if decisions.sends_again(self.host.profile) else ():
            if entry.asked:
                self._ask(entry)

    def declare_dead(self, name: str, epoch: int) -> None:
        """Fail the requests that write to this decode instance. One that wants no pages may have finished and left."""
        for room in self.rooms_of(name, epoch):
            if any(each.pages for each in self.others(room)):
                self.deliver("PeerDied", room.incarnation)
            self.backlog.mark_over(room.incarnation.room)
        self._settle_if_ended(name, epoch)
