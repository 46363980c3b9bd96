"""The measurements that need only kvpoll's endpoints. They have SGLang's timeouts and limits."""

from __future__ import annotations

import ctypes
import os
import random
import tempfile
import time
from abc import ABC, abstractmethod
from dataclasses import replace
from statistics import median
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from tools.bench import memory
from tools.bench.fleet.figures import RankFigures
from tools.bench.fleet.remote import LIMIT_S, Remote, call_together, until

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    DecodeTransfer,
    Endpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
    Transfer,
)
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load

TOKEN: Final = "t" * 32
SECRET: Final = b"s" * 32

POOL_PAGES: Final = 256_000
MILLION_PAGES: Final = 1 << 20

LOOKUP_REQUESTS: Final = 240
LOOKUP_REQUESTS_PER_S: Final = 20
LOOKUP_DP_SIZE: Final = 2
PREFILL_STEP_S: Final = 0.5
ENGINE_PHASE_S: Final = 0.137
"""Each prefill engine steps this much later than the one before, so that no two step together."""


def measure() -> RankFigures:
    """Measure one round."""
    prefill_peak_mib, decode_peak_mib = _peaks_mib()
    return RankFigures(
        failing_turn_ms=_failing_turn_ms(),
        quarantining_turn_ms=_quarantining_turn_ms(),
        lookup_one_ms=_lookup_ms(engine_count=1),
        lookup_ten_ms=_lookup_ms(engine_count=10),
        prefill_peak_mib=prefill_peak_mib,
        decode_peak_mib=decode_peak_mib,
    )


def _peaks_mib() -> list[float]:
    """Return prefill's and decode's extra memory for one transfer of a million pages."""
    layout = _layout(MILLION_PAGES)
    with Remote(Prefill, layout, "tcp") as prefill, Remote(Decode, layout, "tcp") as decode:
        (bootstrap,) = prefill.call("bootstrap_addresses")
        return call_together([prefill, decode], "peak_mib", bootstrap)


def _failing_turn_ms(requests: int = 16_000, published: int = 4000) -> float:
    """Kill prefill under a deep queue. Over tcp, decode can free all pages without a quarantine."""
    layout = _layout(POOL_PAGES)
    with Remote(Decode, layout, "tcp") as decode:
        with Remote(Prefill, layout, "tcp") as prefill:
            (bootstrap,) = prefill.call("bootstrap_addresses")
            prefill.call("admit", requests, bootstrap)
            decode.call("admit", requests, bootstrap)
            decode.call("publish", published, 4)
            decode.call("time_turns")
        return decode.call("longest_turn_ms", 0)


def _quarantining_turn_ms(requests: int = 500) -> float:
    """Kill a prefill that has never written, while decode's whole queue has published its pages.

    Over shm, nothing proves the exit of such a prefill, so decode quarantines every request.
    """
    main = _layout(POOL_PAGES)
    draft = replace(main, layers=(1,), rows=0, name="draft")
    layout = replace(main, more=(draft,))
    with Remote(Decode, layout, "shm") as decode:
        with Remote(Prefill, layout, "shm") as prefill:
            (bootstrap,) = prefill.call("bootstrap_addresses")
            decode.call("admit", requests, bootstrap)
            decode.call("publish", requests, 256)
            decode.call("time_turns")
        return decode.call("longest_turn_ms", requests)


def _lookup_ms(engine_count: int) -> float:
    """Return the median time from prefill's admission until decode has found the DP rank."""
    layout = _layout(64)
    with (
        Remote(Prefill, layout, "tcp", engine_count, LOOKUP_DP_SIZE) as prefill,
        Remote(Decode, layout, "tcp") as decode,
    ):
        bootstraps = prefill.call("bootstrap_addresses")
        begin_s = time.monotonic() + 0.5
        admitted_s, found_s = call_together([prefill, decode], "play_lookups", begin_s, bootstraps)
        return 1000 * median(np.subtract(found_s, admitted_s))


