"""The two-host soak: processes are killed, paused and cut off in the middle of writes.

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
"""Timeouts by which a peer is lost after 1.6 s, so that some faults are shorter and some longer."""

FAULTS = [(side, kind) for kind in ("kill", "stop", "cut") for side in ("prefill", "decode")]
IN_FLIGHT_MAX = 24
PROBES = 24
"""How many requests must succeed after the last fault."""

LONG_REQUEST_PAGES = 400


class Pace(NamedTuple):
    """The speeds of a soak.

    numbers: the endpoints' timeouts.
    link_mbit: the speed of the link to decode.
    fault_s: the shortest and the longest pause or cut.
    start_s: how long a fault waits for a write to start.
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

    def are_clean():
        return not any(any(account.values()) for account in accounts())

    until(are_clean, accounts)


class Soak:
    """Two hosts under load. The test plays their router; ``live`` has the rooms open on decode."""

    def __init__(self, network, transport, seed, pace, reads=False):
        self.pace = pace
        self.options = {"reads": True} if reads else {}
        self.transport = transport
        self.draw = random.Random(seed)
        self.rooms = itertools.count(1)
        self.hosts = {side: network.add_host() for side in ("prefill", "decode")}
        self.prefill, self.decode = self.hosts.values()
        self.decode.limit(pace.link_mbit)
        for side in self.hosts:
            self.start(side)
        self.live = set()
        self.outcomes = Counter()
        self.faults = Counter()
        self.wrong_pages = 0
        self.struck_writes = 0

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
        """Count what decode has finished. Like a router, abort a failed request's other leg."""
        self._collect_from(self.prefill, other=self.decode)
        ended = self._collect_from(self.decode, other=self.prefill)
        self.outcomes.update(outcome.partition(":")[0] for outcome in ended.values())
        self.live -= ended.keys()

    def _collect_from(self, host, other):
        ended = host.call("collect")
        other.call("abort", {room for room, outcome in ended.items() if outcome != "ok"})
        return ended

    def _wait_until_fewer_live(self, count):
        def are_fewer():
            self.collect()
            return len(self.live) < count

        until(are_fewer, self._describe_stall)

    def _describe_stall(self):
        states = (f"{side}:\n{host.call('describe')}" for side, host in self.hosts.items())
        return "\n".join([f"the end of the requests {self.live}", *states])

    def serve(self, count):
        """Admit this many requests. The last of them are still in flight afterwards."""
        while count:
            self._wait_until_fewer_live(IN_FLIGHT_MAX)
            batch_size = min(count, IN_FLIGHT_MAX - len(self.live))
            rooms = {next(self.rooms): self.draw.randint(1, 16) for _ in range(batch_size)}
            count -= self.admit(rooms)

    def strike(self, side, kind):
        """Admit one long request, and inject a fault while it or another is being written."""
        host = self.hosts[side]
        self.admit({next(self.rooms): LONG_REQUEST_PAGES})
        if self._wait_for_write():
            self.struck_writes += 1
        self.faults[f"{kind} {side}"] += 1
        if kind == "kill":
            self._kill_and_restart(side)
        elif kind == "stop":
            host.pause()
            time.sleep(self.draw.uniform(*self.pace.fault_s))
            host.resume()
        else:
            host.cut()
            time.sleep(self.draw.uniform(*self.pace.fault_s))
            host.reconnect()

    def _wait_for_write(self):
        """Wait a limited time for a write in flight, and return whether there is one."""
        # Not ``until``: its TimeoutError could not be told from that of a prefill that hangs.
        end_s = time.monotonic() + self.pace.start_s
        while not self.prefill.call("counts").writes:
            if time.monotonic() >= end_s:
                return False
            time.sleep(0.001)
        return True

    def _kill_and_restart(self, side):
        host = self.hosts[side]
        self.wrong_pages += host.call("counts").wrong_pages
        host.kill()
        if side == "decode":
            self.prefill.call("abort", self.live)
            self.outcomes["decode killed"] += len(self.live)
            self.live = set()
        self.start(side)

    def finish(self):
        """Wait until every request has ended on decode."""
        self._wait_until_fewer_live(1)


def soak(transport, requests, faults, seed=0, make_network=Network, pace=None, reads=False):
    """Run a soak, and return its counts. Raises AssertionError if it fails."""
    way = "reads" if reads or transport == "libfabric" else "writes"
    with make_network() as network:
        run = Soak(network, transport, seed, pace or Pace(), reads)
        began_s = time.monotonic()
        for number, fault in zip(range(faults), itertools.cycle(FAULTS)):
            share = requests * (number + 1) // faults - requests * number // faults
            run.serve(share - 1)  # The fault admits one more.
            run.strike(*fault)
            print(
                f"fault {number + 1} of {faults}: {' '.join(fault)}; {dict(run.outcomes)}",
                file=sys.stderr,
            )
        run.finish()
        settled(*run.hosts.values())
        run.decode.await_connections()
        outcomes = run.outcomes
        run.outcomes = Counter()
        run.serve(PROBES)
        run.finish()
        ways = run.decode.call("ways")
        assert transport == "tcp" or ways == {way}, f"the KV has taken {ways}"
        settled(*run.hosts.values())
        assert run.outcomes == {"ok": PROBES}, run.outcomes
        assert not run.wrong_pages, f"{run.wrong_pages} pages have held wrong bytes"
        assert outcomes.total() == requests, outcomes
        assert run.struck_writes > faults // 2, f"only {run.struck_writes} faults have hit a write"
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
