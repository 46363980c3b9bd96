"""Turns the observations of an SGLang rank into trace events."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder.events import ABSENT, CAUSE_CHARACTERS_MAX, Events, Transfer
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import REMEMBERED, Recent
from kvpoll.spec.vocabulary import POLL_NAMES, POLL_NUMBERS

ANNOUNCED: Final = "Announced"

CONFIRM_S: Final = 10.0
"""Two observations are recorded only after this time, because they may have a harmless cause.

Pages that arrive for a cleared room may be those of a retry, whose request then follows. A loop
may end because its process is about to exit.
"""

PLAIN_PAGES_MAX: Final = 256
PLAIN_PAGES_ALONE_MAX: Final = 2048
"""More pages of one request are a ``PageList``. Without TP, packing pays off later."""

Target = tuple[str, int, int]
"""The host and port of a decode rank, and the aux row that it has offered with its pages."""


@dataclass(slots=True)
class Room:
    """An entry of the status table.

    transfers: the requests that share it. The last one is the latest.
    targets: on prefill, the decode ranks whose pages it has received.
    """

    transfers: list[Transfer]
    targets: Sequence[Target] = ()


class SglangEvents(Events):
    """Follows the rooms, pages and writes of one rank. A ``key`` identifies a request.

    share: this rank's index among those that offer the same pages, and their number.
    """

    def __init__(
        self, node: str, role: Literal["sender", "receiver"], share: tuple[int, int] = (0, 1)
    ) -> None:
        self._role = role
        self._share = share
        self._plain_max = PLAIN_PAGES_MAX if share[1] > 1 else PLAIN_PAGES_ALONE_MAX
        self._ended_loops: deque[trace.LoopStopped] = deque(maxlen=REMEMBERED)
        super().__init__(node)

    def forget(self) -> None:
        self._rooms: Recent[int, Room] = Recent()
        self._by_key: Recent[int, Transfer] = Recent()
        self._holding: Recent[int, Transfer] = Recent()
        # By bootstrap server: the error of the last lookup, while they fail.
        self._lookup_errors: Recent[str, str] = Recent()
        # By room: the transfer that prefill has cleared before decode's pages arrived.
        self._cleared_early: Recent[int, Transfer] = Recent()
        # When a room was created again, its new transfer, and the cleared one.
        self._recreated: deque[tuple[float, Transfer, Transfer]] = deque(maxlen=REMEMBERED)
        # By thread: the room of the chunk that it sends, and the numbers of its running writes.
        self._sending: dict[int, Room | None] = {}
        self._writes: dict[int, list[int]] = {}

    def opened(
        self,
        number: int,
        poll: int,
        key: int,
        request_id: str,
        bootstrap: str,
        cause: str | None = None,
    ) -> None:
        """The scheduler has made a sender or a receiver, after which the room has this poll."""
        room = self._rooms.get(number)
        if room is None:
            room = Room([])
            self._rooms.remember(number, room)
        if not room.transfers or room.transfers[-1].poll != ANNOUNCED:
            room.transfers.append(Transfer(self._next_incarnation(number), self._role))
        self._cleared_early.pop(number, None)
        transfer = room.transfers[-1]
        if self._role == "receiver":
            self._by_key.remember(key, transfer)
        # Decode's pages may have arrived since the poll was read.
        name = POLL_NAMES[poll]
        if name == "Bootstrapping" and room.targets:
            name = "WaitingForInput"
        self._open(transfer, request_id, bootstrap, name, cause and cause[:CAUSE_CHARACTERS_MAX])

    def stored(self, number: int, poll: int, cause: str | None) -> None:
        """The status table has a new poll for a room."""
        room = self._rooms.get(number)
        name = POLL_NAMES[poll]
        for transfer in room.transfers if room else ():
            if transfer.poll == ANNOUNCED:
                continue
            # SGLang ends a request whose lookups have failed as if its client had aborted it.
            if name == "Failed" and transfer.poll == "Bootstrapping":
                cause = self._lookup_errors.get(transfer.prefill, cause)
            self._step(transfer, "StatusStored", name, cause and cause[:CAUSE_CHARACTERS_MAX])

    def looked_up(self, bootstrap: str, error: str | None) -> None:
        """Decode has asked a bootstrap server for prefill's topology."""
        if error is None:
            self._lookup_errors.pop(bootstrap, None)
        else:
            self._lookup_errors.remember(bootstrap, error)

    def unregistered(self, message: str) -> None:
        """Prefill has given up registering."""
        self._events.append(recording.Unregistered(self.t, self.node, message))

    def addressed(self, number: int, targets: Sequence[Target]) -> None:
        """Prefill's room goes to WaitingForInput, because it has the pages of these ranks."""
        self._receive_offers(self._rooms.get(number) or self._announce(number), targets)
        self.stored(number, POLL_NUMBERS["WaitingForInput"], None)

    def _receive_offers(self, room: Room, targets: Sequence[Target]) -> None:
        for target in targets:
            if target not in room.targets:
                host, port, row = target
                self._receive(room.transfers[-1], recording.OFFER, f"{host}:{port}", row)
        room.targets = targets

    def _announce(self, number: int) -> Room:
        transfer = Transfer(self._next_incarnation(number), self._role)
        self._step(transfer, "DestinationRegistered", ANNOUNCED)
        if cleared := self._cleared_early.pop(number, None):
            self._recreated.append((self.t, transfer, cleared))
        room = Room([transfer])
        self._rooms.remember(number, room)
        return room

    def cleared(self, number: int) -> None:
        """A room has left the status table."""
        room = self._rooms.pop(number, None)
        if room is None:
            return
        for transfer in room.transfers:
            self._step(transfer, "Cleared", ABSENT)
        if self._role == "sender" and not room.targets:
            self._cleared_early.remember(number, room.transfers[-1])

    def published(
        self,
        key: int,
        pages: Any,
        row: int,
        peers: Sequence[tuple[str, int]],
        size: tuple[int, int] | None = None,
    ) -> None:
        """Decode sends its pages to these prefill ranks.

        pages: a NumPy array, or None. size: their tokens and bytes.
        """
        transfer = self._by_key.pop(key, None)
        if transfer is None:
            return
        self._holding.remember(key, transfer)
        if size:
            self._size(transfer, *size)
        if pages is not None and len(pages) > self._plain_max:
            self._list(pages)
            pages = pages[:1]
        numbers = () if pages is None else tuple(pages.tolist())
        self._offer(transfer, numbers, [f"{host}:{port}" for host, port in peers], row)

    def _list(self, pages: Any) -> None:
        checksum = zlib.crc32(pages)
        index, count = self._share
        packed = recording.pack_pages(pages) if checksum % count == index else b""
        digest = int(pages[0]) << 32 | checksum
        self._events.append(recording.PageList(self.t, self.node, digest, packed))

    def released(self, key: int) -> None:
        """The scheduler returns the pages of a request."""
        if transfer := self._holding.pop(key, None):
            self._release(transfer)

    def dequeued(
        self, thread: int, number: int, targets: Sequence[Target], is_last: bool = False
    ) -> None:
        """A transfer thread has taken a chunk of this room, which goes to these ranks."""
        room = self._sending[thread] = self._rooms.get(number)
        # A second request in the room can have replaced them without a change of the poll.
        if room is not None and targets and targets != room.targets:
            self._receive_offers(room, targets)
        if room is not None and is_last:
            pair = room.transfers[-1].incarnation.pair
            self._events.append(recording.LastChunk(self.t, self.node, pair))

    def posted(self, thread: int) -> None:
        """A thread starts to wait for a write."""
        room = self._sending.get(thread)
        if room is not None:
            transfer = room.transfers[-1]
            self._writes[thread] = [
                self._post(transfer, self.node, f"{host}:{port}") for host, port, _ in room.targets
            ]

    def settled(self, thread: int, is_complete: bool) -> None:
        """The write of a thread has ended."""
        for number in self._writes.pop(thread, ()):
            self._settle(number, self.node, is_complete)

    def loop_ended(self, loop: str, cause: str) -> None:
        """A thread of the backend has ended."""
        self._ended_loops.append(trace.LoopStopped(self.t, self.node, loop, cause))

    def alive(self) -> None:
        confirmed_t = self.t - CONFIRM_S
        while self._ended_loops and self._ended_loops[0].t <= confirmed_t:
            self._events.append(self._ended_loops.popleft()._replace(t=self.t))
        while self._recreated and self._recreated[0][0] <= confirmed_t:
            _, transfer, cleared = self._recreated.popleft()
            if transfer.poll == ANNOUNCED:
                self._step(cleared, "DestinationRegistered", ANNOUNCED)
        super().alive()
