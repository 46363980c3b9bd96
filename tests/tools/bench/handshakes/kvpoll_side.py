"""One side of kvpoll's handshakes: an endpoint that is driven through its callbacks.

    python -m tools.bench.handshakes.kvpoll_side prefill|decode ADDRESS OPTIONS

ADDRESS is that of the bootstrap server, and is empty for prefill. OPTIONS is ``Options`` as JSON.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from tools.bench.children import print_json
from tools.bench.handshakes import thread_usage
from tools.bench.handshakes.messages import LIMIT_S, Report, Run, requested_runs

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    PrefillTransfer,
    Settings,
    Transfer,
)
from kvpoll.spec.protocol import load


class Shape(NamedTuple):
    """The layout of both pools, and the pages of the window's first request."""

    layout: Layout
    pages: range


SHAPES: Final = {
    "small": Shape(
        Layout((0, 1), pages=1024, page_tokens=1, heads=1, head_dim=128, rows=256, weights="test"),
        range(4),
    ),
    # 330 tokens of a small model. No two pages are adjacent, so no copies can be merged.
    "1.4 MB": Shape(
        Layout(
            tuple(range(12)), pages=42, page_tokens=16, heads=1, head_dim=88, rows=1, weights="test"
        ),
        range(0, 42, 2),
    ),
}


class Options(NamedTuple):
    """How both sides are set up.

    * shape: a key of ``SHAPES``.
    * transport: if empty, the endpoint's default.
    * trace_folder: if given, each side writes a trace into it.
    * is_busy: the main thread runs Python all the time, and never releases the GIL by itself.
    """

    shape: str = "small"
    transport: str = ""
    is_monitored: bool = False
    trace_folder: str = ""
    is_busy: bool = False

    def settings(self, side: str, **identity: str) -> Settings:
        return Settings(
            SHAPES[self.shape].layout,
            transport=self.transport or Settings.transport,
            monitored=self.is_monitored,
            skip_checks=["prompt"],  # Each request has a room of its own, as with SGLang's side.
            trace=Path(self.trace_folder, side) if self.trace_folder else None,
            **identity,
        )


Admit = Callable[..., Transfer]
"""An endpoint's ``admit``. It takes the room, and the callbacks by name."""


class Window:
    """The open requests of one run. Each has a *slot*, which determines its pages."""

    def __init__(self, admit: Admit, pages: range, run: Run) -> None:
        self.latencies_s: list[float] = []
        self._admit = admit
        self._pages = pages
        self._run = run
        self._rooms = iter(run.rooms)
        self._has_ended = threading.Event()
        self._failure = f"not within {LIMIT_S:g} s"

    def play(self, is_busy: bool) -> float:
        """Make all handshakes, and return the seconds they took. Exits if one fails."""
        began_s = time.perf_counter()
        deadline_s = began_s + LIMIT_S
        for slot in range(self._run.window):
            self._admit_next(slot)
        while is_busy and not self._has_ended.is_set() and time.perf_counter() < deadline_s:
            pass
        self._has_ended.wait(deadline_s - time.perf_counter())
        wall_s = time.perf_counter() - began_s
        if len(self.latencies_s) < self._run.requests:
            sys.exit(f"{len(self.latencies_s)} of {self._run.requests} handshakes: {self._failure}")
        return wall_s

    def _admit_next(self, slot: int) -> None:
        room = next(self._rooms, None)
        if room is None:
            return
        began_s = time.perf_counter()
        pages = [slot * len(self._pages) + page for page in self._pages]

        def on_poll(transfer: Transfer, poll: KVPoll) -> None:
            if poll is KVPoll.WaitingForInput:
                if isinstance(transfer, PrefillTransfer):
                    transfer.send(pages, last=True)
                else:
                    transfer.publish(pages)
            elif poll is KVPoll.Success:
                transfer.release()
            elif poll is KVPoll.Failed:
                self._failure = f"room {room}: {transfer.failure}"
                self._has_ended.set()

        def on_pages_reusable(transfer: Transfer) -> None:
            self.latencies_s.append(time.perf_counter() - began_s)
            if len(self.latencies_s) == self._run.requests:
                self._has_ended.set()
            self._admit_next(slot)

        self._admit(room, on_poll=on_poll, on_pages_reusable=on_pages_reusable)


def main(side: str, address: str, options: Options) -> None:
    with ExitStack() as stack:
        if side == "prefill":
            protocol = load()
            server = BootstrapServer(protocol, protocol.profile("reference"), port=0)
            address = stack.enter_context(server).address
            prefill = stack.enter_context(
                PrefillEndpoint(options.settings(side, bootstrap=address))
            )
            prefill.wait_registered(LIMIT_S)
            admit: Admit = prefill.admit
        else:
            decode = stack.enter_context(DecodeEndpoint(options.settings(side, name="decode")))
            admit = partial(decode.admit, bootstrap=address)

        print_json(address)
        for run in requested_runs():
            before = thread_usage.so_far()
            window = Window(admit, SHAPES[options.shape].pages, run)
            wall_s = window.play(options.is_busy)
            print_json(Report(wall_s, window.latencies_s, thread_usage.since(before)))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], Options(*json.loads(sys.argv[3])))
