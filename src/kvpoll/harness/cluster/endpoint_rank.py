"""Adapts an endpoint to the rank interface that the simulator's schedulers call.

The adapter belongs to the engine's thread. It sees of the rank what a serving engine sees:
transfers and their callbacks.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from kvpoll.harness.cluster.endpoints import ClusterDecode, ClusterPrefill, rid_of
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import KVPoll, TransferError
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.sim.schedulers.scheduled_rank import AuxRows, OverdueTimers, RouteLookups
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.agreement import Report
from kvpoll.statemachine.decisions import waits_for_http
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.client import Client, Entry
from kvpoll.statemachine.ranks.host import Request


class EndpointRank:
    """Implements ``ScheduledSender`` and ``ScheduledReceiver`` on an endpoint.

    * entries: the requests that are not released yet.
    * transfers: those, and the released ones whose pages are not free yet.
    * is_able, has_stopped, tables, late_timers: the rank's state, as its thread last sent it.
    """

    def __init__(
        self, endpoint: ClusterPrefill | ClusterDecode, client: Client, loop: Loop
    ) -> None:
        self.endpoint = endpoint
        self.client = client
        self.loop = loop
        self.epoch = endpoint.epoch
        self.transfers: dict[Pair, Any] = {}
        self.entries: dict[Pair, Entry] = {}
        # The real parts belong to the endpoint's thread, so this object answers for them.
        self.finder: RouteLookups = self
        self.aux: AuxRows = self
        self.timers: OverdueTimers = self
        self.is_able = False
        self.has_stopped = False
        self.tables: dict[str, int] = {}
        self.late_timers = 0

    # -- calls

    def open(self, request: Request) -> Pair:
        """Admit a request to the endpoint, and return the (room, attempt) that it has there."""
        endpoint = self.endpoint
        lengths = endpoint.config.plan.lengths
        room = request.handover or request.pair[0]
        attempt = request.pair[1] if lengths.counts_attempts else None
        # vLLM's connector names the prefill DP rank, and so does this when it acts like vLLM.
        is_like_vllm = lengths.prefill_first and attempt is None
        prefill_dp = request.prefill_dp if is_like_vllm else None
        rid = rid_of(request)
        on_poll = partial(self.loop.post, self._polled)

        transfer: Transfer
        if isinstance(endpoint, ClusterPrefill):
            transfer = endpoint.admit(
                room,
                attempt,
                rid,
                on_poll,
                computing=lengths.prefill_first,
                prefill_dp=prefill_dp,
            )
        else:
            bootstrap = endpoint.config.servers[f"P{request.prefill}"]
            transfer = endpoint.admit(room, bootstrap, attempt, rid, on_poll, prefill_dp=prefill_dp)
        transfer._on_returned = partial(self.loop.post, self._pages_freed, transfer)
        if attempt is None:
            # The rank chooses the attempt number, and the scheduler's trace events must carry it.
            endpoint.wait_for_posted_calls()
        self.transfers[transfer.pending.pair] = transfer
        return transfer.pending.pair

    def admit(self, pair: Pair, *_: object) -> Entry:
        """Create the scheduler's record of a request that ``open`` has admitted."""
        self.entries[pair] = Entry(Incarnation(*pair, self.epoch), "", self.loop.now)
        return self.entries[pair]

    def computed(self, pair: Pair) -> None:
        self.transfers[pair].computed()

    def send(self, pair: Pair, pages: tuple[int, ...], last: bool) -> None:
        transfer = self.transfers[pair]
        entry = self.entries[pair]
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
            # A scheduler with a defect decodes all the same, and the trace has to show that.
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
        if transfer.pending.pair not in self.entries and transfer.has_returned_pages:
            self.transfers.pop(transfer.pending.pair, None)

    # -- what a scheduler reads

    def poll(self, entry: Entry) -> str:
        """Return a request's poll. It is Transferring even if the sent pages are still queued."""
        poll: KVPoll = self.transfers[entry.incarnation.pair].poll()
        return "Transferring" if poll == KVPoll.WaitingForInput and entry.chunks else poll.name

    def report(self, entry: Entry) -> Report:
        poll = KVPoll[self.poll(entry)]
        transfer = self.transfers[entry.incarnation.pair]
        cause = _cause_of(transfer) if poll == KVPoll.Failed else None
        return Report(int(poll), cause)

    @property
    def held(self) -> set[Pair]:
        """The requests whose pages are not free."""
        return {
            pair for pair, transfer in self.transfers.items() if not transfer.has_returned_pages
        }

    @property
    def free(self) -> range:
        """A range as long as the number of free aux rows."""
        used = [transfer for transfer in self.transfers.values() if _holds_aux_row(transfer)]
        return range(self.endpoint.settings.layout.rows - len(used))

    @property
    def stopped(self) -> bool:
        """Whether the scheduler's loop has ended. Under a defect, that ends the rank's loop too."""
        return self.has_stopped

    @stopped.setter
    def stopped(self, has_stopped: bool) -> None:
        self.has_stopped = has_stopped
        self.endpoint.do(setattr, self.endpoint.rank, "stopped", has_stopped)

    def defer_if_blocked(self, resume: Callable[[], None]) -> bool:
        """Under a defect, wait for the rank's HTTP calls. See ``Finder.defer_if_blocked``."""
        if not waits_for_http(self.endpoint.profile, "GET /route"):
            return False
        finder = cast(Receiver, self.endpoint.rank).finder
        post_resume = partial(self.loop.post, resume)
        return self.endpoint.read(lambda: finder.defer_if_blocked(post_resume)) is True

    def can_serve(self) -> bool:
        return self.is_able and not self.has_stopped

    def kept(self) -> dict[str, int]:
        return self.tables | {"engine_transfers": len(self.transfers)}

    def overdue(self) -> int:
        return self.late_timers


def _holds_aux_row(transfer: Transfer) -> bool:
    """A row is freed with the request's pages, or by its release after Success."""
    if transfer.has_returned_pages:
        return False
    return not (transfer.is_released and transfer.poll() == KVPoll.Success)


def _cause_of(transfer: Transfer) -> str:
    """The failure cause without its reason, as a rank reports it."""
    return str(transfer.failure).partition(": ")[0]
