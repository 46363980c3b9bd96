"""Recognizes the messages that a rank's defects declare."""

from __future__ import annotations

from kvpoll.statemachine.ranks.messages import AnyMessage, trace_name
from kvpoll.statemachine.ranks.rank import Rank


def is_declared(rank: Rank, message: AnyMessage) -> bool:
    """Return whether this rank knows a named message, with the same direction and promise."""
    declared = rank.machine.role.declared.received.get(trace_name(message))
    return declared is not None and declared.carrier == type(message).__name__
