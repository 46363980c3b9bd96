"""Checks pages and rows: S1 page-lifetime, S5 complete-success, S8 conservation, S11
producer-ready.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from kvpoll.spec import trace
from kvpoll.spec.evidence import safety
from kvpoll.spec.evidence.rendering import Evidence
from kvpoll.spec.invariants.monitor import (
    STALE_RESUME,
    Monitor,
    Recent,
    RequestMonitor,
)
from kvpoll.spec.trace import Contents, Pair, engine_of
from kvpoll.spec.vocabulary import Incarnation

Place = tuple[str, str]
"""A page number is unique within one (node, pool)."""

Owners = dict[Pair, tuple[int, ...]]
"""Lists the pages of a pool by owner, in order of allocation."""

LostPage = safety.FreePage | safety.TakenPage


def _take_back(owners: Owners, pair: Pair, pages: tuple[int, ...]) -> None:
    """Remove pages from whichever requests own them."""
    # A request usually returns all its pages, and then no single page is looked up.
    held = owners.get(pair)
    if held is pages or held == pages:
        del owners[pair]
        return
    for owner, owned in list(owners.items()):
        kept = tuple([page for page in owned if page not in pages])
        if not kept:
            del owners[owner]
        elif len(kept) < len(owned):
            owners[owner] = kept


def _forget(pools: dict[Place, Any], node: str) -> None:
    """Drop the pools of a stopped node."""
    for place in [place for place in pools if place[0] == node]:
        del pools[place]


def _touched(write: trace.WritePosted, node: str, pool: str) -> tuple[int, ...]:
    """Return the pages of this node and pool that a write may read or fill until it settles."""
    if pool == "aux":
        return () if write.row is None or node != write.target else (write.row,)
    if node == write.target:
        return write.target_pages
    if node == write.node:
        return write.source_pages
    return ()


def _describe_write(write: trace.WritePosted) -> safety.UnsettledWrite:
    return safety.UnsettledWrite(write.write, write.node, write.incarnation.pair)


class PageLifetime(Monitor):
    """S1. A page keeps its owner for as long as a write can reach it.

    A write reaches its source pages, its target pages and its aux row from WritePosted until
    WriteSettled. Each of these breaks the invariant, whether or not a request is harmed:

    * Such a page is Released or Reserved.
    * A write is posted to, or lands on, a page that is free or another request's.
    * A write is posted from a page that is free or another room's. That is checked only behind
      kvpoll's router: a real engine sends a cached prefix for several rooms at once.
    * An engine's own allocator shows a page as Overwritten.

    After Fenced, a write to that incarnation reaches only its source. A stopped node has lost its
    memory, so writes from and to it count as settled. An engine that was paused and replaced (the
    fault "stale_resume") is reported as stopped, but its writes can still land.

    Under the pull protocol a lease may end during a read, provided that decode discards what it
    has read. There, a freed source breaks the invariant when decode commits.
    """

    invariant = "S1"

    def begin(self) -> None:
        self._owners: defaultdict[Place, Owners] = defaultdict(dict)
        self._ended: dict[str, int] = {}
        self._fenced: Recent[tuple[str, Incarnation], None] = Recent()
        self._writes: dict[int, trace.WritePosted] = {}
        self._surviving: set[int] = set()
        self._paused_t: dict[str, float] = {}
        self._is_routed = False
        # Under the pull protocol: a freed source page that each reader has read.
        self._stale_reads: dict[tuple[str, Incarnation], int] = {}

    def on_admitted(self, event: trace.Admitted) -> None:
        self._is_routed = True

    def on_reserved(self, event: trace.Reserved) -> None:
        place = (event.node, event.pool)
        pair = event.incarnation.pair
        self._tally.count(pair)
        if self._writes:
            self._check_allocation(event, place, pair)
        owners = self._owners[place]
        owners[pair] = owners.get(pair, ()) + event.pages

    def _check_allocation(self, event: trace.Reserved, place: Place, pair: Pair) -> None:
        touched = self._writes_touching(place, set(event.pages))
        if not touched:
            return
        busy_pages = set().union(*touched.values())
        page = next(page for page in event.pages if page in busy_pages)
        oldest = min(number for number, pages in touched.items() if page in pages)
        write = self._writes[oldest]
        evidence = safety.ReusedUnderWrite(event.pool, page, pair, _describe_write(write))
        self.violate(event.t, event.node, pair, evidence)

    def _writes_touching(self, place: Place, pages: set[int]) -> dict[int, tuple[int, ...]]:
        """Return the unsettled writes that touch one of these pages, each with its pages here."""
        found = {}
        for number, write in self._writes.items():
            touched = _touched(write, *place)
            if not pages.isdisjoint(touched):
                found[number] = touched
        return found

    def on_released(self, event: trace.Released) -> None:
        place = (event.node, event.pool)
        if self._writes:
            self._check_release(event, place)
        if self._stale_reads:
            self._stale_reads.pop((event.node, event.incarnation), None)
        # A release alone must not make it seem that the trace shows this pool's owners.
        _take_back(self._owners.get(place, {}), event.incarnation.pair, event.pages)

    def _check_release(self, event: trace.Released, place: Place) -> None:
        pair = event.incarnation.pair
        freed = set(event.pages)
        for number, touched in self._writes_touching(place, freed).items():
            write = self._writes[number]
            page = min(freed.intersection(touched))
            if self.bounds.pulls and event.node != write.target:
                self._note_stale_read(write, page)
                continue
            evidence = safety.FreedUnderWrite(event.pool, page, _describe_write(write))
            self.violate(event.t, event.node, pair, evidence)
            return

    def on_write_posted(self, event: trace.WritePosted) -> None:
        if self._is_fenced(event.target, event.incarnation):
            event = event._replace(target_pages=(), row=None)
        self._writes[event.write] = event
        self._check_target(event)
        if event.source_pages and self._is_routed:
            self._check_source(event)
        elif event.source_pages:
            self._tally.relax("no_router", event.incarnation.pair)

    def _is_fenced(self, node: str, incarnation: Incarnation) -> bool:
        """Return whether a fence, or the end of its process, keeps writes from these pages."""
        return (node, incarnation) in self._fenced or incarnation.epoch <= self._ended.get(node, -1)

    def _lost_page(self, node: str, pair: Pair, pages: Iterable[int]) -> LostPage | None:
        """Return one of these KV pages that the request does not own, preferably another's."""
        owners = self._owners.get((node, "kv"))
        if owners is None:
            return None  # The trace does not show this node's allocations.
        # A negative number stands for a page that the transfer skips.
        left = {page for page in pages if page >= 0}
        # A page that was handed out twice counts as the later owner's.
        for holder, theirs in reversed(owners.items()):
            if not left:
                break
            if holder == pair:
                left.difference_update(theirs)
            elif not left.isdisjoint(theirs):
                return safety.TakenPage(min(left.intersection(theirs)), holder)
        return safety.FreePage(min(left)) if left else None

    def _check_target(self, event: trace.WritePosted) -> None:
        pair = event.incarnation.pair
        lost = self._lost_page(event.target, pair, event.target_pages)
        if lost is not None:
            evidence = safety.PostedToLostPage(event.write, pair, lost)
            self.violate(event.t, event.target, pair, evidence)

    def _check_source(self, event: trace.WritePosted) -> None:
        pair = event.incarnation.pair
        # Requests with a common prefix may own a source page together.
        own = self._owners.get((event.node, "kv"), {}).get(pair, ())
        lost = self._lost_page(event.node, pair, set(event.source_pages).difference(own))
        if lost is None:
            return
        if isinstance(lost, safety.FreePage) and self.bounds.pulls:
            self._note_stale_read(event, lost.page)
        # Only the rooms are compared, because the two sides may count attempts differently.
        elif isinstance(lost, safety.FreePage) or lost.holder[0] != event.incarnation.room:
            evidence = safety.PostedFromLostPage(event.write, pair, lost)
            self.violate(event.t, event.node, pair, evidence)

    def _note_stale_read(self, read: trace.WritePosted, page: int) -> None:
        self._tally.relax("lease_ended", read.incarnation.pair)
        self._stale_reads[read.target, read.incarnation] = page

    def on_committed(self, event: trace.Committed) -> None:
        page = self._stale_reads.pop((event.node, event.incarnation), None)
        if page is not None:
            pair = event.incarnation.pair
            evidence = safety.StaleReadUsed(pair, page)
            self.violate(event.t, event.node, pair, evidence)

    def on_write_landed(self, event: trace.WriteLanded) -> None:
        pair = event.incarnation.pair
        lost = self._lost_page(event.node, pair, event.pages)
        if lost is None:
            return
        may_precede_fence = self.bounds.is_real and self._is_fenced(event.node, event.incarnation)
        if isinstance(lost, safety.FreePage) and may_precede_fence:
            self._tally.relax("landing_traced_late", pair)
            return
        evidence = safety.LandedOnLostPage(event.write, pair, lost)
        self.violate(event.t, event.node, pair, evidence)

    def on_overwritten(self, event: trace.Overwritten) -> None:
        lost: LostPage = safety.FreePage(event.page)
        if event.holder is not None:
            lost = safety.TakenPage(event.page, event.holder)
        evidence = safety.PageOverwritten(event.posted_by, event.pool, lost)
        self.violate(event.t, event.node, event.pair, evidence)

    def on_fenced(self, event: trace.Fenced) -> None:
        self._fenced.remember((event.node, event.incarnation), None)
        for number, write in self._writes.items():
            if (write.target, write.incarnation) == (event.node, event.incarnation):
                self._writes[number] = write._replace(target_pages=(), row=None)

    def on_write_settled(self, event: trace.WriteSettled) -> None:
        self._writes.pop(event.write, None)
        self._surviving.discard(event.write)

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        """Record a stale_resume fault: if the engine stops at this same time, its
        writes survive.
        """
        if event.kind == STALE_RESUME:
            self._paused_t[engine_of(event.node)] = event.t

    def on_node_started(self, event: trace.NodeStarted) -> None:
        self._paused_t.pop(engine_of(event.node), None)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        """Forget a stopped node's memory, and every write from or to it that does not survive."""
        node = event.node
        self._ended[node] = event.epoch
        is_only_paused = self._paused_t.get(engine_of(node)) == event.t
        for number, write in self._writes.items():
            if is_only_paused and write.node == node:
                # The write reads the old process's memory, and not the pages of its successor.
                self._surviving.add(number)
                self._writes[number] = write._replace(source_pages=())
        self._writes = {
            number: write
            for number, write in self._writes.items()
            if node != write.target and (node != write.node or number in self._surviving)
        }
        _forget(self._owners, node)


