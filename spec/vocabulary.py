"""The types and constants that all packages share: poll values, incarnations, facts and actions.

A *fact* is an input to a state machine, named in the past tense. An *action* is an output, named in
the imperative. Both carry the *incarnation* that they concern, because room numbers are reused and
so do not identify a request.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple

Outcome = Literal["Success", "Failed"]
"""How a rank's part of a transfer has ended."""

Poll = Literal[
    "Absent", "Announced", "Bootstrapping", "WaitingForInput", "Transferring", Outcome, "Retired"
]
"""The states of a room: the five KVPoll values, and those of ``UNPOLLED``."""

Lease = Literal[
    "Unreserved", "Reserved", "Exposed", "Draining", "Quarantined", "Settled", "Released"
]
"""The states of a room's pages. A defect may add others, to which no code refers."""

WriteOutcome = Literal["completed", "failed", "settled", "dropped"]
"""What a transport reports about a write.

* "completed": all its bytes have landed.
* "failed": it has failed, and bytes may still land.
* "settled": a failed write has ended, and no more bytes will land.
* "dropped": its agent was destroyed, and bytes may still land.
"""

POLL_NUMBERS: Final[dict[str, int]] = {
    "Failed": 0,
    "Bootstrapping": 1,
    "WaitingForInput": 2,
    "Transferring": 3,
    "Success": 4,
}
"""The five KVPoll values. Ranks are merged by minimum, so one Failed wins and Success needs every
rank.
"""

TERMINAL_POLLS: Final[frozenset[str]] = frozenset({"Success", "Failed"})

UNPOLLED: Final[frozenset[str]] = frozenset({"Absent", "Announced", "Retired"})
"""Room states without a poll value: the engine has not opened the room yet, or has cleared it.

Absent: nothing is known. Announced: the peer's message arrived first. Retired: a tombstone that
keeps the outcome.
"""

ROOMLESS_CAUSES: Final[frozenset[str]] = frozenset(
    {"engine_crashed", "connection_refused", "client_left", "room_in_use"}
)
"""Failure causes that no room reports: the router detects them itself, or a rank refused to open
the room.
"""

BAD_REQUEST: Final = "bad_request"
NOT_SERVED: Final = "not_served"
REFUSALS: Final = (BAD_REQUEST, NOT_SERVED)
"""Why an engine has ended a request without a transfer: because of what the client sent, or of its
own state.
"""

DECLINED: Final = "declined"
"""The cause of a request that decode never started. It is not counted as a failure."""

DRAINING: Final = "endpoint_draining"
"""The cause of a request that comes during a drain."""

MESSAGES: Final = (
    "Request", "Cancel", "FirstToken", "Error", "Metadata", "Abort", "AbortAck", "Status Success",
    "Status Failed", "Drain", "KeepAlive", "KeepAliveAck", "Leaving", "Goodbye", "StageStatus",
    "Step", "Agreed", "Heartbeat", "HeartbeatAck", "Release", "WriteRequest", "WriteGrant", "Ping",
    "Missed",
)  # fmt: skip
"""Control messages as traces name them."""

ROOM_MAX: Final = 2**64 - 1
"""The largest room number. Routers draw up to 64 unsigned bits; 0 stands for no room."""

ROUTES: Final = (
    "GET /route",
    "PUT /route",
    "DELETE /route",
    "POST /register_dp_rank",
    "POST /query_dp_ranks",
)
"""The routes of the bootstrap server, as traces name them."""


class Incarnation(NamedTuple):
    """Identifies one use of a bootstrap room in one process.

    room: the bootstrap room, drawn by the router (1 to ``ROOM_MAX``). Room numbers are reused in
        practice.
    attempt: how many times this room number has been used before. The router counts this, or else
        each rank does.
    epoch: the instance of the process that holds the state, from 0. A message carries the epoch of
        its *receiver* as the sender knew it, so that a restarted process recognizes messages for
        its predecessor.
    """

    room: int
    attempt: int
    epoch: int

    @property
    def pair(self) -> tuple[int, int]:
        """Return (room, attempt). The two sides' attempts may differ if each counts its own."""
        return self[:2]


# The same without a Python call, since nearly every event is looked up by its pair.
setattr(Incarnation, "pair", property(itemgetter(slice(2)), doc=Incarnation.pair.__doc__))  # noqa: B010

NOBODY: Final = Incarnation(0, 0, 0)
"""The incarnation of a message that concerns no room."""


class Fact(NamedTuple):
    """An input to a state machine.

    kind: its name in ``protocol.toml``.
    detail: a small payload whose type depends on the kind, or None.
    """

    kind: str
    incarnation: Incarnation
    detail: Any = None


class Action(NamedTuple):
    """An output of a state machine, for its caller to execute. It has the fields of ``Fact``."""

    kind: str
    incarnation: Incarnation
    detail: Any = None
