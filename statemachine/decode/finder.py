"""Finds the prefill ranks of a decode rank's requests.

A lookup asks the bootstrap server for three things in turn: the engine's topology, the request's DP
rank, and the endpoint of each rank. Topologies and endpoints are cached, and requests that wait for
the same answer share one query. The lookup may continue after the request has failed, so that its
prefill ranks can be notified (``Owner``).
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple, Protocol

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Stalled, is_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import placement
from kvpoll.statemachine.decisions import (
    MISMATCH,
    SUSPENDED,
    asks_together,
    entry_key,
    fences,
    gives_up,
    gives_up_endpoint,
    may_use,
    waits_for_http,
)
from kvpoll.statemachine.groups import required_layers
from kvpoll.statemachine.mapping import Mapping, Sizes, map_ranks, unwritten_layers
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.fence import Protection, protection
from kvpoll.statemachine.ranks.host import HttpDetail, Listing, Plan, Problem, Reply, contacts
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.states import Local, Resolution

REPEATS_MAX: Final = 3
"""A query's repeat counter stops at this value.

The counter only distinguishes retries from first queries. Retries continue until a timeout.
"""

QUICK_PER_S: Final = 8
"""Most DP rank retries per second that use the short delay, ``dp_query_quick_s``.

The limit is shared by all servers.
"""

PATIENT_ROOMS: Final = 512
"""A DP rank query keeps asking for failed rooms only up to this size.

In a larger query, a failed room is dropped when its tombstone expires.
"""

MAPPINGS_MAX: Final = 256
"""Most topologies whose mapping is cached."""

EndpointQuery = tuple[str, Entry | None]
"""Names the rank whose endpoint is asked for, and the request if the profile does not share
queries.
"""


class BlockingCall:
    """Tracks an HTTP request on which the scheduler is blocked."""


class PeerRank(NamedTuple):
    """Identifies a prefill rank of a room by its bit in the room's masks, its name and its epoch.

    A dummy gets metadata only so that its poll can finish. It writes nothing and sends no status.

    protection: how the pages come back if it falls silent (``fence.py``).
    sizes: those of its engine, in the topology from which the room's routes follow.
    siblings: how many decode ranks publish to it in that topology.
    """

    bit: int
    node: str
    epoch: int
    dummy: bool
    protection: Protection = ""
    sizes: Sizes | None = None
    siblings: int = 1

    def addressed(self, own: Incarnation) -> Incarnation:
        """Return how a message to this rank names a room: with this rank's epoch."""
        return Incarnation(own.room, own.attempt, self.epoch)


class Owner(Protocol):
    """Decides whether to continue the lookups of ended requests (``endings.py``)."""

    def step_lookup(self, own: Incarnation) -> bool:
        """Step an ended request's machine, and return whether its lookup should continue."""

    def looked_up(self, own: Incarnation, routes: tuple[PeerRank, ...]) -> None:
        """Record a rejected request's lookup result. No routes means that it failed."""


def mask_of(routes: Iterable[PeerRank]) -> int:
    """Return the mask of these prefill ranks, as the receiver's table counts them."""
    return sum(1 << route.bit for route in routes)


