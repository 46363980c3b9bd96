"""The messages that only simulated engines send: between pipeline stages, and in the model of
vLLM's pull.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from kvpoll.spec.vocabulary import NOBODY, Incarnation
from kvpoll.statemachine.agreement import Report, Ring
from kvpoll.statemachine.scheduling.verdicts import Verdict

Commands = tuple[tuple[Any, ...], ...]
Changes = tuple[tuple[str, Verdict], ...]


class Work(NamedTuple):
    """A piece of a batch: this many tokens of a request, starting here."""

    rid: str
    first: int
    tokens: int
    last: bool


class StageStatus(NamedTuple):
    """A later pipeline stage to stage 0: the state of a transfer."""

    addressed: Incarnation
    stage: int
    rid: str
    report: Report | Verdict


class Step(NamedTuple):
    """A pipeline stage to the next: the commands, batch and verdicts of a turn, or under some
    defects its ring.
    """

    commands: Commands
    ring: Ring
    batch: tuple[Work, ...]
    verdicts: Changes = ()
    addressed: Incarnation = NOBODY


class Agreed(NamedTuple):
    """The last pipeline stage to stage 0, under some defects: the requests that are ready
    everywhere.
    """

    rids: tuple[str, ...]
    addressed: Incarnation = NOBODY


class Heartbeat(NamedTuple):
    """Pull, decode to prefill: renew the lease."""

    addressed: Incarnation
    node: str
    sent_s: float


class HeartbeatAck(NamedTuple):
    """Pull, prefill to decode: the lease is renewed."""

    addressed: Incarnation
    sent_s: float


class Release(NamedTuple):
    """Pull, decode to prefill: this rank reads no more."""

    addressed: Incarnation
    node: str
    readers: int


EngineMessage = StageStatus | Step | Agreed | Heartbeat | HeartbeatAck | Release
