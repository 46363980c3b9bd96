"""Two real endpoints whose threads are parked, so that the test decides every interleaving.

The test takes the turns of their loops. Messages go through lists, the clocks are stopped, and
bytes move when the test steps the fabric.
"""

from __future__ import annotations

import itertools
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from kvpoll.runtime import Endpoint
from kvpoll.runtime.api import decode_transfer, prefill_transfer, rank_client, transfer
from kvpoll.runtime.control.messages import Envelope
from support.endpoint_stage import LIMIT_S, Stage

SWITCHED = {
    module.__file__ for module in (transfer, prefill_transfer, decode_transfer, rank_client)
}


class SteppedStage(Stage):
    """A stage whose decode has already found prefill, and on which no timer is ever due."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.served()
        self.moving = False
        self._resume = threading.Event()
        self._inboxes: dict[str, list[Any]] = {}
        self.ends = {"prefill": self.prefill, "decode": self.decode}
        for endpoint in self.ends.values():
            self._park(endpoint)
        self.settle()

    def _park(self, endpoint: Endpoint) -> None:
        """Block an endpoint's thread between two turns, and route its messages through lists."""
        plane = endpoint.host.plane
        loop = endpoint.host.loop
        parked = threading.Event()
        serials = itertools.count(1 << 40)
        inbox = self._inboxes[plane.endpoint] = []

        def send(
            address: str, node: str, epoch: int | None, message: Any, may_wait: bool = False
        ) -> bool:
            envelope = Envelope(plane.node, plane.epoch, plane.endpoint, next(serials), node, epoch)
            self._inboxes[address].append((envelope, message))
            return True

        def between_turns(timeout_s: float) -> None:
            loop.change_speed(time.monotonic(), 1e-9)
            loop._due.clear()
            plane.send = send
            plane.receive = lambda: [inbox.pop(0) for _ in range(len(inbox))]
            parked.set()
            self._resume.wait()
            del plane.wait
            loop.change_speed(time.monotonic(), 1000.0)  # ``close`` needs a clock

        endpoint.do(setattr, plane, "wait", between_turns)
        assert parked.wait(LIMIT_S)

    def __exit__(self, *error: Any) -> None:
        self._resume.set()
        super().__exit__(*error)

    def turn(self, side: str) -> None:
        """One turn of an endpoint's loop."""
        host = self.ends[side].host
        host.loop.turn(host.receive, 0)

    def settle(self, moves_bytes: bool = False) -> None:
        """Take turns until nothing is left to do."""
        while True:
            for side in self.ends:
                self.turn(side)
            if self._has_work():
                continue
            has_moved_bytes = moves_bytes and self.fabric.run()
            if not has_moved_bytes:
                return

    def _has_work(self) -> bool:
        for endpoint in self.ends.values():
            loop = endpoint.host.loop
            if loop._posted or loop._soon or not loop.has_reached(loop.now):
                return True
        return any(self._inboxes.values())


@contextmanager
def switching(line: int, other_thread: Callable[[], object]) -> Iterator[list[bool]]:
    """Call ``other_thread`` before the block's n-th line in the API's files.

    The yielded list stays empty if the block does not reach that line.
    """
    lines = itertools.count()
    switched = []
    earlier = sys.gettrace()

    def at_line(frame: Any, event: str, argument: Any) -> Any:
        if event == "line" and next(lines) == line:
            switched.append(True)
            other_thread()
        return at_line

    sys.settrace(lambda frame, *_: at_line if frame.f_code.co_filename in SWITCHED else None)
    try:
        yield switched
    finally:
        sys.settrace(earlier)
