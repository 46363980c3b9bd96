"""Turns the chunks of a prompt into writes on a prefill rank, and handles their ends."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any, Final

from kvpoll.spec.trace import is_of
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
"""Pages are written in these polls."""

Part = tuple[int, Pages]
"""Gives one write's first position among the published pages, and its source pages."""

BY_BIT: Final = attrgetter("bit")

READY_PAUSE_S: Final = 0.0005
"""Polling interval for a chunk that is still being computed."""

FACTS: Final[dict[WriteOutcome, str]] = {
    "completed": "WriteCompleted",
    "failed": "WriteFailed",
    "settled": "WriteSettled",
    "dropped": "WriteSettled",
}


class Chunks:
    """Tracks the chunks of one prefill rank that wait for their KV or a grant, or are being
    written.
    """

    def __init__(self, rank: Rank, decodes: DecodeRanks, rows: AuxRows) -> None:
        self.rank = rank
        self.decodes = decodes
        self.rows = rows
        self._writes = 0
        self._unsent_chunks = 0
        self._computing: dict[Entry, device_waits.Query] = {}
        self._counts_pages = decisions.counts_pages(rank.host.profile)

    @property
    def is_quiet(self) -> bool:
        """Return whether no chunk is queued and no write is outstanding."""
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
            # Chunks are written in order, so this one waits even if it is ready.
            entry.unsent.append((pages, last, aux, is_computed))
            self._unsent_chunks += 1
            return
        if entry.asked is None:
            self._request_grants(entry)
        if not entry.asked and is_computed is None:
            self._write(entry, pages, last, aux)
        else:
            entry.unsent = deque([(pages, last, aux, is_computed)])
            self._unsent_chunks += 1
            self._send_computed(entry)

    def _request_grants(self, entry: Entry) -> None:
        """Ask the decode ranks that require a grant before the first write."""
        destinations = self.decodes.of(entry.incarnation)
        asked = [target.node for target in destinations if target.asks_first and target.pages]
        if asked and self.rank.poll(entry) in SENDING:
            entry.asked = tuple(asked)
            self.ask(entry)

    def ask(self, entry: Entry, peer: str = "") -> None:
        """Ask for the grants that a request still lacks: all, or those of one rank or engine."""
        own = entry.incarnation
        for destination in self.decodes.of(own):
            is_meant = not peer or is_of(destination.node, peer)
            if is_meant and destination.node in (entry.asked or ()):
                self.rank.host.send(
                    self.rank.node,
                    destination.node,
                    WriteRequest(
                        addressed=destination.incarnation, node=self.rank.node, sender=own
                    ),
                )

    def receive_write_grant(self, own: Incarnation, message: WriteGrant) -> None:
        """Handle a decode rank's permission to write to its pages."""
        entry = self.rank.entries[own.pair]
        asked = entry.asked or ()
        if message.node in asked:
            self.stop_waiting(entry, tuple([other for other in asked if other != message.node]))

    def stop_waiting(self, entry: Entry, asked: tuple[str, ...]) -> None:
        """Wait only for the grants of the ranks in ``asked``, and send if there are none."""
        entry.asked = asked
        self._send_computed(entry)

    def _check_device(self) -> bool:
        if self.rank.stopped:
            return False
        device_waits.check(self._computing, self._awaited, self._send_computed)
        return device_waits.need_polling(self._computing.values(), self._on_device_event)

    def _on_device_event(self) -> None:
        device_waits.check_now(self.rank.timers, READY_PAUSE_S, self._check_device)

    def _awaited(self, entry: Entry) -> device_waits.Query | None:
        return self._computing.get(entry) if self.rank.poll(entry) in SENDING else None

    def _send_computed(self, entry: Entry) -> None:
        """Write the queued chunks in order, up to the first one that is not computed yet."""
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
                    if device_waits.need_polling([is_computed], self._on_device_event):
                        self.rank.timers.repeat(READY_PAUSE_S, self._check_device)
                    return
            except BaseException as error:  # raised by the device, or by the engine's function
                self.rank.fail(
                    entry.incarnation, "not_computed", f"{type(error).__name__}: {error}"
                )
            self._computing.pop(entry, None)
            entry.unsent.popleft()
            self._unsent_chunks -= 1
            try:
                self._write(entry, pages, last, aux)
            except BaseException:
                # A later chunk would complete a prompt that lacks this one.
                self.rank.abort(entry.incarnation.pair, "internal_error")
                self._send_computed(entry)
                raise
        entry.unsent = None

    def _write(self, entry: Entry, pages: Pages, last: bool, aux: Any) -> None:
        """Take the pages of a chunk and post its writes, or return them if the request failed."""
        own = entry.incarnation
        first = len(entry.pages)
        targets = [destination for destination in self.decodes.of(own) if destination.pages]
        # Which write gets an aux row first must not depend on the order of their metadata.
        if len(targets) > 1:
            targets.sort(key=BY_BIT)
        is_sending = self.rank.poll(entry) in SENDING
        if not is_sending or self._fail_on_page_count(entry, targets, pages, last):
            self.rank.client.pages_freed(own, pages, were_taken=False)
            return
        entry.pages = groups.joined(entry.pages, pages) if first else pages
        self.rank.held[own.pair] = entry.pages
        try:
            self.rank.client.pages_taken(entry, pages)
        finally:  # The table returns only pages that it knows of.
            if not entry.chunks:
                self.rank.deliver("PagesReserved", own)
        self.decodes.receipts.note_chunk(entry, targets, aux)
        entry.chunks += 1
        self.post(entry, targets, first, pages, last, aux)

    def _fail_on_page_count(
        self, entry: Entry, targets: list[Destination], pages: Pages, last: bool
    ) -> bool:
        """Fail a prompt whose length differs from what decode published. Returns whether it did.

        Otherwise some of decode's pages would stay unwritten (sglang#30233).
        """
        if not self._counts_pages:
            return False
        for destination in targets:
            for where, count, wanted in self._page_counts(entry, destination, pages):
                if count > wanted or (last and count < wanted):
                    or_more = "" if last else " or more"
                    reason = f"prefill has {count} pages{or_more}{where}, decode published {wanted}"
                    self.rank.fail(entry.incarnation, "page_count_mismatch", reason)
                    return True
        return False

    def _page_counts(
        self, entry: Entry, destination: Destination, pages: Pages
    ) -> list[tuple[str, int, int]]:
        """Return for each group (its label, prefill's pages with this chunk, decode's pages)."""
        if not destination.spans:
            return [("", len(entry.pages) + len(pages), len(destination.pages))]
        counts = []
        by_group = self._by_group(entry, destination, pages)
        for index, (group, sent, part, span) in enumerate(by_group):
            if span is not None:
                label = f" of group {group.name or index!r}"
                counts.append((label, sent + len(part), span.pages))
        return counts

    def _by_group(
        self, entry: Entry, destination: Destination, pages: Pages
    ) -> Iterable[tuple[groups.PageGroup, int, Pages, groups.Span | None]]:
        """Split a chunk by group, into (group, pages sent before, its pages, its targets)."""
        own_groups = self.rank.config.all_groups
        return zip(
            own_groups,
            entry.sent or (0,) * len(own_groups),
            groups.split(own_groups, pages),
            destination.spans,
            strict=True,
        )

    def parts(self, entry: Entry, destination: Destination, pages: Pages) -> list[Part]:
        """Return the writes of a chunk: one for each group that has pages and exists on decode."""
        by_group = self._by_group(entry, destination, pages)
        parts = [(span.first + sent, part) for _, sent, part, span in by_group if span and part]
        # A chunk without such pages still needs a write, which may end the transfer.
        return parts or [(0, ())]

    def post(
        self,
        entry: Entry,
        targets: list[Destination],
        first: int,
        pages: Pages,
        last: bool,
        aux: Any,
    ) -> None:
        """Post one write per destination and group. A destination's last one has the aux row."""
        own = entry.incarnation
        if not targets:
            # A rank that writes nothing reaches Success through the same steps.
            self.rank.deliver("WritePosted", own, last)
            self.rank.deliver("WriteCompleted", own)
        for destination in targets:
            parts = self.parts(entry, destination, pages) if destination.spans else [(first, pages)]
            if len(parts) > 1:
                entry.extra_writes += len(parts) - 1
            for part in parts:
                ends_destination = last and part is parts[-1]
                ends_request = ends_destination and destination is targets[-1]
                # An earlier write of this loop may have failed the request.
                is_sending = self.rank.poll(entry) in SENDING
                if is_sending and self.rank.deliver("WritePosted", own, ends_request):
                    self._post_part(entry, destination, part, ends_destination, aux)
        if targets and targets[0].spans:
            entry.sent = tuple(
                [sent + len(part) for _, sent, part, _ in self._by_group(entry, targets[0], pages)]
            )

    def _post_part(
        self, entry: Entry, destination: Destination, part: Part, last: bool, aux: object
    ) -> None:
        """Hand one write to the host, through ``AuxRows`` if it needs a row."""
        own = entry.incarnation
        chunk = entry.chunks - 1
        first, pages = part
        self._writes += 1
        if last and destination.row is not None and self.rows.size:
            self.rows.post(LastChunk(own, destination, chunk, first, pages, last, aux))
        else:
            self.rank.host.post(self.rows.rank, own, destination, chunk, first, pages, last, aux)

    def write_ended(self, incarnation: Incarnation, outcome: WriteOutcome) -> None:
        """Take the host's report on a write. After "dropped", bytes may still arrive
        (``fence.py``).
        """
        if outcome == "dropped":
            self.rank.host.mark(self.rank.node, "write_dropped")
            self.decodes.dropped = self.decodes.dropped or Dropped()
            for destination in self.decodes.of(incarnation):
                self.decodes.dropped.add(destination.node, destination.incarnation)
        # A failed write stays outstanding until it is reported again, as settled or dropped.
        if outcome != "failed":
            self._writes -= 1
        self.rank.deliver(FACTS[outcome], incarnation)
        if outcome == "failed":
            for destination in list(self.decodes.of(incarnation)):
                self.settle_if_ended(destination.node, destination.epoch)

    def settle_if_ended(self, name: str, epoch: int) -> None:
        """Settle the failed writes to a process that has ended, whatever the transport reports.

        Nobody receives what the transport may still read. A successor or silence is no proof of
        that end.
        """
        peer = self.rank.peers.find(name, epoch)
        if self._writes and peer is not None and peer.has_ended:
            self.rank.host.settle_writes(self.rank.node, peer)
