"""The worker's half of the vLLM connector: carries out the scheduler's orders on an endpoint, and reports back."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorMetadata, KVConnectorWorkerMetadata
from vllm.logger import init_logger

from kvpoll.engines.vllm_caches import Block, Caches
from kvpoll.runtime import DecodeEndpoint, KVPoll, PrefillEndpoint, Settings
from kvpoll.statemachine.ranks.receiver import DECLINED

logger = init_logger("vllm.kvpoll")

CLIENT_LEFT: Final = "client_left"
"""The cause of a load whose request vLLM has ended."""


@dataclass
class Orders(KVConnectorMetadata):
    """From the scheduler to the worker, by vLLM's request id.

    Prefill. admit: rooms of requests that are being computed. send: blocks whose KV is whole, and the prompt's digest.

    Decode. expect: room and bootstrap address of requests that have arrived. Each is followed by one of the other two.
    receive: blocks that decode lacks, and the digest. decline: requests that will load nothing.
    """

    admit: dict[str, int] = field(default_factory=dict)
    send: dict[str, tuple[list[Block], bytes]] = field(default_factory=dict)
    expect: dict[str, tuple[int, str]] = field(default_factory=dict)
    receive: dict[str, tuple[list[Block], bytes]] = field(default_factory=dict)
    decline: list[str] = field(default_factory=list)
    has_forward: bool = True


@dataclass
class Quarantine(KVConnectorWorkerMetadata):
    """From decode's workers to the scheduler: blocks of failed loads that prefill may still write.

    vLLM recomputes a prompt only after its load is reported as finished, and that must not wait for a prefill that may
    never answer. So each rank pins the blocks, with a reference of its own in vLLM's block pool, until they are free on
    that rank. The request continues in other blocks.
    """

    pin: list[int] = field(default_factory=list)
    unpin: list[int] = field(default_factory=list)

    def aggregate(self, other: Any) -> Quarantine:
        """Combine the reports of two ranks. A block appears once per rank."""
        return Quarantine(self.pin + other.pin, self.unpin + other.unpin)


class Worker:
    """The transfers of one endpoint by vLLM's request id. Each side has ``carry_out``, for orders of the scheduler, and
    ``finished``, which is told the requests that vLLM has done with, and says whose blocks it may use again.

    news: is set when one may have changed.
    """

    endpoint: Any

    def __init__(self, caches: Caches, news: threading.Event) -> None:
        self.live: dict[str, Any] = {}
        self.caches, self.news = caches, news

    @property
    def is_waiting(self) -> bool:
        """Is a transfer open?"""
        return bool(self.live)

    def heard(self, *of: Any) -> None:
        """Something has changed. In the endpoint's thread."""
        self.news.set()


class PrefillWorker(Worker):
    """Blocks go out when they are computed and decode has published, whichever comes last: in a step of vLLM, or in the
    endpoint's thread.
    """

    def __init__(self, settings: Settings, caches: Caches, news: threading.Event) -> None:
        super().__init__(caches, news)
        self.endpoint = PrefillEndpoint(settings)
        self.computed: dict[str, tuple[list[Block], bytes]] = {}
        self.promised: set[str] = set()
        self._sending = threading.Lock()

    def carry_out(self, orders: Orders) -> None:
        for rid, room in orders.admit.items():
            if rid not in self.live:
                self.live[rid] = self.endpoint.admit(
                    room, rid=rid, on_poll=self._polled, on_pages_free=self.heard, computing=True
                )
        for rid, computed in orders.send.items():
            self.promised.add(rid)
            self.computed[rid] = computed
            self.live[rid].computed()
            self._send(self.live[rid])

    def _polled(self, transfer: Any, poll: KVPoll) -> None:
        self._send(transfer)
        self.heard()

    def _send(self, transfer: Any) -> None:
        """Send the pages that decode lacks: the last ones. An MLA rank of which it needs nothing sends none."""
        with self._sending:
            if transfer.wanted is None or transfer.rid not in self.computed:
                return
            blocks, prompt = self.computed.pop(transfer.rid)
        pages = self.caches.pages(blocks)
        transfer.send(pages[max(0, len(pages) - transfer.wanted) :], last=True, payload=prompt)

    def finished(self, ended: set[str]) -> set[str]:
        for rid in ended & self.live.keys() - self.promised:  # aborted: nothing was sent
            self.live.pop(rid).release()
        done = set()
        for rid in list(self.promised):
            transfer = self.live[rid]
            if transfer.poll() not in (KVPoll.Success, KVPoll.Failed):
                continue
            transfer.release()
            if transfer.pages_free:
                self.computed.pop(rid, None)
                del self.live[rid]
                self.promised.remove(rid)
                done.add(rid)
        return done


