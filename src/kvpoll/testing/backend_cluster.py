"""The processes of the backend conformance suite, and the steps of one request through them."""

from __future__ import annotations

import itertools
import os
import socket
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from kvpoll.harness.workers.ports import free_port
from kvpoll.harness.workers.worker import Worker
from kvpoll.spec.vocabulary import POLL_NAMES

ORDER: Final = ("Bootstrapping", "WaitingForInput", "Transferring", "Success", "Failed")
ENDED: Final = ("Success", "Failed")
STEP_S: Final = 0.02


class Process:
    """A forked process with one rank or bootstrap server.

    It is forked so that SGLang is imported only once.
    """

    def __init__(self, suite: Any, side: str, port: int, folder: Path) -> None:
        module = import_module("kvpoll.harness.servers.sglang_rank")
        served_class = module.Server if side == "bootstrap" else module.Rank
        self._worker = Worker(side, None, suite.limit_s, STEP_S, os.fork)
        self._worker.start(lambda _: served_class(suite, side, port, folder), explains=True)

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of the rank.

        It is an AssertionError if that raises, hangs or ends the process.
        """
        result = self._worker.expect(method, *arguments)
        self._worker.post("step")  # As a scheduler's loop does between any two calls.
        return result

    def kill(self) -> None:
        """SIGKILL the process."""
        self._worker.kill()


class Cluster:
    """A bootstrap server, a prefill rank and a decode rank, each started and killed separately."""

    def __init__(self, suite: Any, folder: Path) -> None:
        self.suite = suite
        self._folder = folder
        self.processes: dict[str, Process] = {}
        self.numbers = itertools.count()
        self._port = free_port()

    def start(self, *sides: str, wait: bool = True) -> None:
        """Start "bootstrap", "prefill" or "decode", in this order."""
        for side in sides:
            self.processes[side] = Process(self.suite, side, self._port, self._folder)
            if wait:
                self.processes[side].call("step")
            if side == "bootstrap":
                assert until(self._is_listening, self.suite.limit_s), (
                    "the bootstrap server does not listen"
                )

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def kill(self, *sides: str) -> None:
        """SIGKILL these processes."""
        for side in sides:
            self.processes.pop(side).kill()


def until(holds: Callable[[], bool], limit_s: float) -> bool:
    """Wait at most ``limit_s`` seconds for ``holds()`` to be true. Returns whether it was."""
    end_s = time.monotonic() + limit_s
    while not holds():
        if time.monotonic() > end_s:
            return False
        time.sleep(STEP_S)
    return True


class Request:
    """One request of four pages, which are sent in two chunks.

    Each request has pages of its own.
    """

    def __init__(self, cluster: Cluster, room: int) -> None:
        self.cluster = cluster
        self.room = room
        self.number = next(cluster.numbers)
        self.source = [(4 * self.number + page) % 64 for page in range(4)]
        self.target = [63 - page for page in self.source]

    def call(self, side: str, method: str, *arguments: Any) -> Any:
        """Call a method of one side's rank for this request."""
        return self.cluster.processes[side].call(method, self.number, *arguments)

    def open(self, *sides: str) -> Request:
        """Create the sender, the receiver, or both."""
        for side in sides or ("prefill", "decode"):
            self.call(side, "open", self.room)
        return self

    def poll(self, side: str) -> str:
        """The state on one side.

        It must never have moved backwards, or out of a final state (S3).
        """
        polls = [POLL_NAMES[number] for number in self.call(side, "polls")]
        is_ordered = polls == sorted(polls, key=ORDER.index)
        has_left_final_state = any(poll in ENDED for poll in polls[:-1])
        if has_left_final_state or not is_ordered:
            raise AssertionError(f"{side} went from {polls[-2]} to {polls[-1]}")
        return polls[-1]

    def wait(self, side: str, *wanted: str, within_s: float | None = None) -> None:
        """Wait until one side is in one of these states."""
        limit_s = within_s or self.cluster.suite.limit_s
        until(lambda: self.poll(side) in (*wanted, *ENDED), limit_s)
        state = self.poll(side)
        after = "" if state in ENDED else f" after {limit_s:g} s"
        assert state in wanted, (
            f"{side} is {state}{after}, not {' or '.join(wanted)}\n{self.call(side, 'cause')}"
        )

    def publish(self) -> Request:
        """Have decode find prefill and publish its pages."""
        self.wait("decode", "WaitingForInput")
        self.call("decode", "publish", self.target)
        return self

    def send_first(self) -> Request:
        """Wait until prefill has decode's pages, and send the first chunk."""
        self.wait("prefill", "WaitingForInput")
        self.call("prefill", "send", self.source[:2], 0, 4)
        return self

    def send_last(self) -> Request:
        """Send the last chunk. Both sides must succeed, and decode must have every byte (S5)."""
        self.call("prefill", "send", self.source[2:], 2, 4)
        self.wait("decode", "Success")
        assert self.call("decode", "has_arrived", self.target, True), (
            "decode reports Success with wrong bytes"
        )
        self.wait("prefill", "Success")
        return self

    def clear(self, *sides: str) -> None:
        """Clear the request, as a scheduler does when it has finished with it."""
        for side in sides or ("prefill", "decode"):
            self.call(side, "clear")

    def serve(self) -> None:
        """Run every step of a request that must succeed."""
        self.open().publish().send_first().send_last().clear()
