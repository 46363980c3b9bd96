"""Defines the state of each role's machine, as an immutable record."""

from __future__ import annotations

from typing import Any, NamedTuple

from kvpoll.spec.vocabulary import Lease, Poll

Variables = tuple[tuple[str, int], ...]
"""Lists declared variables that are not 0, as (name, value) in the order of their names."""


class Local(NamedTuple):
    """Holds the state of a room, apart from its identity.

    There are few distinct values, so rooms share them.

    Masks have bit i set for the peer rank with index i.

    expected: how many destinations a sender needs, or responses a receiver.
    arrived: the mask of those that have come.
    contacted: the peers that may write to a receiver.
    drained: those proven to have stopped.
    outstanding: a sender's writes that are posted and not settled.
    last: the final write is posted.
    owned: a scheduler has opened the room.
    cleared: the scheduler has finished with the room.
    asked: the peers whose abort awaits an acknowledgement.
    cause: the first failure cause.
    substate, counts, sets: what a defect declares (``declared.py``). Flags are among the counts.
    """

    poll: Poll = "Absent"
    lease: Lease = "Unreserved"
    expected: int = 0
    arrived: int = 0
    contacted: int = 0
    drained: int = 0
    outstanding: int = 0
    last: bool = False
    owned: bool = False
    cleared: bool = False
    asked: int = 0
    cause: str | None = None
    substate: str = ""
    counts: Variables = ()
    sets: Variables = ()


class Registration(NamedTuple):
    """Tracks a prefill rank's registration with its bootstrap server.

    attempt: the number of PUTs in the current series.

    replaced: the server has restarted since the last PUT was sent, so its answer may come from the
        old server.
    """

    state: str = "Unregistered"
    attempt: int = 0
    replaced: bool = False


class Registry(NamedTuple):
    """Lists the bootstrap server's ranks as (name, process epoch), and counts its PUTs.

    Guards and updates reach ``ranks`` only through the methods, which the proof replaces with
    those of a set of any size.

    draining: the engine was complete, and since then ranks have only unregistered.
    """

    state: str = "Empty"
    ranks: tuple[tuple[str, int], ...] = ()
    puts: int = 0
    draining: bool = False

    def size(self) -> int:
        """Count the listed ranks."""
        return len(self.ranks)

    def epoch_of(self, rank: str) -> int | None:
        """Return the epoch with which a rank is listed, or None."""
        for name, epoch in self.ranks:
            if name == rank:
                return epoch
        return None

    def with_rank(self, rank: str, epoch: int) -> Registry:
        """List a rank, in place of any other process of that name."""
        others = [pair for pair in self.ranks if pair[0] != rank]
        return self._replace(ranks=tuple(sorted([*others, (rank, epoch)])))

    def without_rank(self, rank: str) -> Registry:
        """Remove a rank from the list, if it is there."""
        return self._replace(ranks=tuple(pair for pair in self.ranks if pair[0] != rank))


class DpEntry(NamedTuple):
    """Records which prefill DP rank runs a room, as registered at the bootstrap server."""

    state: str = "Unknown"
    rank: int | None = None


class Resolution(NamedTuple):
    """Records which prefill DP rank a decode rank will contact."""

    state: str = "Unresolved"
    rank: int | None = None


class Peer(NamedTuple):
    """Holds the state of one peer's failure detector.

    epoch: the peer's process instance; None before its first answer.
    misses: how many heartbeats it has missed in a row.
    """

    state: str = "Alive"
    epoch: int | None = None
    misses: int = 0


class Queued(NamedTuple):
    """Names the scheduler queue that a request is in."""

    state: str = "Unqueued"


class Collective(NamedTuple):
    """Tracks which ranks have entered one collective call.

    entered: the mask of the ranks that have entered.
    shape: the kind and shape of the first rank's call.
    """

    state: str = "Open"
    entered: int = 0
    shape: Any = None


class Routed(NamedTuple):
    """Holds the router's state for one request.

    cause: the first failure that it received.
    """

    state: str = "Waiting"
    cause: str | None = None


class Attempt(NamedTuple):
    """Tracks how the requests of one room are paired with decode's uses of it.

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
    """Tracks who must still learn of a request's end.

    unplaced: prefill had not registered a DP rank for it.
    """

    state: str = "Open"
    unplaced: bool = False
