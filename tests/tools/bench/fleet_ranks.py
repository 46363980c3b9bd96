"""The measurements of ``fleet.py`` that need only kvpoll's endpoints, with SGLang's settings."""

from __future__ import annotations

import ctypes
import gc
import os
import random
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from kvpoll.fuzzing.system.forks import Child
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load

TOKEN, LIMIT_S = "t" * 32, 90.0


class Remote:
    """An object in a forked process, until the end of a ``with`` block."""

    def __init__(self, make: Callable[..., Any], *arguments: Any) -> None:
        def serve(calls: Any) -> Any:
            made = make(*arguments)
            gc.freeze()  # as the engines do after their start
            return (getattr(made, name)(*given) for name, *given in calls)

        self.child = Child(serve)

    def __call__(self, *call: Any) -> Any:
        return together([self], *call)[0]

    def __enter__(self) -> Remote:
        return self

    def __exit__(self, *exception: object) -> None:
        self.child.close()


def together(remotes: list[Remote], *call: Any) -> list[Any]:
    """Call a method in all of these processes at once."""
    for each in remotes:
        each.child.send(call)
    return [each.child.receive() for each in remotes]


def until(holds: Callable[[], Any], pause_s: float = 0.05) -> None:
    """Wait for a condition."""
    end_s = time.monotonic() + LIMIT_S
    while not holds():
        assert time.monotonic() < end_s, "the measured event did not happen"
        time.sleep(pause_s)


def layout_of(pages: int) -> Layout:
    """Small pages of one token, so that the bytes cost little."""
    return Layout((0,), pages, 1, 1, 8, kind="mla", rows=1024)


