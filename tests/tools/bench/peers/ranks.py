"""The processes of ``peers``. Each prints a line when it is ready, and one for each input line.

    python -m tools.bench.peers.ranks [ADDRESS FIRST COUNT DP_SIZE]

Without arguments, this is decode. With them, it runs COUNT prefill DP ranks from FIRST on.
"""

from __future__ import annotations

import gc
import json
import sys
import time
from contextlib import ExitStack
from statistics import median
from typing import Final, NamedTuple

from tools.bench import memory
from tools.bench.children import print_json

from kvpoll.runtime import (
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    PrefillTransfer,
    Settings,
    Sizes,
)

LAYOUT: Final = Layout(
    (0, 1), pages=4, page_tokens=1, heads=1, head_dim=128, rows=4, weights="test"
)
PAGES: Final = [0, 1]
LIMIT_S: Final = 60.0


class Request(NamedTuple):
    """A request for the engine with this bootstrap address. Its DP rank is ``room % dp_size``."""

    bootstrap: str
    room: int


class DecodeCost(NamedTuple):
    """The median latency of some requests, and decode's memory after them."""

    latency_ms: float
    resident_mib: float


def run_prefill(bootstrap: str, first_dp: int, count: int, dp_size: int) -> None:
    """Serve those rooms of each input line that belong to this process's ranks."""
    with ExitStack() as stack:
        endpoints = {}
        for dp in range(first_dp, first_dp + count):
            settings = Settings(
                LAYOUT,
                bootstrap=bootstrap,
                sizes=Sizes(dp=dp_size),
                dp=dp,
                epoch=1,
                numbers={"heartbeat_interval_s": 60},  # Decode's heartbeats are enough.
            )
            endpoints[dp] = stack.enter_context(PrefillEndpoint(settings))
        for endpoint in endpoints.values():
            endpoint.wait_registered(LIMIT_S)
        gc.freeze()
        print_json("ready")
        for line in sys.stdin:
            for room in json.loads(line):
                dp = room % dp_size
                if dp in endpoints:
                    endpoints[dp].admit(room, on_poll=_send_and_release)
            print_json("admitted")


def _send_and_release(transfer: PrefillTransfer, poll: KVPoll) -> None:
    if poll is KVPoll.WaitingForInput:
        transfer.send(PAGES, last=True)
    elif poll in (KVPoll.Success, KVPoll.Failed):
        transfer.release()


def run_decode() -> None:
    """For each input line, which is a list of ``Request``, print a ``DecodeCost``."""
    with DecodeEndpoint(Settings(LAYOUT, name="decode", skip_checks=["prompt"])) as endpoint:
        print_json("ready")
        for line in sys.stdin:
            latencies_s = [_receive(endpoint, Request(*fields)) for fields in json.loads(line)]
            gc.collect()
            print_json(DecodeCost(1e3 * median(latencies_s), memory.resident_mib()))


def _receive(endpoint: DecodeEndpoint, request: Request) -> float:
    """Receive one request's KV, and return the seconds from its admission to its success."""
    began_s = time.perf_counter()
    transfer = endpoint.admit(request.room, request.bootstrap)
    if transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput:
        transfer.publish(PAGES)
    if transfer.wait(timeout_s=LIMIT_S) != KVPoll.Success:
        sys.exit(f"room {request.room}: {transfer.failure}")
    latency_s = time.perf_counter() - began_s
    transfer.release()
    transfer.wait_pages_returned(LIMIT_S)  # The next request uses the same pages.
    return latency_s


if __name__ == "__main__":
    if len(sys.argv) > 1:
        run_prefill(sys.argv[1], *map(int, sys.argv[2:]))
    else:
        run_decode()
