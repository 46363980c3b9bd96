"""The messages between a launcher and its processes. They travel over the control plane as JSON."""

from __future__ import annotations

import json
from enum import StrEnum, auto
from typing import Any, TypedDict

import msgspec

from kvpoll.harness.cluster.config import LAUNCHER
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.control.plane import ControlPlane


class Command(StrEnum):
    """What the launcher asks of a process."""

    BEGIN = auto()
    """Start the clock from the given origin, and serve."""
    SPEED = auto()
    """Change the speed of the clock."""
    WORK = auto()
    """Pass a command of the router to the scheduler."""
    ABORT_ROOM = auto()
    """Fail a request on this rank alone."""
    SURVEY = auto()
    """Trace what the rank still holds."""
    FAULTS = auto()
    """Replace the active faults of messages and writes."""
    DISTURB = auto()
    """Replace the active faults of a bootstrap server."""
    AWAIT = auto()
    """Report the first trace event that matches a pattern, and block there until ``GO_ON``."""
    GO_ON = auto()
    """Continue, since the fault that the event has triggered is now active."""
    HALT = auto()
    """Stop with SIGSTOP at the first trace event that matches a pattern."""


class Notice(StrEnum):
    """What a process reports to the launcher."""

    HELLO = auto()
    """It is listening."""
    HEALTH = auto()
    """Its part of the engine's health may have changed."""
    STATS = auto()
    """Its latest ``Stats``."""
    HANDOVER = auto()
    """The room that decode must use for a request. It precedes prefill's answer."""
    SURVEYED = auto()
    """It has carried out ``Command.SURVEY``."""
    HAPPENED = auto()
    """It is blocked at an event of ``Command.AWAIT``."""
    HIT = auto()
    """An active fault has met a message, a write or a request."""
    LATE = auto()
    """One of its timers ran late."""


class Stats(TypedDict, total=False):
    """The latest values that a process has reported. A bootstrap server sends only ``failed``.

    * registered, running: whether the rank can serve, and whether its scheduler's loop runs.
    * polls: the number of rooms in each poll state.
    * queues: the scheduler's gauges.
    * size, free, quarantined: counts of KV pages.
    * bytes, verified: the bytes that prefill has written, and those that decode has checked.
    * failed: the latest exceptions that the process has caught.
    * halts_at: the pattern of the last ``Command.HALT``, as its acknowledgement.
    """

    registered: bool
    running: bool
    polls: dict[str, int]
    queues: dict[str, int]
    size: int
    free: int
    quarantined: int
    bytes: int
    verified: int
    failed: list[str]
    halts_at: dict[str, object]


def pages_by_state(stats: Stats) -> dict[str, int]:
    """Count a rank's KV pages that are free, held by requests, and quarantined."""
    held = stats["size"] - stats["free"] - stats["quarantined"]
    return {"free": stats["free"], "held": held, "quarantined": stats["quarantined"]}


def encode_command(kind: str, content: object) -> wire.Command:
    """Build the message for a ``Command``."""
    return wire.Command(str(kind), json.dumps(content).encode())


def decode_command(envelope: Envelope, message: object) -> tuple[str, Any]:
    """Return the kind and content of a ``Command``. The kind of any other message is ""."""
    if envelope.node != LAUNCHER or not isinstance(message, wire.Command):
        return "", None
    return message.kind, msgspec.json.decode(message.payload)


def notify_launcher(plane: ControlPlane, launcher: str, kind: Notice, /, **content: object) -> None:
    """Send a notice to the launcher, whose control endpoint is ``launcher``."""
    plane.send(launcher, LAUNCHER, None, wire.Command(kind.value, msgspec.json.encode(content)))