class Finder:
    """Runs the lookups of one decode rank. They are asynchronous, unless ``http_calls`` blocks.

    first_calls: the target engine of each pending HTTP request, not counting retries.
    """

    FORGETTABLE: ClassVar = {"_found", "_mappings", "_quick_s"}

    def __init__(
        self,
        rank: Rank,
        owner: Owner,
        on_found: Callable[[Incarnation, tuple[PeerRank, ...]], None],
    ) -> None:
        self.rank = rank
        self._owner = owner
        self._on_found = on_found
        self._mappings: dict[Plan, Mapping] = {}
        self.host = rank.host
        self._blocked_by: BlockingCall | None = None
        self._resume: Callable[[], None] | None = None
        self.first_calls: list[str] = []

        # The engines whose topology is known.
        self._topology: set[str] = set()
        # By engine: the requests that wait for it, each with the attempts made before it joined.
        self._asking: dict[str, dict[Entry, int]] = {}
        self._attempts: dict[str, int] = {}

        # By engine: the requests whose DP rank is unknown, and how often each was asked for.
        self._unanswered: dict[str, dict[Entry, tuple[Resolution, int]]] = {}
        # By engine: the size of the last repeated query.
        self._queried: dict[str, int] = {}
        # The times of the quick repeats of the last second.
        self._quick_s: list[float] = []

        # By engine: the epoch of each rank whose endpoint is known.
        self._endpoints: dict[str, dict[str, int]] = {}
        # The requests that wait for an endpoint, each with its DP rank and its failed attempts.
        self._fetching: dict[EndpointQuery, dict[Entry, tuple[int, int]]] = {}
        # By engine and DP rank: the routes, and the error if they leave layers unwritten.
        self._found: dict[str, dict[int, tuple[tuple[PeerRank, ...], str | None]]] = {}

    def searches(self) -> int:
        """Count the lookups in progress."""
        tables: tuple[dict[Any, Any], ...] = (self._asking, self._unanswered, self._fetching)
        return sum(len(waiting) for table in tables for waiting in table.values())

    def is_asking(self, engine: str) -> bool:
        """Return whether a lookup waits for this engine's topology, DP ranks or endpoints."""
        is_fetching = any(is_of(node, engine) for node, _ in self._fetching)
        return self.is_querying(engine) or engine in self._asking or is_fetching

    def is_querying(self, engine: str) -> bool:
        """Return whether this engine has a repeated DP rank query of at most ``PATIENT_ROOMS``."""
        return 0 < self._queried.get(engine, 0) <= PATIENT_ROOMS

    def mapping(self, engine: str) -> Mapping:
        """Return the ranks that this rank contacts in a prefill engine whose topology is known."""
        plan = self.host.plan(engine)
        config = self.rank.config
        known = self._mappings.get(plan)
        if known is None:
            known = map_ranks(plan.sizes, config.sizes, config.tp, plan.mla, config.pp)
            put_newest(self._mappings, plan, known, MAPPINGS_MAX)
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
                self._query(engine, asking, repeat=0)
        elif engine in self._asking:
            self._asking[engine][entry] = self._attempts[engine]
        else:
            self._asking[engine] = {entry: 0}
            self._ask_topology(engine, attempt=1)

    # -- topology

    def _ask_topology(self, engine: str, attempt: int) -> None:
        self._attempts[engine] = attempt
        answered = partial(self._topology_answered, engine, attempt)
        self._request(engine, "GET /route", detail=None, repeat=attempt - 1, reply=answered)

    def _topology_answered(self, engine: str, attempt: int, status: int | str, body: Any) -> None:
        """Continue the requests that waited for a topology, or else retry or fail them."""
        if self.rank.stopped:
            return
        profile = self.host.profile
        asked = self._asking.pop(engine)
        asking = {entry: since for entry, since in asked.items() if self._renew_lookup(entry)}
        if status == 200:
            self._topology.add(engine)
            self._found.pop(engine, None)
            del self._attempts[engine]
            unresolved: dict[Entry, Resolution] = {}
            self.rank.timers.spread(partial(self._resolve, unresolved), list(asking))
            # Queue the query behind those slices, so that ``unresolved`` is complete when it runs.
            # The single item, 0, is its ``repeat`` argument.
            self.rank.timers.spread(partial(self._query, engine, unresolved), [0])
            return
        if status == SUSPENDED:
            # Each request's count of attempts starts again.
            asking = dict.fromkeys(asking, attempt)
        for entry, since in asking.items():
            is_exhausted = gives_up(profile, attempt - since, attempt, status)
            if status == MISMATCH or (is_exhausted and self._is_open(entry)):
                self._fail(entry, f"topology_{status}")
        waiting = {entry: since for entry, since in asking.items() if self._renew_lookup(entry)}
        if waiting and status != MISMATCH:
            self._asking[engine] = waiting
            # The attempt limit applies only to live requests. If none is left, reset the count.
            if not any(map(self._is_open, waiting)):
                attempt = 1
                self._attempts[engine] = 1
            self.host.later(
                profile.number("topology_retry_s"), self._ask_topology, engine, attempt + 1
            )
        elif engine not in self._asking:
            # Requests can name any number of servers, so nothing is kept of one that has failed.
            self._attempts.pop(engine, None)

    def _room(self, entry: Entry) -> Local | None:
        room = self.rank.rooms.get(entry.incarnation.room)
        if room is None or room.incarnation.pair != entry.incarnation.pair:
            return None
        return room.local

    def _is_open(self, entry: Entry) -> bool:
        """Return whether the request is live, and still waits for its lookup."""
        room = self._room(entry)
        return room is not None and room.poll == "Bootstrapping"

    def _renew_lookup(self, entry: Entry) -> bool:
        """Decide whether a lookup continues, and return True if so.

        A live request always continues. For an ended one, this steps its ending machine.
        """
        return self._is_open(entry) or self._owner.step_lookup(entry.incarnation)

    # -- DP rank

    def _resolve(self, asking: dict[Entry, Resolution], entry: Entry) -> None:
        """Continue a request whose DP rank needs no query, or else add it to ``asking``."""
        plan = self.host.plan(entry.engine)
        dp_size = plan.sizes.dp
        named_dp = entry.prefill_dp
        detail = placement.topology(dp_size, plan.follows_room, entry.incarnation.room, named_dp)
        if detail is None:
            self.host.explain(
                entry.incarnation,
                f"the request names dp {named_dp}, and prefill has {dp_size} ranks",
            )
            self._fail(entry, "dp_conflict")
            return
        state, actions = self.host.machines.resolution.step(Resolution(), "TopologyLearned", detail)
        if actions:
            asking[entry] = state
        else:
            self._fetch(entry, state.rank)

    def _query(self, engine: str, asking: dict[Entry, Resolution], repeat: int) -> None:
        """Ask a server for the DP ranks of all these requests in one batch."""
        asking = {entry: state for entry, state in asking.items() if self._renew_lookup(entry)}
        if repeat and asking:
            self._queried[engine] = len(asking)
        elif repeat:
            self._queried.pop(engine, None)
        if not asking or self.rank.stopped:
            return
        keys = tuple(
            entry_key(self.host.profile, entry.incarnation.pair)
            for entry in asking
            if not self._waits_for_holder(entry)
        )
        answered = partial(self._dp_ranks_answered, engine, asking, repeat)
        if not keys:
            # All of them wait for their room's holder. An empty answer schedules the retry.
            answered(200, {})
            return
        asker = self.rank.config.engine, self.rank.config.dp, self.rank.epoch
        self._request(engine, "POST /query_dp_ranks", (keys, asker), repeat, answered)

    def _waits_for_holder(self, entry: Entry) -> bool:
        """Return whether a rejected request must wait for the request that holds its room.

        If it asked first, the server could give it the other request's DP rank.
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
        """Continue the requests whose DP rank the server knew, and schedule a retry of the rest."""
        known = body if status == 200 else {}
        found = dict[Entry, int]()
        for entry, state in asking.items():
            rank = known.get(entry_key(self.host.profile, entry.incarnation.pair))
            after, actions = self.host.machines.resolution.step(state, "DpRankAnswered", rank)
            if actions:
                if engine not in self._unanswered:
                    self._arm_retry(engine, is_first=not repeat)
                repeats = min(repeat + 1, REPEATS_MAX)
                self._unanswered.setdefault(engine, {})[entry] = (after, repeats)
            else:
                self.host.mark(self.rank.node, "dp_rank_queried")
                found[entry] = after.rank
        if repeat and engine not in self._unanswered:
            self._queried.pop(engine, None)
        self.rank.timers.spread(lambda entry: self._fetch(entry, found[entry]), list(found))

    def _arm_retry(self, engine: str, is_first: bool) -> None:
        """Start a server's only retry timer, so that its load does not grow with requests (R3)."""
        self.host.later(self._retry_s(is_first), self._ask_again, engine)

    def _retry_s(self, is_first: bool) -> float:
        """Choose the delay of the next query. A first retry is quick, within ``QUICK_PER_S``."""
        profile = self.host.profile
        timers = self.rank.timers
        quick_s = profile.number("dp_query_quick_s")
        now_s = timers.clock_s()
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
            after, actions = self.host.machines.resolution.step(state, "RetryDue")
            if actions:
                asking[entry] = after
        self._query(engine, asking, max(repeat for _, repeat in waiting.values()))

    # -- endpoints

    def _fetch(
        self, entry: Entry, dp: int | None, failures: int = 0, is_retry: bool = False
    ) -> None:
        """Ask for the first endpoint that is missing, or finish the lookup if none is.

        failures: the lookup's failed queries, for whichever rank. is_retry: the last one was one.
        """
        if not self._renew_lookup(entry) or self.rank.stopped or dp is None:
            return
        engine = entry.engine
        if dp not in self._found.get(engine, ()):
            mapping = self.mapping(engine)
            known = self._endpoints.setdefault(engine, {})
            sizes = self.host.plan(engine).sizes
            targets = contacts(engine, sizes, dp, mapping)
            missing = next((node for node in targets if node not in known), None)
            if missing is not None:
                self._ask_endpoint(entry, missing, dp, failures, is_retry)
                return
            peers = [
                self._route(bit, node, known[node], mapping, sizes) for node, bit in targets.items()
            ]
            self._found.setdefault(engine, {})[dp] = tuple(peers), self._unwritten_layers(peers)
        routes, layer_error = self._found[engine][dp]
        self._finish(entry, routes, layer_error)

    def _route(self, bit: int, node: str, epoch: int, mapping: Mapping, sizes: Sizes) -> PeerRank:
        is_dummy = mapping.has_dummies and NodeName.parse(node).tp != mapping.tp_ranks[0]
        guard = self.host.write_guard if fences(self.host.profile) else ""
        path = self.host.path_to(node, epoch)
        return PeerRank(
            bit=bit,
            node=node,
            epoch=epoch,
            dummy=is_dummy,
            protection=protection(guard, path),
            sizes=sizes,
            siblings=mapping.destinations_required,
        )

    def _unwritten_layers(self, routes: list[PeerRank]) -> str | None:
        """Name the layers that would have no writer (S5). Returns None if none is known."""
        # Each contacted TP index must cover all layers with its own pipeline stages.
        stages: dict[int, list[tuple[int, ...]]] = {}
        for route in routes:
            peer = self.rank.peers.find(route.node, route.epoch)
            if peer is None or not peer.layers:
                return None
            stages.setdefault(NodeName.parse(route.node).tp, []).append(peer.layers)
        # An optional layer that one of them writes must be written by all.
        every_stage = [stage for layers in stages.values() for stage in layers]
        required = required_layers(self.rank.config.all_groups, every_stage)
        gaps = [unwritten_layers(required, layers) for layers in stages.values()]
        return next(filter(None, gaps), None)

    def _ask_endpoint(
        self, entry: Entry, node: str, dp: int, failures: int, is_retry: bool
    ) -> None:
        query = (node, None if asks_together(self.host.profile) else entry)
        if query in self._fetching:
            self._fetching[query][entry] = (dp, failures)
            return
        self._fetching[query] = {entry: (dp, failures)}
        answered = partial(self._endpoint_answered, entry.engine, query)
        self._request(entry.engine, "GET /route", node, failures if is_retry else 0, answered)

    def _endpoint_answered(
        self, engine: str, query: EndpointQuery, status: int | str, body: Any
    ) -> None:
        """Cache a usable endpoint and continue its lookups, or else retry or fail them."""
        if self.rank.stopped:
            return
        node, _ = query
        if status != 200:
            # A server that has lost this rank may list another topology.
            self.drop(engine)
            self._retry_or_fail(query, status, problem=None)
            return

        listing = Listing.of(body[node])
        standing = self.rank.peers.listed(node, listing)
        if may_use(self.host.profile, standing == "usable"):
            self._endpoints.setdefault(engine, {})[node] = listing.epoch
            self._found.pop(engine, None)
            self._go_on(query, is_retry=False)
            return

        self.host.mark(self.rank.node, "stale_route_refused")
        problem = None
        if standing == "conflict":
            reason = f"{node} reuses an earlier process's epoch; give it a new one"
            problem = Problem(reason=reason, cause="epoch_conflict")
        elif standing == "unusable":
            peer = self.rank.peers.find(node, listing.epoch)
            problem = None if peer is None else peer.problem
        self._retry_or_fail(query, status, problem)

    def _retry_or_fail(
        self, query: EndpointQuery, status: int | str, problem: Problem | None
    ) -> None:
        """Handle the requests whose query gave no usable endpoint.

        problem: why the listed process cannot be used, if a retry would not change that.
        """
        profile = self.host.profile
        asking = self._fetching[query]
        # A server that lists a lost process may soon list its successor, so no limit applies.
        awaits_successor = status in (200, SUSPENDED)
        counts_as_attempt = status != SUSPENDED
        for entry, (dp, failures) in list(asking.items()):
            asking[entry] = (dp, failures + 1 if counts_as_attempt and self._is_open(entry) else 1)
            is_exhausted = not awaits_successor and gives_up_endpoint(profile, failures + 1, status)
            if not self._renew_lookup(entry):
                del asking[entry]
            elif problem is not None:
                self.host.explain(entry.incarnation, problem.reason)
                self._fail(entry, problem.cause)
                del asking[entry]
            elif is_exhausted and self._is_open(entry):
                self._fail(entry, f"route_{status}")
                # The lookup may go on, to notify prefill of this failure.
                if not self._renew_lookup(entry):
                    del asking[entry]
        if asking:
            self.host.later(profile.number("topology_retry_s"), self._go_on, query)
        else:
            del self._fetching[query]

    def _go_on(self, query: EndpointQuery, is_retry: bool = True) -> None:
        """Continue the lookups that waited for this endpoint, in the order of their arrival."""
        waiting = self._fetching.pop(query)
        self.rank.timers.spread(
            lambda entry: self._fetch(entry, *waiting[entry], is_retry), list(waiting)
        )

    def _finish(self, entry: Entry, peers: tuple[PeerRank, ...], layer_error: str | None) -> None:
        """Deliver the routes to the request's room, or to the owner if it was rejected."""
        rank = self.rank
        own = entry.incarnation
        if entry.rejected is not None:
            self._owner.looked_up(own, peers)
            return
        self._on_found(own, peers)
        mask = sum([1 << peer.bit for peer in peers])
        rank.deliver("RoutesResolved", own, (mask, self.mapping(entry.engine).responses_required))
        if layer_error is not None:
            rank.fail(own, "layout_mismatch", layer_error)
        rank.deliver("SetupFinished", own)
        rank.client.setup_finished(entry)

    def _fail(self, entry: Entry, cause: str) -> None:
        # One answer may fail thousands of requests, so they are handled in slices.
        self.rank.timers.spread(partial(self._fail_now, cause), [entry])

    def _fail_now(self, cause: str, entry: Entry) -> None:
        """Fail a lookup. The table decides what SetupFinished then does (sglang#24772)."""
        if entry.rejected is not None:
            self._owner.looked_up(entry.incarnation, ())
            return
        self.host.mark(self.rank.node, "setup_failed")
        self.rank.deliver("RouteUnavailable", entry.incarnation, cause)
        self.rank.deliver("SetupFinished", entry.incarnation)
        self.rank.client.setup_finished(entry)

    # -- HTTP

    def _request(
        self, engine: str, route: str, detail: HttpDetail, repeat: int, reply: Reply
    ) -> None:
        """Send one HTTP request. With http_calls = "blocking", the scheduler waits for it."""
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

    def defer_if_blocked(self, resume: Callable[[], None]) -> bool:
        """Defer ``resume`` until a blocking HTTP call ends. Returns False if there is none."""
        if self._blocked_by is not None:
            self._resume = resume
        return self._blocked_by is not None

    def _unblocked(
        self,
        call: BlockingCall,
        began_s: float,
        route: str,
        reply: Reply,
        status: int | str,
        body: Any,
    ) -> None:
        """Record how long the scheduler was blocked, resume it, and pass on the reply."""
        host = self.host
        if not self.rank.stopped:
            host.emit(Stalled(host.now, self.rank.node, host.now - began_s, route))
        if self._blocked_by is call:
            self._blocked_by = None
        if self._resume is not None:
            host.after(0.0, self._resume)
            self._resume = None
        reply(status, body)
