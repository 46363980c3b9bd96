"""The worker's half of the vLLM connector: carries out the scheduler's orders on an endpoint, and
reports back.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)
from vllm.logger import init_logger

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import releases
from kvpoll.engines.vllm.caches import Caches
from kvpoll.engines.vllm.kinds import Blocks
from kvpoll.engines.vllm.weights import Adapter, Mark, Updates
from kvpoll.runtime import DecodeEndpoint, KVPoll, PrefillEndpoint, Settings
from kvpoll.runtime.pools.aux_row import Stamp
from kvpoll.spec.vocabulary import DECLINED
from kvpoll.statemachine.scheduling.pins import FailedLoads
from kvpoll.statemachine.scheduling.room_choice import ROOM_IN_USE

logger = init_logger("vllm.kvpoll")

CLIENT_LEFT: Final = "client_left"
"""The cause of a load whose request vLLM has ended."""


@dataclass
class Orders(KVConnectorMetadata):
    """From the scheduler to the worker, by vLLM's request id.

    Prefill. admit: rooms of requests that are being computed. offer: blocks whose KV this step
    completes, and the prompt's digest. send: the same for requests that have ended, whose blocks
    vLLM keeps until they are reported.

    Decode. expect: room and bootstrap address of requests that have arrived. receive: blocks that
    decode lacks, and the digest. discard: requests that have ended during their load. They are
    reported as sent when that is over.
    duplicates: acknowledges ``Quarantine.duplicates``. after_kernels: the requests in ``receive``
    whose blocks a queued kernel may still access.

    give_up: room and cause of requests that go on without a transfer. This or ``receive`` follows
        ``expect``.
    adapters: of the requests in ``admit`` and ``receive`` that have one. is_paused: only without a
        forward pass.
    takes_snapshot: the workers report their metrics in this step.
    """

    admit: dict[str, int] = field(default_factory=dict)
    offer: dict[str, tuple[Blocks, bytes]] = field(default_factory=dict)
    send: dict[str, tuple[Blocks, bytes]] = field(default_factory=dict)
    expect: dict[str, tuple[int, str]] = field(default_factory=dict)
    receive: dict[str, tuple[Blocks, bytes]] = field(default_factory=dict)
    after_kernels: set[str] = field(default_factory=set)
    discard: set[str] = field(default_factory=set)
    duplicates: set[str] = field(default_factory=set)
    give_up: dict[str, tuple[int, str]] = field(default_factory=dict)
    adapters: dict[str, Adapter] = field(default_factory=dict)
    has_forward: bool = True
    is_paused: bool = False
    takes_snapshot: bool = False

    def name_adapter(self, request: Any) -> None:
        """Give the workers a request's LoRA adapter, if it has one."""
        if (lora := releases.lora(request)) is not None:
            self.adapters[request.request_id] = Adapter.of(lora)

    def take(self) -> Orders:
        """Return the orders so far, and start again with none."""
        if vars(self) == vars(NO_ORDERS):
            return NO_ORDERS
        taken = Orders()
        taken.__dict__, self.__dict__ = self.__dict__, taken.__dict__
        return taken

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Most steps have no orders. Those are pickled as a name."""
        return "NO_ORDERS" if self is NO_ORDERS else super().__reduce_ex__(protocol)


NO_ORDERS: Final = Orders()
"""Those of a step with a forward pass and nothing else. Never changed."""


@dataclass
class Quarantine(KVConnectorWorkerMetadata):
    """From decode's workers to the scheduler: the blocks to pin and to unpin
    (``statemachine.scheduling.pins``).

    duplicates: see ``Scheduler.duplicates``.
    """

    pin: list[int] = field(default_factory=list)
    unpin: list[int] = field(default_factory=list)
    duplicates: set[str] = field(default_factory=set)

    def aggregate(self, other: Any) -> Quarantine:
        """Combine the reports of two ranks. A block appears once per rank."""
        return Quarantine(
            self.pin + other.pin, self.unpin + other.unpin, self.duplicates | other.duplicates
        )


class Worker(ABC):
    """The transfers of one endpoint by vLLM's request id. Each side has ``carry_out``, for orders
    of the scheduler, and ``finished``, which gets the requests that vLLM is done with, and returns
    those whose blocks it may use again.

    Everything that is done for one request is contained: an exception aborts its transfer, which
    then ends like any other failed one. awaited: blocks and prompt digest of each request whose
    report vLLM waits for. unsent: the same, until one of the two threads gives them to the
    transfer. news: is set when a transfer may have changed.
    unchecked: the awaited requests whose transfer may have ended. has_given_up: since the last
    ``catch_up``.
    """

    endpoint: Any

    def __init__(self, caches: Caches, updates: Updates, news: threading.Event) -> None:
        self.live: dict[str, Any] = {}
        self.awaited: dict[str, tuple[Blocks, bytes]] = {}
        self.unsent: dict[str, tuple[Blocks, bytes]] = {}
        self.adapters: dict[str, Adapter | None] = {}
        self.unchecked: set[str] = set()
        self.has_given_up = False
        self.caches, self.updates, self.news = caches, updates, news

    @property
    def is_waiting(self) -> bool:
        """Is a transfer open?"""
        return bool(self.live)

    def notify(self, *of: Any) -> None:
        """Signal that a transfer has changed. Runs in the endpoint's thread."""
        if not self.news.is_set():
            self.news.set()

    @contained()
    def progressed(self) -> None:
        """The scheduler has taken a step."""
        self.endpoint.progressed()

    @contained()
    def give_up(self, rid: str, room: int, cause: str) -> None:
        """End a request's transfer with this cause. If it has none, log and count the cause."""
        self.has_given_up = True
        if rid not in self.live:
            self.endpoint.note_failure(cause, (room, 0) if room else None, rid)
            return
        self.live[rid].abort(cause)
        if rid not in self.awaited:
            self.live.pop(rid).release()

    @contained()
    def catch_up(self) -> None:
        """Wait until the endpoint has counted the requests that were given up, for which vLLM does
        not wait.
        """
        self.has_given_up = False
        self.endpoint.status()

    def _open_failed(self, cause: str, rid: str, room: int, *rest: Any, **more: Any) -> None:
        self.give_up(rid, room, cause)

    @contained()
    def _abort(self, cause: str, rid: str) -> None:
        if (transfer := self.live.get(rid)) is not None:
            transfer.abort(cause)

    @contained(_open_failed)
    def _open(self, rid: str, room: int, *where: str, **more: bool) -> None:
        callbacks = {"on_poll": self._polled, "on_pages_free": self.notify}
        self.live[rid] = self.endpoint.admit(room, *where, rid=rid, **callbacks, **more)
        self.has_given_up |= self.live[rid].is_released  # it was refused

    def _polled(self, transfer: Any, poll: KVPoll) -> None:
        if poll is KVPoll.WaitingForInput:
            self._hand_over(transfer.rid)
        elif poll is not KVPoll.Transferring:
            if transfer.rid in self.awaited:
                self.unchecked.add(transfer.rid)
            self.notify()

    @contained(_abort)
    def _hand_over(self, rid: str) -> None:
        """Give a transfer its pages, once both are ready. That is in a step of vLLM or in the
        endpoint's thread.
        """
        transfer = self.live.get(rid)
        if (
            transfer is not None
            and transfer.poll() == KVPoll.WaitingForInput
            and (ready := self.unsent.pop(rid, None))
        ):
            self._give(transfer, *ready)

    @abstractmethod
    def _give(self, transfer: Any, blocks: Blocks, prompt: bytes) -> None:
        """Send or publish the pages of these blocks."""

    def _settled(self) -> set[str]:
        """Remove and return the awaited requests with which vLLM may continue."""
        if not self.unchecked:
            return set()
        # before the polls, so that none is missed
        taken = [self.unchecked.pop() for _ in range(len(self.unchecked))]
        ended = {rid for rid in taken if rid in self.awaited and not self._is_running(rid)}
        done = {rid for rid in ended if self._is_over(rid)}
        self.unchecked |= ended - done
        for rid in done:
            for table in (self.live, self.awaited, self.unsent, self.adapters):
                table.pop(rid, None)
        return done

    @contained(_abort)
    def _is_running(self, rid: str) -> bool:
        return not self._has_ended(rid)

    @contained(_abort)
    def _is_over(self, rid: str) -> bool:
        return self._has_ended(rid) and self._settle(rid, self.live.get(rid))

    def _has_ended(self, rid: str) -> bool:
        return rid not in self.live or self.live[rid].poll() in (KVPoll.Success, KVPoll.Failed)

    @abstractmethod
    def _settle(self, rid: str, transfer: Any) -> bool:
        """Finish a transfer that has ended, or could not be opened (None). Returns whether vLLM may
        continue.
        """


