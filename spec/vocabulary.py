"""Defines what all packages share: poll values, incarnations, facts and actions.

A *fact* is an input to a state machine, named in the past tense. An *action* is an output, named in
the imperative. Both carry the *incarnation* that they concern, because room numbers are reused and
so do not identify a request.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple

Outcome = Literal["Success", "Failed"]
"""A rank's part of a transfer ends in one of these ways."""

Poll = Literal[
    "Absent", "Announced", "Bootstrapping", "WaitingForInput", "Transferring", Outcome, "Retired"
]
"""A room's state is one of the five KVPoll values, or one of ``UNPOLLED``."""

Lease = Literal[
    "Unreserved", "Reserved", "Exposed", "Draining", "Quarantined", "Settled", "Released"
]
"""A room's pages are in one of these states. A defect may add others, to which no code refers."""

WriteOutcome = Literal["completed", "failed", "settled", "dropped"]
"""A transport reports one of these about a write.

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
"""Numbers the five KVPoll values.

Ranks are merged by minimum, so one Failed wins and Success needs every rank.
"""

POLL_NAMES: Final = {number: name for name, number in POLL_NUMBERS.items()}

TERMINAL_POLLS: Final[frozenset[str]] = frozenset({"Success", "Failed"})

UNPOLLED: Final[frozenset[str]] = frozenset({"Absent", "Announced", "Retired"})
"""These states have no poll value: the engine has not opened the room yet, or has cleared it.

Absent: nothing is known. Announced: the peer's message arrived first. Retired: a tombstone that
keeps the outcome.
"""

ROOMLESS_CAUSES: Final[frozenset[str]] = frozenset(
    {"engine_crashed", "connection_refused", "client_left", "room_in_use"}
)
"""No room reports these causes: the router detects them, or a rank refused to open the room."""

BAD_REQUEST: Final = "bad_request"
NOT_SERVED: Final = "not_served"
REFUSALS: Final = (BAD_REQUEST, NOT_SERVED)
"""With these causes, an engine ends a request without a transfer: because of what the client sent,
or of its own state.
"""

DECLINED: Final = "declined"
"""A request that decode never started has this cause. It is not counted as a failure."""

REPEATED: Final = "leg_repeated"
"""A router traces this as ``GivenUp`` when it sends a leg again with the same room and attempt.

No request fails with it.
"""

NO_WORKER: Final = "no_worker"
"""The router refuses a request with this cause if it has no available engine on one side."""

RETRACTED: Final = "the KV pages of its answer"
"""The resource of ``Waited`` for a request that decode has retracted."""

DRAINING: Final = "endpoint_draining"
"""A request that comes during a drain fails with this cause."""

AMBIGUOUS: Final = "room_ambiguous"
"""The cause of a request whose KV may be another request's, if it has no digest to check that."""

FENCE_BEGUN: Final = "generation_opened"
FENCE_ENDED: Final = "generation_closed"
"""A decode rank traces these marks when it fences the pages of its failed requests."""

FAILING_PEER: Final = "failing_peer:"
"""A decode rank traces this mark, followed by a prefill engine, with each failure while its health
report names that engine.
"""

MESSAGES: Final = (
    "Request", "Cancel", "FirstToken", "Error", "Metadata", "Abort", "AbortAck", "Status Success",
    "Status Failed", "Drain", "KeepAlive", "KeepAliveAck", "Leaving", "Goodbye", "StageStatus",
    "Step", "Agreed", "Heartbeat", "HeartbeatAck", "Release", "WriteRequest", "WriteGrant", "Ping",
    "Missed", "Switch", "SwitchAck",
)  # fmt: skip
"""Traces give the control messages these names."""

ROOM_MAX: Final = 2**64 - 1
"""No room number is larger. Routers draw up to 64 unsigned bits; 0 stands for no room."""

ROUTES: Final = (
    "GET /route",
    "PUT /route",
    "DELETE /route",
    "POST /register_dp_rank",
    "POST /query_dp_ranks",
)
"""Traces give the routes of the bootstrap server these names."""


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
"""A message that concerns no room carries this incarnation."""


class Fact(NamedTuple):
    """Reports to a state machine that something has happened.

    kind: its name in ``protocol.toml``.
    detail: a small payload whose type depends on the kind, or None.
    """

    kind: str
    incarnation: Incarnation
    detail: Any = None


class Action(NamedTuple):
    """An output of a step, which the caller executes. It has the fields of ``Fact``."""

    kind: str
    incarnation: Incarnation
    detail: Any = None
