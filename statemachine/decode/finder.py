"""How a decode rank finds a request's prefill ranks: topology, DP rank and endpoints, with caches
and retries.

The lookup may continue after the request has failed, so that its prefill ranks can be notified
(``Owner``).
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple, Protocol

from kvpoll.spec.trace import Stalled
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import (
    MISMATCH,
    asks_together,
    entry_key,
    fences,
    gives_up,
    gives_up_endpoint,
    may_use,
    waits_for_http,
)
from kvpoll.statemachine.groups import required_layers
from kvpoll.statemachine.machine import Local
from kvpoll.statemachine.mapping import Mapping, map_ranks, unwritten_layers
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.fence import Protection, protection
from kvpoll.statemachine.ranks.host import Listing, Plan, Reply, contacts, is_of
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.roles import Resolution

REPEATS_MAX: Final = 3
"""The count of repeated queries stops here. It only distinguishes them from first queries; a
timeout ends them.
"""

QUICK_PER_S: Final = 8
"""How many DP rank queries per second are repeated after ``dp_query_quick_s``, at all servers
together.
"""

PATIENT_ROOMS: Final = 512
"""While a query has more rooms than this, those that have failed are not asked for beyond their
tombstones.
"""

Wanted = tuple[str, Entry | None]


class BlockingCall:
    """An HTTP request on which the scheduler is blocked."""


class PeerRank(NamedTuple):
    """A prefill rank that serves a room: its bit in the room's masks, its name and its epoch.

    A dummy gets metadata only so that its poll can finish. It writes nothing and sends no status.
    protection: how the pages come back if it falls silent (``fence.py``).
    """

    bit: int
    node: str
    epoch: int
    dummy: bool
    protection: Protection = ""


class Owner(Protocol):
    """Decides on the lookups for requests that have ended (``endings.py``)."""

    def is_sought(self, own: Incarnation) -> bool:
        """Should such a lookup go on?"""

    def looked_up(self, own: Incarnation, routes: tuple[PeerRank, ...]) -> None:
        """The lookup for a rejected request has ended; without routes, it has failed."""


class Finder:
    """The lookups of one decode rank. HTTP requests are asynchronous, unless the profile's
    ``http_calls`` blocks.

    ``_asking``: by engine, the requests that wait for its topology, and the number of attempts
    before each joined.
    ``_unanswered``: by engine, the requests whose DP rank the server did not know, and how often
    each was asked for.
    ``_fetching``: by prefill rank, the requests that wait for its endpoint, with their DP rank and
    their failed attempts. A profile without ``endpoint_retry`` has one such entry per request.
    """

    FORGETTABLE: ClassVar = {"_found", "_mappings", "_quick_s"}

    def __init__(
        self,
        rank: Rank,
        owner: Owner,
        on_found: Callable[[Incarnation, tuple[PeerRank, ...]], None],
    ) -> None:
        self.rank = rank
        self._owner, self._on_found = owner, on_found
        self._mappings: dict[Plan, Mapping] = {}
        self.host = rank.host
        self._blocked_by: BlockingCall | None = None
        self._resume: Callable[[], None] | None = None
        self._endpoints: dict[str, dict[str, int]] = {}
        self._topology: set[str] = set()
        self._asking: dict[str, dict[Entry, int]] = {}
        self._attempts: dict[str, int] = {}
        self._found: dict[str, dict[int, tuple[tuple[PeerRank, ...], str | None]]] = {}
        self._unanswered: dict[str, dict[Entry, tuple[Resolution, int]]] = {}
        self._fetching: dict[Wanted, dict[Entry, tuple[int, int]]] = {}
        self._queried: dict[str, int] = {}  # by engine, the size of the last repeated query
        self._quick_s: list[float] = []
        # the engine of each HTTP request under way that is no retry
        self.first_calls: list[str] = []

    def searches(self) -> int:
        """How many searches are under way."""
        tables: tuple[dict[Any, Any], ...] = (self._asking, self._unanswered, self._fetching)
        return sum(len(waiting) for table in tables for waiting in table.values())

    def is_asking(self, engine: str) -> bool:
        """Does a lookup wait for this engine's topology, a DP rank, or the endpoint of one of its
        ranks?
        """
        is_fetching = any(is_of(node, engine) for node, _ in self._fetching)
        return self.is_querying(engine) or engine in self._asking or is_fetching

    def is_querying(self, engine: str) -> bool:
        """Does a lookup wait for a DP rank that this engine has not registered?"""
        return 0 < self._queried.get(engine, 0) <= PATIENT_ROOMS

    def mapping(self, engine: str) -> Mapping:
        """The ranks that this rank contacts in a prefill engine whose topology is known."""
        plan, config = self.host.plan(engine), self.rank.config
        known = self._mappings.get(plan)
        if known is None:
            known = self._mappings[plan] = map_ranks(
                plan.sizes, config.sizes, config.tp, plan.mla, config.pp
            )
        return known

    def drop(self, engine: str) -> None:
        """Forget what is cached of an engine."""
        self._endpoints.pop(engine, None)
        self._topology.discard(engine)
        self._found.pop(engine, None)

    def find(self, entry: Entry) -> None:
        """Start the lookup for a request."""
        engine = entry.engine
        if engine in self._topology:
            asking: dict[Entry, Resolution] = {}
            self._resolve(asking, entry)
            if asking:
                self._query(engine, asking, 0)
        elif engine in self._asking:
            self._asking[engine][entry] = self._attempts[engine]
        else:
            self._asking[engine] = {entry: 0}
            self._ask_topology(engine, 1)

    # -- topology

    def _ask_topology(self, engine: str, attempt: int) -> None:
        self._attempts[engine] = attempt
        self._request(
            engine,
            "GET /route",
            None,
            attempt - 1,
            partial(self._topology_answered, engine, attempt),
        )

    def _topology_answered(self, engine: str, attempt: int, status: int | str, body: Any) -> None:
        if self.rank.stopped:
            return
        profile = self.host.profile
        asking = {
            entry: since
            for entry, since in self._asking.pop(engine).items()
            if self._is_wanted(entry)
        }
        if status == 200:
            self._topology.add(engine)
            del self._attempts[engine]
            unresolved: dict[Entry, Resolution] = {}
            self.rank.timers.spread(partial(self._resolve, unresolved), list(asking))
            self.rank.timers.spread(partial(self._query, engine, unresolved), [0])
            return
        for entry, since in asking.items():
            if status == MISMATCH or (
                self._is_open(entry) and gives_up(profile, attempt - since, attempt, status)
            ):
                self._fail(entry, f"topology_{status}")
        waiting = {entry: since for entry, since in asking.items() if self._is_wanted(entry)}
        if waiting and status != MISMATCH:
            self._asking[engine] = waiting
            if not any(map(self._is_open, waiting)):  # only an open request counts answers
                attempt = self._attempts[engine] = 1
            self.host.later(
                profile.number("topology_retry_s"), self._ask_topology, engine, attempt + 1
            )

    def _room(self, entry: Entry) -> Local | None:
        room = self.rank.rooms.get(entry.incarnation.room)
        return (
            room.local
            if room is not None and room.incarnation.pair == entry.incarnation.pair
            else None
        )

    def _is_open(self, entry: Entry) -> bool:
        """Is the request still waiting for its lookup? One that has failed is looked up until its
        room is deleted.
        """
        room = self._room(entry)
        return room is not None and room.poll == "Bootstrapping"

    def _is_wanted(self, entry: Entry) -> bool:
        return self._is_open(entry) or self._owner.is_sought(entry.incarnation)

    # -- DP rank

    def _resolve(self, asking: dict[Entry, Resolution], entry: Entry) -> None:
        """Go on with a request whose DP rank follows from the topology, or else add it to
        ``asking``.
        """
        plan = self.host.plan(entry.engine)
        dp_ranks, follows = plan.sizes.dp, plan.follows_room
        chosen = entry.prefill_dp if dp_ranks > 1 else None
        if chosen is not None and not 0 <= chosen < dp_ranks:
            self.host.explain(
                entry.incarnation,
                f"the request names dp {chosen}, and prefill has {dp_ranks} ranks",
            )
            self._fail(entry, "dp_conflict")
            return
        facts = (
            (dp_ranks, follows, entry.incarnation.room % dp_ranks)
            if chosen is None
            else (dp_ranks, True, chosen)
        )
        state, orders = self.host.machines.resolution.step(Resolution(), "TopologyLearned", facts)
        if orders:
            asking[entry] = state
        else:
            self._fetch(entry, state.rank)

    def _query(self, engine: str, asking: dict[Entry, Resolution], repeat: int) -> None:
        """Ask a server for the DP ranks of all these requests in one batch."""
        asking = {entry: state for entry, state in asking.items() if self._is_wanted(entry)}
        if repeat and asking:
            self._queried[engine] = len(asking)
        elif repeat:
            self._queried.pop(engine, None)
        if not asking or self.rank.stopped:
            return
        keys = tuple(
            entry_key(self.host.profile, entry.incarnation.pair)
            for entry in asking
            if not self._yields(entry)
        )
        answered = partial(self._dp_ranks_answered, engine, asking, repeat)
        if not keys:
            answered(200, {})
            return
        asker = self.rank.config.engine, self.rank.config.dp, self.rank.epoch
        self._request(engine, "POST /query_dp_ranks", (keys, asker), repeat, answered)

    def _yields(self, entry: Entry) -> bool:
        """A rejected request does not ask before the one that holds its room, whose entry it could
        be given.
        """
        holder = None if entry.rejected is None else self.rank.rooms.get(entry.incarnation.room)
        return holder is not None and holder.local.poll == "Bootstrapping"

    def _dp_ranks_answered(
        self,
        engine: str,
        asking: dict[Entry, Resolution],
        repeat: int,
        status: int | str,
        body: Any,
    ) -> None:
        known, found = body if status == 200 else {}, dict[Entry, int]()
        for entry, state in asking.items():
            rank = known.get(entry_key(self.host.profile, entry.incarnation.pair))
            after, orders = self.host.machines.resolution.step(state, "DpRankAnswered", rank)
            if orders:
                if engine not in self._unanswered:
                    self._arm_retry(engine, is_first=not repeat)
                self._unanswered.setdefault(engine, {})[entry] = (
                    after,
                    min(repeat + 1, REPEATS_MAX),
                )
            else:
                self.host.mark(self.rank.node, "dp_rank_queried")
                found[entry] = after.rank
        if repeat and engine not in self._unanswered:
            self._queried.pop(engine, None)
        self.rank.timers.spread(lambda entry: self._fetch(entry, found[entry]), list(found))

    def _arm_retry(self, engine: str, is_first: bool) -> None:
        """Start a server's retry timer. It has only one, so its load does not grow with the number
        of requests (R3).
        """
        self.host.later(self._retry_s(is_first), self._ask_again, engine)

    def _retry_s(self, is_first: bool) -> float:
        """The delay of the next repeated query: quick for a request's first repeat, while this
        second has any left.
        """
        profile, timers = self.host.profile, self.rank.timers
        quick_s, now_s = profile.number("dp_query_quick_s"), timers.clock_s()
        self._quick_s = [at_s for at_s in self._quick_s if at_s > now_s - 1.0]
        if not quick_s or not is_first or len(self._quick_s) >= QUICK_PER_S:
            return profile.number("dp_query_retry_s")
        self._quick_s.append(now_s)
        return quick_s

    def _ask_again(self, engine: str) -> None:
        """Repeat the unanswered queries of one server in one batch."""
        waiting = self._unanswered.pop(engine)
        asking: dict[Entry, Resolution] = {}
        for entry, (state, _) in waiting.items():
            after, orders = self.host.machines.resolution.step(state, "RetryDue")
            if orders:
                asking[entry] = after
        self._query(engine, asking, max(repeat for _, repeat in waiting.values()))

    # -- endpoints

    def _fetch(self, entry: Entry, dp: int | None, useless: int = 0) -> None:
        """Ask for the first endpoint that is missing."""
        if not self._is_wanted(entry) or self.rank.stopped or dp is None:
            return
        engine = entry.engine
        if dp not in self._found.get(engine, ()):
            mapping, known = self.mapping(engine), self._endpoints.setdefault(engine, {})
            targets = contacts(engine, self.host.plan(engine).sizes, dp, mapping)
            missing = next((node for node in targets if node not in known), None)
            if missing is not None:
                self._ask_endpoint(entry, missing, dp, useless)
                return
            real = f"/tp{mapping.tp_ranks[0]}" if mapping.has_dummies else ""
            peers = [
                self._route(bit, node, known[node], not node.endswith(real))
                for node, bit in targets.items()
            ]
            self._found.setdefault(engine, {})[dp] = tuple(peers), self._gap(peers)
        self._finish(entry, *self._found[engine][dp])

    def _route(self, bit: int, node: str, epoch: int, is_dummy: bool) -> PeerRank:
        guard = self.host.write_guard if fences(self.host.profile) else ""
        return PeerRank(
            bit, node, epoch, is_dummy, protection(guard, self.host.path_to(node, epoch))
        )

    def _gap(self, routes: list[PeerRank]) -> str | None:
        """Name the layers that would have no writer, for each contacted TP rank; None if none, or
        not known (S5).
        """
        stages: dict[str, list[tuple[int, ...]]] = {}
        for each in routes:
            peer = self.rank.peers.find(each.node, each.epoch)
            if peer is None or not peer.layers:
                return None
            stages.setdefault(each.node.partition("/tp")[2], []).append(peer.layers)
        groups = self.rank.config.all_groups
        gaps = [unwritten_layers(required_layers(groups, each), each) for each in stages.values()]
        return next(filter(None, gaps), None)

    def _ask_endpoint(self, entry: Entry, node: str, dp: int, useless: int) -> None:
        wanted = (node, None if asks_together(self.host.profile) else entry)
        if wanted in self._fetching:
            self._fetching[wanted][entry] = (dp, useless)
            return
        self._fetching[wanted] = {entry: (dp, useless)}
        answered = partial(self._endpoint_answered, entry.engine, wanted)
        self._request(entry.engine, "GET /route", node, useless, answered)

    def _endpoint_answered(self, engine: str, wanted: Wanted, status: int | str, body: Any) -> None:
        if self.rank.stopped:
            return
        profile, node = self.host.profile, wanted[0]
        listing = Listing.of(body[node]) if status == 200 else None
        standing = "unknown" if listing is None else self.rank.peers.listed(node, listing)
        is_stale = listing is not None and not may_use(profile, standing == "usable")
        if is_stale:
            self.host.mark(self.rank.node, "stale_route_refused")
        elif listing is not None:
            self._endpoints.setdefault(engine, {})[node] = listing.epoch
            self._found.pop(engine, None)
            self._go_on(wanted)
            return
        else:
            self.drop(engine)  # a server that has lost this rank may list another topology
        asking = self._fetching[wanted]
        peer = (
            self.rank.peers.find(node, listing.epoch)
            if listing is not None and standing == "unusable"
            else None
        )
        for entry, (dp, useless) in list(asking.items()):
            asking[entry] = (dp, useless + 1 if self._is_open(entry) else 1)
            if not self._is_wanted(entry):
                del asking[entry]
            elif standing == "conflict":
                self.host.explain(
                    entry.incarnation,
                    f"{node} reuses an earlier process's epoch; give it a new one",
                )
                self._fail(entry, "epoch_conflict")
                del asking[entry]
            elif peer is not None and peer.problem is not None:
                self.host.explain(entry.incarnation, peer.problem.reason)
                self._fail(entry, peer.problem.cause)
                del asking[entry]
            elif (
                not is_stale
                and self._is_open(entry)
                and gives_up_endpoint(profile, useless + 1, status)
            ):
                self._fail(entry, f"route_{status}")
                if not self._is_wanted(entry):
                    del asking[entry]
        if asking:
            self.host.later(profile.number("topology_retry_s"), self._go_on, wanted)
        else:
            del self._fetching[wanted]

    def _go_on(self, wanted: Wanted) -> None:
        """Continue the lookups that waited for this endpoint, in the order of their arrival."""
        waiting = self._fetching.pop(wanted)
        self.rank.timers.spread(lambda entry: self._fetch(entry, *waiting[entry]), list(waiting))

    def _finish(self, entry: Entry, peers: tuple[PeerRank, ...], gap: str | None) -> None:
        rank, own = self.rank, entry.incarnation
        if entry.rejected is not None:
            self._owner.looked_up(own, peers)
            return
        self._on_found(own, peers)
        mask = sum([1 << peer.bit for peer in peers])
        rank.deliver("RoutesResolved", own, (mask, self.mapping(entry.engine).responses_required))
        if gap is not None:
            rank.fail(own, "layout_mismatch", gap)
        rank.deliver("SetupFinished", own)
        rank.client.setup_finished(entry)

    def _fail(self, entry: Entry, cause: str) -> None:
        # one answer may fail thousands
        self.rank.timers.spread(partial(self._fail_now, cause), [entry])

    def _fail_now(self, cause: str, entry: Entry) -> None:
        """Fail a lookup. The table decides what the end of the set-up then does to a failed room
        (sglang#24772).
        """
        if entry.rejected is not None:
            self._owner.looked_up(entry.incarnation, ())
            return
        self.host.mark(self.rank.node, "setup_failed")
        self.rank.deliver("RouteUnavailable", entry.incarnation, cause)
        self.rank.deliver("SetupFinished", entry.incarnation)
        self.rank.client.setup_finished(entry)

    # -- HTTP

    def _request(self, engine: str, route: str, detail: Any, repeat: int, reply: Reply) -> None:
        """Send one HTTP request. Under http_calls = "blocking" the scheduler is blocked until the
        answer.
        """
        host = self.host
        if waits_for_http(host.profile, route):
            self._blocked_by = BlockingCall()
            reply = partial(self._unblocked, self._blocked_by, host.now, route, reply)
        if not repeat:
            insort(self.first_calls, engine)
            reply = partial(self._first_answered, engine, reply)
        host.request(self.rank.node, engine, route, detail, repeat, reply)

    def _first_answered(self, engine: str, reply: Reply, status: int | str, body: Any) -> None:
        self.first_calls.remove(engine)
        reply(status, body)

    def blocks(self, resume: Callable[[], None]) -> bool:
        """Is the scheduler blocked in a request? If so, ``resume`` is called when that
        is answered.
        """
        if self._blocked_by is not None:
            self._resume = resume
        return self._blocked_by is not None

    def _unblocked(
        self,
        call: BlockingCall,
        began: float,
        route: str,
        reply: Reply,
        status: int | str,
        body: Any,
    ) -> None:
        host = self.host
        if not self.rank.stopped:
            host.emit(Stalled(host.now, self.rank.node, host.now - began, route))
        if self._blocked_by is call:
            self._blocked_by = None
        if self._resume is not None:
            host.after(0.0, self._resume)
            self._resume = None
        reply(status, body)