class PrefillWorker(Worker):
    """Blocks go out when they are computed and decode has published, whichever comes last.

    event: returns an event for the device's work so far, or None on a CPU. vLLM can answer a
    request before the draft model's kernels have run. step: the orders of the current one. begun:
    the weights of each request's first pass.
    written: the event and the stamp of each request that has its blocks.
    """

    def __init__(
        self,
        settings: Settings,
        caches: Caches,
        updates: Updates,
        news: threading.Event,
        event: Callable[[], Any],
    ) -> None:
        super().__init__(caches, updates, news)
        self.endpoint = PrefillEndpoint(settings)
        self.event = event
        self.step = NO_ORDERS
        # one event for all requests of a hook, so that the endpoint polls only one
        self._recorded: Any = None
        self.begun: dict[str, Mark] = {}
        self.written: dict[str, tuple[Any, Stamp]] = {}

    def carry_out(self, orders: Orders) -> None:
        self.step, self._recorded = orders, None
        for rid, room in orders.admit.items():
            self.adapters[rid] = orders.adapters.get(rid)
            if rid in self.live and self.live[rid].room != room:
                self.written.pop(rid, None)
                self.unsent.pop(rid, None)
                self.give_up(rid, 0, DECLINED)
            if rid not in self.live:
                self._open(rid, room, computing=True)
        self.awaited |= orders.send
        self.unchecked.update(orders.send)
        for rid, blocks in orders.send.items():
            self._computed(rid)
            if rid in self.live and rid not in self.written:
                self._provide(rid, blocks)

    def forward_enqueued(self) -> None:
        """The device has all the work of this step, so its offers can be sent once that is done."""
        step, self.step, self._recorded = self.step, NO_ORDERS, None
        for rid in step.admit.keys() & self.live.keys():
            self._begin(rid)
        for rid in step.offer.keys() & self.live.keys():
            self._provide(rid, step.offer[rid])

    @contained(Worker._abort)
    def _begin(self, rid: str) -> None:
        self.begun[rid] = self.updates.mark(self.adapters.get(rid))

    @contained(lambda self, cause, rid, blocks: self._abort(cause, rid))
    def _provide(self, rid: str, blocks: tuple[Blocks, bytes]) -> None:
        if self._recorded is None:
            self._recorded = self.event()
        self.written[rid] = (
            self._recorded,
            self.updates.stamp(self.begun[rid], self.adapters.get(rid)),
        )
        self.unsent[rid] = blocks
        self._hand_over(rid)

    @contained(Worker._abort)
    def _computed(self, rid: str) -> None:
        if rid in self.live:
            self.live[rid].computed()

    def _give(self, transfer: Any, blocks: Blocks, prompt: bytes) -> None:
        """Send the pages that decode lacks. An MLA rank of which it needs nothing sends none."""
        pages = self.caches.pages(blocks, transfer.wanted_by_group)
        event, stamp = self.written[transfer.rid]
        transfer.send(pages, last=True, payload=prompt, after=event, stamp=stamp)

    def finished(self, ended: set[str]) -> set[str]:
        # no response has named their rooms, so nothing was sent
        aborted = ended.difference(self.awaited)
        for rid in aborted & self.live.keys():
            self.give_up(rid, 0, "aborted")
        done = self._settled()
        for rid in aborted | done:
            for table in (self.unsent, self.adapters, self.begun, self.written):
                table.pop(rid, None)
        return done

    def _settle(self, rid: str, transfer: Any) -> bool:
        """Release a transfer that has ended. vLLM may continue when its pages are free."""
        if transfer is not None:
            transfer.release()
        return transfer is None or bool(transfer.pages_free)


