"""Lets the simulator's schedulers drive an endpoint: what they call on a rank becomes the
endpoint's public calls.

It belongs to the engine's thread, and sees of the rank what a serving engine sees: transfers and
their callbacks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from kvpoll.harness.cluster.endpoints import StagedDecode, StagedPrefill, rid_of
from kvpoll.runtime.api.transfer import KVPoll, Transfer, TransferError
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.sim.schedulers.scheduled_rank import AuxRows, OverdueTimers, RouteLookups
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.agreement import Report
from kvpoll.statemachine.decisions import waits_for_http
from kvpoll.statemachine.ranks.client import Client, Entry
from kvpoll.statemachine.ranks.host import Request


class EndpointRank:
    """Implements ``ScheduledSender`` and ``ScheduledReceiver`` on an endpoint.

    transfers: kept until they are released and their pages are free. entries: kept until they are
    released. is_able, has_stopped, tables, late_timers: the rank's state, as the endpoint's thread
    last sent it.
    """

    def __init__(self, endpoint: StagedPrefill | StagedDecode, client: Client, loop: Loop) -> None:
        self.endpoint, self.client, self.loop = endpoint, client, loop
        self.epoch = endpoint.epoch
        self.transfers: dict[Pair, Any] = {}
        self.entries: dict[Pair, Entry] = {}
        # The real parts belong to the endpoint's thread, so this object answers for them.
        self.finder: RouteLookups = self
        self.aux: AuxRows = self
        self.timers: OverdueTimers = self
        self.is_able = self.has_stopped = False
        self.tables: dict[str, int] = {}
        self.late_timers = 0

    # -- calls

    def open(self, request: Request) -> Pair:
        """Admit a request to the endpoint. Returns the (room, attempt) that it has there."""
        endpoint, lengths = self.endpoint, self.endpoint.config.plan.lengths
        room, attempt = (
            request.handover or request.pair[0],
            request.pair[1] if lengths.counts_attempts else None,
        )
        told = (
            rid_of(request),
            partial(self.loop.post, self._polled),
            partial(self.loop.post, self._pages_freed),
        )
        transfer: Transfer
        named = request.prefill_dp if lengths.prefill_first and attempt is None else None  # as vLLM
        if isinstance(endpoint, StagedPrefill):
            transfer = endpoint.admit(
                room, attempt, *told, computing=lengths.prefill_first, prefill_dp=named
            )
        else:
            transfer = endpoint.admit(
                room,
                endpoint.config.servers[f"P{request.prefill}"],
                attempt,
                *told,
                prefill_dp=named,
            )
        if attempt is None:  # the scheduler's trace events must carry the rank's own attempt number
            endpoint.read(lambda: None)
        self.transfers[transfer.pending.pair] = transfer
        return transfer.pending.pair

    def admit(self, pair: Pair, *known: Any) -> Entry:
        """The scheduler's record of a request that ``open`` has admitted."""
        entry = self.entries[pair] = Entry(Incarnation(*pair, self.epoch), "", self.loop.now)
        return entry

    def computed(self, pair: Pair) -> None:
        self.transfers[pair].computed()

    def send(self, pair: Pair, pages: tuple[int, ...], last: bool) -> None:
        transfer, entry = self.transfers[pair], self.entries[pair]
        entry.chunks += 1
        if transfer.poll() == KVPoll.Bootstrapping or not transfer.send(pages, last):
            self.client.pages_freed(entry.incarnation, pages, False)

    def publish(self, pair: Pair, pages: tuple[int, ...]) -> None:
        if not self.transfers[pair].publish(pages):
            self.client.pages_freed(self.entries[pair].incarnation, pages, False)

    def commit(self, pair: Pair) -> None:
        try:
            self.transfers[pair].commit()
        except TransferError:
            # a scheduler with a defect decodes all the same, and the trace has to show that
            self.endpoint.do(getattr(self.endpoint.rank, "commit"), pair)  # noqa: B009

    def abort(self, pair: Pair, cause: str) -> None:
        if pair in self.entries:
            self.transfers[pair].abort(cause)

    def release(self, pair: Pair) -> None:
        if self.entries.pop(pair, None) is not None:
            self.transfers[pair].release()
            self._forget(self.transfers[pair])

    def drain(self) -> None:
        self.endpoint.drain(0.0)

    # -- callbacks, posted to the engine's thread

    def _polled(self, transfer: Transfer, poll: KVPoll) -> None:
        self.client.polled(
            transfer.pending.pair,
            cast("Poll", poll.name),
            _cause_of(transfer) if poll == KVPoll.Failed else None,
        )

    def _pages_freed(self, transfer: Transfer) -> None:
        self._forget(transfer)
        self.client.pages_freed(Incarnation(*transfer.pending.pair, self.epoch), (), False)

    def _forget(self, transfer: Transfer) -> None:
        if transfer.pending.pair not in self.entries and transfer.pages_free:
            self.transfers.pop(transfer.pending.pair, None)

    # -- what a scheduler reads

    def poll(self, entry: Entry) -> str:
        """The poll of a request. One that has sent pages is Transferring, even before the rank has
        got them.
        """
        poll: KVPoll = self.transfers[entry.incarnation.pair].poll()
        return "Transferring" if poll == KVPoll.WaitingForInput and entry.chunks else poll.name

    def report(self, entry: Entry) -> Report:
        poll = KVPoll[self.poll(entry)]
        return Report(
            int(poll),
            _cause_of(self.transfers[entry.incarnation.pair]) if poll == KVPoll.Failed else None,
        )

    @property
    def held(self) -> set[Pair]:
        """The requests whose pages are not free."""
        return {pair for pair, transfer in self.transfers.items() if not transfer.pages_free}

    @property
    def free(self) -> range:
        """A range as long as the number of free aux rows. A row is freed with its pages, or by
        releasing a Success.
        """
        held = map(self.transfers.__getitem__, self.held)
        used = sum(not (each.is_released and each.poll() == KVPoll.Success) for each in held)
        return range(self.endpoint.settings.layout.rows - used)

    @property
    def stopped(self) -> bool:
        """Has the scheduler's loop ended? Under a defect that ends the rank's loop too."""
        return self.has_stopped

    @stopped.setter
    def stopped(self, has_stopped: bool) -> None:
        self.has_stopped = has_stopped
        self.endpoint.do(setattr, self.endpoint.rank, "stopped", has_stopped)

    def defer_if_blocked(self, resume: Callable[[], None]) -> bool:
        """Under a defect, the scheduler waits for the rank's HTTP calls. See
        ``Finder.defer_if_blocked``.
        """
        rank: Any = self.endpoint.rank
        if not waits_for_http(self.endpoint.profile, "GET /route"):
            return False
        go_on = partial(self.loop.post, resume)
        return self.endpoint.read(lambda: rank.finder.defer_if_blocked(go_on)) is True

    def can_serve(self) -> bool:
        return self.is_able and not self.has_stopped

    def kept(self) -> dict[str, int]:
        return self.tables | {"engine_transfers": len(self.transfers)}

    def overdue(self) -> int:
        return self.late_timers


def _cause_of(transfer: Transfer) -> str:
    """The failure cause without its reason, as a rank reports it."""
    return str(transfer.failure).partition(": ")[0]
