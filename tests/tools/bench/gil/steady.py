"""One side's part in a steady stream of requests: when it steps, what arrives, and which requests
are measured.
"""

import itertools
import time
from contextlib import nullcontext
from multiprocessing.connection import wait
from statistics import mean
from unittest import mock

import zmq
from tools.bench.gil.meter import Meter, spin

NUMBERS = {"tombstone_timeout_s": 0.5, "decode_tombstone_timeout_s": 0.25}
WARM_S = 0.7
"""Measuring begins after this time, from which on one tombstone expires for each new request."""

LIMIT_S = 120


class Stream:
    """Both sides get the same load and start time. Prefill steps half a step after decode."""

    def __init__(self, load, side, begin_s):
        self.load, self.meter = load, Meter()
        self._begin_s = begin_s + load.step_s / 2 * (side == "prefill")
        self._first, self._count = (
            load.at_once * max(1, round(load.per_s * each / load.at_once))
            for each in (WARM_S, load.length_s)
        )
        self.total = self._first + self._count + 1
        self._step, self._admitted_in, self._steps_taken = 0, {}, []

    def steps(self):
        """Sleep until each step, as during a forward pass, and yield the numbers of the requests
        that have arrived.
        """
        load, arrived = self.load, 0
        with self._counting_bytes() if load.counts_bytes else nullcontext():
            for self._step in itertools.count():
                if len(self._steps_taken) == self.total:
                    return
                assert time.monotonic() < self._begin_s + LIMIT_S, "a request has not ended"
                time.sleep(
                    max(
                        load.step_s / 4, self._begin_s + self._step * load.step_s - time.monotonic()
                    )
                )
                batches = 1 + int(self._step * load.step_s * load.per_s / load.at_once + 1e-6)
                yield range(arrived, arrived := min(self.total, batches * load.at_once))

    def _counting_bytes(self):
        send = zmq.Socket.send

        def count(socket, data, *rest, **more):
            self.meter.counts["bytes"] += len(data)
            return send(socket, data, *rest, **more)

        return mock.patch.object(zmq.Socket, "send", count)

    def admit(self, request):
        """The scheduler is about to get a request."""
        if len(self._admitted_in) == self._first:
            self.meter = Meter()
        self._admitted_in[request] = self._step
        if len(self._admitted_in) == self.total:
            self._figures = self.meter.per_request(self._count)

    def end(self, request):
        """This step ends a request. On decode, it is the one that produces its first token."""
        self._steps_taken.append(self._step - self._admitted_in[request] + 1)

    def figures(self):
        """Per request, except for the polls, which are per batch."""
        polls = self._figures.get("polls", 0) * self.load.at_once
        return self._figures | {"steps": mean(self._steps_taken[self._first :]), "polls": polls}


class Event:
    """A device event that happens ``Load.event_s`` after it was recorded.

    It counts the polls before that. As in CUDA, a wait for it spins unless it is ``blocking``.
    """

    def __init__(self, stream, blocking=False):
        self._stream = stream
        self._is_blocking = blocking
        self._due_s = time.monotonic() + stream.load.event_s

    def synchronize(self):
        left_s = max(0.0, self._due_s - time.monotonic())
        if self._is_blocking:
            time.sleep(left_s)
        else:
            spin(left_s)

    def record(self, device_stream):
        """No-op: it is recorded when it is created."""

    def query(self):
        is_pending = time.monotonic() < self._due_s
        self._stream.meter.counts["polls"] += is_pending
        return not is_pending


def play(sides, load):
    """The figures of prefill and of decode. sides: their workers."""
    begin_s = time.monotonic() + 0.05
    for side in sides:
        side.post("stream", load, begin_s)
    # if one side fails, the other would wait for it
    first = wait([side.pipe for side in sides], 2 * LIMIT_S)
    found = {
        side: side.receive("a stream")
        for side in sorted(sides, key=lambda side: side.pipe not in first)
    }
    return [found[side] for side in sides]
