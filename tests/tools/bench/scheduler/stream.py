"""A steady stream of requests: when a side steps, what arrives, and which requests are measured.

A stream has three phases. The first requests only warm up. The meter then runs from the admission
of the first measured request to that of one extra request at the end. So it covers a whole number
of arrivals in the steady state, and neither the start nor the draining.
"""

import itertools
import time
from collections.abc import Hashable, Iterator
from contextlib import AbstractContextManager, nullcontext
from multiprocessing.connection import wait
from statistics import mean
from unittest import mock

import zmq
from tools.bench.scheduler.figures import Costs, Sides
from tools.bench.scheduler.loads import Load
from tools.bench.scheduler.meter import Meter, spin

from kvpoll.harness.workers.worker import Worker

SHORT_TOMBSTONES = {"tombstone_timeout_s": 0.5, "decode_tombstone_timeout_s": 0.25}
"""kvpoll's timeouts. With the defaults, no tombstone would expire during a short stream."""

WARM_UP_S = 0.7
"""From then on, one tombstone expires for each new request."""

LIMIT_S = 120


def play(prefill: Worker, decode: Worker, load: Load) -> Sides:
    """Have both sides run their method ``stream`` from the same moment, and return their costs."""
    begin_s = time.monotonic() + 0.05
    prefill.post("stream", load, begin_s)
    decode.post("stream", load, begin_s)
    # If one side fails, the other waits for it. So the side that answers first is read first.
    ready = wait([prefill.pipe, decode.pipe], 2 * LIMIT_S)
    order = (decode, prefill) if ready == [decode.pipe] else (prefill, decode)
    costs = {side: side.receive("a stream") for side in order}
    return Sides(costs[prefill], costs[decode])


class Stream:
    """One side's view of a stream. Its scheduler loops over ``steps``, and reports each request."""

    def __init__(self, load: Load, side: str, begin_s: float) -> None:
        self.load = load
        self.meter = Meter()
        self._begin_s = begin_s
        if side == "prefill":  # Real engines do not step at the same moment.
            self._begin_s += load.step_s / 2
        self._warm_up_count = _requests_in(WARM_UP_S, load)
        self._measured_count = _requests_in(load.length_s, load)
        self._total_count = self._warm_up_count + self._measured_count + 1
        self._step = 0
        self._admission_steps: dict[Hashable, int] = {}
        self._steps_taken: list[int] = []  # By each request that has ended.
        self._measured = Costs()

    def steps(self) -> Iterator[range]:
        """Yield the numbers of the newly arrived requests at each step, until all have ended."""
        arrived = 0
        with self._counting_bytes() if self.load.counts_bytes else nullcontext():
            for step in itertools.count():
                self._step = step
                if len(self._steps_taken) == self._total_count:
                    return
                assert time.monotonic() < self._begin_s + LIMIT_S, "a request has not ended"
                self._sleep_until_step()
                due = self._arrivals_so_far()
                yield range(arrived, due)
                arrived = due

    def admit(self, request: Hashable) -> None:
        """Note that the scheduler is about to get a request."""
        if len(self._admission_steps) == self._warm_up_count:
            self.meter = Meter()
        self._admission_steps[request] = self._step
        if len(self._admission_steps) == self._total_count:
            self._measured = self.meter.per_request(self._measured_count)

    def end(self, request: Hashable) -> None:
        """Note that this step ends a request. On decode, it produces the first token."""
        self._steps_taken.append(self._step - self._admission_steps[request] + 1)

    def costs(self) -> Costs:
        """Return the result, once the stream has ended."""
        return self._measured._replace(
            steps=mean(self._steps_taken[self._warm_up_count :]),
            gil_percent=100 * self._measured.gil_ms / 1e3 * self.load.per_s,
            polls=self._measured.polls * self.load.at_once,
        )

    def _sleep_until_step(self) -> None:
        """Release the GIL as during a forward pass. Even a scheduler that is late does that."""
        due_s = self._begin_s + self._step * self.load.step_s
        time.sleep(max(self.load.step_s / 4, due_s - time.monotonic()))

    def _arrivals_so_far(self) -> int:
        """Requests arrive by the count of steps, so a slow connector gets as many in each."""
        load = self.load
        elapsed_s = self._step * load.step_s
        # The small addend keeps a whole number from being rounded down after a float error.
        batches = 1 + int(elapsed_s * load.per_s / load.at_once + 1e-6)
        return min(self._total_count, batches * load.at_once)

    def _counting_bytes(self) -> AbstractContextManager:
        send = zmq.Socket.send

        def counted_send(socket, data, *args, **kwargs):
            self.meter.control_bytes += len(data)
            return send(socket, data, *args, **kwargs)

        return mock.patch.object(zmq.Socket, "send", counted_send)


def _requests_in(length_s: float, load: Load) -> int:
    """Return how many requests arrive in this time, as a whole number of batches."""
    batches = max(1, round(load.per_s * length_s / load.at_once))
    return batches * load.at_once


class DeviceEvent:
    """Stands for ``torch.cuda.Event``. It is pending for ``Load.event_s`` after its creation.

    As in CUDA, a wait for it spins unless it is ``blocking``.
    """

    def __init__(self, stream: Stream, blocking: bool = False) -> None:
        self._stream = stream
        self._is_blocking = blocking
        self._due_s = time.monotonic() + stream.load.event_s

    def record(self, device_stream: object) -> None:
        """No-op: it is recorded when it is created."""

    def query(self) -> bool:
        if time.monotonic() >= self._due_s:
            return True
        self._stream.meter.polls += 1
        return False

    def synchronize(self) -> None:
        left_s = max(0.0, self._due_s - time.monotonic())
        if self._is_blocking:
            time.sleep(left_s)
        else:
            spin(left_s)
