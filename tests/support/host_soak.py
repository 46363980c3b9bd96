"""The two-host soak: requests between two hosts whose processes are killed, paused and cut off in
the middle of writes.

    PYTHONPATH=tests python -P -m support.host_soak TRANSPORT [--requests 10000] [--faults 50] [--seed 0] [--reads]

It passes if no page ever held a wrong byte, requests succeed after the last fault, and both sides
end with every page and aux row free. Nobody calls ``declare_dead``.
"""

import argparse
import functools
import itertools
import json
import random
import sys
import time
from collections import Counter
from typing import NamedTuple

from support import waiting
from support.host_network import LIMIT_S, Network

QUICK = {
    "heartbeat_interval_s": 0.2, "heartbeat_max_failure": 3, "heartbeat_max_silent": 8, "drain_timeout_s": 0.3,
    "topology_retry_s": 0.1, "topology_attempts": 400, "bootstrap_timeout_s": 20, "admission_timeout_s": 10,
    "waiting_timeout_s": 20,
}  # fmt: skip
"""Timeouts by which a peer is lost after 1.6 s, so that some faults are shorter than that and some
longer.
"""

FAULTS = [(side, kind) for kind in ("kill", "stop", "cut") for side in ("prefill", "decode")]
WINDOW, PROBES, LONG = 24, 24, 400


class Pace(NamedTuple):
    """The timeouts, the speed of the link to decode, the shortest and longest pause or cut, and how
    long a fault waits for a write to start.
    """

    numbers: dict = QUICK
    link_mbit: float = 600
    fault_s: tuple[float, float] = (0.5, 3.5)
    start_s: float = 2


until = functools.partial(waiting.until, limit_s=LIMIT_S)
"""Waits between hosts get a longer limit, because they also run in an emulated guest."""


def settled(*hosts):
    """Wait until every page of these hosts is free and clean."""

    def accounts():
        return [host.call("account") for host in hosts]

    until(lambda: not any(any(each.values()) for each in accounts()), accounts)


class Soak:
    def __init__(self, network, transport, seed, pace, reads=False):
        self.pace, self.options = pace, {"reads": True} if reads else {}
        self.transport, self.draw, self.rooms = transport, random.Random(seed), itertools.count(1)
        self.hosts = {side: network.add_host() for side in ("prefill", "decode")}
        self.prefill, self.decode = self.hosts.values()
        self.decode.limit(pace.link_mbit)
        for side in self.hosts:
            self.start(side)
        self.live, self.outcomes, self.faults = set(), Counter(), Counter()
        self.wrong_pages = self.struck_writes = 0

    def start(self, side):
        self.hosts[side].start(
            side, self.transport, numbers=self.pace.numbers, monitored=True, options=self.options
        )

    def admit(self, rooms):
        for host in self.hosts.values():
            host.call("admit", rooms)
        self.live |= rooms.keys()
        return len(rooms)

    def collect(self):
        """Count what decode has finished. Like a router, abort the other leg of a request that has
        failed.
        """
        for host, other in ((self.prefill, self.decode), (self.decode, self.prefill)):
            ended = host.call("collect")
            other.call("abort", {room for room, end in ended.items() if end != "ok"})
        self.outcomes.update(end.partition(":")[0] for end in ended.values())
        self.live -= ended.keys()

    def serve(self, count):
        """Admit this many requests. The last of them are still in flight afterwards."""
        while count:
            until(lambda: self.collect() or len(self.live) < WINDOW, lambda: f"stuck: {self.live}")
            count -= self.admit(
                {
                    next(self.rooms): self.draw.randint(1, 16)
                    for _ in range(min(count, WINDOW - len(self.live)))
                }
            )

    def strike(self, side, kind):
        """Admit one long request, and strike when it or another is being written."""
        host = self.hosts[side]
        self.admit({next(self.rooms): LONG})
        end_s = time.monotonic() + self.pace.start_s
        while not (writes := self.prefill.call("counts")[0]) and time.monotonic() < end_s:
            time.sleep(0.001)
        self.struck_writes += bool(writes)
        self.faults[f"{kind} {side}"] += 1
        if kind == "kill":
            self.wrong_pages += host.call("counts")[1]
            host.kill()
            if side == "decode":
                self.prefill.call("abort", self.live)
                self.outcomes["decode killed"] += len(self.live)
                self.live = set()
            self.start(side)
            return
        begin, end = (host.pause, host.resume) if kind == "stop" else (host.cut, host.reconnect)
        begin()
        time.sleep(self.draw.uniform(*self.pace.fault_s))
        end()

    def finish(self):
        until(lambda: self.collect() or not self.live, lambda: f"stuck: {self.live}")


def soak(transport, requests, faults, seed=0, make_network=Network, pace=None, reads=False):
    """Run it and return its counts. Raises AssertionError if it fails."""
    way = "reads" if reads or transport == "libfabric" else "writes"
    with make_network() as network:
        run, began_s = Soak(network, transport, seed, pace or Pace(), reads), time.monotonic()
        for number, fault in zip(range(faults), itertools.cycle(FAULTS)):
            run.serve(requests * (number + 1) // faults - requests * number // faults - 1)
            run.strike(*fault)
            print(
                f"fault {number + 1} of {faults}: {' '.join(fault)}; {dict(run.outcomes)}",
                file=sys.stderr,
            )
        run.finish()
        settled(*run.hosts.values())
        run.decode.await_connections()
        outcomes, run.outcomes = run.outcomes, Counter()
        run.serve(PROBES)
        run.finish()
        ways = run.decode.call("ways")
        assert transport == "tcp" or ways == {way}, f"the KV has taken {ways}"
        settled(*run.hosts.values())
        assert run.outcomes == {"ok": PROBES} and not run.wrong_pages, (
            run.outcomes,
            run.wrong_pages,
        )
        assert outcomes.total() == requests and run.struck_writes > faults // 2, (
            outcomes,
            run.struck_writes,
        )
        counts = {
            "faults": run.faults,
            "faults_during_writes": run.struck_writes,
            "outcomes": outcomes,
        }
        return {
            "transport": transport,
            "reads": reads,
            "seed": seed,
            **counts,
            "seconds": round(time.monotonic() - began_s),
        }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("transport", choices=("tcp", "nixl", "mooncake"))
    parser.add_argument("--requests", type=int, default=10_000)
    parser.add_argument("--faults", type=int, default=50)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--reads", action="store_true", help="decode reads, as over NVLink; needs mooncake here"
    )
    print(json.dumps(soak(**vars(parser.parse_args()))))