class CompleteSuccess(RequestMonitor):
    """S5. On Committed: every page of the prompt holds, of each prefill rank that has to write to
    the node, a tag with the committing pair and that part of the prompt; and the aux row was filled
    for that pair by the one of them that has the first token. The Admitted event names those ranks;
    if it does not, decode's own list is used. Where each forward pass inspects what it uses, there
    is no Misread.
    """

    invariant = "S5"

    def begin(self) -> None:
        self._admitted: Recent[Pair, trace.Admitted] = Recent()

    def on_admitted(self, event: trace.Admitted) -> None:
        if event.writers:
            self._admitted.remember(event.pair, event)

    def on_resulted(self, event: trace.Resulted) -> None:
        """Forget the request: every decode rank has committed it or failed by now."""
        self._admitted.pop(event.pair, None)

    def on_misread(self, event: trace.Misread) -> None:
        evidence = safety.WrongData(event.what, event.pair, event.found)
        self.violate(event.t, event.node, event.pair, evidence)

    def on_committed(self, event: trace.Committed) -> None:
        pair = event.incarnation.pair
        components = event.components
        admitted = self._admitted.get(self.request_of(event.node, event.incarnation))
        if admitted is not None and self._is_copy(event, admitted):
            admitted = None
        if admitted is not None and event.node in admitted.decode:
            components = admitted.writers[admitted.decode.index(event.node)]
        self._tally.count(self.request_of(event.node, event.incarnation))
        if event.contents is None:
            self._tally.relax("pages_not_inspected", pair)
            wrong = None
        else:
            wrong = _wrong_page(event.contents, components, pair)
        if wrong is not None:
            self.violate(event.t, event.node, pair, wrong)
        elif event.row_pair != pair:
            found = None if event.row_pair is None else _writer(event.row_pair)
            self.violate(event.t, event.node, pair, safety.WrongRow(pair, found))
        elif admitted is not None and event.row_source != components[0]:
            evidence = safety.WrongRowWriter(components[0], event.row_source or "nobody")
            self.violate(event.t, event.node, pair, evidence)

    def _is_copy(self, event: trace.Committed, admitted: trace.Admitted) -> bool:
        """Return whether this is a repeated leg that the router gave another prefill engine."""
        if admitted.pair not in self._repeated or not event.components:
            return False
        return engine_of(event.components[0]) != engine_of(admitted.prefill[0])