class DecodeWorker(Worker):
    """Admits a request when it arrives, and publishes its blocks when vLLM has allocated them and prefill is found.

    loads: blocks and prompt digest of each request that vLLM waits for. unpublished: their pages, until one of the two
    threads takes them. pinned: blocks of failed loads that are not free yet. failed, lost, quarantine: for the next
    report; lost are the blocks of the failed loads.
    """

    def __init__(self, settings: Settings, caches: Caches, news: threading.Event) -> None:
        super().__init__(caches, news)
        self.endpoint = DecodeEndpoint(settings)
        self.loads: dict[str, tuple[list[Block], bytes]] = {}
        self.unpublished: dict[str, list[int]] = {}
        self.pinned: dict[Any, list[int]] = {}
        self.failed: set[str] = set()
        self.lost: set[int] = set()
        self.quarantine = Quarantine()

    @property
    def is_waiting(self) -> bool:
        """Is a transfer open, or a block pinned?"""
        return bool(self.live or self.pinned)

    def carry_out(self, orders: Orders) -> None:
        for rid, (room, bootstrap) in orders.expect.items():
            self.live[rid] = self.endpoint.admit(
                room, bootstrap, rid=rid, on_poll=self._polled, on_pages_free=self.heard
            )
        for rid, (blocks, prompt) in orders.receive.items():
            self.loads[rid], self.unpublished[rid] = (blocks, prompt), self.caches.pages(blocks)
            self._publish(self.live[rid])
        for rid in orders.decline:
            transfer = self.live.pop(rid)
            transfer.abort(DECLINED)
            transfer.release()

    def _polled(self, transfer: Any, poll: KVPoll) -> None:
        self._publish(transfer)
        self.heard()

    def _publish(self, transfer: Any) -> None:
        if transfer.poll() == KVPoll.WaitingForInput and (pages := self.unpublished.pop(transfer.rid, None)):
            transfer.publish(pages, expect=self.loads[transfer.rid][1])

    def finished(self, ended: set[str]) -> set[str]:
        for rid in ended & self.loads.keys():
            self.live[rid].abort(CLIENT_LEFT)
        for transfer in [each for each in self.pinned if each.pages_free]:
            self.quarantine.unpin += self.pinned.pop(transfer)
        done = {rid for rid in self.loads if self._settle(rid)}
        for rid in done:
            del self.live[rid], self.loads[rid]
            self.unpublished.pop(rid, None)
        return done

    def _settle(self, rid: str) -> bool:
        """Commit a load that has succeeded, or report one that has failed. Returns whether vLLM may continue."""
        transfer, (blocks, _) = self.live[rid], self.loads[rid]
        poll = transfer.poll()
        if poll not in (KVPoll.Success, KVPoll.Failed):
            return False
        if poll == KVPoll.Success and transfer.given_up_as is None:
            transfer.commit()
            transfer.release()
            return bool(transfer.pages_free)
        transfer.release()
        self.failed.add(rid)
        numbers = [block.number for block in blocks]
        if transfer.given_up_as != CLIENT_LEFT:
            self.lost.update(numbers)
            logger.warning("%s: its KV did not arrive: %s", rid, transfer.failure or transfer.given_up_as)
        if not transfer.pages_free:
            self.pinned[transfer] = numbers
            self.quarantine.pin += numbers
        return True