def _layout(pages: int) -> Layout:
    """Return tiny pages of one token, so that moving the bytes costs little."""
    return Layout(
        (0,), pages, page_tokens=1, heads=1, head_dim=8, kind="mla", rows=1024, weights="test"
    )


class Arrival(NamedTuple):
    """A request of the lookup measurement. rank: counts the DP ranks of all prefill engines."""

    at_s: float
    rank: int
    room: int

    @property
    def engine(self) -> int:
        return self.rank // LOOKUP_DP_SIZE

    def at_next_step(self) -> Arrival:
        """Return the request at the time at which its prefill engine admits it."""
        wait_s = (ENGINE_PHASE_S * self.engine - self.at_s) % PREFILL_STEP_S
        return self._replace(at_s=self.at_s + wait_s)


def _arrivals(begin_s: float, engine_count: int) -> list[Arrival]:
    """Draw a Poisson stream to random ranks. The seed is fixed, so both sides draw the same."""
    rng = random.Random(1)
    arrivals = []
    at_s = begin_s
    for room in range(1, LOOKUP_REQUESTS + 1):
        at_s += rng.expovariate(LOOKUP_REQUESTS_PER_S)
        rank = int(rng.random() * LOOKUP_DP_SIZE * engine_count)
        arrivals.append(Arrival(at_s, rank, room))
    return arrivals


def _sleep_until(at_s: float) -> None:
    time.sleep(max(0.0, at_s - time.monotonic()))


# -- in the forked processes


def _set_up_process(layout: Layout, transport: str) -> Settings:
    """Return the settings that both sides share."""
    # With a state folder of its own, no lock file shows this process's exit to the other side.
    os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp()
    numbers = ADAPTERS["sglang"].numbers
    return Settings(
        layout,
        transport=transport,
        numbers=numbers,
        secret=SECRET,
        token=TOKEN,
        skip_checks=["prompt"],
    )


class Side(ABC):
    """What prefill and decode both do, on ``endpoint``. Only decode uses ``bootstrap``."""

    PAGE_SEED: int
    endpoint: Endpoint
    transfers: list[Transfer]

    @abstractmethod
    def _admit(self, room: int, bootstrap: str) -> Transfer: ...

    @abstractmethod
    def _give_pages(self, transfer: Transfer, pages: NDArray[np.int32]) -> bool: ...

    def admit(self, count: int, bootstrap: str) -> None:
        self.transfers = [self._admit(room, bootstrap) for room in range(1, count + 1)]

    def peak_mib(self, bootstrap: str) -> float:
        """Return how far a transfer of the whole pool, in random order, raises the peak memory.

        The pool itself and the connections do not count, so both are set up before.
        """
        rng = np.random.default_rng(self.PAGE_SEED)
        pages = rng.permutation(self.endpoint.settings.layout.pages).astype(np.int32)
        for region in self.endpoint.pool.regions():
            ctypes.memset(region.address, 0, region.nbytes)
        self._hand_over(1, pages[:1000], bootstrap)

        memory.reset_peak()
        before_mib = memory.peak_mib()
        self._hand_over(2, pages, bootstrap)
        return memory.peak_mib() - before_mib

    def _hand_over(self, room: int, pages: NDArray[np.int32], bootstrap: str) -> None:
        transfer = self._admit(room, bootstrap)
        transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        is_accepted = self._give_pages(transfer, pages)
        assert is_accepted
        assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Success
        transfer.release()
        until(lambda: not self.endpoint.transfers)


