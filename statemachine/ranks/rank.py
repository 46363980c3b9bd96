"""What the sender and the receiver have in common: rooms, the engine's calls, timeouts and their renewal."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from operator import itemgetter
from typing import Any, ClassVar, Final, Literal, Protocol

from kvpoll.spec.trace import IllegalFactRaised, LoopStopped, Pair, Stepped
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import BOOTSTRAPPING, FAILED, REPORTS, Report
from kvpoll.statemachine.decisions import believes_in_attempts, illegal_fact_stops, renews_deadlines
from kvpoll.statemachine.machine import IllegalFact, Room, RoomMachine
from kvpoll.statemachine.ranks.client import Client, Entry, RankConfig
from kvpoll.statemachine.ranks.engine import remembered_s
from kvpoll.statemachine.ranks.host import Host, PeerInstance, Problem, engine_of, is_of
from kvpoll.statemachine.ranks.peers import PeerTable
from kvpoll.statemachine.ranks.uses import Uses

LIVE: Final = frozenset({"Bootstrapping", "WaitingForInput", "Transferring"})
"""The polls of a request that has not ended."""

RENEWALS_PER_TIMEOUT: Final = 6
"""Keep-alives per shortest timeout. A few may be lost or late without harm."""

EXPIRY_CHECK_S: Final = 10.0
"""How often remembered room numbers are checked for expiry."""

FORMER_ATTEMPTS: Final = 8
"""How many earlier attempts at a room are remembered, for their failure cause."""

KEYS: Final[dict[bool, Callable[[Incarnation], tuple[int, ...]]]] = {
    True: itemgetter(slice(0, 2)),
    False: itemgetter(slice(0, 1)),
}
"""The part of an incarnation that identifies a room, by whether the profile distinguishes attempts."""


class Counterpart(Protocol):
    """A rank of the other side that takes part in a room."""

    @property
    def node(self) -> str:
        """Its name."""

    @property
    def epoch(self) -> int:
        """Its process instance."""


class Rank(ABC):
    """The base of ``Sender`` and ``Receiver``. All methods belong to one thread, unless they say otherwise.

    rooms: the state of each room number. former: its previous attempts, while the next one is known. entries: the
    requests between ``admit`` and ``release``. held: the engine's pages that each request holds. key(incarnation): the
    key of per-room tables. stopped: the rank's loop has ended; its process too, if the timers have stopped.

    ORDERS maps the actions of the machine, and MESSAGES the first word of a control message, to methods.
    """

    role: Literal["sender", "receiver"]
    ORDERS: ClassVar[Mapping[str, str]] = {
        "ArmDeadline": "arm_deadline",
        "CancelDeadline": "cancel_deadline",
        "RenewDeadline": "renew_deadline",
        "ReleasePages": "release_pages",
        "RejectRequest": "reject_request",
    }
    MESSAGES: ClassVar[Mapping[str, str]] = {"Goodbye": "receive_goodbye"}

    def __init__(
        self, host: Host, client: Client, config: RankConfig, machine: RoomMachine, timers_s: dict[str, float]
    ) -> None:
        profile = host.profile
        self.host = host
        self.client = client
        self.config = config
        self.node, self.epoch = config.node, config.epoch
        self.key = KEYS[believes_in_attempts(profile)]
        self.machine = machine
        self.rooms: dict[int, Room] = {}
        self.former: dict[int, tuple[Room, ...]] = {}
        self.entries: dict[Pair, Entry] = {}
        self.held: dict[Pair, tuple[int, ...]] = {}
        self.peers = PeerTable(self)
        self.timers = host.timers(timers_s, self._deadline)
        self.uses = Uses(remembered_s(profile) if self.role == "receiver" else 0.0, self.timers.has_clock)
        self.stopped = self.is_draining = False
        shortest_s = min(profile.number(f"{name}_timeout_s") for name in ("bootstrap", "admission", "waiting"))
        self._renewal_s = shortest_s / RENEWALS_PER_TIMEOUT if renews_deadlines(profile) else 0.0
        self._progressed_s: float | None = None
        self._parked: dict[int, list[Entry]] = {}
        self._rooms_by_peer: dict[str, dict[int, None]] = {}

    def settle(self) -> None:
        """Order the index of rooms by peer, so that the explorer sees equal ranks as equal."""
        if len(self._rooms_by_peer) > 1:
            self._rooms_by_peer = dict(sorted(self._rooms_by_peer.items()))

    # -- calls of the engine

    def pair_of(self, room: int, attempt: int | None) -> Pair:
        """The (room, attempt) to admit. If the engine gives no attempt number, the rank counts the uses of the room.

        Call ``admit`` in the same step: a message in between may change which attempt is meant.
        """
        if attempt is None:
            return room, self.uses.begin(room, self.rooms.get(room))
        self.uses.counted(room)
        return room, attempt

    def _admit(self, pair: Pair, engine: str, prefill_dp: int | None = None) -> Entry:
        """Record a request. A retry that finds its room being aborted waits a moment: the peer has to answer first."""
        entry = self.entries[pair] = Entry(Incarnation(*pair, self.epoch), engine, self.timers.clock_s(), prefill_dp)
        room = self.rooms.get(pair[0])
        if self.is_draining:
            self._reject(entry, "endpoint_draining")
        elif room is not None and room.local.cleared and room.local.poll == "Failed" and self.key is KEYS[True]:
            entry.is_parked = True
            self._parked.setdefault(pair[0], []).append(entry)
            self.host.later(self.host.profile.number("reuse_wait_s"), self._unpark, entry)
        else:
            self._open(entry)
        if self._renewal_s:
            self.timers.repeat(self._renewal_s, self._renew)
        return entry

    def _unpark(self, entry: Entry) -> None:
        if entry.is_parked and not self.stopped:
            entry.is_parked, number = False, entry.incarnation.room
            self._parked[number].remove(entry)
            if not self._parked[number]:
                del self._parked[number]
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
        """The engine is done with a request. It is aborted if it has not ended. Its pages follow when free."""
        entry = self.entries.get(pair)
        if entry is None:
            return
        if entry.is_parked or self.poll(entry) in LIVE:
            self.abort(pair, "released")
        del self.entries[pair]
        if entry.rejected is None and not entry.is_committed:
            self.deliver("Cleared", entry.incarnation)
        elif entry.rejected is not None and pair[0] not in self.rooms:
            self._forget_number(entry.incarnation)

    def progressed(self) -> None:
        """The engine's scheduler has taken a step. From the first call on, renewals depend on it (``is_stalled``)."""
        self._progressed_s = self.timers.clock_s()

    def drain(self) -> None:
        """Reject new requests, and let those that were admitted finish (``is_drained``)."""
        self.is_draining = True
        self.client.health_changed()

    def say_goodbye(self) -> None:
        """Before the process exits: report to every peer that this rank writes no more, if that is true."""
        for peer in self.peers.instances() if self.is_draining and self.is_quiet else ():
            self._notify(peer, "Goodbye")

    def _notify(self, peer: PeerInstance, message: str) -> None:
        peer.last_notice = message
        self.host.send(self.node, peer.name, message, Incarnation(0, 0, peer.epoch), self.node, self.epoch)

    # -- what the engine reads

    @property
    def is_quiet(self) -> bool:
        """Is no write of this rank outstanding?"""
        return True

    @property
    def is_stalled(self) -> bool:
        """Is the engine paused or hung? Its rank then neither sends nor answers keep-alives, so that its requests
        time out and the other side gets its memory back.
        """
        since_s, limit_s = self._progressed_s, self.host.profile.number("engine_stall_s")
        return since_s is not None and 0 < limit_s < self.timers.clock_s() - since_s

    @property
    def is_drained(self) -> bool:
        """Is every request released, with its pages free?"""
        return self.is_draining and self.is_quiet and not self.entries and not self.held

    @abstractmethod
    def can_serve(self) -> bool:
        """Could a new request finish on this rank, apart from a drain?"""

    def poll(self, entry: Entry) -> str:
        """The state of a request's room; "Absent" if the room belongs to another request."""
        own = entry.incarnation
        room = self.rooms.get(own[0])
        if room is None or (room[0] != own and self.key(room[0]) != self.key(own)):
            return "Absent"
        return room[1].poll

    def report(self, entry: Entry) -> Report:
        """The poll number and failure cause of a request. One that was rejected, or has lost its room, has failed."""
        if entry.rejected is not None:
            return Report(FAILED, entry.rejected)
        number, attempt, _ = entry.incarnation
        room = self.rooms.get(number)
        if room is None or room[0][1] != attempt:
            return Report(BOOTSTRAPPING) if entry.is_parked else Report(FAILED, "room_lost")
        local = room[1]
        return REPORTS[local.poll] if local.cause is None else Report(REPORTS[local.poll].poll, local.cause)

    def pages_in(self, *leases: str) -> dict[Pair, tuple[int, ...]]:
        """The pages of the requests whose lease is one of these."""
        rooms = [(pair, pages, self.rooms.get(pair[0])) for pair, pages in list(self.held.items())]
        return {pair: pages for pair, pages, room in rooms if room is not None and room.local.lease in leases}

    def quarantined_pages(self) -> int:
        """How many pages of failed requests wait for proof that their writes have ended."""
        return sum(map(len, self.pages_in("Draining", "Quarantined").values()))

    def quarantined_by_peer(self) -> dict[tuple[str, int], int]:
        """The same pages, by the engine and epoch of the other side that they were exchanged with."""
        found: dict[tuple[str, int], int] = {}
        for pair, pages in self.pages_in("Draining", "Quarantined").items():
            room = self.rooms.get(pair[0])
            for peer in {(engine_of(each.node), each.epoch) for each in list(self.others(room) if room else ())}:
                found[peer] = found.get(peer, 0) + len(pages)
        return found

    def kept(self) -> dict[str, int]:
        """The size of every per-request table. All are 0 on an idle rank (R1)."""
        return {
            "rooms": len(self.rooms),
            "former": len(self.former),
            "by_pair": len(self.entries),
            "timers": self.timers.armed(),
            "leases": len(self.held),
            "rooms_by_peer": len(self._rooms_by_peer),
            "room_numbers": self.uses.size,
            "parked": len(self._parked),
        }

    # -- facts in, actions out

    def receive(self, message: str, incarnation: Incarnation, *arguments: Any) -> None:
        """Handle a control message from another rank. Only the first word of ``message`` selects the handler."""
        if not self.stopped:
            getattr(self, self.MESSAGES[message.partition(" ")[0]])(incarnation, *arguments)

    def receive_goodbye(self, incarnation: Incarnation, node: str, epoch: int) -> None:
        """Handle Goodbye: a peer has drained and will not write again."""
        self.host.log("peer_left", peer=node)
        self.peers.ended(node, epoch)

    def deliver(self, kind: str, incarnation: Incarnation, detail: Any = None, origin: Any = None) -> bool:
        """Offer a fact to its room and carry out the actions of the machine. Returns False if the fact was illegal."""
        number, host = incarnation[0], self.host
        room = self.rooms.get(number) or self.machine.absent(tuple.__new__(Incarnation, (number, 0, self.epoch)))
        try:
            after, orders, change = self.machine.take(room, kind, incarnation, detail)
        except IllegalFact as error:
            self._illegal(error, incarnation)
            return False
        former, own, local = room[0], after[0], after[1]
        before, poll = room[1].poll, local.poll
        if after is not room:
            if own is not former and own[1] != former[1] and before != "Absent":
                self.forget(former)
                self.former[number] = (room, *self.former.get(number, ()))[:FORMER_ATTEMPTS]
            if poll == "Absent":
                self.rooms.pop(number, None)
                self.former.pop(number, None)
                self._deleted(room)
                self.forget(own)
                self._forget_number(own)
            else:
                self.rooms[number] = after
            if self.uses.on_change is not None and "Announced" in (before, poll):
                self.uses.on_change(number)
        elif not orders:
            return True
        if (change.is_news or host.stream.recording) and host.wants(Stepped):
            whose = incarnation if own == incarnation else former
            host.emit(Stepped(host.now, self.node, self.role, whose, kind, incarnation, detail, *change.summary))
        for name, about in orders:
            getattr(self, self.ORDERS[name])(change.whose or incarnation, about, origin)
        if poll != before:
            self.poll_changed(own, poll, local.cause)
            if self._parked and poll in ("Retired", "Absent") and number in self._parked:
                host.after(0.0, self._unpark, self._parked[number][0])
        return True

    def _forget_number(self, last: Incarnation) -> None:
        """No room of this number is left, so a later request may get the same attempt number."""
        self.host.explain(last, "")
        if self.uses.forget(last[0], self.timers.clock_s()):
            self.timers.repeat(EXPIRY_CHECK_S, self._expire_numbers)

    def _expire_numbers(self) -> bool:
        return self.uses.expire(self.timers.clock_s())

    def _illegal(self, error: IllegalFact, incarnation: Incarnation) -> None:
        host = self.host
        host.emit(IllegalFactRaised(host.now, self.node, self.role, incarnation, error.fact, error.state))
        if illegal_fact_stops(host.profile):
            self.stop_loop(str(error))
        else:
            self.deliver("AbortRequested", incarnation, "illegal_fact")

    def stop_loop(self, cause: str) -> None:
        """End the rank's loop while its process lives on."""
        if not self.stopped:
            self.stopped = True
            self.host.emit(LoopStopped(self.host.now, self.node, "scheduler", cause))
            self.client.health_changed()

    @abstractmethod
    def poll_changed(self, own: Incarnation, poll: str, cause: str | None) -> None:
        """React to a new poll state, and report it to the client."""

    def _deleted(self, room: Room) -> None:
        """A tombstone has expired or was evicted. Remember its attempt if messages or writes for it may still come."""
        is_kept = self.timers.has_clock and room.local.poll in ("Announced", "Retired") and self.key is KEYS[True]
        if is_kept and (
            room.local.cause or self.uses.remembers(room[0][0]) or not all(map(self.answers, self.others(room)))
        ):
            self.uses.remember(room.incarnation, room.local.cause)

    def answers(self, other: Counterpart) -> bool:
        """Has this peer answered its last heartbeat?"""
        peer = self.peers.find(other.node, other.epoch)
        return peer is not None and not peer.state.misses

    @abstractmethod
    def forget(self, incarnation: Incarnation) -> None:
        """Drop what is kept for a room that is gone."""

    def reject_request(self, own: Incarnation, about: Any, origin: Any) -> None:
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
        """The first failure cause of a room, also of an earlier attempt: the other side may ask for it late (S9)."""
        entry = self.entries.get(incarnation.pair)
        if entry is not None and entry.rejected is not None:
            return entry.rejected
        rooms = (self.rooms.get(incarnation[0]), *self.former.get(incarnation[0], ()))
        return next((r.local.cause for r in rooms if r and self.key(r.incarnation) == self.key(incarnation)), None)

    # -- timeouts

    def arm_deadline(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Action: start the named timer of a room."""
        self.timers.arm(own, about)

    def cancel_deadline(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Action: stop the named timer of a room."""
        self.timers.cancel(own, about)

    def renew_deadline(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Action: restart the named timer of a room."""
        if self.timers.renew(own, about):
            self.host.mark(self.node, "deadline_renewed")

    def _deadline(self, incarnation: Incarnation, name: str) -> None:
        self._note_deadline(incarnation, name)
        self.deliver("DeadlineReached", incarnation, name)

    def _note_deadline(self, incarnation: Incarnation, name: str) -> None:
        self.host.mark(self.node, f"deadline_{name}")
        if self.is_stalled and incarnation.pair in self.entries:
            self.host.explain(incarnation, f"the scheduler of {self.node} is paused or hung")

    def _renew(self) -> bool:
        """Keep long requests alive, and fail those past the overall limit. Returns whether any request is live."""
        now_s, limit_s = self.timers.clock_s(), self.host.profile.limit_s
        live = [] if self.stopped else [entry for entry in self.entries.values() if self.poll(entry) in LIVE]
        for entry in live:
            if now_s - entry.admitted_s >= limit_s:
                self.fail(entry.incarnation, "request_timeout", f"not finished after {limit_s:g} s")
            elif now_s - entry.admitted_s >= self._renewal_s / 2:
                self.keep_alive(entry)
        return bool(live) or bool(self._parked)

    @abstractmethod
    def keep_alive(self, entry: Entry) -> None:
        """Do this side's part to renew the timeouts of a request that is still wanted."""

    def missed(self, peer: PeerInstance, is_refused: bool) -> None:
        """Take the host's report that a heartbeat was not answered (``PeerTable.missed``)."""
        self.peers.missed(peer, is_refused)

    # -- conclusions of the peer table

    @abstractmethod
    def others(self, room: Room) -> Iterable[Counterpart]:
        """The ranks of the other side that take part in a room."""

    def _index(self, node: str, number: int) -> None:
        """Note that a room involves a peer, so that a lost peer does not cost a scan of all rooms."""
        self._rooms_by_peer.setdefault(node, {})[number] = None

    def _unindex(self, node: str, number: int) -> None:
        numbers = self._rooms_by_peer.get(node)
        if numbers is not None:
            numbers.pop(number, None)
            if not numbers:
                del self._rooms_by_peer[node]

    def rooms_of(self, name: str, epoch: int | None = None) -> list[Room]:
        """The rooms that involve the engine or rank of that name: in any instance, or in the one with this epoch."""
        numbers = {number: None for node, each in self._rooms_by_peer.items() if is_of(node, name) for number in each}
        return [
            room
            for room in filter(None, map(self.rooms.get, numbers))
            if any(is_of(other.node, name) and epoch in (None, other.epoch) for other in self.others(room))
        ]

    def concerns(self, name: str, epoch: int) -> bool:
        """Does a room that is not over involve this instance?"""
        return any(room.local.poll != "Retired" for room in self.rooms_of(name, epoch))

    def suspect(self, name: str, epoch: int | None = None) -> None:
        """A peer is lost: its requests fail. It may still write."""
        for room in self.rooms_of(name, epoch):
            self.deliver("PeerSuspected", room.incarnation)

    def refuse_peer(self, peer: PeerInstance, problem: Problem) -> None:
        """This rank cannot talk to a peer: fail its requests with that cause and reason, now and from now on."""
        peer.problem = problem
        self.rerouted(peer.name)
        for room in self.rooms_of(peer.name, peer.epoch):
            if room.local.poll in LIVE:
                self.fail(room.incarnation, problem.cause, problem.reason)

    @abstractmethod
    def declare_dead(self, name: str, epoch: int) -> None:
        """An instance is replaced or has ended."""

    def restored(self, name: str) -> None:
        """The link to an engine or rank is back: send again what may have been lost."""
        for room in self.rooms_of(name):
            self.deliver("LinkRestored", room.incarnation)

    def rerouted(self, name: str) -> None:  # noqa: B027  (only a receiver caches routes)
        """Drop cached routes to a peer that has a successor."""
