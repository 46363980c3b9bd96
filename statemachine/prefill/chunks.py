"""How a prefill rank turns the chunks of a prompt into writes, and what it does when they end."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, Final

from kvpoll.spec.vocabulary import Incarnation, Poll, WriteOutcome
from kvpoll.statemachine import decisions, groups
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.prefill.aux_rows import AuxRows, LastChunk
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.ranks import device_waits
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.fence import Dropped
from kvpoll.statemachine.ranks.messages import Destination, WriteGrant, WriteRequest
from kvpoll.statemachine.ranks.rank import Rank

SENDING: Final[tuple[Poll, ...]] = ("WaitingForInput", "Transferring")
"""The polls in which pages are written."""

Part = tuple[int, Pages]
"""One write: where its targets begin among the published pages, and its source pages."""

BY_BIT: Final = attrgetter("bit")

READY_PAUSE_S: Final = 0.0005
"""The interval at which a chunk is checked for being computed."""

FACTS: Final[dict[WriteOutcome, str]] = {
    "completed": "WriteCompleted",
    "failed": "WriteFailed",
    "settled": "WriteSettled",
    "dropped": "WriteSettled",
}


class Chunks:
    """The chunks of one prefill rank: those that wait for their KV or for a grant, and those being
    written.
    """

    def __init__(self, rank: Rank, decodes: DecodeRanks, rows: AuxRows) -> None:
        self.rank, self.decodes, self.rows = rank, decodes, rows
        self._writes = self._unsent_chunks = 0
        self._computing: dict[Entry, device_waits.Query] = {}
        self._counts_pages = decisions.counts_pages(rank.host.profile)

    @property
    def is_quiet(self) -> bool:
        """Does no chunk wait, and is no write outstanding?"""
        return not self._writes and not self._unsent_chunks

    def send(
        self,
        entry: Entry,
        pages: Pages,
        last: bool,
        aux: Any,
        is_computed: Callable[[], bool] | None,
    ) -> None:
        """Write a chunk now, or queue it (``Sender.send``)."""
        if entry.unsent:
            entry.unsent.append((pages, last, aux, is_computed))
            self._unsent_chunks += 1
        elif self._has_grants(entry) and is_computed is None:
            self._write(entry, pages, last, aux)
        else:
            entry.unsent = deque([(pages, last, aux, is_computed)])
            self._unsent_chunks += 1
            self._send_computed(entry)

    def _has_grants(self, entry: Entry) -> bool:
        """May this request write? The first call asks the decode ranks that require it."""
        if entry.asked is None:
            asked = [
                each.node
                for each in self.decodes.of(entry.incarnation)
                if each.asks_first and each.pages
            ]
            if asked and self.rank.poll(entry) in SENDING:
                entry.asked = tuple(asked)
                self.ask(entry)
        return not entry.asked

    def ask(self, entry: Entry) -> None:
        """Ask for the grants that a request still lacks."""
        own = entry.incarnation
        for each in self.decodes.of(own):
            if each.node in (entry.asked or ()):
                self.rank.host.send(
                    self.rank.node, each.node, WriteRequest(each.incarnation, self.rank.node, own)
                )

    def receive_write_grant(self, message: WriteGrant) -> None:
        """A decode rank allows the writes to its pages."""
        own, node = message.addressed, message.node
        entry = self.rank.entries.get(own.pair)
        if entry is not None and entry.incarnation == own and node in (asked := entry.asked or ()):
            known = self.decodes.of(own)
            if any(each.node == node and each.incarnation == message.sender for each in known):
                self.stop_waiting(entry, tuple([each for each in asked if each != node]))

    def stop_waiting(self, entry: Entry, asked: tuple[str, ...]) -> None:
        """A request now waits only for the grants of these decode ranks."""
        entry.asked = asked
        self._send_computed(entry)

    def _check_device(self) -> bool:
        if self.rank.stopped:
            return False
        device_waits.check(self._computing, self._awaited, self._send_computed)
        return bool(self._computing)

    def _awaited(self, entry: Entry) -> device_waits.Query | None:
        return self._computing.get(entry) if self.rank.poll(entry) in SENDING else None

    def _send_computed(self, entry: Entry) -> None:
        if entry.asked:
            return
        while entry.unsent:
            pages, last, aux, is_computed = entry.unsent[0]
            try:
                if (
                    is_computed is not None
                    and self.rank.poll(entry) in SENDING
                    and not is_computed()
                ):
                    self._computing[entry] = is_computed
                    self.rank.timers.repeat(READY_PAUSE_S, self._check_device)
                    return
            except BaseException as error:  # raised by the device, or by the engine's function
                self.rank.fail(
                    entry.incarnation, "not_computed", f"{type(error).__name__}: {error}"
                )
            self._computing.pop(entry, None)
            entry.unsent.popleft()
            self._unsent_chunks -= 1
            self._write(entry, pages, last, aux)
        entry.unsent = None

    def _write(self, entry: Entry, pages: Pages, last: bool, aux: Any) -> None:
        own, first = entry.incarnation, len(entry.pages)
        targets = [each for each in self.decodes.of(own) if each.pages]
        # which write gets an aux row first must not depend on the order of their metadata
        if len(targets) > 1:
            targets.sort(key=BY_BIT)
        if self.rank.poll(entry) not in SENDING or not self._fits(entry, targets, pages, last):
            self.rank.client.pages_freed(own, pages, False)
            return
        entry.pages = self.rank.held[own.pair] = (
            groups.joined(entry.pages, pages) if first else pages
        )
        self.rank.client.pages_taken(entry, pages)
        if not entry.chunks:
            self.rank.deliver("PagesReserved", own)
        entry.chunks += 1
        self.post(entry, targets, first, pages, last, aux)

    def _fits(self, entry: Entry, targets: list[Destination], pages: Pages, last: bool) -> bool:
        """Fail a prompt whose length differs from what decode published: pages would stay unwritten
        (sglang#30233).
        """
        for destination in targets if self._counts_pages else ():
            counts = [("", len(entry.pages) + len(pages), len(destination.pages))]
            if destination.spans:
                counts = [
                    (f" of group {group.name or index!r}", sent + len(part), span.pages)
                    for index, (group, sent, part, span) in enumerate(
                        self._by_group(entry, destination, pages)
                    )
                    if span
                ]
            for where, count, wanted in counts:
                if count > wanted or (last and count < wanted):
                    reason = (
                        f"prefill has {count} pages{'' if last else ' or more'}{where}, "
                        f"decode published {wanted}"
                    )
                    self.rank.fail(entry.incarnation, "page_count_mismatch", reason)
                    return False
        return True

    def _by_group(
        self, entry: Entry, destination: Destination, pages: Pages
    ) -> Iterable[tuple[groups.Group, int, Pages, groups.Span | None]]:
        """Each group of this rank, how many of its pages were sent before, those among ``pages``,
        and its targets.
        """
        own = self.rank.config.all_groups
        return zip(
            own,
            entry.sent or (0,) * len(own),
            groups.split(own, pages),
            destination.spans,
            strict=True,
        )

    def parts(self, entry: Entry, destination: Destination, pages: Pages) -> list[Part]:
        """The writes of a chunk: one for each group that has pages in it and exists on decode, and
        at least one.
        """
        by_group = self._by_group(entry, destination, pages)
        return [(span.first + sent, part) for _, sent, part, span in by_group if span and part] or [
            (0, ())
        ]

    def post(
        self,
        entry: Entry,
        targets: list[Destination],
        first: int,
        pages: Pages,
        last: bool,
        aux: Any,
    ) -> None:
        """Post one write per destination and group. The last one to a destination carries the aux
        row.
        """
        own = entry.incarnation
        if not targets:
            self.rank.deliver("WritePosted", own, last)
            self.rank.deliver("WriteCompleted", own)
        for destination in targets:
            parts = self.parts(entry, destination, pages) if destination.spans else [(first, pages)]
            if len(parts) > 1:
                entry.extra_writes += len(parts) - 1
            for part in parts:
                ends = last and part is parts[-1]
                if self.rank.poll(entry) in SENDING and self.rank.deliver(
                    "WritePosted", own, ends and destination is targets[-1]
                ):
                    self._writes += 1
                    if ends and destination.row is not None and self.rows.size:
                        self.rows.post(
                            LastChunk(own, destination, entry.chunks - 1, *part, ends, aux)
                        )
                    else:
                        self.rank.host.post(
                            self.rows.rank, own, destination, entry.chunks - 1, *part, ends, aux
                        )
        if targets and targets[0].spans:
            entry.sent = tuple(
                [sent + len(part) for _, sent, part, _ in self._by_group(entry, targets[0], pages)]
            )

    def write_ended(self, incarnation: Incarnation, outcome: WriteOutcome) -> None:
        """Take the host's report on a write. After "dropped", bytes may still arrive
        (``fence.py``).
        """
        if outcome == "dropped":
            self.rank.host.mark(self.rank.node, "write_dropped")
            self.decodes.dropped = self.decodes.dropped or Dropped()
            for each in self.decodes.of(incarnation):
                self.decodes.dropped.add(each.node, each.incarnation)
        self._writes -= outcome != "failed"
        self.rank.deliver(FACTS[outcome], incarnation)
        if outcome == "failed":
            for each in list(self.decodes.of(incarnation)):
                self.settle_if_ended(each.node, each.epoch)

    def settle_if_ended(self, name: str, epoch: int) -> None:
        """Failed writes to a process that has ended are over, whatever the transport reports:
        nobody receives what it may still read. A successor or silence is no proof of that end.
        """
        peer = self.rank.peers.find(name, epoch)
        if self._writes and peer is not None and peer.has_ended:
            self.rank.host.settle_writes(self.rank.node, peer)