class DecodeWorker(Worker):
    """Admits a request when it arrives, and publishes its blocks when vLLM has allocated them and
    prefill is found.

    loads: the failed ones whose blocks are not free yet. failed, lost: the requests and the blocks
    of failed loads, for the next report. discarding: see ``Orders.discard``. duplicates: loads
    whose room another engine has, and whether the scheduler has acknowledged that. Only then may
    such a load fail, because vLLM applies its failure policy before it passes a step's report on.

    event: as in ``PrefillWorker``. publish_after: for each load, the event that its blocks wait
    for, or None.
    """

    def __init__(
        self,
        settings: Settings,
        caches: Caches,
        updates: Updates,
        news: threading.Event,
        event: Callable[[], Any],
    ) -> None:
        super().__init__(caches, updates, news)
        self.endpoint = DecodeEndpoint(settings)
        self.event = event
        self.publish_after: dict[str, Any] = {}
        self.loads: FailedLoads[Any, int] = FailedLoads()
        self.failed: set[str] = set()
        self.lost: set[int] = set()
        self.discarding: set[str] = set()
        self.duplicates: dict[str, bool] = {}

    @property
    def is_waiting(self) -> bool:
        """Is a transfer open, or a block pinned?"""
        return bool(self.live or self.loads.pinned)

    @contained()
    def before_forward(self, orders: Orders) -> None:
        """Record the event for a step's loads, behind the kernels of earlier steps and this one's
        zeroing and copies.

        If this raises, the loads have no entry in ``publish_after``, and fail instead of starting
        too early.
        """
        event = self.event() if orders.after_kernels else None
        for rid in orders.receive:
            self.publish_after[rid] = event if rid in orders.after_kernels else None

    def carry_out(self, orders: Orders) -> None:
        if not (orders.expect or orders.receive or orders.discard or orders.duplicates):
            return
        self.discarding |= orders.discard
        self.duplicates |= dict.fromkeys(orders.duplicates & self.duplicates.keys(), True)
        self.awaited |= orders.receive
        self.unchecked.update(orders.receive)
        self.unsent |= {
            rid: load for rid, load in orders.receive.items() if rid not in orders.give_up
        }
        for rid, (room, bootstrap) in orders.expect.items():
            self._open(rid, room, bootstrap)
        for rid in orders.receive:
            self.adapters[rid] = orders.adapters.get(rid)
            self._hand_over(rid)

    def _give(self, transfer: Any, blocks: Blocks, prompt: bytes) -> None:
        transfer.publish(
            self.caches.pages(blocks), expect=prompt, after=self.publish_after[transfer.rid]
        )

    def finished(self, ended: set[str]) -> set[str]:
        for rid in ended & self.awaited.keys():
            self._abort(CLIENT_LEFT, rid)
        if self.loads.pinned:
            self.loads.unpin_free(lambda transfer: transfer.pages_free)
        done = self._settled()
        for rid in done:
            self.publish_after.pop(rid, None)
        return done

    def report(self) -> Quarantine | None:
        """Take the news for the scheduler, if there is any."""
        has_news = self.loads.pin or self.loads.unpin or self.duplicates
        return Quarantine(*self.loads.report(), set(self.duplicates)) if has_news else None

    def discarded(self) -> set[str]:
        """Take the requests of ``Orders.discard`` whose load is over."""
        done = self.discarding.difference(self.awaited)
        self.discarding -= done
        return done

    def _settle(self, rid: str, transfer: Any) -> bool:
        """Commit a load that has succeeded, or report one that has failed.

        A success is reported without waiting for ``pages_free``, which would cost a step. No write
        is left by then, and the endpoint carries out this release before any later request's
        ``publish`` of the same blocks.
        """
        has_arrived = (
            transfer is not None
            and transfer.poll() == KVPoll.Success
            and transfer.given_up_as is None
        )
        if has_arrived and (
            problem := self.updates.problem(transfer.stamp(), self.adapters.get(rid))
        ):
            transfer.abort(problem)
        elif has_arrived:
            if transfer.absent_layers:
                self.caches.clear(self.awaited[rid][0], transfer.absent_layers)
            transfer.commit()
            transfer.release()
            return True
        is_duplicate = (
            transfer is not None and (transfer.failure or "").partition(":")[0] == ROOM_IN_USE
        )
        if is_duplicate and not self.duplicates.pop(rid, False):
            self.duplicates[rid] = False
            return False
        numbers = [number for group in self.awaited[rid][0] for number in group]
        if transfer is not None:
            transfer.release()
            self.loads.add(transfer, numbers, transfer.pages_free)
        self.failed.add(rid)
        if transfer is None or not (is_duplicate or transfer.given_up_as == CLIENT_LEFT):
            self.lost.update(numbers)
        if transfer is not None and transfer.given_up_as != CLIENT_LEFT:
            cause = transfer.failure or transfer.given_up_as
            if transfer.poll() == KVPoll.Success:  # the endpoint has seen no failure
                self.endpoint.note_failure(cause, transfer.pair, rid)
                self.has_given_up = True
            logger.warning("%s, room %d: its KV did not arrive: %s", rid, transfer.pair[0], cause)
        return True
