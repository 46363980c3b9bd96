"""Implements what the sender and the receiver share: rooms, the engine's calls, timeouts and
renewals.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any, ClassVar, Final, Literal, NamedTuple, final

from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import (
    Detail,
    IllegalFactRaised,
    LoopStopped,
    Pair,
    Stepped,
    engine_of,
    is_of,
)
from kvpoll.spec.vocabulary import DRAINING, Incarnation, Poll
from kvpoll.statemachine.agreement import BOOTSTRAPPING, FAILED, REPORTS, Report
from kvpoll.statemachine.decisions import believes_in_attempts, illegal_fact_stops, renews_deadlines
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.machine import UNOWNED, Argument, IllegalFact, Room, RoomMachine
from kvpoll.statemachine.ranks import room_index
from kvpoll.statemachine.ranks.attempt_numbers import AttemptNumbers
from kvpoll.statemachine.ranks.client import Client, Entry, RankConfig
from kvpoll.statemachine.ranks.engine import remembered_s
from kvpoll.statemachine.ranks.host import Host, PeerInstance, Problem
from kvpoll.statemachine.ranks.messages import AnyMessage, Goodbye, Leaving, Message
from kvpoll.statemachine.ranks.peers import PeerTable
from kvpoll.statemachine.ranks.quarantine import UNPROVEN, Quarantine
from kvpoll.statemachine.ranks.room_index import Counterpart, RoomIndex

LIVE: Final[frozenset[Poll]] = frozenset({"Bootstrapping", "WaitingForInput", "Transferring"})
"""A request that has not ended has one of these polls."""

CLEARED: Final[tuple[Poll, ...]] = ("Retired", "Absent")
"""In these polls, a new request may have the room at once."""


class Repair(NamedTuple):
    """Names the rank or engine to which messages are sent again.

    The ranks of a group lose their links together. If each repair went to all of them, a room's
    messages would grow with the square of the group's size (R3).
    """

    peer: str

    def select(self, records: Iterable[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
        """Return this peer's records. The first field of each is the name of a rank."""
        return [record for record in records if is_of(record[0], self.peer)]


Trigger = Message | Repair | Literal["overdue"] | None
"""Names what has caused a fact, where an action depends on it: a message that is to be answered, a
repair, or the end of the wait for a failed request's writers.
"""

DEPARTURES: Final = (Leaving, Goodbye)
"""These messages are about their sender, and not about a room."""

RENEWALS_PER_TIMEOUT: Final = 6
"""Keep-alives to send within the shortest timeout.

A few may be lost or late without harm.
"""

EXPIRY_CHECK_S: Final = 10.0
"""Remembered room numbers are checked for expiry at this interval."""

FORMER_ATTEMPTS: Final = 8
"""Most earlier attempts at a room to remember, for their failure cause."""

# The two forms of ``Rank.key``. Most steps call it, and an itemgetter is faster than a method.
_ROOM_AND_ATTEMPT: Final[Callable[[Incarnation], tuple[int, ...]]] = itemgetter(slice(0, 2))
_ROOM_ONLY: Final[Callable[[Incarnation], tuple[int, ...]]] = itemgetter(slice(0, 1))