class Ranks:
    """A decode rank, or prefill engines with ``dp`` ranks each. No lock file shows its exit to the
    other side.
    """

    def __init__(self, layout: Layout, transport: str, engines: int = 0, dp: int = 1) -> None:
        os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp()
        common = Settings(
            layout,
            transport=transport,
            numbers=ADAPTERS["sglang"].numbers,
            secret=b"s" * 32,
            token=TOKEN,
        )
        self.servers = [
            BootstrapServer(load(), load().profile("reference"), port=0, token=TOKEN).start()
            for _ in range(engines)
        ]
        replica = replace(
            common, sizes=Sizes(dp=dp), epoch=time.time_ns() // 1000, follows_room=False
        )
        self.ends: list[Any] = [
            PrefillEndpoint(replace(replica, bootstrap=each.address, dp=index))
            for each in self.servers
            for index in range(dp)
        ]
        for each in self.ends:
            each.wait_registered(LIMIT_S)
        self.ends = self.ends or [DecodeEndpoint(common)]
        self.transfers: list[Any] = []
        self.turns_s = [0.0]

    def addresses(self) -> list[str]:
        """Those of the bootstrap servers."""
        return [each.address for each in self.servers]

    def admit(self, count: int, *bootstrap: str) -> None:
        """Admit requests."""
        self.transfers = [self.ends[0].admit(room + 1, *bootstrap) for room in range(count)]

    def publish(self, count: int, pages: int) -> None:
        """Give pages to the first requests, once all have found prefill."""
        until(lambda: all(each.poll() is KVPoll.WaitingForInput for each in self.transfers))
        for place, each in enumerate(self.transfers[:count]):
            each.publish(np.arange(place * pages, (place + 1) * pages))
        time.sleep(2.0)

    def time_turns(self) -> None:
        """Record the CPU time of each turn of the protocol thread from now on."""
        loop = self.ends[0].host.loop
        turn = loop.turn

        def timed(*given: Any) -> None:
            began_s = time.thread_time()
            turn(*given)
            self.turns_s.append(time.thread_time() - began_s)

        loop.turn = timed

    def longest_turn_ms(self, quarantined: int) -> float:
        """Wait until all requests have failed, release them, and wait for their pages or for the
        quarantine.
        """
        until(lambda: all(each.poll() is KVPoll.Failed for each in self.transfers))
        for each in self.transfers:
            each.release()
        end = self.ends[0]
        until(
            lambda: len(end.transfers) == end.host.marks.get("pages_quarantined", 0) == quarantined
        )
        time.sleep(1.2)
        return 1000 * max(self.turns_s)

    def play(self, began_s: float, addresses: list[str]) -> list[float]:
        """20 requests a second reach decode at once, and prefill at its next step of 0.5 s.

        Returns when each was admitted by prefill, or found by decode.
        """
        rng, plan = random.Random(1), []
        for room in range(1, 241):
            began_s += rng.expovariate(20)
            rank = int(rng.random() * 2 * len(addresses))
            step_s = began_s + (0.137 * (rank // 2) - began_s) % 0.5
            plan.append(
                (step_s, rank, room) if self.servers else (began_s, 0, room, addresses[rank // 2])
            )
        found = {}
        for at_s, rank, room, *bootstrap in sorted(plan):
            time.sleep(max(0.0, at_s - time.monotonic()))
            found[room] = self.ends[rank].admit(room, *bootstrap)
        until(lambda: self.servers or all(each.ready_s for each in found.values()))
        return [
            found[room].admitted_s if self.servers else found[room].ready_s
            for room in sorted(found)
        ]

    def peak_mib(self, address: str) -> float:
        """How far one transfer of the whole pool, in random order, raises the resident memory.
        Without the pool.
        """
        end = self.ends[0]
        pages = (
            np.random.default_rng(len(self.servers))
            .permutation(end.settings.layout.pages)
            .astype(np.int32)
        )
        for region in end.pool.regions():
            ctypes.memset(region.address, 0, region.nbytes)
        # the first one opens the connections
        for room, given in enumerate((pages[:1000], pages), 1):
            Path("/proc/self/clear_refs").write_text("5")
            before = _peak_mib()
            transfer = end.admit(room) if self.servers else end.admit(room, address)
            transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            assert transfer.send(given, last=True) if self.servers else transfer.publish(given)
            assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Success
            transfer.release()
            until(lambda: not end.transfers)
        return _peak_mib() - before


def _peak_mib() -> float:
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def after_a_kill_ms(
    layout: Layout, transport: str, count: int, published: int, pages: int
) -> float:
    """Decode's longest turn when prefill is killed. Over shm, nothing proves the exit of a prefill
    that never wrote.
    """
    with Remote(Ranks, layout, transport) as decode:
        with Remote(Ranks, layout, transport, 1) as prefill:
            if transport == "tcp":
                prefill("admit", count)
            decode("admit", count, *prefill("addresses"))
            decode("publish", published, pages)
            decode("time_turns")
        return decode("longest_turn_ms", 0 if transport == "tcp" else published)


def lookup_ms(engines: int) -> float:
    """The median time from prefill's admission until decode has found the DP rank."""
    with (
        Remote(Ranks, layout_of(64), "tcp", engines, 2) as prefill,
        Remote(Ranks, layout_of(64), "tcp") as decode,
    ):
        addresses = prefill("addresses")
        admitted, found = together([prefill, decode], "play", time.monotonic() + 0.5, addresses)
        return 1000 * median(np.subtract(found, admitted))


def measure() -> dict[str, float]:
    """One round."""
    one, million = layout_of(256_000), layout_of(1 << 20)
    two_groups = replace(one, more=(replace(one, layers=(1,), rows=0, name="draft"),))
    with Remote(Ranks, million, "tcp", 1) as prefill, Remote(Ranks, million, "tcp") as decode:
        memory = together([prefill, decode], "peak_mib", *prefill("addresses"))
    return {
        "failed": after_a_kill_ms(one, "tcp", 16_000, 4000, 4),
        "quarantined": after_a_kill_ms(two_groups, "shm", 500, 500, 256),
        **{f"lookup {engines}": lookup_ms(engines) for engines in (1, 10)},
        **dict(zip(("prefill memory", "decode memory"), memory, strict=True)),
    }