def _writer(pair: Pair) -> Pair | safety.OtherRequest:
    """Name the request whose data was found. A negative attempt stands for an unknown other one."""
    room, attempt = pair
    return safety.OtherRequest(room) if attempt < 0 else pair


def _wrong_page(contents: Contents, components: tuple[str, ...], pair: Pair) -> Evidence | None:
    """Describe the first page with wrong contents, or None."""
    for component in components:
        part = 0
        for tag in contents.get(component, (None,)):
            if tag is None:
                return safety.WrongPage(part, component, pair, safety.NoData())
            if tag.part != part or tag.pair != pair or tag.source != component:
                found = safety.OtherData(tag.part, _writer(tag.pair), tag.source)
                return safety.WrongPage(part, component, pair, found)
            part += tag.length
    return None


class Conservation(Monitor):
    """S8. In each pool: no Reserved of a page that is owned, no Released by a pair that owns
    nothing there or of a page that it does not own, and after each Released free + owned is the
    same total as after the first one.

    After a total that does not add up the new one is taken as true, so that one leak is one
    violation. A stopped node begins with a full pool again.
    """

    invariant = "S8"

    def begin(self) -> None:
        self._owned: defaultdict[Place, set[int]] = defaultdict(set)
        self._owners: defaultdict[Place, Owners] = defaultdict(dict)
        self._totals: dict[Place, int] = {}

    def on_reserved(self, event: trace.Reserved) -> None:
        place = (event.node, event.pool)
        pages = event.pages
        pair = event.incarnation.pair
        owned = self._owned[place]
        owners = self._owners[place]
        self._tally.count(pair)
        before = len(owned)
        owned.update(pages)
        if len(owned) - before != len(pages):
            self._check_allocation(event, pair, owners)
        owners[pair] = owners.get(pair, ()) + pages

    def _check_allocation(self, event: trace.Reserved, pair: Pair, owners: Owners) -> None:
        page = next((page for page in event.pages if _owner_of(owners, page) is not None), None)
        if page is None:
            evidence: Evidence = safety.ReservedTwiceAtOnce(event.pool)
        else:
            owner = _owner_of(owners, page)
            evidence = safety.ReservedWhileOwned(event.pool, page, pair, owner)
            _take_back(owners, pair, event.pages)
        self.violate(event.t, event.node, pair, evidence)

    def on_released(self, event: trace.Released) -> None:
        place = (event.node, event.pool)
        pair = event.incarnation.pair
        pages = event.pages
        owned = self._owned[place]
        owners = self._owners[place]
        own = owners.get(pair)
        evidence: Evidence
        if own is not pages and own != pages:
            foreign = next((page for page in pages if page not in (own or ())), None)
            if foreign is not None:
                evidence = safety.ReleasedForeignPage(
                    event.pool, foreign, pair, _owner_of(owners, foreign)
                )
                self.violate(event.t, event.node, pair, evidence)
            elif own is None:
                evidence = safety.ReleasedNothing(event.pool, pair)
                self.violate(event.t, event.node, pair, evidence)
        _take_back(owners, pair, pages)
        owned.difference_update(pages)
        total = event.free + len(owned)
        known = self._totals.setdefault(place, total)
        if known != total:
            self._totals[place] = total
            evidence = safety.PagesMiscounted(event.pool, event.free, len(owned), known)
            self.violate(event.t, event.node, pair, evidence)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        for pools in (self._owned, self._owners, self._totals):
            _forget(pools, event.node)


def _owner_of(owners: Owners, page: int) -> Pair | None:
    """Find the owner of a page. This is slow, and only used to describe a violation."""
    return next((pair for pair, pages in owners.items() if page in pages), None)


class ProducerReady(Monitor):
    """S11. The source pages of a WritePosted have been Computed since they were last Reserved, in
    the same process instance. Their owner is not checked here; S1 covers what a late write reads.
    """

    invariant = "S11"

    def begin(self) -> None:
        self._computed: defaultdict[str, set[int]] = defaultdict(set)

    def on_computed(self, event: trace.Computed) -> None:
        self._computed[event.node].update(event.pages)

    def on_reserved(self, event: trace.Reserved) -> None:
        """Mark reallocated pages as not computed."""
        if event.node in self._computed and event.pool == "kv":
            self._computed[event.node].difference_update(event.pages)

    def on_write_posted(self, event: trace.WritePosted) -> None:
        self._tally.count(event.incarnation.pair)
        if not self._computed[event.node].issuperset(event.source_pages):
            evidence = safety.SentBeforeComputed(event.write, event.chunk)
            self.violate(event.t, event.node, event.incarnation.pair, evidence)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        self._computed.pop(event.node, None)