class Rank(ABC):
    """Keeps the rooms of a ``Sender`` or ``Receiver``. Methods run in one thread, unless noted.

    In this package ``own`` is this rank's incarnation of a room, ``theirs`` is the peer's,
    ``number`` is a room number, and ``pair`` is (room number, attempt).

    tracks_attempts: the profile tells the attempts at one room apart.
    key: gives an incarnation's key in the per-room tables.
    rooms: the state of each room number.
    former: its previous attempts, the latest first.
    entries: the requests between ``admit`` and ``release``.
    held: the engine's pages that each request holds.
    parked: the retries that wait for an aborted request to leave their room.
    renewal_s: the interval of keep-alives; 0 if the profile has none.
    stopped: the rank's loop has ended; its process too, if the timers have stopped.
    open_rooms: by peer, the rooms that are not Retired.
    owed_rooms: by peer, the tombstones whose end the other side may not know of.
    quarantine: None while it would be empty.

    Beside its tables, a rank keeps data with these lifetimes. A message changes that of a request
    only after ``identify`` has accepted it; see ``receive``.

    * From ``admit`` to ``release``: the ``Entry``, with decode's ``Publication``.
    * Until no write can reach them: the pages and aux rows.
    * As long as the incarnation has its room, tombstone included (``forget``): decode's routes;
      prefill's destinations, askers, waiters and record of what it has written; the endings of
      both; and the quota of an announced room, unless its request comes first. A destination
      never changes its owner or its publication.
    * As long as any attempt has the room (``forget_number``): the former attempts with their
      causes, the host's reason for the last failure, and prefill's uses.
    * Until its room is free, or its wait is over: a deferred message, and a held abort.
    * Beyond the room, within a limit on their number: the attempt numbers (``AttemptNumbers``),
      decode's failed attempts, and prefill's closed publications and rooms with a dropped write.
    * For each process instance of the other side: the peer table and the cached routes. Any
      message shows that its sender is alive, so even a stale one updates the peer table.
    """

    role: Literal["sender", "receiver"]
    MESSAGES: ClassVar[tuple[type[Message], ...]]

    def __init__(
        self, host: Host, client: Client, config: RankConfig, machine: RoomMachine
    ) -> None:
        profile = host.profile
        self.host = host
        self.client = client
        self.config = config
        self.node = config.node
        self.epoch = config.epoch
        self.tracks_attempts = believes_in_attempts(profile)
        self.key = _ROOM_AND_ATTEMPT if self.tracks_attempts else _ROOM_ONLY
        self.machine = machine
        self.rooms: dict[int, Room] = {}
        self.former: dict[int, tuple[Room, ...]] = {}
        self.entries: dict[Pair, Entry] = {}
        self.held: dict[Pair, Pages] = {}
        self.peers = PeerTable(self)
        self.timers = host.timers(profile.timers_s(self.role), self._deadline)
        self.numbers = AttemptNumbers(remembered_s(profile) if self.role == "receiver" else 0.0)
        self.stopped = False
        self.is_draining = False
        shortest_s = min(profile.waits_s)
        self.renewal_s = shortest_s / RENEWALS_PER_TIMEOUT if renews_deadlines(profile) else 0.0
        self._progressed_s: float | None = None
        self.parked: dict[int, list[Entry]] = {}
        self.open_rooms: RoomIndex = {}
        self.owed_rooms: RoomIndex = {}
        self.quarantine: Quarantine | None = None

    def normalize(self) -> None:
        """Order the indexes of rooms, so that the explorer sees equal ranks as equal."""
        if len(self.open_rooms) > 1:
            self.open_rooms = dict(sorted(self.open_rooms.items()))
        if len(self.owed_rooms) > 1:
            self.owed_rooms = dict(sorted(self.owed_rooms.items()))

    # -- calls of the engine

    def pair_of(self, room: int, attempt: int | None) -> Pair:
        """Return the (room, attempt) to admit. Without an attempt number, take the room's next.

        Call ``admit`` in the same step: a message in between may change which attempt is meant.
        """
        if attempt is None:
            attempt = self.upcoming(room)
            self.numbers.begin(room, attempt)
        else:
            self.numbers.counted(room)
        return room, attempt

    def upcoming(self, number: int) -> int:
        """Return the attempt that the next request for a room gets, if its engine gives none."""
        room = self.rooms.get(number)
        if room is not None and not self.tracks_attempts and room.local.poll != "Announced":
            room = None  # Such a profile counts only its own requests.
        return self.numbers.unused(number, room)

    def _admit(
        self, pair: Pair, engine: str, prefill_dp: int | None, rejection: str | None = None
    ) -> Entry:
        """Record a request. If its room is being aborted, it first waits for the peer's answer."""
        entry = Entry(Incarnation(*pair, self.epoch), engine, self.timers.clock_s(), prefill_dp)
        self.entries[pair] = entry
        room = self.rooms.get(pair[0])
        if rejection is not None:
            self._reject(entry, rejection)
        elif room is not None and self._is_being_vacated(room) and self.tracks_attempts:
            entry.is_parked = True
            self.parked.setdefault(pair[0], []).append(entry)
            self.host.later(self.host.profile.number("reuse_wait_s"), self._unpark, entry)
        else:
            self._open(entry)
        if self.renewal_s:
            self.timers.repeat(self.renewal_s, self._renew)
        return entry

    def _is_being_vacated(self, room: Room) -> bool:
        """Return whether a room's request has failed, and its engine is not what holds it up.

        The end of a wait for a failover may have failed it in this very step.
        """
        local = room.local
        return local.poll == "Failed" and (local.cleared or local.cause == DRAINING)

    def _unpark(self, entry: Entry) -> None:
        if entry.is_parked and not self.stopped:
            entry.is_parked = False
            number = entry.incarnation.room
            self.parked[number].remove(entry)
            if not self.parked[number]:
                del self.parked[number]
            self._open(entry)

    @abstractmethod
    def _open(self, entry: Entry) -> None:
        """Open the room of a request."""

    def abort(self, pair: Pair, cause: str) -> None:
        """Give a request up and inform the other side. No effect once it is committed."""
        entry = self.entries.get(pair)
        if entry is not None and entry.is_parked:
            self._unpark(entry)
        if entry is not None and entry.rejected is None and not entry.is_committed:
            self.deliver("AbortRequested", entry.incarnation, cause)

    def release(self, pair: Pair) -> None:
        """Drop a request, and abort it if it has not ended. Its pages follow when they are free."""
        entry = self.entries.get(pair)
        if entry is None:
            return
        if entry.is_parked or self.poll(entry) in LIVE:
            self.abort(pair, "released")
        del self.entries[pair]
        if entry.rejected is None and not entry.is_committed:
            self.deliver("Cleared", entry.incarnation)
        elif entry.rejected is not None and pair[0] not in self.rooms:
            self.forget_number(entry.incarnation)

    def progressed(self) -> None:
        """Note a scheduler step. After the first call, renewals depend on it (``is_stalled``)."""
        self._progressed_s = self.timers.clock_s()

    def drain(self) -> None:
        """Reject new requests, and let those that were admitted finish (``is_drained``)."""
        self.is_draining = True
        self.client.health_changed()

    def say_goodbye(self) -> None:
        """Before the process exits, report to every peer that this rank writes no more, if true."""
        if self.is_draining and self.is_quiet:
            for peer in self.peers.instances():
                self.notify(peer, Goodbye)

    def notify(self, peer: PeerInstance, notice: type[Leaving | Goodbye]) -> None:
        """Report this rank's departure to a peer."""
        peer.last_notice = notice.__name__
        addressed = Incarnation(room=0, attempt=0, epoch=peer.epoch)
        message = notice(addressed=addressed, node=self.node, sender_epoch=self.epoch)
        self.host.send(self.node, peer.name, message)

    # -- what the engine reads

    @property
    def is_quiet(self) -> bool:
        """Return whether this rank has no write outstanding."""
        return True

    @property
    def is_stalled(self) -> bool:
        """Return whether the engine is paused or hung.

        Its rank then neither sends nor answers keep-alives, so that its requests time out and the
        other side gets its memory back.
        """
        since_s = self._progressed_s
        limit_s = self.host.profile.number("engine_stall_s")
        return since_s is not None and 0 < limit_s < self.timers.clock_s() - since_s

    @property
    def is_drained(self) -> bool:
        """Return whether a drain has finished: every request is released, and its pages free."""
        return self.is_draining and self.is_quiet and not self.entries and not self.held

    @abstractmethod
    def can_serve(self) -> bool:
        """Return whether a new request could finish on this rank, ignoring any drain."""

    def poll(self, entry: Entry) -> Poll:
        """Return the state of a request's room; "Absent" if the room belongs to another request."""
        own = entry.incarnation
        room = self.rooms.get(own.room)
        if room is None:
            return "Absent"
        # Comparing the incarnations first saves two calls in the usual case.
        if room.incarnation != own and self.key(room.incarnation) != self.key(own):
            return "Absent"
        return room.local.poll

    def report(self, entry: Entry) -> Report:
        """Return a request's poll number and cause. One that has lost its room has failed."""
        if entry.rejected is not None:
            return Report(FAILED, entry.rejected)
        own = entry.incarnation
        room = self.rooms.get(own.room)
        if room is None or room.incarnation.attempt != own.attempt:
            return Report(BOOTSTRAPPING) if entry.is_parked else Report(FAILED, "room_lost")
        local = room.local
        report = REPORTS[local.poll]
        return report if local.cause is None else Report(report.poll, local.cause)

    def kept(self) -> dict[str, int]:
        """Return the size of every per-request table. All are 0 on an idle rank (R1)."""
        return {
            "rooms": len(self.rooms),
            "former": len(self.former),
            "by_pair": len(self.entries),
            "timers": self.timers.armed(),
            "leases": len(self.held),
            "rooms_by_peer": len(self.open_rooms.keys() | self.owed_rooms),
            "room_numbers": self.numbers.size,
            "parked": len(self.parked),
        }

    # -- facts in, actions out

    @final
    def receive(self, message: AnyMessage) -> None:
        """Handle a control message from another rank.

        This is the only way to the handlers, so none of them sees a stale or foreign message.
        """
        if self.stopped:
            return
        if isinstance(message, DEPARTURES):
            # A peer that has finished with our predecessor may still write to us (S1).
            own = message.addressed if message.addressed.epoch == self.epoch else None
        else:
            own = self.identify(message)
        if own is not None:
            self.apply(own, message)

    @abstractmethod
    def identify(self, message: AnyMessage) -> Incarnation | None:
        """Return the incarnation that a message may change, and change no request's data.

        None means that the message is stale or foreign, or has to wait. It may have been answered.
        """

    @abstractmethod
    def apply(self, own: Incarnation, message: AnyMessage) -> None:
        """Handle a message that has been identified as being about ``own``."""

    def receive_goodbye(self, message: Goodbye) -> None:
        """Record that a peer has drained and will not write again."""
        self.host.log("peer_left", peer=message.node)
        self.peers.ended(message.node, message.sender_epoch)

    def deliver(
        self, kind: str, incarnation: Incarnation, detail: Detail = None, trigger: Trigger = None
    ) -> bool:
        """Step a room with a fact, and carry out the actions. Returns False if it was illegal."""
        number = incarnation.room
        host = self.host
        room = self.rooms.get(number)
        if room is None:
            # Sharing the fact's incarnation, where it is equal, saves an object for each room.
            first = (number, 0, self.epoch)
            room = self.machine.absent(incarnation if incarnation == first else Incarnation(*first))
        try:
            after, actions, change = self.machine.take(room, kind, incarnation, detail)
        except IllegalFact as error:
            self._illegal(error, incarnation)
            return False

        # The new state is stored first, because an action may deliver further facts.
        if after is not room:
            self._store(room, after)
        elif not actions:
            return True
        if (change.is_monitored or host.stream.recording) and host.wants(Stepped):
            own = incarnation if after.incarnation == incarnation else room.incarnation
            # This is the most frequent event, so it is built by position from the memoized fields.
            host.emit(
                Stepped(
                    host.now, self.node, self.role, own, kind, incarnation, detail, *change.summary
                )
            )

        target = change.whose or incarnation
        for action, argument in actions:
            if action == "ArmDeadline":
                self.arm_deadline(target, argument)
            elif action == "CancelDeadline":
                self.timers.cancel(target, argument)
            else:
                self.act(action, target, argument, trigger)

        poll = after.local.poll
        if poll != room.local.poll:
            self.poll_changed(after.incarnation, poll, after.local.cause)
            if number in self.parked and poll in CLEARED:
                host.after(0.0, self._unpark, self.parked[number][0])
        return True

    def _store(self, before: Room, after: Room) -> None:
        """Store a room's new state, and update the tables that follow from it."""
        own = after.incarnation
        number = own.room
        old_poll = before.local.poll
        poll = after.local.poll
        is_taken_over = own.attempt != before.incarnation.attempt and old_poll != "Absent"
        if is_taken_over:
            self.expect_late_messages(before)
            self.forget(before.incarnation)
            self.former[number] = (before, *self.former.get(number, ()))[:FORMER_ATTEMPTS]
        if poll == "Absent":
            self.rooms.pop(number, None)
            self.former.pop(number, None)
            self._deleted(before)
            self.forget(own)
            self.forget_number(own)
        else:
            self.rooms[number] = after
            if (poll == "Retired") != (old_poll == "Retired"):
                self.index(after)
        lease = after.local.lease
        if lease != before.local.lease and (self.quarantine is not None or lease in UNPROVEN):
            self._count_quarantine(after)
        if "Announced" in (old_poll, poll):
            self.numbers.changed(number)

    def act(self, action: str, own: Incarnation, argument: Argument, trigger: Trigger) -> None:
        """Carry out an action of the machine. A subclass adds those of its role."""
        if action == "ReleasePages":
            self.release_pages(own)
        elif action == "RejectRequest":
            self.reject_request(own)
        elif action == "RenewDeadline":
            if self.timers.renew(own, str(argument)):
                self.host.mark(self.node, "deadline_renewed")
        else:
            raise LookupError(f"a {self.role} has no action {action}")

    @abstractmethod
    def release_pages(self, own: Incarnation) -> None:
        """Action: return the pages of a room to the engine."""

    def _count_quarantine(self, room: Room) -> None:
        own = room.incarnation
        lease = room.local.lease
        quarantine = self.quarantine or Quarantine(self.config.all_groups)
        quarantine.discard(own.room)
        if lease in UNPROVEN and own.pair in self.held:
            peers = {(engine_of(other.node), other.epoch) for other in self.others(room)}
            quarantine.add(own.room, lease, self.held[own.pair], peers)
        self.quarantine = quarantine if quarantine.rooms else None

    def forget_number(self, last: Incarnation) -> None:
        """Let the attempt count of a deleted room expire."""
        self.host.explain(last, "")
        expires_later = self.numbers.forget(last.room, self.timers.clock_s())
        if expires_later:
            self.timers.repeat(EXPIRY_CHECK_S, self._expire_numbers)

    def _expire_numbers(self) -> bool:
        return self.numbers.expire(self.timers.clock_s())

    def _illegal(self, error: IllegalFact, incarnation: Incarnation) -> None:
        host = self.host
        host.emit(
            IllegalFactRaised(host.now, self.node, self.role, incarnation, error.fact, error.state)
        )
        if illegal_fact_stops(host.profile):
            self.stop_loop(str(error))
        elif error.fact != "AbortRequested":  # A second abort would be just as illegal.
            self.deliver("AbortRequested", incarnation, "illegal_fact")

    def stop_loop(self, cause: str) -> None:
        """End the rank's loop while its process lives on."""
        if not self.stopped:
            self.stopped = True
            self.host.emit(LoopStopped(self.host.now, self.node, "scheduler", cause))
            self.client.health_changed()

    @abstractmethod
    def poll_changed(self, own: Incarnation, poll: Poll, cause: str | None) -> None:
        """React to a new poll state, and report it to the client."""

    def _deleted(self, room: Room) -> None:
        """Remember the attempt of a deleted tombstone, if its number must not be given again.

        That is so if messages or writes for it may still come, or if the room has been reused.
        """
        own, local = room
        if local.poll in UNOWNED and self.tracks_attempts:
            is_counted_retry = own.attempt > 0 and own.room in self.numbers
            was_reused = is_counted_retry or self.numbers.remembers(own.room)
            if local.cause or was_reused or self.may_get_late_messages(room):
                self.numbers.remember(own, local.cause)
                self.expect_late_messages(room)

    def expect_late_messages(self, room: Room) -> None:  # noqa: B027  (only a sender needs more)
        """Keep what identifies the messages about an attempt that is about to be forgotten."""

    def may_get_late_messages(self, room: Room) -> bool:
        """Return whether a peer may still send something about a room that has succeeded."""
        return not all(map(self.answers, self.others(room)))

    def answers(self, other: Counterpart) -> bool:
        """Return whether this peer has answered its last heartbeat."""
        peer = self.peers.find(other.node, other.epoch)
        return peer is not None and not peer.state.misses

    @abstractmethod
    def forget(self, incarnation: Incarnation) -> None:
        """Drop what is kept for a room that is gone."""

    def reject_request(self, own: Incarnation) -> None:
        """Action: reject a request whose room is in use, or whose attempt is over."""
        self.host.mark(self.node, "rival_rejected")
        entry = self.entries.get(own.pair)
        if entry is not None:
            self._reject(entry, "room_in_use")

    def _reject(self, entry: Entry, cause: str) -> None:
        entry.rejected = cause
        self.client.polled(entry.incarnation.pair, "Failed", cause)

    def fail(self, own: Incarnation, cause: str, reason: str) -> None:
        """Fail a request with this cause, and a reason for people to read."""
        self.host.explain(own, reason)
        self.deliver("AbortRequested", own, cause)

    def cause_of(self, incarnation: Incarnation) -> str | None:
        """Return the first failure cause of an attempt, also a former one: peers ask late (S9)."""
        if incarnation.epoch != self.epoch and self.tracks_attempts:
            return None
        entry = self.entries.get(incarnation.pair)
        if entry is not None and entry.rejected is not None:
            return entry.rejected
        number = incarnation.room
        for room in (self.rooms.get(number), *self.former.get(number, ())):
            if room is not None and self.key(room.incarnation) == self.key(incarnation):
                return room.local.cause
        return None

    # -- timeouts

    def arm_deadline(self, own: Incarnation, timer: str) -> None:
        """Action: start the named timer of a room."""
        self.timers.arm(own, timer)

    def expire(self, own: Incarnation, timer: str) -> None:
        """Let the named timer of a room fire now."""
        self.timers.cancel(own, timer)
        self._deadline(own, timer)

    def _deadline(self, incarnation: Incarnation, name: str) -> None:
        self._note_deadline(incarnation, name)
        self.deliver("DeadlineReached", incarnation, name)

    def _note_deadline(self, incarnation: Incarnation, name: str) -> None:
        self.host.mark(self.node, f"deadline_{name}")
        if self.is_stalled and incarnation.pair in self.entries:
            self.host.explain(incarnation, f"the scheduler of {self.node} is paused or hung")

    def _renew(self) -> bool:
        """Keep long requests alive, up to the overall limit. Returns whether any is live."""
        entries = [] if self.stopped else list(self.entries.values())
        is_any_live = any(self.poll(entry) in LIVE for entry in reversed(entries))
        self.timers.spread(self._renew_one, entries if is_any_live else ())
        return is_any_live or bool(self.parked)

    def _renew_one(self, entry: Entry) -> None:
        age_s = self.timers.clock_s() - entry.admitted_s
        if self.poll(entry) not in LIVE:
            return
        limit_s = self.host.profile.limit_s
        if age_s >= limit_s:
            self.fail(entry.incarnation, "request_timeout", f"not finished after {limit_s:g} s")
        elif age_s >= self.renewal_s / 2:
            self.keep_alive(entry)

    @abstractmethod
    def keep_alive(self, entry: Entry) -> None:
        """Do this side's part to renew the timeouts of a request that is still wanted."""

    def missed(self, peer: PeerInstance, is_refused: bool) -> None:
        """Take the host's report that a heartbeat was not answered (``PeerTable.missed``)."""
        self.peers.missed(peer, is_refused)

    # -- conclusions of the peer table

    @abstractmethod
    def others(self, room: Room) -> Iterable[Counterpart]:
        """Return the ranks of the other side that take part in a room."""

    def is_owed(self, room: Room) -> bool:
        """Return whether a Retired room's last message may need resending. Only decode's do."""
        return False

    def index(self, room: Room) -> None:
        """File a room under its peers, according to its state."""
        others = self.others(room)
        number = room.incarnation.room
        if room.local.poll != "Retired":
            room_index.add(self.open_rooms, others, number)
            return
        room_index.discard(self.open_rooms, others, number)
        if self.is_owed(room):
            room_index.add(self.owed_rooms, others, number)

    def unindex(self, others: Iterable[Counterpart], number: int) -> None:
        """Record that these ranks no longer take part in a room."""
        if self.open_rooms:
            room_index.discard(self.open_rooms, others, number)
        if self.owed_rooms:
            room_index.discard(self.owed_rooms, others, number)

    def nodes_of(self, name: str, epoch: int | None) -> list[str]:
        """Return the peer of that name, or else the ranks of that engine which have rooms here."""
        is_rank = name in self.peers.watched or NodeName.parse(name).engine != name
        if is_rank or (epoch is not None and self.peers.find(name, epoch)):
            return [name]
        return sorted({node for node in (*self.open_rooms, *self.owed_rooms) if is_of(node, name)})

    def _numbers_of(self, name: str, epoch: int | None, with_owed: bool) -> Iterator[int]:
        indexes = (self.open_rooms, self.owed_rooms) if with_owed else (self.open_rooms,)
        nodes = self.nodes_of(name, epoch)
        matches = [room_index.numbers(index, nodes, epoch) for index in indexes]
        return chain.from_iterable(matches)

    def rooms_of(self, name: str, epoch: int | None = None) -> Iterator[Room]:
        """Return the open and owed rooms of an engine or rank. An epoch selects one instance."""
        return filter(None, map(self.rooms.get, self._numbers_of(name, epoch, with_owed=True)))

    def for_rooms(
        self,
        name: str,
        epoch: int | None,
        function: Callable[[Room], object],
        with_owed: bool = False,
    ) -> None:
        """Call a function with each open room of an engine or rank (``Timers.spread``)."""
        numbers = sorted(set(self._numbers_of(name, epoch, with_owed)))
        self.timers.spread(partial(self._visit, name, epoch, function), numbers)

    def _visit(
        self, name: str, epoch: int | None, function: Callable[[Room], object], number: int
    ) -> None:
        """Call the function, unless the room was deleted or reused while its slice waited."""
        room = self.rooms.get(number)
        if room and any(
            is_of(other.node, name) and epoch in (None, other.epoch) for other in self.others(room)
        ):
            function(room)

    def concerns(self, name: str, epoch: int) -> bool:
        """Return whether an open or owed room involves this instance."""
        return any(self.rooms_of(name, epoch))

    def suspect(self, name: str, epoch: int | None = None) -> None:
        """Fail the requests of a lost peer. It may still write."""
        self.for_rooms(name, epoch, lambda room: self.deliver("PeerSuspected", room.incarnation))

    def refuse_peer(self, peer: PeerInstance, problem: Problem) -> None:
        """Fail the present and future requests of a peer that this rank cannot talk to."""
        peer.problem = problem
        self.rerouted(peer.name)
        self.for_rooms(peer.name, peer.epoch, partial(self._fail_if_live, problem))

    def _fail_if_live(self, problem: Problem, room: Room) -> None:
        if room.local.poll in LIVE:
            self.fail(room.incarnation, problem.cause, problem.reason)

    @abstractmethod
    def declare_dead(self, name: str, epoch: int) -> None:
        """Fail the requests of an instance that is replaced or has ended."""

    def restored(self, name: str) -> None:
        """Send again what may have been lost, now that the link to an engine or rank is back."""
        self.for_rooms(name, None, partial(self.repair, Repair(name)), with_owed=True)

    @abstractmethod
    def repair(self, repair: Repair, room: Room) -> None:
        """Send again what a peer may still wait for in one room."""

    def rerouted(self, name: str) -> None:  # noqa: B027  (only a receiver caches routes)
        """Drop cached routes to a peer that has a successor."""
