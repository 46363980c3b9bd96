"""Builds the trace events that the watchers of both engines record, in the recorder's thread."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from kvpoll.engines.watch import recording
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import OPENING, Recent
from kvpoll.spec.vocabulary import Incarnation

TEXT_CHARACTERS_MAX: Final = 256
"""A client chooses its request id, so a longer one is cut."""

CAUSE_CHARACTERS_MAX: Final = 640
"""A refused connection is named only at the end of a message of about 400 characters."""

ABSENT: Final = "Absent"
NO_LEASE: Final = "Unreserved"
"""A stock engine has no lease machine, so each step has this state."""


@dataclass(slots=True)
class Transfer:
    """One use of a room on this rank. prefill: the address that a receiver was given."""

    incarnation: Incarnation
    role: Literal["sender", "receiver"]
    poll: str = ABSENT
    prefill: str = ""


class Sample(NamedTuple):
    """A scheduler at one moment. steps: a count that grows with each of its forward passes."""

    steps: int
    is_running: bool
    is_paused: bool


class Events:
    """Collects a rank's events. A subclass has a method for each kind of observation."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.t = 0.0
        self._events: list[trace.Event | recording.Record] = []
        self._attempts: Recent[int, int] = Recent()
        self._write_numbers = itertools.count(1)
        self._sample: Sample | None = None
        self._state: recording.State | None = None
        self.forget()

    def forget(self) -> None:
        """Drop all that a subclass knows about requests, or set that state up."""

    def advance(self, t: float) -> None:
        """Set the time of the next events. Two threads may queue theirs slightly out of order."""
        if t > self.t:
            self.t = t

    def take(self) -> list[trace.Event | recording.Record]:
        """Return the events since the last call."""
        events = self._events
        self._events = []
        return events

    def sampled(self, sample: Sample) -> None:
        """The recorder's thread has looked at the scheduler, as it does once for each batch."""
        state: recording.State = "idle"
        if sample.is_paused:
            state = "paused"
        elif sample.is_running:
            state = "long_step" if sample == self._sample else "computing"
        if state != "idle" or self._state != "idle":
            self._events.append(recording.Sampled(self.t, self.node, state))
        self._sample = sample
        self._state = state

    def alive(self) -> None:
        """End a batch."""
        self._events.append(trace.Marked(self.t, self.node, recording.ALIVE))

    def gap(self) -> None:
        """Record that observations were lost."""
        self._events.append(trace.Marked(self.t, self.node, recording.GAP))
        self.forget()

    def stopped(self) -> None:
        """End the recording."""
        self._events.append(trace.NodeStopped(self.t, self.node, 0))

    def _next_incarnation(self, room: int) -> Incarnation:
        attempt = self._attempts.get(room, -1) + 1
        self._attempts.remember(room, attempt)
        return Incarnation(room, attempt, 0)

    def _open(
        self, transfer: Transfer, request_id: str, prefill: str, poll: str, cause: str | None = None
    ) -> None:
        transfer.prefill = prefill
        is_sender = transfer.role == "sender"
        admitted = trace.Admitted(
            self.t,
            self.node,
            str(request_id)[:TEXT_CHARACTERS_MAX],
            transfer.incarnation.pair,
            (self.node if is_sender else prefill[:TEXT_CHARACTERS_MAX],),
            () if is_sender else (self.node,),
        )
        self._events.append(admitted)
        self._step(transfer, OPENING, poll, cause)

    def _step(self, transfer: Transfer, fact: str, poll: str, cause: str | None = None) -> None:
        if poll == transfer.poll:
            return
        own = transfer.incarnation
        polls = (transfer.poll, poll, NO_LEASE, NO_LEASE)
        stepped = trace.Stepped(
            self.t, self.node, transfer.role, own, fact, own, None, *polls, cause, ()
        )
        self._events.append(stepped)
        transfer.poll = poll

    def _offer(
        self, transfer: Transfer, pages: tuple[int, ...], peers: Sequence[str], serial: int
    ) -> None:
        incarnation = transfer.incarnation
        self._events.append(trace.Reserved(self.t, self.node, "kv", incarnation, pages))
        for peer in peers:
            sent = trace.Sent(self.t, self.node, peer, recording.OFFER, incarnation, serial)
            self._events.append(sent)

    def _receive(self, transfer: Transfer, message: str, sender: str, serial: int = 0) -> None:
        incarnation = transfer.incarnation
        self._events.append(
            trace.Delivered(self.t, self.node, sender, message, incarnation, serial)
        )

    def _size(self, transfer: Transfer, tokens: int, size_bytes: int, step_s: float = 0.0) -> None:
        pair = transfer.incarnation.pair
        self._events.append(recording.Sized(self.t, self.node, pair, tokens, size_bytes, step_s))

    def _release(self, transfer: Transfer) -> None:
        self._events.append(trace.Released(self.t, self.node, "kv", transfer.incarnation, (), 0))

    def _post(self, transfer: Transfer, source: str, target: str) -> int:
        """Record the start of a transfer, and return its number."""
        number = next(self._write_numbers)
        posted = trace.WritePosted(
            self.t, source, number, transfer.incarnation, target, 0, False, (), (), None
        )
        self._events.append(posted)
        return number

    def _settle(self, number: int, source: str, is_complete: bool) -> None:
        self._events.append(trace.WriteSettled(self.t, source, number, is_complete))
