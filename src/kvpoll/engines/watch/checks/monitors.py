"""Starts the monitors that a recording can feed."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection
from typing import ClassVar, Final

from kvpoll.spec import trace
from kvpoll.spec.invariants import Watch
from kvpoll.spec.invariants.catalogue import Observer, observed_by
from kvpoll.spec.invariants.monitor import Bounds
from kvpoll.spec.protocol import load

PAGE_LIFETIME: Final = "S1"
"""The only invariant that needs the events of two ranks."""

Report = Callable[[trace.Violated], None]


class _Watch(Watch):
    """Passes on every violation. One late write can hit several requests, and each is named."""

    COUNTS_COVERAGE: ClassVar = False
    report: Report

    def _record(self, violated: trace.Violated) -> None:
        self.report(violated)


def of_one_rank(pulls: bool, report: Report) -> trace.Stream:
    """Return a stream for a rank's own events, whose monitors know nothing so far."""
    observer = Observer.PULL_RECORDING if pulls else Observer.PUSH_RECORDING
    return _stream(pulls, set(observed_by(observer)) - {PAGE_LIFETIME}, report)


def of_pages(pulls: bool, report: Report) -> trace.Stream:
    """Return a stream for an owner's pages and a peer's transfer."""
    return _stream(pulls, {PAGE_LIFETIME}, report)


def _stream(pulls: bool, invariants: Collection[str], report: Report) -> trace.Stream:
    stream = trace.Stream()
    _Watch(stream, _bounds(pulls), invariants).report = report
    return stream


@functools.cache
def _bounds(pulls: bool) -> Bounds:
    return load().bounds._replace(pulls=pulls, is_real=True)
