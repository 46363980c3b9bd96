"""Makes a rank's HTTP calls to bootstrap servers, and keeps what it learns from them.

The calls are registrations, lookups and health checks. On decode, a request names the server, so
its address and its answers are untrusted.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple
from zlib import crc32

from kvpoll.runtime.bootstrap.allowed import AllowedPrefills
from kvpoll.runtime.bootstrap.client import Act, BootstrapClient, Caller
from kvpoll.runtime.bootstrap.client import Reply as HttpReply
from kvpoll.runtime.bootstrap.proofs import Prover
from kvpoll.runtime.bootstrap.rows import Coordinate, Endpoint, RankInfo, Topology, query_token
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.first_contact import FirstContacts
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.system.own_host import own_token
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.limit_scale import how_to_raise, scale
from kvpoll.spec.node_name import NodeName, OwnName
from kvpoll.spec.protocol import Profile
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import engine_of
from kvpoll.statemachine.decisions import MISMATCH, probes_ranks, watches_server
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.hosting.probes import ServerWatch
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import HttpDetail, Listing, Plan, Problem, Reply
from kvpoll.statemachine.ranks.rank import Rank

ENTRIES_MAX: Final = 4096
"""Beyond this size, the tables of problems and mismatches evict their oldest entry."""

ENGINES_MAX: Final = 1024
"""Beyond this many prefill engines, decode forgets the oldest that no request needs."""

ALIASES_MAX: Final = 16
"""Most bootstrap addresses under which one prefill rank is known. Each slows its messages."""

FIRST_WAIT_S: Final = 0.002
"""The first pause of a lookup that waits for unanswered ranks. Each further one is doubled."""

FOREIGN_SERVER: Final = (
    "this is SGLang's own bootstrap server, which lists neither the epoch, the layers nor the "
    "features of a rank, so decode could not check its KV; "
    "register prefill at `kvpoll serve` or a BootstrapServer"
)

_log = logging.getLogger("kvpoll.runtime")


def rank_info(
    plane: ControlPlane,
    layout: Layout,
    sizes: Sizes,
    place: Coordinate,
    follows_room: bool,
    dp_attention: bool,
    http_port: int | None = None,
    tables: str = "",
) -> RankInfo:
    """Build the registration of the prefill rank at ``place``. tables: ``own_tables``."""
    ip, _, port = plane.endpoint.removeprefix("tcp://").rpartition(":")
    kind = "attn_dp" if dp_attention else "system_dp"
    dp: dict[str, Any] = {f"{kind}_size": sizes.dp, f"{kind}_rank": place.dp}
    return RankInfo(
        rank_ip=ip,
        rank_port=int(port),
        page_size=layout.page_tokens,
        kv_cache_dtype=layout.dtype,
        attn_tp_size=sizes.tp,
        attn_tp_rank=place.tp,
        attn_cp_size=sizes.cp,
        attn_cp_rank=place.cp,
        pp_size=sizes.pp,
        pp_rank=place.pp,
        **dp,
        load_balance_method="follow_bootstrap_room" if follows_room else "total_requests",
        process_epoch=plane.epoch,
        rank_name=plane.node,
        node=plane.node,
        layers=layout.all_layers,
        wire_version=wire.VERSION,
        features=wire.features(tables),
        prefill_http_port=http_port,
    )


class Response(NamedTuple):
    """What a bootstrap server has answered. text: its body, unless that is data."""

    route: str
    status: int | str
    text: str | None

    def __str__(self) -> str:
        summary = f"{self.route} {self.status}"
        return summary if self.text is None else f"{summary}: {self.text}"


class Lookups:
    """Makes one rank's bootstrap calls in another thread, and delivers the answers in the loop.

    servers: the bootstrap address of each engine whose name is not that address.
    info: the registration of a prefill rank.
    fits: returns why a prefill topology cannot serve this rank, or None.
    allowed: the addresses that a decode rank may contact.
    unanswered: the listed ranks that have not answered yet.

    It keeps these results:

    plans: the topology of each prefill engine.
    mismatches: why an engine cannot be used.
    server_problems: by engine, how the latest call to its server has failed. Any thread may read
        it.
    last_response: the latest one of any server.
    """

    def __init__(
        self,
        rank: Rank,
        profile: Profile,
        loop: Loop,
        layout: Layout,
        servers: dict[str, str],
        token: str | None,
        info: RankInfo | None,
        fits: Callable[[Topology], str | None],
        allowed: AllowedPrefills,
        unanswered: FirstContacts,
    ) -> None:
        self.plans: dict[str, Plan] = {}
        self.mismatches: dict[str, str] = {}
        self.server_problems: dict[str, str] = {}
        self.last_response: Response | None = None
        self.is_suspended = False  # The unregistration announces a successor.
        self._rank = rank
        self._loop = loop
        self._layout = layout
        self._servers = servers
        self._info = info
        self._fits = fits
        self._allowed = allowed
        self._aliases_max = ALIASES_MAX * scale()
        self._unanswered = unanswered
        self._token = token
        self._prover: Prover | None = None
        if info is None:
            self._token = token or _default_token()
            self._prover = Prover(self._token) if self._token else None
        self._own_server: ServerWatch | None = None
        self._server_watches: dict[str, ServerWatch] = {}
        self._profile = profile
        # The HTTP client waits in real time, while the loop's time may run faster.
        wall_profile = profile.with_values(
            {"http_timeout_s": profile.number("http_timeout_s") / loop.speed}
        )
        self.caller = Caller(loop.post, partial(self._connect, wall_profile))

    def _connect(self, profile: Profile, address: str) -> BootstrapClient:
        """Create a client. Only an address from this rank's settings gets a bearer token."""
        if self._info is not None:
            return BootstrapClient(address, profile, self._token)
        if self._token and self._allowed.names_server(address):
            return BootstrapClient(address, profile, query_token(self._token))
        return BootstrapClient(address, profile, prover=self._prover)

    def start(self) -> None:
        """Register a prefill rank, and start the health checks of the known bootstrap servers."""
        if isinstance(self._rank, Sender):
            self._rank.registrar.register("Started")
            if watches_server(self._profile):
                self._own_server = ServerWatch(self._rank, self._rank.config.engine)
                self._check_server(self._own_server)
        else:
            for engine in self._servers:
                self.watch_server(engine)

    def dp_ranks(self, engine: str) -> int:
        """Return how many DP ranks a prefill engine had at its latest lookup, or 0 before the
        first.

        Any thread may call this.
        """
        plan = self.plans.get(engine)
        return 0 if plan is None else plan.sizes.dp

    # -- health checks

    @property
    def is_bootstrap_down(self) -> bool:
        """Return whether this prefill rank's bootstrap server has stopped answering.

        Any thread may read this.
        """
        return self._own_server is not None and self._own_server.is_down

    def watch_server(self, engine: str) -> None:
        """Start the health checks of a bootstrap server, if the profile does not probe ranks."""
        if not probes_ranks(self._profile) and engine not in self._server_watches:
            self._server_watches[engine] = ServerWatch(self._rank, engine)
            self._check_server(self._server_watches[engine])

    def _check_server(self, watch: ServerWatch) -> None:
        def answered(reply: HttpReply) -> None:
            watch.answered(reply.status, reply.body if isinstance(reply.body, int) else None)

        self._loop.after(self._profile.number("heartbeat_interval_s"), self._check_server, watch)
        self._call(watch.engine, lambda client: client.health(self._info), answered)

    # -- the rank's requests

    def request(self, engine: str, route: str, detail: HttpDetail, reply: Reply) -> None:
        """Send a request to an engine's bootstrap server. The loop later calls ``reply``."""
        if route == "GET /route" and isinstance(detail, str):
            self._look_up_rank(engine, detail, reply, FIRST_WAIT_S)
        else:
            self._request(engine, route, detail, reply)

    def _look_up_rank(self, engine: str, node: str, reply: Reply, wait_s: float) -> None:
        """Ask for a rank's address, once enough of the ranks before it have answered."""
        if self._unanswered.has_room_for(node):
            self._request(engine, "GET /route", node, reply)
        elif wait_s < self._profile.number("http_timeout_s"):
            self._loop.after(wait_s, self._look_up_rank, engine, node, reply, 2 * wait_s)
        else:
            problem = f"the listed ranks do not answer; run `kvpoll doctor --peer {engine}`"
            put_newest(self.mismatches, engine, problem, ENTRIES_MAX)
            self._loop.soon(reply, "timeout", None)

    def _request(self, engine: str, route: str, detail: HttpDetail, reply: Reply) -> None:
        act = partial(self._act, route, detail)
        on_reply = partial(self._answered, engine, route, detail, reply)
        is_queued = self._call(engine, act, on_reply)
        if not is_queued:  # The rank treats a full queue like a server that does not answer.
            self._loop.soon(reply, "timeout", None)

    def _call(self, engine: str, act: Act, then: Callable[[HttpReply], None]) -> bool:
        """Queue a call to an engine's bootstrap server. Returns False if its queue is full."""
        peers = self._rank.peers.instances(engine) if engine in self.plans else ()
        is_known = any(peer not in self._unanswered for peer in peers)
        return self.caller.submit(self._servers.get(engine, engine), act, then, is_known)

    def _act(self, route: str, detail: Any, client: BootstrapClient) -> Awaitable[HttpReply]:
        """Make the HTTP call for a route. Runs in the ``Caller``'s thread."""
        if route == "PUT /route":
            assert self._info is not None
            return client.register(self._info)
        if route == "DELETE /route":
            assert self._info is not None
            return client.unregister(
                self._info.coordinate, self._info.process_epoch, self.is_suspended
            )
        if route == "GET /route":
            return client.topology() if detail is None else client.endpoint(*coordinate(detail))
        if route == "POST /register_dp_rank":
            return client.register_dp_rank(*detail)
        keys, (engine, dp, epoch) = detail
        # This number tells the server which replica asks. The ranks of a group must send the same
        # one, and they may name their engine differently, so only a lone rank includes its name.
        replica_id = epoch + dp
        sizes = self._rank.config.sizes
        if sizes.pp == sizes.tp == sizes.cp == 1:
            replica_id ^= crc32(engine.encode())
        return client.query_dp_ranks(keys, replica_id)

    def _answered(
        self, engine: str, route: str, detail: Any, answered: Reply, reply: HttpReply
    ) -> None:
        """Record what a response says, and pass it to the rank in the rank's terms."""
        status: int | str = reply.status
        body = reply.body
        self.last_response = Response(route, status, text=body if isinstance(body, str) else None)
        if status == 200:
            self.server_problems.pop(engine, None)
        else:
            failure = _describe_failure(self._servers.get(engine, engine), route, reply)
            put_newest(self.server_problems, engine, failure, ENTRIES_MAX)
        problem = None
        if isinstance(body, Topology):
            problem = self._accept_topology(engine, body)
        elif isinstance(body, Endpoint):
            problem = self._accept_rank(engine, detail, body)
            body = {detail: listing_of(body)}
        elif route == "GET /route":
            hint = (
                f"GET {engine}/route: {status}; is this the address of prefill's bootstrap server?"
            )
            put_newest(self.mismatches, engine, hint, ENTRIES_MAX)
        if problem is not None:
            if self.mismatches.get(engine) != problem:
                text = "%s: prefill engine %s cannot be used: %s"
                _log.error(text, self._loop.plane.node, engine, problem)
            put_newest(self.mismatches, engine, problem, ENTRIES_MAX)
            status = MISMATCH
        answered(status, body)

    def _accept_topology(self, engine: str, topology: Topology) -> str | None:
        """Keep an engine's topology, or return why it cannot be used."""
        problem = self._fits(topology)
        if problem is not None:
            return problem
        if engine not in self.plans and len(self.plans) >= ENGINES_MAX:
            self._forget_idle(list(self.plans), count=len(self.plans) - ENGINES_MAX + 1)
        is_mla = all(group.kind == "mla" for _, group in self._layout.groups)
        self.plans[engine] = plan_of(topology, is_mla)
        return None

    def _accept_rank(self, engine: str, node: str, listed: Endpoint) -> str | None:
        """Return why a listed rank may not be contacted, or None."""
        problem = self._allowed.rank_problem(self._servers.get(engine, engine), listed.rank_ip)
        if problem is not None:
            return problem
        own_name = listed.rank_name or node
        # Otherwise one real rank could answer for thousands of listed ones.
        if coordinate(own_name) != coordinate(node):
            return f"it lists {own_name} as {coordinate(node).name}; check the bootstrap address"
        aliases = self._rank.peers.names_of(own_name)
        if len(aliases) >= self._aliases_max and node not in (own_name, *aliases):
            self._forget_idle([engine_of(alias) for alias in aliases], count=self._aliases_max)
            if len(self._rank.peers.names_of(own_name)) >= self._aliases_max:
                return (
                    f"requests name {own_name} by {self._aliases_max} other addresses; "
                    f"use one of them, or {how_to_raise()}"
                )
        return None

    def _forget_idle(self, engines: list[str], count: int) -> None:
        """Forget up to ``count`` of these engines, as far as no request needs them."""
        assert isinstance(self._rank, Receiver)
        for engine in islice(self._rank.idle_engines(engines), count):
            self._rank.peers.forget_engine(engine)
            self.plans.pop(engine, None)


