"""Lists who waits for what, and which ranks are silent. Neither is a violation.

Overload and one long step look like a hang, so only the operator can tell them apart.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.engines.watch.checks.offers import Transfer
from kvpoll.engines.watch.checks.ranks import Moment, Rank

LISTED_AFTER_S: Final = 10.0
"""A shorter wait is not listed."""

AWAITED_BY_SENDER: Final = {
    "Bootstrapping": "decode's pages",
    "WaitingForInput": "its own forward pass",
    "Transferring": "its own forward pass",
}


class Wait(NamedTuple):
    """The requests of one rank that wait for the same thing. ids: the longest wait is first."""

    rank: Rank
    awaited: str
    ids: list[str]
    longest_s: float

    @property
    def node(self) -> str:
        """The name of the rank."""
        return self.rank.name

    @property
    def began(self) -> Moment:
        """When the longest wait began."""
        return Moment(self.rank, self.rank.t - self.longest_s)

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        fields = {"awaited": self.awaited, "ids": self.ids, "longest_s": self.longest_s}
        return {**self.began.as_json(), **fields}


class Silence(NamedTuple):
    """A rank that has stopped recording without an exit. It may be dead, paused or cut off.

    successor: the name of the process that has replaced it, if one has.
    """

    rank: Rank
    for_s: float
    successor: str | None

    @property
    def node(self) -> str:
        """The name of the rank."""
        return self.rank.name

    @property
    def needed(self) -> Moment | None:
        """When it last had a request that it could not finish. None if it was retired."""
        has_requests = any(each.admitted and not each.end for each in self.rank.open.values())
        return self.rank.needed or (self.rank.end if has_requests else None)

    @property
    def is_needed(self) -> bool:
        """Whether that was in the reported period."""
        return self.needed is not None and self.needed.t >= self.needed.rank.since_t

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        return {**self.rank.end.as_json(), "for_s": self.for_s, "successor": self.successor}


def silences_of(ranks: Sequence[Rank]) -> list[Silence]:
    """Return the silent ranks."""
    silences = []
    for index, rank in enumerate(ranks):
        if not rank.is_recording and not rank.has_exited:
            later = (other.name for other in ranks[index + 1 :] if _place(other) == _place(rank))
            silences.append(Silence(rank, rank.silent_s + rank.behind_s, next(later, None)))
    return silences


def _place(rank: Rank) -> tuple[str, str, str]:
    return rank.header.role, rank.header.server, rank.header.position


def waits_of(ranks: Sequence[Rank], silences: Sequence[Silence]) -> list[Wait]:
    """Return the long waits on all ranks that still record."""
    silent = {silence.node for silence in silences}
    peers = _Peers({rank.header.node: rank for rank in ranks}, silent)
    waits = []
    for rank in ranks:
        if rank.has_exited or rank.name in silent:
            continue
        grouped: dict[str, list[tuple[float, str]]] = {}
        for transfer, awaited in _long_waits(rank, peers):
            assert transfer.admitted is not None
            peers.note_needed(transfer.peers, rank.end)
            grouped.setdefault(awaited, []).append((transfer.since_t, transfer.admitted.rid))
        for awaited, waiting in grouped.items():
            waiting.sort()
            ids = [request_id for _, request_id in waiting]
            waits.append(Wait(rank, awaited, ids, rank.t - waiting[0][0]))
    return waits


class _Peers:
    """Describes the ranks that a request waits for."""

    def __init__(self, by_address: Mapping[str, Rank], silent: set[str]) -> None:
        self._by_address = by_address
        self._silent = silent
        self._rooms = {
            rank: {room for (room, _), transfer in rank.open.items() if transfer.admitted}
            for rank in by_address.values()
        }

    def note_needed(self, addresses: Sequence[str], moment: Moment) -> None:
        for rank in map(self._by_address.get, addresses):
            if rank and rank.name in self._silent:
                rank.needed = moment

    def named(self, addresses: Sequence[str], room: int) -> str:
        return ", ".join(self._named(address, room) for address in addresses)

    def _named(self, address: str, room: int) -> str:
        rank = self._by_address.get(address)
        if rank is None:
            return f"{address} (not recorded)"
        if rank.name in self._silent or rank.has_exited:
            return f"{rank.name} (silent)"
        if room not in self._rooms[rank]:
            return f"{rank.name} (which does not have the request)"
        return rank.name


def _long_waits(rank: Rank, peers: _Peers) -> Iterator[tuple[Transfer, str]]:
    writing: dict[Transfer, list[str]] = {}
    for write in rank.writes.values():
        writing.setdefault(write.receipt.transfer, []).append(write.owner)
    for transfer in dict.fromkeys([*rank.open.values(), *writing]):
        if transfer.admitted is None or rank.t - transfer.since_t < LISTED_AFTER_S:
            continue
        room = transfer.admitted.pair[0]
        if transfer in writing:
            verb = "its read from" if rank.header.pulls else "its write to"
            yield transfer, f"{verb} {peers.named(writing[transfer], room)}"
        elif transfer.role == "sender" and transfer.end == "Failed":
            continue  # SGLang never clears the room of a request that is aborted in its queue.
        elif rank.header.pulls:
            yield transfer, _awaited_in_vllm(transfer)
        else:
            yield transfer, _awaited_in_sglang(transfer, peers.named(transfer.peers, room))


def _awaited_in_vllm(transfer: Transfer) -> str:
    if transfer.role == "sender":
        return "decode to read its blocks" if transfer.offer else "its own forward pass"
    return "free blocks or a place in the batch"


def _awaited_in_sglang(transfer: Transfer, peers: str) -> str:
    if transfer.poll == "Failed" and transfer.offer:
        return f"the confirmation of its abort from {peers}"
    if transfer.poll in ("Success", "Failed"):
        return "its scheduler, or the other ranks of its server"
    if transfer.role == "sender":
        return AWAITED_BY_SENDER[transfer.poll]
    if transfer.offer:
        return f"KV from {peers}"
    if transfer.poll == "Bootstrapping":
        return f"prefill's addresses from {', '.join(transfer.peers)}"
    return "free pages"
