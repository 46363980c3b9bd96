"""The simulated router and its clients: draws rooms, dispatches both legs of a request, and joins
their responses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Protocol

from kvpoll.spec.trace import Admitted, GivenUp, Resulted
from kvpoll.spec.vocabulary import DECLINED, DRAINING
from kvpoll.statemachine.mapping import map_ranks
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request, contacts, replica_names
from kvpoll.statemachine.roles import Machines, Routed

ROOM_BITS = 63
"""The bits of a room that this router draws, as SGLang's does. A scenario may name any room up to
``ROOM_MAX``.
"""

SIDES = ("prefill", "decode")


class RouterHost(Protocol):
    """What a router needs from the simulator, the explorer or a cluster of real processes."""

    machines: Machines

    @property
    def now(self) -> float:
        """The seconds since the start of the run."""

    def after(self, delay_s: float, function: Callable[..., None], /, *arguments: Any) -> object:
        """Call a function later."""

    def emit(self, event: Admitted | GivenUp | Resulted, /) -> None:
        """Trace an event."""

    def mark(self, node: str, mark: str) -> None:
        """Count a mark that a scenario may expect."""


class Fleet(Protocol):
    """The engines that a router dispatches to.

    prefill, decode: what every engine of that side looks like. load_balance: how prefill's
    controller picks a DP rank, by room, least requests, or least tokens. follows_room: does it
    dispatch by room mod dp? mla: does every tensor rank of prefill hold the same KV? latency_s: how
    long it takes to learn that nobody listens. prefill_first: decode gets a request when prefill
    has answered (vLLM), not at the same moment (SGLang).
    avoids_draining, fails_over: as in ``Topology``.
    """

    prefill: EngineShape
    decode: EngineShape
    load_balance: str
    follows_room: bool
    mla: bool
    latency_s: float
    prefill_first: bool
    avoids_draining: bool
    fails_over: bool

    def share(self, tokens: int) -> float:
        """How much of what the ranks of a request can serve at once a prompt
        takes (``share_of``).
        """

    def command(
        self, engine: str, leader: str, request: Request, message: str, command: tuple[Any, ...]
    ) -> bool:
        """Hand a command to an engine's controller, which hands it to ``leader``. False: the
        connection is refused.
        """

    def draw(self, bits: int) -> int:
        """A random room number of this many bits."""


class Router:
    """Dispatches every request to one prefill and one decode replica.

    computing: requests that have not been sent to decode yet. draining: engines that get no new
    requests. held_drains: those of them whose drain has not started, because a computing request
    will still come to them. failed_over: requests whose decode leg has gone to a second engine.
    FORGETTABLE: caches and counters, which decide nothing.
    """

    FORGETTABLE: ClassVar = {"causes", "succeeded", "ttft_s"}

    def __init__(self, host: RouterHost, fleet: Fleet) -> None:
        self.host = host
        self.fleet = fleet
        self.active: dict[str, tuple[Request, Routed]] = {}
        self.computing: set[str] = set()
        self.draining: set[str] = set()
        self.held_drains: set[str] = set()
        self.sent_to_draining: set[str] = set()
        self.failed_over: set[str] = set()
        self.attempts: dict[int, int] = {}
        self.override: Callable[[Request], int] | None = None
        self.reuse_room: Callable[[], int | None] | None = None
        self._is_withheld = False
        self.before_dispatch: list[Callable[[Request], None]] = []
        self.admitted = 0
        self.succeeded = 0
        self.causes: dict[str, int] = {}
        self.ttft_s: list[float] = []
        self._load: dict[tuple[int, int], int] = {}
        self._names: dict[tuple[str, tuple[int, int]], tuple[str, ...]] = {}
        self._writers_of: dict[tuple[str, int], tuple[tuple[str, ...], ...]] = {}

    def submit(
        self, rid: str, input_tokens: int, output_tokens: int, room: int | None = None
    ) -> Request:
        """A client's request arrives: draw a room (or take the one that it names), pick replicas,
        send both legs.
        """
        host, fleet = self.host, self.fleet
        number = self.admitted
        self.admitted += 1
        pair = self._use(room)
        prefill = number % fleet.prefill.count
        decode = number % fleet.decode.count
        decode_dp = (number // fleet.decode.count) % fleet.decode.sizes.dp
        request = Request(
            rid,
            pair,
            host.now,
            input_tokens,
            output_tokens,
            prefill,
            self._prefill_dp(pair[0], prefill),
            decode,
            decode_dp,
        )
        if self.override is not None:
            request = request._replace(prefill_dp=self.override(request))
        self._weigh(request, 1)
        self.active[rid] = (request, Routed())
        self._trace_admission(request)
        for hook in self.before_dispatch:
            hook(request)
        if fleet.prefill_first:
            self.computing.add(rid)
        for side in SIDES:
            is_draining = self.draining and self._engine(side, request) in self.draining
            if is_draining:
                host.emit(GivenUp(host.now, "R", pair, "endpoint_draining"))
                self.sent_to_draining.add(rid)
            if is_draining and fleet.avoids_draining:
                host.after(0.0, self.leg_answered, request, side, "endpoint_draining")
            elif not (self._is_withheld if side == "prefill" else fleet.prefill_first):
                self._send(side, request, "Request", ("open", request))
        self._is_withheld = False
        return request

    def _trace_admission(self, request: Request) -> None:
        admitted = Admitted(
            t=self.host.now,
            node="R",
            rid=request.rid,
            pair=request.pair,
            prefill=self._ranks("prefill", request),
            decode=self._ranks("decode", request),
            writers=self._writers(request),
            share=self.fleet.share(request.input_tokens),
        )
        self.host.emit(admitted)

    def withhold_from_prefill(self, request: Request, cause: str) -> None:
        """For ``before_dispatch``: prefill's scheduler never gets this request. The caller answers
        that leg.
        """
        self.host.emit(GivenUp(self.host.now, "R", request.pair, cause))
        self._is_withheld = True

    def drain(self, engine: str) -> None:
        """Send an engine no new requests, and order its replicas to drain once they have all those
        admitted before.
        """
        self.draining.add(engine)
        self.held_drains.add(engine)
        self._order_drains()

    def _order_drains(self) -> None:
        expecting = {self._engine("decode", self.active[rid][0]) for rid in self.computing}
        for engine in sorted(self.held_drains - expecting):
            self.held_drains.remove(engine)
            side, number = "prefill" if engine[0] == "P" else "decode", int(engine[1:])
            for dp in range(getattr(self.fleet, side).sizes.dp):
                self._send(
                    side,
                    Request("all", (0, 0), 0.0, 0, 0, number, dp, number, dp),
                    "Drain",
                    ("drain",),
                )

    def engine_drained(self, engine: str) -> None:
        """A drained engine has exited. Only a request that was sent during the drain can still wait
        for it.
        """
        self.draining.discard(engine)
        for request, _ in [self.active[rid] for rid in sorted(self.sent_to_draining)]:
            self._break_connection(request, engine)

    def _use(self, named: int | None) -> tuple[int, int]:
        """The room of a request, and how often its number has been used before."""
        room = self.reuse_room() if named is None and self.reuse_room is not None else named
        if room is None:
            return (self.fleet.draw(ROOM_BITS) or 1, 0)
        self.attempts[room] = self.attempts.get(room, 0 if named is None else -1) + 1
        return (room, self.attempts[room])

    def _prefill_dp(self, room: int, prefill: int) -> int:
        """The DP controller's choice: by room, or the least loaded (requests or tokens)."""
        dp = self.fleet.prefill.sizes.dp
        if self.fleet.follows_room:
            return room % dp
        return min(range(dp), key=lambda rank: self._load.get((prefill, rank), 0))

    def _weigh(self, request: Request, sign: int) -> None:
        key = (request.prefill, request.prefill_dp)
        weight = request.input_tokens if self.fleet.load_balance == "total_tokens" else 1
        self._load[key] = self._load.get(key, 0) + sign * weight

    def _ranks(self, side: str, request: Request) -> tuple[str, ...]:
        is_prefill = side == "prefill"
        place = (
            (request.prefill, request.prefill_dp)
            if is_prefill
            else (request.decode, request.decode_dp)
        )
        known = self._names.get((side, place))
        if known is None:
            sizes = self.fleet.prefill.sizes if is_prefill else self.fleet.decode.sizes
            known = self._names[side, place] = replica_names(
                self._engine(side, request), sizes, place[1]
            )
        return known

    def _writers(self, request: Request) -> tuple[tuple[str, ...], ...]:
        """For each decode rank, the prefill ranks that have to write to it; the first one fills its
        aux row.
        """
        engine, dp = f"P{request.prefill}", request.prefill_dp
        known = self._writers_of.get((engine, dp))
        if known is None:
            prefill, decode, mla = self.fleet.prefill.sizes, self.fleet.decode.sizes, self.fleet.mla
            mappings = [
                map_ranks(prefill, decode, tp, mla, pp)
                for pp in range(decode.pp)
                for tp in range(decode.tp)
            ]
            known = self._writers_of[engine, dp] = tuple(
                [
                    tuple(contacts(engine, prefill, dp, mapping, with_dummies=False))
                    for mapping in mappings
                ]
            )
        return known

    def _send(self, side: str, request: Request, message: str, command: tuple[Any, ...]) -> None:
        """One message to an engine's controller; a dead engine refuses, a severed one loses it."""
        engine, leader = self._engine(side, request), self._ranks(side, request)[0]
        is_heard = self.fleet.command(engine, leader, request, message, command)
        if not is_heard and message == "Request":
            self.host.after(
                self.fleet.latency_s, self.leg_answered, request, side, "connection_refused"
            )

    def _engine(self, side: str, request: Request) -> str:
        return f"P{request.prefill}" if side == "prefill" else f"D{request.decode}"

    # -- what comes back

    def leg_answered(self, request: Request, side: str, cause: str | None) -> None:
        """An engine answered a leg with its first token; or with an error, or the connection broke,
        for this cause.
        """
        is_turned_away = side == "decode" and cause in (DRAINING, DECLINED)
        if request.rid in self.failed_over:
            current, _ = self.active[request.rid]
            if side == "decode" and request.decode != current.decode:
                return  # The connection to the first engine is closed.
            request = request._replace(decode=current.decode)
        elif is_turned_away and self.fleet.fails_over and request.rid in self.active:
            self._fail_over(request, cause)
            return
        if side == "prefill" and cause is None and request.rid in self.computing:
            self.computing.remove(request.rid)
            self._send("decode", request, "Request", ("open", request))
        well = "DecodeAnswered" if side == "decode" else "PrefillAnswered"
        self._step(request, well if cause is None else "LegFailed", (side, cause))

    def _fail_over(self, request: Request, cause: str | None) -> None:
        """Give the decode leg to the next engine, with the same room and attempt. Prefill's leg
        goes on.
        """
        request = request._replace(decode=(request.decode + 1) % self.fleet.decode.count)
        _, state = self.active[request.rid]
        self.active[request.rid] = (request, state)
        self.failed_over.add(request.rid)
        self.host.mark("R", "failed_over")
        # The invariants follow the ranks of the latest admission.
        self._trace_admission(request)
        if cause == DECLINED:
            self.host.emit(GivenUp(self.host.now, "R", request.pair, DECLINED))
        if any(self._engine(side, request) in self.draining for side in SIDES):
            self.host.emit(GivenUp(self.host.now, "R", request.pair, DRAINING))
            self.sent_to_draining.add(request.rid)
        if request.rid not in self.computing:
            self._send("decode", request, "Request", ("open", request))

    def client_leaves(self, rid: str) -> bool:
        """The client closes its connection. False when its request is already over."""
        if rid not in self.active:
            return False
        request, _ = self.active[rid]
        self.host.emit(GivenUp(self.host.now, "R", request.pair, "client_left"))
        self._step(request, "ClientLeft", None)
        return True

    def engine_crashed(self, name: str) -> None:
        """Connections to a dead engine are reset."""
        self.draining.discard(name)
        self.held_drains.discard(name)
        for request, _ in list(self.active.values()):
            self._break_connection(request, name)

    def _break_connection(self, request: Request, engine: str) -> None:
        for side in self._open_legs(request):
            if self._engine(side, request) == engine:
                self.host.after(
                    self.fleet.latency_s, self.leg_answered, request, side, "engine_crashed"
                )

    def _step(self, request: Request, fact: str, detail: Any) -> None:
        if request.rid not in self.active:
            return
        _, state = self.active[request.rid]
        state, orders = self.host.machines.router.step(state, fact, detail)
        self.active[request.rid] = (request, state)
        for order, argument in orders:
            if order == "AnswerClient":
                self._answer(request, state, argument == "ok")
            elif order == "CancelLeg":
                self._cancel(request, argument, state.cause or "cancelled")
        if request.rid not in self.active:
            self.computing.discard(request.rid)
        if self.held_drains:
            self._order_drains()

    def _answer(self, request: Request, state: Routed, ok: bool) -> None:
        host = self.host
        del self.active[request.rid]
        self.sent_to_draining.discard(request.rid)
        self.failed_over.discard(request.rid)
        self._weigh(request, -1)
        ttft_s = host.now - request.t if ok else None
        if ttft_s is not None:
            self.succeeded += 1
            self.ttft_s.append(ttft_s)
        else:
            cause = (state.cause or "unknown").partition(":")[0]
            self.causes[cause] = self.causes.get(cause, 0) + 1
        host.emit(Resulted(host.now, "R", request.rid, request.pair, ok, state.cause, ttft_s))

    def cancel(self, request: Request, side: str | None, cause: str) -> None:
        """Abort one leg of a request, or both. No effect on a leg that is not open."""
        if side is None or side in self._open_legs(request):
            self.host.emit(GivenUp(self.host.now, "R", request.pair, cause))
            self._cancel(request, side, cause)
            # prefill's answer may be on its way, and must not reach decode
            if request.rid in self.computing:
                self._step(request, "LegFailed", ("prefill", cause))

    def _open_legs(self, request: Request) -> tuple[str, ...]:
        """With prefill first only one leg is open at a time."""
        return (
            SIDES
            if not self.fleet.prefill_first
            else SIDES[:1]
            if request.rid in self.computing
            else SIDES[1:]
        )

    def _cancel(self, request: Request, side: str | None, cause: str) -> None:
        for leg in self._open_legs(request):
            if side is None or leg == side:
                self._send(leg, request, "Cancel", ("abort", request.rid, cause))
