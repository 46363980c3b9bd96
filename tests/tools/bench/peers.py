"""What a peer costs: one decode endpoint that has had KV from 1, 10, 100, 500, 1,000 and 1,001
prefill ranks.

The prefill ranks are real ones, 100 in a process, as DP ranks of engines with 1, 9, 90, 400, 500
and 1 of them, each engine with its bootstrap server. Decode is a process of its own. It meets every
new rank once, then its memory is read, then one request after the other goes to ranks that lie
evenly among all that it knows.

    python peers.py ADDRESS FIRST COUNT TOTAL      prefill ranks FIRST to FIRST + COUNT of TOTAL
    python peers.py                                decode
"""

from __future__ import annotations

import gc
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any, Final

from tools.bench import children
from tools.bench.measured import Rounds, Row

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

LAYOUT: Final = Layout((0, 1), pages=4, page_tokens=1, heads=1, head_dim=128, rows=4)
PEERS: Final = (1, 10, 100, 500, 1000, 1001)
IN_A_PROCESS: Final = 100
REQUESTS: Final = 200
LIMIT_S: Final = 60.0

Rank = tuple[str, int, int]
"""Address of its engine's bootstrap server, how many ranks that engine has, and which of them it
is.
"""


def prefill(address: str, *place: str) -> None:
    """Serve rooms, as many as each line says, until the input ends. A room is of the DP rank that
    its number gives.
    """
    first, count, total = map(int, place)
    with ExitStack() as stack:
        ends = {}
        for dp in range(first, first + count):
            made = PrefillEndpoint(
                Settings(
                    LAYOUT,
                    bootstrap=address,
                    sizes=Sizes(dp=total),
                    dp=dp,
                    epoch=1,
                    numbers={"heartbeat_interval_s": 60},
                )  # decode asks them, which is enough
            )
            ends[dp] = stack.enter_context(made)
        for end in ends.values():
            end.wait_registered(LIMIT_S)
        gc.freeze()
        print("ready", flush=True)
        for line in sys.stdin:
            for room in json.loads(line):
                if room % total in ends:
                    ends[room % total].admit(room, on_poll=_serve)
            print("admitted", flush=True)


def _serve(end: Any, poll: KVPoll) -> None:
    if poll is KVPoll.WaitingForInput:
        end.send([0, 1], last=True)
    elif poll in (KVPoll.Success, KVPoll.Failed):
        end.release()


def decode() -> None:
    """For each line, [address, room] of requests: say how long the median one took, and what this
    process weighs.
    """
    with DecodeEndpoint(Settings(LAYOUT, name="decode")) as end:
        print("ready", flush=True)
        for line in sys.stdin:
            spent_s = []
            for address, room in json.loads(line):
                began = time.perf_counter()
                request = end.admit(room, address)
                if (
                    request.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                    == KVPoll.WaitingForInput
                ):
                    request.publish([0, 1])
                if request.wait(timeout_s=LIMIT_S) != KVPoll.Success:
                    sys.exit(f"room {room}: {request.failure}")
                spent_s.append(time.perf_counter() - began)
                request.release()
                request.wait_pages_free(LIMIT_S)
            gc.collect()
            resident = next(
                line
                for line in Path("/proc/self/status").read_text().splitlines()
                if "VmRSS" in line
            )
            print(json.dumps([1e3 * median(spent_s), int(resident.split()[1]) / 1024]), flush=True)


class _Process:
    """One of the two above."""

    def __init__(self, stack: ExitStack, *words: Any) -> None:
        self._process = stack.enter_context(
            subprocess.Popen(
                children.command(sys.executable, "peers", *words),
                env=children.environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
        )
        stack.callback(self._process.stdin.close)  # type: ignore[union-attr]  (which ends it)

    def send(self, order: Any) -> None:
        print(json.dumps(order), file=self._process.stdin, flush=True)

    def read_line(self) -> str:
        line = self._process.stdout.readline()  # type: ignore[union-attr]
        if not line:
            raise BadInput("a process of the benchmark has ended; its last words are above")
        return line


class _Cluster:
    """Decode, and as many prefill ranks as were asked for."""

    def __init__(self, stack: ExitStack) -> None:
        self.ranks: list[Rank] = []
        self._stack, self._prefills, self._turn = stack, dict[str, list[_Process]](), 0
        self._decode = _Process(stack)
        self._decode.read_line()

    def grow(self, count: int) -> None:
        """One more engine, of so many ranks, and a request for each."""
        protocol = load()
        server = self._stack.enter_context(
            BootstrapServer(protocol, protocol.profile("reference"), port=0)
        )
        places = [
            (first, min(IN_A_PROCESS, count - first), count)
            for first in range(0, count, IN_A_PROCESS)
        ]
        made = self._prefills[server.address] = [
            _Process(self._stack, server.address, *place) for place in places
        ]
        for process in made:
            process.read_line()
        fresh = [(server.address, count, dp) for dp in range(count)]
        self.ranks += fresh
        self.serve(fresh)

    def serve(self, ranks: list[Rank]) -> list[float]:
        """A request for each of these, one after the other: milliseconds of the median one, and MiB
        of decode.
        """
        asked = []
        for address, total, dp in ranks:
            self._turn += 1
            asked.append((address, self._turn * total + dp))
        for address, processes in self._prefills.items():
            rooms = [room for where, room in asked if where == address]
            for process in processes if rooms else ():
                process.send(rooms)
                process.read_line()
        self._decode.send(asked)
        return list(json.loads(self._decode.read_line()))


def peers(rounds: Rounds) -> Iterator[Row]:
    """Memory and latency of a decode endpoint, by the number of its peers."""
    with ExitStack() as stack:
        cluster = _Cluster(stack)
        for count in PEERS:
            rounds.show_progress(f"{count:,} peers")
            cluster.grow(count - len(cluster.ranks))
            evenly = [cluster.ranks[i * count // REQUESTS] for i in range(REQUESTS)]
            found = [cluster.serve(evenly) for _ in range(rounds.count)]
            latency_ms, resident = (median(each) for each in zip(*found, strict=True))
            named = f"{count:,} peers" if count > 1 else "1 peer"
            yield Row(f"memory of a decode endpoint with {named}", float(f"{resident:.4g}"), " MiB")
            yield Row(f"a request with {named}", float(f"{latency_ms:.4g}"), " ms")


if __name__ == "__main__":
    if sys.argv[1:]:
        prefill(*sys.argv[1:])
    else:
        decode()
