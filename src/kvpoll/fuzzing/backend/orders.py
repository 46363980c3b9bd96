"""What the backend driver tells a rank to do in a step, and what the rank reports back.

A request is named by the number of its job. This module can be imported without SGLang.
"""

from __future__ import annotations

import enum
from typing import NamedTuple


class Action(enum.Enum):
    """What a scheduler does with a request."""

    OPEN = enum.auto()
    """Make its sender or receiver."""
    PUBLISH = enum.auto()
    """Give the receiver its pages."""
    SEND = enum.auto()
    """Give the sender a chunk."""
    ABORT = enum.auto()
    SUCCEED = enum.auto()
    """End it, because all ranks have polled Success."""
    FAIL = enum.auto()
    """End it, because some rank has polled Failed."""


class Order(NamedTuple):
    """An action for one request. room: only for OPEN. chunk: only for SEND, counted from 0."""

    action: Action
    number: int
    room: int = 0
    chunk: int = 0


class Stored(NamedTuple):
    """The backend has written to its table of statuses."""

    room: int
    poll: int


class Opened(NamedTuple):
    """The rank is making a request's sender or receiver."""

    number: int


class Polled(NamedTuple):
    """A sender or receiver has returned this poll."""

    number: int
    poll: int


class Committed(NamedTuple):
    """Decode has accepted a request. The flags say whether its KV and first token were right."""

    number: int
    has_pages: bool
    has_token: bool


class Ended(NamedTuple):
    """A request has left the rank. cause: of its failure, or None after a success."""

    number: int
    cause: str | None


Note = Stored | Opened | Polled | Committed | Ended


class StepReport(NamedTuple):
    """A rank's answer to one step.

    * notes: what has happened since its last report, in order.
    * polls: the poll of each live request.
    * has_timers: a lookup of prefill or a deferred release is pending.
    """

    notes: list[Note]
    polls: dict[int, int]
    has_timers: bool
