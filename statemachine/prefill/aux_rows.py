"""Decides which of prefill's writes gets an aux row, which waits, and when a row is free again.

The last write to a decode rank carries the first token and the token counts in an aux row of
prefill's own memory. The transport reads that row until the write has completed or settled.
"""

from __future__ import annotations

from collections import OrderedDict
from heapq import heappop, heappush
from typing import Any, NamedTuple, Protocol

from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import Incarnation, WriteOutcome
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.ranks.client import Client
from kvpoll.statemachine.ranks.host import Host, Writer
from kvpoll.statemachine.ranks.messages import Destination


class Owner(Writer, Protocol):
    """Declares what the aux rows need from their prefill rank."""

    host: Host
    client: Client
    stopped: bool


class LastChunk(NamedTuple):
    """Holds the arguments of ``Host.post`` for a write that needs an aux row."""

    own: Incarnation
    destination: Destination
    chunk: int
    first: int
    pages: Pages
    last: bool
    aux: Any


User = tuple[str, int]
"""Rows are taken by one process instance of a decode TP group.

Its ranks have the same requests, so they count as one.
"""


def _user(destination: Destination) -> User:
    return NodeName.parse(destination.node).tp_group, destination.epoch


class RowWrite:
    """Holds an aux row for a posted write. As a ``Writer``, it learns its end before the rank."""

    __slots__ = (
        "epoch",
        "has_failed",
        "node",
        "own",
        "row",
        "rows",
        "target",
        "unique_index",
        "user",
    )

    def __init__(self, rows: AuxRows, row: int, own: Incarnation, target: str, user: User) -> None:
        self.rows = rows
        self.row = row
        self.own = own
        self.target = target
        self.user = user
        self.node = rows.rank.node
        self.epoch = rows.rank.epoch
        self.unique_index = rows.rank.unique_index
        self.has_failed = False

    def write_ended(self, incarnation: Incarnation, outcome: WriteOutcome) -> None:
        """Take the host's report, and pass it on to the rank."""
        self.rows.ended(self, outcome)
        self.rows.rank.write_ended(incarnation, outcome)


class AuxRows:
    """Lends the aux rows of one prefill rank to its writes.

    in_use: the write that holds each row.
    waiting: writes without a row, by ``User`` and room.
    waiting_count: their number.
    is_starved: every row is held by a failed write that has not settled, so no request can finish.
        Any thread may read the last two.
    """

    def __init__(self, rank: Owner, size: int) -> None:
        self.rank = rank
        self.size = size
        self.in_use: dict[int, RowWrite] = {}
        self.waiting: dict[User, OrderedDict[tuple[User, Incarnation], list[LastChunk]]] = {}
        self.waiting_count = 0
        self.is_starved = False
        self._failed = 0
        self._held_by: dict[User, int] = {}
        self._reserved = max(1, size // 4) if size > 1 else 0
        # A heap of the free rows that have been used before. If it is empty, the rows in use are
        # exactly those below ``len(in_use)``.
        self._returned: list[int] = []

    def normalize(self) -> None:
        """Order the free rows and the users, so that the explorer sees equal ranks as equal."""
        if len(self._held_by) > 1:
            self._held_by = dict(sorted(self._held_by.items()))
        if self._returned:
            self._returned = [
                row for row in range(max(self.in_use, default=0)) if row not in self.in_use
            ]

    def post(self, write: LastChunk) -> None:
        """Post a write now if it can have a row, or else when it can."""
        user = _user(write.destination)
        if user not in self.waiting and self._has_row_for(user):
            self._start(user, write)
        else:
            queue = self.waiting.setdefault(user, OrderedDict())
            queue.setdefault((user, write.own), []).append(write)
            self.waiting_count += 1
            self.rank.host.mark(self.rank.node, "prefill_rows_full")

    def _has_row_for(self, user: User) -> bool:
        """Return whether a decode group may take a row now.

        The last quarter is for groups that hold none, so that an unreachable one cannot take all.
        """
        free = self.size - len(self.in_use)
        return free > self._reserved or (free > 0 and user not in self._held_by)

    def _start(self, user: User, write: LastChunk) -> None:
        row = heappop(self._returned) if self._returned else len(self.in_use)
        writer = RowWrite(self, row, write.own, write.destination.node, user)
        self.in_use[row] = writer
        self._held_by[user] = self._held_by.get(user, 0) + 1
        self.rank.host.post(writer, *write)

    def ended(self, write: RowWrite, outcome: WriteOutcome) -> None:
        """Free the row of a write that has ended. A failed write keeps it until it has settled."""
        if outcome == "failed":
            if not write.has_failed:
                self._failed += 1
            write.has_failed = True
        else:
            del self.in_use[write.row]
            if write.has_failed:
                self._failed -= 1
            left = self._held_by.pop(write.user) - 1
            if left:
                self._held_by[write.user] = left
            heappush(self._returned, write.row)
            if self.waiting:
                self.rank.host.after(0.0, self._start_waiting)
        is_starved = self._failed == self.size
        if is_starved != self.is_starved:
            self.is_starved = is_starved
            self.rank.client.health_changed()

    def _start_waiting(self) -> None:
        if self.rank.stopped:
            return
        for user in list(self.waiting):
            while user in self.waiting and self._has_row_for(user):
                _, oldest = next(iter(self.waiting[user]))
                write = self._take(user, oldest)
                self._start(user, write)

    def _take(self, user: User, own: Incarnation) -> LastChunk:
        queue = self.waiting[user]
        write = queue[user, own].pop(0)
        self.waiting_count -= 1
        if not queue[user, own]:
            del queue[user, own]
        if not queue:
            del self.waiting[user]
        return write

    def count_waiting(self, own: Incarnation) -> int:
        """Count the writes of a request that wait for a row."""
        return sum(len(queue.get((user, own), ())) for user, queue in self.waiting.items())

    def redirect(self, own: Incarnation, destination: Destination) -> None:
        """Replace a decode rank's destination in the writes of a request that wait for a row."""
        user = _user(destination)
        writes = self.waiting.get(user, OrderedDict()).get((user, own), [])
        for index, write in enumerate(writes):
            if write.destination.node == destination.node:
                writes[index] = write._replace(destination=destination)

    def cancel(self, own: Incarnation) -> None:
        """Cancel a failed request's writes that still wait for a row."""
        for user in list(self.waiting):
            while (user, own) in self.waiting.get(user, ()):
                self._take(user, own)
                # The room already counts this write as outstanding, so it must see it end.
                for outcome in ("failed", "settled"):
                    self.rank.host.after(0.0, self.rank.write_ended, own, outcome)