def _default_token() -> str | None:
    try:
        return own_token()
    except BadInput:
        # Without a state folder, no server of this user has a default token either.
        return None


def _describe_failure(address: str, route: str, reply: HttpReply) -> str:
    server = f"the bootstrap server {address}"
    if reply.status == "refused":
        return f"{server} refuses connections: start it with BootstrapServer() or `kvpoll serve`"
    if reply.status == "timeout":
        return f"{server} does not answer"
    return f"{server} has answered {route} with {reply.status}: {reply.body}"


def listing_of(listed: Endpoint) -> Listing:
    """Convert a bootstrap server's response about one rank for the peer table."""
    address = f"tcp://{listed.rank_ip}:{listed.rank_port}"
    problem = wire.version_problem(str(listed.rank_name), listed.wire_version)
    unusable = None if problem is None else Problem(reason=problem, cause="wrong_version")
    return Listing(
        epoch=listed.process_epoch or 0,
        address=address,
        own_name=OwnName(listed.rank_name) if listed.rank_name else None,
        layers=listed.layers or (),
        problem=unusable,
        features=tuple(listed.features or ()),
    )


def server_name(engine: str) -> str:
    """Return the name of an engine's bootstrap server in traces, such as ``B0`` for ``P0``."""
    return NodeName.parse(engine).bootstrap_server


def coordinate(node: str) -> Coordinate:
    """Parse a rank's position in its engine from its name."""
    name = NodeName.parse(node)
    return Coordinate(dp=name.dp, cp=name.cp, tp=name.tp, pp=name.pp)


def plan_of(topology: Topology, mla: bool) -> Plan:
    """Return what decode needs in order to map its ranks to prefill's.

    ``mla`` comes from decode's own layout, because no server reports it.
    """
    sizes = Sizes(
        dp=topology.dp_size, pp=topology.pp_size, tp=topology.attn_tp_size, cp=topology.attn_cp_size
    )
    return Plan(sizes=sizes, follows_room=topology.follow_bootstrap_room, mla=mla)
