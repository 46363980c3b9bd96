"""Runs the protocol on prefill: it takes the engine's calls and executes the machine's actions.

Its parts have one job each: ``identity`` and ``attempts`` (which request a message is about),
``inbox`` (what it does to that request), ``decode_ranks`` (the answers), ``chunks`` and
``aux_rows`` (writes), ``receipts`` (what they wrote), ``waiters`` (the queue of a lost decode),
``switches`` (the way around a fence), ``registration``, ``endings`` and ``drain``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, ClassVar, get_args

from kvpoll.spec.declarations import SENDS_DECLARED
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import DRAINING, Incarnation, Outcome, Poll, WriteOutcome
from kvpoll.statemachine import decisions, placement
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.machine import Argument, Room
from kvpoll.statemachine.prefill.attempts import Attempts
from kvpoll.statemachine.prefill.aux_rows import AuxRows
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.chunks import SENDING, Chunks
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.drain import Drain
from kvpoll.statemachine.prefill.endings import PrefillEndings
from kvpoll.statemachine.prefill.identity import Identity
from kvpoll.statemachine.prefill.inbox import Inbox
from kvpoll.statemachine.prefill.registration import Placement, Registrar
from kvpoll.statemachine.prefill.switches import Switches
from kvpoll.statemachine.prefill.waiters import LostWaiters
from kvpoll.statemachine.ranks.client import Client, Entry, RankConfig
from kvpoll.statemachine.ranks.host import Host, PeerInstance, unique_index
from kvpoll.statemachine.ranks.messages import (
    Abort,
    AnyMessage,
    Destination,
    Goodbye,
    Inquiry,
    KeepAlive,
    KeepAliveAck,
    Leaving,
    Metadata,
    Switch,
    ToPrefill,
    WriteGrant,
)
from kvpoll.statemachine.ranks.rank import CLEARED, LIVE, Rank, Repair, Trigger


class Sender(Rank):
    """Runs the protocol for one prefill rank.

    The engine calls ``admit``, ``send``, ``abort``, ``release``, ``decline`` and ``drain``.

    unique_index: the bit by which decode ranks count this rank.
    is_server_down: its bootstrap server does not answer.
    """

    role = "sender"
    MESSAGES: ClassVar = get_args(ToPrefill)

    def __init__(self, host: Host, client: Client, config: RankConfig) -> None:
        super().__init__(host, client, config, host.machines.sender)
        self.unique_index = unique_index(config.sizes, config.pp, config.tp, config.cp)
        backlog = Backlog()
        self.decodes = DecodeRanks(self, self.unique_index, backlog)
        self.endings = PrefillEndings(self.decodes)
        self.registrar = Registrar(self, self._unregistered, self.decodes, self.endings)
        self.attempts = Attempts(self, self.decodes, backlog, self.registrar)
        self.identity = Identity(self.attempts)
        self.inbox = Inbox(self.attempts, self.endings)
        self.lost_waiters = LostWaiters(self.attempts)
        self.rows = AuxRows(self, config.rows)
        self.chunks = Chunks(self, self.decodes, self.rows)
        self.switches = Switches(self, self.decodes, self.rows)
        self.departure: Drain | None = None
        self.is_server_down = False
        self._stops_writes = decisions.stops_writes(host.profile)

    def kept(self) -> dict[str, int]:
        numbers = {
            *self.attempts.states,
            *self.attempts.uses,
            *self.decodes.ambiguous,
            *self.decodes.interrupters,
        }
        return super().kept() | {
            "room_numbers": self.numbers.size + len(numbers),
            "endings": len(self.endings.states),
            "destinations": len(self.decodes.destinations.keys() | self.decodes.receipts.written),
            "askers": len(self.decodes.askers) + len(self.switches.unanswered),
            "waiters": len(self.decodes.waiters) + len(self.attempts.unread.rooms),
            "early": self.inbox.backlog.early_count + len(self.attempts.failovers.waiting),
            "announced": len(self.inbox.backlog.announced),
            "untold": len(self.registrar.unsent) + len(self.registrar.accepted),
            "aux_rows": len(self.rows.in_use),
            "waiting_writes": self.rows.waiting_count,
        }

    def can_serve(self) -> bool:
        is_listed = self.registrar.state == "Registered" and not self.is_server_down
        return is_listed and not self.stopped and not self.is_starved

    @property
    def is_starved(self) -> bool:
        """Return whether unsettled failed writes hold all aux rows. Any thread may read this."""
        return self.rows.is_starved

    @property
    def is_quiet(self) -> bool:
        return self.chunks.is_quiet

    # -- calls of the engine

    def upcoming(self, number: int) -> int:
        if number in self.rooms and self.attempts.takes_announced(number):
            return self.rooms[number].incarnation.attempt
        return super().upcoming(number)

    def admit(self, pair: Pair, is_computing: bool = False, prefill_dp: int | None = None) -> Entry:
        """Start a request.

        is_computing: the engine computes the prompt before decode gets the request. No timeout runs
            out until ``computed``, except the overall limit.
        prefill_dp: the DP rank that the router has named to both sides.
        """
        if pair[0] in self.attempts.failovers.waiting:
            self.attempts.interrupt_failover(*pair)
        rejection = DRAINING if self.is_draining else None
        entry = self._admit(pair, self.config.engine, prefill_dp, rejection)
        own = entry.incarnation
        # Decode learns of the rejection only if it can find this rank.
        if self.is_draining and self.endings.step_requests("KeepListed", "PrefillRejected", own):
            self._list_dp_rank(own)
        if is_computing:
            self._set_computing(entry, is_computing=True)
        self.attempts.admits_first = is_computing
        return entry

    def decline(
        self, room: int | Pair, cause: str, reason: str, prefill_dp: int | None = None
    ) -> None:
        """Report to decode that the engine has ended a request without admitting it.

        room: a (room, attempt), or a room number whose attempts this rank counts.
        cause: one of ``REFUSALS``.
        """
        pair = self.pair_of(room, None) if isinstance(room, int) else room
        if pair not in self.entries:
            entry = self.admit(pair, prefill_dp=prefill_dp)
            self.host.explain(entry.incarnation, reason)
            self.abort(pair, cause)
            self.release(pair)

    def computed(self, pair: Pair) -> None:
        """Start the wait for decode, for a request that was admitted with ``is_computing``."""
        entry = self.entries.get(pair)
        if entry is not None and entry.is_computing:
            self._set_computing(entry, is_computing=False)
            if self.renewal_s and entry.rejected is None:
                self.deliver("ProgressMade", entry.incarnation)

    def _open(self, entry: Entry) -> None:
        """Open the room, then register or check the DP rank that runs the request."""
        own = entry.incarnation
        destinations = list(self.decodes.of(own))
        if self.config.cp:
            # Only the first context-parallel rank sends, so the others need no destination.
            required = 0
        else:
            required = max([destination.siblings for destination in destinations], default=1)

        if own.room in self.inbox.backlog.announced:
            self.inbox.backlog.refund(own.room)
            if own.room in self.numbers:
                announced = self.rooms[own.room]
                if self.key(announced.incarnation) < self.key(own):
                    self.attempts.dismiss_announcer(announced)
        if self.numbers.is_forgotten(own):
            self.reject_request(own)
            return
        if not self.deliver("RequestOpened", own, required):
            return

        self.attempts.opened(own, is_rejected=entry.rejected is not None)
        if self.attempts.unread.rooms and entry.rejected is None:
            self.lost_waiters.opened(own)
        if destinations and entry.rejected is None and self.poll(entry) in LIVE:
            for destination in destinations:
                self.inbox.check(own, destination)
        if self.config.sizes.dp != 1:
            self._check_dp_rank(entry)

    def _check_dp_rank(self, entry: Entry) -> None:
        """Fail a request that decode will seek on another DP rank, or else list it."""
        own = entry.incarnation
        conflict = placement.conflict(self.host.profile, self.config, own.room, entry.prefill_dp)
        if conflict is None:
            self._list_dp_rank(own)
            return
        self.host.mark(self.node, "dp_conflict")
        # A request that has met its own tombstone is rejected already.
        if self.poll(entry) != "Retired":
            self.deliver("DpConflictFound", own, conflict.cause)
        is_first_rank = self.unique_index == 0
        if is_first_rank and self.endings.step_requests("ListConflict", "ConflictFound", own):
            self.registrar.register_dp_rank(own, Placement(conflict.dp, is_conflict=True))

    def _list_dp_rank(self, own: Incarnation) -> None:
        """Register a request's DP rank, if decode will ask."""
        dp = self.registrar.dp_rank_to_list()
        if dp is not None:
            self.registrar.register_dp_rank(own, Placement(dp))

    def wanted(self, pair: Pair) -> int:
        """Count the pages that decode has published for a request, in this rank's groups."""
        return sum(self.wanted_by_group(pair))

    def wanted_by_group(self, pair: Pair) -> tuple[int, ...]:
        """Count decode's published pages for each group of this rank; 0 if decode lacks it."""
        wanted: tuple[int, ...] = ()
        for destination in self.decodes.of(Incarnation(*pair, self.epoch)):
            if not destination.pages:
                continue
            if destination.spans:
                counts = tuple([span.pages if span else 0 for span in destination.spans])
            else:
                counts = (len(destination.pages),)
            wanted = tuple(map(max, wanted, counts)) if wanted else counts
        return wanted or (0,) * len(self.config.all_groups)

    def send(
        self,
        pair: Pair,
        pages: Pages,
        last: bool,
        aux: Any = None,
        is_computed: Callable[[], bool] | None = None,
    ) -> None:
        """Write the next pages of a prompt, in order, each chunk once ``is_computed`` returns True.

        The rank holds the pages until ``Client.pages_freed``; those of a request that has failed
        come back at once.
        """
        entry = self.entries.get(pair)
        if entry is None:
            self.client.pages_freed(Incarnation(*pair, self.epoch), pages, were_taken=False)
        else:
            self.chunks.send(entry, pages, last, aux, is_computed)

    def drain(self) -> None:
        """Reject new requests, and fail those that only decode knows of. Admitted ones finish."""
        super().drain()
        self.departure = self.departure or Drain(self, self.decodes, self.registrar)
        self.timers.spread(self.attempts.never_open, list(self.inbox.backlog.announced))
        self.departure.withdraw()

    # -- reports of the host

    def identify(self, message: AnyMessage) -> Incarnation | None:
        if isinstance(message, Metadata):
            return self.identity.of_metadata(message)
        if isinstance(message, KeepAlive):
            return self.identity.of_keep_alive(message)
        if isinstance(message, Abort):
            return self.identity.of_abort(message)
        if isinstance(message, WriteGrant):
            return self.identity.of_grant(message)
        if isinstance(message, Switch):
            return self.identity.of_switch(message)
        return None

    def apply(self, own: Incarnation, message: AnyMessage) -> None:
        if isinstance(message, Metadata):
            self.inbox.receive_metadata(own, message)
        elif isinstance(message, KeepAlive):
            self.inbox.receive_keep_alive(own, message)
        elif isinstance(message, Abort):
            self.inbox.receive_abort(own, message)
        elif isinstance(message, WriteGrant):
            self.chunks.receive_write_grant(own, message)
        elif isinstance(message, Switch):
            self.switches.receive(own, message)
        elif isinstance(message, Goodbye):
            self.receive_goodbye(message)

    def write_ended(self, incarnation: Incarnation, outcome: WriteOutcome) -> None:
        """Take the host's report on a write."""
        self.chunks.write_ended(incarnation, outcome)
        if incarnation in self.switches.unanswered:
            self.switches.answer_if_idle(incarnation)

    def keep_alive(self, entry: Entry) -> None:
        """Renew the timeout of a request that has made progress since the last check.

        Decode sends no keep-alives to a dummy CP rank. It renews by itself, and fails when its
        group does.
        """
        own = entry.incarnation
        destinations = sum(bool(destination.pages) for destination in self.decodes.of(own))
        posted = entry.chunks * destinations + entry.extra_writes
        completed = posted - self.rooms[own.room].local.outstanding
        renews_itself = entry.is_computing or self.config.cp > 0
        if (renews_itself and not self.is_stalled) or completed > entry.progress:
            entry.progress = completed
            self.deliver("ProgressMade", own)

    # -- actions

    def act(self, action: str, own: Incarnation, argument: Argument, trigger: Trigger) -> None:
        if action == "NotifyDecode":
            among = trigger.select if type(trigger) is Repair else iter
            self.decodes.notify(own, outcome_of(argument), among)
        elif action == "AcknowledgeAbort" and argument is None:
            self.decodes.acknowledge_all(own)
        elif action in SENDS_DECLARED:
            self.decodes.send_declared(action, own, str(argument), trigger)
        elif action not in ("AnswerDecode", "AcknowledgeAbort", "AnswerKeepAlive"):
            super().act(action, own, argument, trigger)
        elif not isinstance(trigger, Inquiry):
            return  # A defect can answer a fact that no message has caused.
        elif action == "AnswerDecode":
            self.decodes.answer(own, outcome_of(argument), trigger)
        elif action == "AcknowledgeAbort":
            self.decodes.acknowledge(trigger.node, trigger.sender)
        else:
            self.host.send(self.node, trigger.node, KeepAliveAck(trigger.sender, self.node))

    def release_pages(self, own: Incarnation) -> None:
        self.client.pages_freed(own, self.held.pop(own.pair, ()), were_taken=True)

    def poll_changed(self, own: Incarnation, poll: Poll, cause: str | None) -> None:
        pair = own.pair
        inbox = self.inbox
        self.client.polled(pair, poll, cause)
        entry = self.entries.get(pair) if poll in ("Bootstrapping", "Failed") else None
        self._note_work(own, poll, entry is not None and entry.is_computing)
        if poll == "Failed":
            self.endings.step("PrefillFailed", own)
        if poll == "Failed" or poll == "Retired":
            self.attempts.step("AttemptEnded", own.room)
        if self.registrar.accepted and not self.registrar.renew_listing(own):
            self.registrar.accepted.pop(own, None)
        if poll == "Failed" and entry is not None and entry.asked:
            # No grant is needed any more, and the queued chunks must return their pages.
            self.chunks.stop_waiting(entry, asked=())
        if poll == "Failed" and self._stops_writes:
            self.rows.cancel(own)
            self.host.abandon(self.node, own)
        elif inbox.backlog.early_count and poll in CLEARED:
            self.attempts.resume(own.room)
        if poll == "Retired" and self.tracks_attempts:
            inbox.shed(own)
        if self.departure is not None:
            self.departure.poll_changed(own, poll)

    def _note_work(self, own: Incarnation, poll: Poll, is_computing: bool) -> None:
        if poll in SENDING or (is_computing and poll == "Bootstrapping"):
            self.inbox.working.add(own.room)
        else:
            self.inbox.working.discard(own.room)

    def _set_computing(self, entry: Entry, is_computing: bool) -> None:
        entry.is_computing = is_computing
        if self.poll(entry) == "Bootstrapping":
            self._note_work(entry.incarnation, "Bootstrapping", is_computing)

    def forget(self, incarnation: Incarnation) -> None:
        self.decodes.forget(incarnation)
        self.registrar.accepted.pop(incarnation, None)
        self.inbox.backlog.refund(incarnation.room)
        self.endings.forget(incarnation)

    def expect_late_messages(self, room: Room) -> None:
        self.decodes.receipts.expect_copies(self.others(room))

    def may_get_late_messages(self, room: Room) -> bool:
        """Decode repeats an abort until all writers have answered, however long one of them takes.

        After a failover, other ranks of the draining replica may yet report their rejection.
        """
        uses = self.attempts.uses.get(room.incarnation.room, ())
        has_failed_over = any(use.was_rejected for use in uses)
        was_aborted = room.local.asked != 0
        return was_aborted or has_failed_over or super().may_get_late_messages(room)

    def forget_number(self, last: Incarnation) -> None:
        self.attempts.forget(last.room)
        super().forget_number(last)

    def _unregistered(self) -> None:
        if self.departure is not None:
            self.departure.part(self.peers.instances())

    def notify(self, peer: PeerInstance, notice: type[Leaving | Goodbye]) -> None:
        """Report the departure. After a dropped write Goodbye would be untrue, so send Leaving."""
        if self.decodes.dropped is None or not self.decodes.dropped.concerns(peer.name, peer.epoch):
            super().notify(peer, notice)
        elif peer.last_notice != "Leaving":
            super().notify(peer, Leaving)

    # -- conclusions of the peer table

    def others(self, room: Room) -> Iterable[Destination]:
        return self.decodes.of(room.incarnation)

    def repair(self, repair: Repair, room: Room) -> None:
        self.deliver("LinkRestored", room.incarnation, trigger=repair)
        entry = self.entries.get(room.incarnation.pair)
        if entry is not None and entry.asked and decisions.sends_again(self.host.profile):
            self.chunks.ask(entry, repair.peer)

    def suspect(self, name: str, epoch: int | None = None) -> None:
        super().suspect(name, epoch)
        self.lost_waiters.lose("PeerSuspected", name, epoch)

    def declare_dead(self, name: str, epoch: int) -> None:
        """Fail the requests that write to this decode instance, or wait for its pages."""
        self.for_rooms(name, epoch, self._lose_decode)
        self.lost_waiters.lose("PeerDied", name, epoch)
        self.chunks.settle_if_ended(name, epoch)

    def _lose_decode(self, room: Room) -> None:
        # A decode rank that wants no pages may simply have finished and left.
        if any(destination.pages for destination in self.others(room)):
            self.deliver("PeerDied", room.incarnation)
        self.inbox.backlog.mark_over(room.incarnation.room)


def outcome_of(argument: Argument) -> Outcome:
    """Return the outcome that an action's argument begins with."""
    word = argument[0] if isinstance(argument, tuple) else argument
    return "Success" if word == "Success" else "Failed"
