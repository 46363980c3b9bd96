"""Orders the messages between the two tables, to show that every exchange of them ends.

If each answer comes later in the order than its message, a chain of answers is no longer than the
order. That can be checked for each table alone, and one step at a time.
"""

from __future__ import annotations

from typing import Final

from kvpoll.statemachine.machine import Actions

ORDER: Final = ("KeepAlive", "KeepAliveAck", "Metadata", "Status", "Abort", "AbortAck")

RECEIVED: Final = {
    ("sender", "KeepAliveReceived"): "KeepAlive",
    ("sender", "DestinationRegistered"): "Metadata",
    ("sender", "PeerAborted"): "Abort",
    ("receiver", "KeepAliveReceived"): "KeepAliveAck",
    ("receiver", "StatusReceived"): "Status",
    ("receiver", "AbortAcknowledged"): "AbortAck",
}
"""The message behind each fact of a table that is one."""

SENT: Final = {
    "AnswerKeepAlive": "KeepAliveAck",
    "SendMetadata": "Metadata",
    "NotifyDecode": "Status",
    "AnswerDecode": "Status",
    "NotifyPrefill": "Abort",
    "AcknowledgeAbort": "AbortAck",
}
"""The message of each action that sends one."""


def restarts(role: str, fact: str, actions: Actions) -> bool:
    """Return whether these actions answer a message with one that may lead to it again."""
    received = RECEIVED.get((role, fact))
    if received is None:
        return False
    earlier = ORDER[: ORDER.index(received)]
    return any(SENT.get(name) in earlier for name, _ in actions)