class Prefill(Side):
    """Prefill engines, each with its bootstrap server. Decode has to look up their DP ranks."""

    PAGE_SEED = 1

    def __init__(
        self, layout: Layout, transport: str, engine_count: int = 1, dp_size: int = 1
    ) -> None:
        shared = _set_up_process(layout, transport)
        protocol = load()
        self._servers = [
            BootstrapServer(protocol, protocol.profile("reference"), port=0, token=TOKEN).start()
            for _ in range(engine_count)
        ]
        epoch = time.time_ns() // 1000
        shared = replace(shared, sizes=Sizes(dp=dp_size), epoch=epoch, follows_room=False)
        self._ranks = [
            PrefillEndpoint(replace(shared, bootstrap=server.address, dp=dp))
            for server in self._servers
            for dp in range(dp_size)
        ]
        for rank in self._ranks:
            rank.wait_registered(LIMIT_S)
        self.endpoint = self._ranks[0]

    def bootstrap_addresses(self) -> list[str]:
        return [server.address for server in self._servers]

    def play_lookups(self, begin_s: float, bootstraps: list[str]) -> list[float]:
        """Admit each request at its engine's next step. Return those times, by ascending room."""
        arrivals = [arrival.at_next_step() for arrival in _arrivals(begin_s, len(bootstraps))]
        transfers = {}
        for arrival in sorted(arrivals):
            _sleep_until(arrival.at_s)
            transfers[arrival.room] = self._ranks[arrival.rank].admit(arrival.room)
        return [transfers[room].admitted_s for room in sorted(transfers)]

    def _admit(self, room: int, bootstrap: str) -> Transfer:
        return self.endpoint.admit(room)

    def _give_pages(self, transfer: Transfer, pages: NDArray[np.int32]) -> bool:
        return transfer.send(pages, last=True)


class Decode(Side):
    """One decode rank."""

    PAGE_SEED = 0

    def __init__(self, layout: Layout, transport: str) -> None:
        self.endpoint = DecodeEndpoint(_set_up_process(layout, transport))
        self._turns_s = [0.0]

    def play_lookups(self, begin_s: float, bootstraps: list[str]) -> list[float]:
        """Admit each request as it arrives. Return when each found its rank, by ascending room."""
        transfers = []
        for arrival in _arrivals(begin_s, len(bootstraps)):
            _sleep_until(arrival.at_s)
            transfers.append(self._admit(arrival.room, bootstraps[arrival.engine]))
        until(lambda: all(transfer.ready_s for transfer in transfers))
        return [transfer.ready_s for transfer in transfers]

    def publish(self, count: int, pages_each: int) -> None:
        """Publish pages for the first requests, once all have found prefill."""
        self._wait_for_all(KVPoll.WaitingForInput)
        for index, transfer in enumerate(self.transfers[:count]):
            transfer.publish(np.arange(index * pages_each, (index + 1) * pages_each))
        time.sleep(2.0)  # The protocol's thread sends them before its turns are timed.

    def time_turns(self) -> None:
        """Record the CPU time of each turn of the protocol's thread from now on."""
        loop = self.endpoint.host.loop
        turn = loop.turn

        def timed_turn(*arguments: object) -> None:
            began_s = time.thread_time()
            turn(*arguments)
            self._turns_s.append(time.thread_time() - began_s)

        loop.turn = timed_turn

    def longest_turn_ms(self, quarantined: int) -> float:
        """Release all requests once they have failed, and return the longest turn so far.

        quarantined: how many must end in quarantine. The pages of all others must become free.
        """
        self._wait_for_all(KVPoll.Failed)
        for transfer in self.transfers:
            transfer.release()

        def has_settled() -> bool:
            in_quarantine = self.endpoint.host.marks.get("pages_quarantined", 0)
            return len(self.endpoint.transfers) == in_quarantine == quarantined

        until(has_settled)
        time.sleep(1.2)  # The turns that follow soon after count too.
        return 1000 * max(self._turns_s)

    def _wait_for_all(self, poll: KVPoll) -> None:
        until(lambda: all(transfer.poll() is poll for transfer in self.transfers))

    def _admit(self, room: int, bootstrap: str) -> DecodeTransfer:
        return self.endpoint.admit(room, bootstrap)

    def _give_pages(self, transfer: Transfer, pages: NDArray[np.int32]) -> bool:
        return transfer.publish(pages)
