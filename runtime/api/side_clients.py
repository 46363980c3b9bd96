"""Adds to ``RankClient`` what only prefill, or only decode, shows its engine."""

from __future__ import annotations

from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.rank_client import RankClient
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import SUCCESS, WAITING, KVPoll
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.pools.aux_row import UNSTAMPED_PREFILL
from kvpoll.runtime.pools.page_list import NO_PAGES, PageMask
from kvpoll.spec.trace import Computed
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.groups import Pages, required_layers
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import Entry, RankConfig


class PrefillClient(RankClient):
    """Tells the engine which pages decode wants."""

    rank: Sender

    def _make_rank(self, host: Host, config: RankConfig) -> Sender:
        return Sender(host, self, config)

    def _prepare(
        self, transfer: Transfer, poll: KVPoll, cause: str | None
    ) -> tuple[KVPoll, str | None]:
        if poll is WAITING:
            self._note_wanted_pages(transfer)
        if cause is None:
            return poll, None
        return super()._prepare(transfer, poll, cause)

    def _note_wanted_pages(self, transfer: Transfer) -> None:
        pending = transfer.pending
        wanted = self.rank.wanted_by_group(pending.pair)
        pending.wanted = wanted
        if self.settings.layout.block_pages:
            self._note_block_sizes(transfer)
        if sum(wanted) != 1:
            return
        # A decode that has the whole prompt cached publishes one placeholder, so that it still gets
        # the aux row. The engine is asked for no page, and the rank gets a filler in its place.
        destinations = self.rank.decodes.of(Incarnation(*pending.pair, self.epoch))
        if all(destination.pages == NO_PAGES for destination in destinations if destination.pages):
            group = self.settings.layout.outline[wanted.index(1)]
            pending.wanted = (0,) * len(wanted)
            pending.filler = (group.first,)

    def _note_block_sizes(self, transfer: Transfer) -> None:
        pending = transfer.pending
        for destination in self.rank.decodes.of(Incarnation(*pending.pair, self.epoch)):
            if destination.pages:  # All ranks of an engine have the same sizes.
                sizes = self.host.writes.size_differences(destination.memory.layout)
                pending.decode_block_pages = sizes.block_pages
                return

    def pages_taken(self, entry: Entry, pages: Pages) -> None:
        """Trace the pages as computed, and copy them to the transport's mirror, if it has one."""
        super().pages_taken(entry, pages)
        if self._page_trace is not None and self.host.wants(Computed):
            self.host.emit(
                Computed(
                    t=self.host.now,
                    node=self.node,
                    incarnation=entry.incarnation,
                    chunk=entry.chunks,
                    pages=tuple(pages),
                )
            )
        self.host.copy_to_mirror(pages)


class DecodeClient(RankClient):
    """Tells the engine where its aux row is, and which layers no prefill rank has written."""

    rank: Receiver

    def _make_rank(self, host: Host, config: RankConfig) -> Receiver:
        return Receiver(host, self, config, PageMask(config.pages))

    def _prepare(
        self, transfer: Transfer, poll: KVPoll, cause: str | None
    ) -> tuple[KVPoll, str | None]:
        pair = transfer.pending.pair
        entry = self.rank.entries.get(pair)
        if poll is SUCCESS and isinstance(transfer, DecodeTransfer):
            transfer.pending.row = -1 if entry is None else entry.row
            if entry is not None and self.rank.config.groups:
                transfer.absent_layers = self._absent_layers(entry)
            if entry is not None and self.settings.layout.stamped:
                if transfer.lacks_stamp(entry.row):  # A prefill of 0.10 does not refuse that.
                    return KVPoll.Failed, f"layout_mismatch: {UNSTAMPED_PREFILL}"
                routes = self.rank.routes.get(self.rank.key(entry.incarnation), ())
                epochs = {route.epoch for route in routes if not route.dummy}
                transfer._has_several_instances = len(epochs) > 1
            try:
                self.host.copy_from_mirror(self.rank.held.get(pair, ()))
            except Exception as error:  # No abort can change the rank's Success any more.
                self.host.loop.note(error)
                return KVPoll.Failed, "internal_error"
        elif entry is not None and cause is not None and cause.startswith(("topology_", "route_")):
            return poll, f"{cause}: {self.host.lookups.mismatches.get(entry.engine)}"
        if cause is None:
            return poll, None
        return super()._prepare(transfer, poll, cause)

    def _absent_layers(self, entry: Entry) -> frozenset[int]:
        """Return the layers of this rank's optional groups that no writer of a request has."""
        routes = self.rank.routes.get(self.rank.key(entry.incarnation), ())
        writers = [
            self.rank.peers.find(route.node, route.epoch) for route in routes if not route.dummy
        ]
        stages = {peer.layers for peer in writers if peer is not None}
        if not stages or not all(stages):  # It has not registered its layers.
            return frozenset()
        return frozenset(self.rank.config.layers).difference(
            required_layers(self.rank.config.groups, stages)
        )
