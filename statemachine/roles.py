"""The states of the smaller machines, and all machines of one profile together.

Senders and receivers are rooms (``machine.py``). Every other state is a small tuple whose first
field names a state in its table in ``spec/``.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.statemachine.decisions import check
from kvpoll.statemachine.machine import Machine, RoomMachine, StepFilter


class Registration(NamedTuple):
    """A prefill rank's registration.

    attempt: the number of PUTs in the current series.

    replaced: the server has restarted since the last PUT was sent, so its answer may come from the
        old server.
    """

    state: str = "Unregistered"
    attempt: int = 0
    replaced: bool = False


class Registry(NamedTuple):
    """The bootstrap server's ranks as (name, process epoch), and how many PUTs it has seen.

    draining: the engine was complete, and since then ranks have only unregistered.
    """

    state: str = "Empty"
    ranks: tuple[tuple[str, int], ...] = ()
    puts: int = 0
    draining: bool = False


class DpEntry(NamedTuple):
    """Which prefill DP rank runs a room, as registered at the bootstrap server."""

    state: str = "Unknown"
    rank: int | None = None


class Resolution(NamedTuple):
    """Which prefill DP rank a decode rank will contact."""

    state: str = "Unresolved"
    rank: int | None = None


class Peer(NamedTuple):
    """The failure detector of one peer.

    epoch: the peer's process instance; None before its first answer.
    misses: how many heartbeats it has missed in a row.
    """

    state: str = "Alive"
    epoch: int | None = None
    misses: int = 0


class Queued(NamedTuple):
    """The scheduler queue that a request is in."""

    state: str = "Unqueued"


class Collective(NamedTuple):
    """One collective call.

    entered: the mask of the ranks that have entered.
    shape: the kind and shape of the first rank's call.
    """

    state: str = "Open"
    entered: int = 0
    shape: Any = None


class Routed(NamedTuple):
    """The router's state for one request.

    cause: the first failure that it received.
    """

    state: str = "Waiting"
    cause: str | None = None


class Attempt(NamedTuple):
    """How the requests of one room are paired with decode's uses of it.

    rivals: rejected requests whose uses have not come.
    follows_orphan: the use of an earlier request may still come.
    disowned: decode has aborted the last attempt that succeeded here.
    guesses: waits that have run out in a row.
    """

    state: str = "Unused"
    rivals: int = 0
    follows_orphan: bool = False
    disowned: bool = False
    guesses: int = 0


class Ending(NamedTuple):
    """Who must still learn of a request's end.

    unplaced: prefill had not registered a DP rank for it.
    """

    state: str = "Open"
    unplaced: bool = False


STARTS: dict[str, Any] = {
    "attempt": Attempt(),
    "ending": Ending(),
    "registration": Registration(),
    "registry": Registry(),
    "dp_entry": DpEntry(),
    "resolution": Resolution(),
    "peer": Peer(),
    "prefill_request": Queued(),
    "decode_request": Queued(),
    "collective": Collective(),
    "router": Routed(),
}


class Machines:
    """Every machine of the protocol under one profile, as attributes named after their roles.

    heeds: see ``RoomMachine``. Raises BadInput if the protocol has a decision that no code
        implements.
    """

    def __init__(
        self, protocol: Protocol, profile: Profile, heeds: StepFilter | None = None
    ) -> None:
        check(protocol)
        self.profile = profile
        self.sender = RoomMachine("sender", profile, heeds)
        self.receiver = RoomMachine("receiver", profile, heeds)
        small = {name: Machine(name, profile) for name in STARTS}
        self.attempt = small["attempt"]
        self.ending = small["ending"]
        self.registration = small["registration"]
        self.registry = small["registry"]
        self.dp_entry = small["dp_entry"]
        self.resolution = small["resolution"]
        self.peer = small["peer"]
        self.prefill_request = small["prefill_request"]
        self.decode_request = small["decode_request"]
        self.collective = small["collective"]
        self.router = small["router"]
