"""Defines the messages that only simulated engines send.

They pass between pipeline stages, or belong to the model of vLLM's pull protocol. ``addressed``
is the incarnation that a message is about.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from kvpoll.spec.vocabulary import NOBODY, Incarnation
from kvpoll.statemachine.agreement import Report, Ring
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.scheduling.verdicts import Verdict

Command = (
    tuple[Literal["open"], Request]
    | tuple[Literal["compute"], Request]
    | tuple[Literal["abort"], str, str]
    | tuple[Literal["drain"]]
    | tuple[Literal["sampled"], str]
    | tuple[Literal["grown"], str]
    | tuple[Literal["generated"], str]
)
"""A command to a scheduler has its name first, and then its arguments.

The router sends ("open", request), ("abort", request id, cause) and ("drain",). Decode's first
rank sends its group ("sampled", request id), ("grown", request id),
("generated", request id), and ("compute", request) for one that has no transfer.
"""

Commands = tuple[Command, ...]

Changes = tuple[tuple[str, Verdict], ...]
"""Lists the verdicts that have changed in a turn, each with its request id."""


class Work(NamedTuple):
    """Describes one request's chunk of a batch.

    first: the index of the chunk's first token in the prompt.
    tokens: the length of the chunk.
    last: whether the chunk ends the prompt.
    """

    rid: str
    first: int
    tokens: int
    last: bool


class StageStatus(NamedTuple):
    """Reports the state of a transfer from a later pipeline stage to stage 0."""

    addressed: Incarnation
    stage: int
    rid: str
    report: Report | Verdict


class Step(NamedTuple):
    """Passes a turn's commands, batch and verdicts to the next pipeline stage.

    Under some defects, ``ring`` takes the place of the verdicts.
    """

    commands: Commands
    ring: Ring
    batch: tuple[Work, ...]
    verdicts: Changes = ()
    addressed: Incarnation = NOBODY


class Agreed(NamedTuple):
    """Reports to stage 0 which requests are ready on all stages. Only defects use it."""

    rids: tuple[str, ...]
    addressed: Incarnation = NOBODY


class Heartbeat(NamedTuple):
    """Asks prefill to renew a lease of the pull protocol."""

    addressed: Incarnation
    node: str
    sent_s: float


class HeartbeatAck(NamedTuple):
    """Confirms to decode that a lease of the pull protocol is renewed."""

    addressed: Incarnation
    sent_s: float


class Release(NamedTuple):
    """Reports to prefill that one of ``readers`` decode ranks reads no more."""

    addressed: Incarnation
    node: str
    readers: int


EngineMessage = StageStatus | Step | Agreed | Heartbeat | HeartbeatAck | Release
