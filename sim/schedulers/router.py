"""Simulates the router, which sends a request to both sides and joins their responses.

The request to one side is called a leg.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Protocol

from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.router_health import CLIENT_ERRORS, EngineHealth
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Admitted, GivenUp, HealthReported, Resulted
from kvpoll.spec.vocabulary import DECLINED, DRAINING, NO_WORKER
from kvpoll.statemachine.mapping import map_ranks
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request, contacts, replica_names
from kvpoll.statemachine.roles import Machines
from kvpoll.statemachine.states import Routed

ROOM_BITS = 63
"""This router draws rooms of this many bits, as SGLang's does.

A scenario may name any room up to ``ROOM_MAX``.
"""

SIDES = ("prefill", "decode")


class RouterHost(Protocol):
    """Declares what a router needs from the simulator, the explorer or a cluster of real
    processes.
    """

    machines: Machines

    @property
    def now(self) -> float:
        """Return the seconds since the start of the run."""

    def after(self, delay_s: float, function: Callable[..., None], /, *arguments: Any) -> object:
        """Call a function later."""

    def emit(self, event: Admitted | GivenUp | HealthReported | Resulted, /) -> None:
        """Trace an event."""

    def mark(self, node: str, mark: str) -> None:
        """Count a mark that a scenario may expect."""


class Fleet(Protocol):
    """Describes the engines that a router dispatches to.

    prefill, decode: the shape of every engine of that side.
    load_balance: how prefill's controller picks a DP rank: by room, requests or tokens.
    follows_room: the controller dispatches by room mod dp.
    mla: every TP rank of prefill holds the same KV.
    latency_s: how long it takes to learn that a connection is refused.
    prefill_first: decode gets a request after prefill's answer (vLLM), not at once (SGLang).
    avoids_draining, fails_over: as in ``Topology``.
    knows_failovers: the ranks can tell a failover from the room's next request.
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
    knows_failovers: bool

    def share(self, request: Request) -> float:
        """Return the fraction of its ranks' capacity that a request takes (``share_of``)."""

    def command(
        self, engine: str, leader: str, request: Request, message: str, command: Command
    ) -> bool:
        """Send a command to an engine's ``leader`` rank. Return False if it refuses to connect."""

    def draw(self, bits: int) -> int:
        """Draw a random room number of this many bits."""


class Router:
    """Dispatches every request to one prefill and one decode replica.

    active: each unanswered request and the state of its machine, by request id.
    computing: the requests that have not been sent to decode yet.
    prefilled: the active requests that prefill has answered.
    draining: the engines that get no new requests.
    scaled_down: the engines that stay away after their drain.
    held_drains: those whose drain waits, because a computing request will still come to them.
    sent_to_draining: pairs of a request id and an engine that was draining when it got the leg.
    failed_over: the requests whose decode leg has gone to a second engine.
    cancelled: the active requests whose decode leg has been aborted, if the router fails over.
    stayed: how many clients were to leave when they already had their response.
    attempts: the latest attempt in each room that was named or reused.
    override, reuse_room, before_dispatch: where faults intervene (``FaultRouter``).
    health: what it knows of the engines. Without it, the router takes every engine for available.
    FORGETTABLE: the records, which decide nothing and so are no part of an explored state.
    """

    FORGETTABLE: ClassVar = {"causes", "succeeded", "ttft_s", "prefilled", "stayed"}
    health: EngineHealth | None = None
    _was_ready: bool | None = None

    def __init__(self, host: RouterHost, fleet: Fleet, health: EngineHealth | None = None) -> None:
        self.host = host
        self.fleet = fleet
        if health is not None:
            self.health = health
        self.active: dict[str, tuple[Request, Routed]] = {}
        self.computing: set[str] = set()
        self.prefilled: set[str] = set()
        self.draining: set[str] = set()
        self.scaled_down: set[str] = set()
        self.held_drains: set[str] = set()
        self.sent_to_draining: set[tuple[str, str]] = set()
        self.failed_over: set[str] = set()
        self.cancelled: set[str] = set()
        self.attempts: dict[int, int] = {}
        self.override: Callable[[Request], int] | None = None
        self.reuse_room: Callable[[], int | None] | None = None
        self._is_withheld = False
        self.before_dispatch: list[Callable[[Request], None]] = []
        self.admitted = 0
        self.succeeded = 0
        self.stayed = 0
        self.causes: dict[str, int] = {}
        self.ttft_s: list[float] = []
        self._load: dict[tuple[int, int], int] = {}
        self._names: dict[tuple[str, tuple[int, int]], tuple[str, ...]] = {}
        self._writers_of: dict[tuple[str, int], tuple[tuple[str, ...], ...]] = {}

    def submit(
        self, rid: str, input_tokens: int, output_tokens: int, room: int | None = None
    ) -> Request:
        """Dispatch a client's request: pick its replicas and, unless it names one, its room."""
        host = self.host
        fleet = self.fleet
        number = self.admitted
        self.admitted += 1
        pair = self._choose_room(room)
        prefill = self._choose_engine("P", fleet.prefill.count, number)
        decode = self._choose_engine("D", fleet.decode.count, number)
        decode_dp = (number // fleet.decode.count) % fleet.decode.sizes.dp
        request = Request(
            rid=rid,
            pair=pair,
            t=host.now,
            input_tokens=input_tokens,
            output_tokens=output_tokens,
            prefill=prefill,
            prefill_dp=self._prefill_dp(pair[0], prefill),
            decode=decode,
            decode_dp=decode_dp,
        )
        if self.override is not None:
            request = request._replace(prefill_dp=self.override(request))
        self._add_load(request, sign=1)
        self.active[rid] = (request, Routed())
        self._trace_admission(request)
        if not all(self.is_available(self._engine(side, request)) for side in SIDES):
            host.emit(GivenUp(t=host.now, node="R", pair=pair, cause=NO_WORKER))
            self._answer(request, Routed(cause=NO_WORKER), ok=False)
            return request
        for hook in self.before_dispatch:
            hook(request)
        if fleet.prefill_first:
            self.computing.add(rid)
        for side in SIDES:
            is_draining = self.draining and self._engine(side, request) in self.draining
            if is_draining:
                host.emit(GivenUp(t=host.now, node="R", pair=pair, cause="endpoint_draining"))
                self.sent_to_draining.add((rid, self._engine(side, request)))
            is_held_back = self._is_withheld if side == "prefill" else fleet.prefill_first
            if is_draining and fleet.avoids_draining:
                host.after(0.0, self.leg_answered, request, side, "endpoint_draining")
            elif not is_held_back:
                self._send(side, request, "Request", ("open", request))
        self._is_withheld = False
        return request

    def _choose_engine(self, letter: str, count: int, turn: int) -> int:
        """Take a side's available engines in turn, without those that drain if any is left."""
        available = [number for number in range(count) if self.is_available(f"{letter}{number}")]
        away = self.draining | self.scaled_down if self.fleet.avoids_draining else ()
        serving = [number for number in available if f"{letter}{number}" not in away]
        candidates = serving or available or range(count)
        return candidates[turn % len(candidates)]

    # -- what it knows of the engines

    def is_available(self, engine: str) -> bool:
        """Return whether an engine may get requests."""
        return self.health is None or self.health.is_available(engine, self.host.now)

    def is_ready(self) -> bool:
        """Return what the router's own readiness check reports: each side has an engine."""
        assert self.health is not None
        sides = {
            NodeName.parse(name).role for name in self.health.checks if self.is_available(name)
        }
        return len(sides) == len(SIDES)

    def report_readiness(self) -> None:
        """Trace what the readiness check reports, if that has changed."""
        is_ready = self.is_ready()
        if is_ready != self._was_ready:
            self._was_ready = is_ready
            self.host.emit(HealthReported(t=self.host.now, node="R", healthy=is_ready))

    def health_checked(self, engine: str, has_passed: bool) -> None:
        """Take the result of one health check."""
        assert self.health is not None
        check = self.health.checks[engine]
        was_healthy = check.is_healthy
        check.record(has_passed)
        if was_healthy and not check.is_healthy:
            self.host.mark("R", "worker_unhealthy")

    def _count_outcome(self, health: EngineHealth, request: Request, cause: str | None) -> None:
        """Give the circuit breakers of both engines the outcome of a request that they have had."""
        is_refused = cause == NO_WORKER or (cause == DRAINING and self.fleet.avoids_draining)
        if is_refused or cause == "client_left":
            return
        for side in SIDES:
            breaker = health.breakers[self._engine(side, request)]
            if breaker.record(self.host.now, cause is None or cause in CLIENT_ERRORS):
                self.host.mark("R", "circuit_opened")
                self.report_readiness()
                self.host.after(health.settings.breaker_open_s, self.report_readiness)

    # -- dispatch

    def _trace_admission(self, request: Request) -> None:
        admitted = Admitted(
            t=self.host.now,
            node="R",
            rid=request.rid,
            pair=request.pair,
            prefill=self._ranks("prefill", request),
            decode=self._ranks("decode", request),
            writers=self._writers(request),
            share=self.fleet.share(request),
        )
        self.host.emit(admitted)

    def withhold_from_prefill(self, request: Request, cause: str) -> None:
        """Keep a request from prefill. Call this in ``before_dispatch``, and answer that leg."""
        self.host.emit(GivenUp(t=self.host.now, node="R", pair=request.pair, cause=cause))
        self._is_withheld = True

    def drain(self, engine: str) -> None:
        """Send an engine no new requests, and order its replicas to drain once they have all those
        admitted before.
        """
        self.draining.add(engine)
        self.held_drains.add(engine)
        self._start_drains()

    def _start_drains(self) -> None:
        """Start the drain of each engine that no computing request will still come to."""
        expecting = {self._engine("decode", self.active[rid][0]) for rid in self.computing}
        for engine in sorted(self.held_drains - expecting):
            self.held_drains.remove(engine)
            name = NodeName.parse(engine)
            side = "prefill" if name.is_prefill else "decode"
            shape = self.fleet.prefill if name.is_prefill else self.fleet.decode
            for dp in range(shape.sizes.dp):
                # Commands are routed by their request, so a placeholder addresses the replica.
                placeholder = Request(
                    rid="all",
                    pair=(0, 0),
                    t=0.0,
                    input_tokens=0,
                    output_tokens=0,
                    prefill=name.engine_number,
                    prefill_dp=dp,
                    decode=name.engine_number,
                    decode_dp=dp,
                )
                self._send(side, placeholder, "Drain", ("drain",))

    def engine_drained(self, engine: str) -> None:
        """Handle the exit of a drained engine.

        Only a request that was sent during the drain can still wait for it.
        """
        self.draining.discard(engine)
        waiting = [rid for rid, target in self.sent_to_draining if target == engine]
        for rid in sorted(waiting):
            request, _ = self.active[rid]
            self._break_connection(request, engine)

    def _choose_room(self, named: int | None) -> tuple[int, int]:
        """Choose the (room, attempt) of a request, which may have named its room."""
        room = named
        if room is None and self.reuse_room is not None:
            room = self.reuse_room()
        if room is None:
            return (self.fleet.draw(ROOM_BITS) or 1, 0)
        # Drawn rooms are not recorded, so one that a fault reuses has already had attempt 0.
        unrecorded_attempt = 0 if named is None else -1
        self.attempts[room] = self.attempts.get(room, unrecorded_attempt) + 1
        return (room, self.attempts[room])

    def _prefill_dp(self, room: int, prefill: int) -> int:
        """Choose a prefill DP rank: by room, or the one with the fewest requests or tokens."""
        dp = self.fleet.prefill.sizes.dp
        if self.fleet.follows_room:
            return room % dp
        return min(range(dp), key=lambda rank: self._load.get((prefill, rank), 0))

    def _add_load(self, request: Request, sign: int) -> None:
        key = (request.prefill, request.prefill_dp)
        weight = request.input_tokens if self.fleet.load_balance == "total_tokens" else 1
        self._load[key] = self._load.get(key, 0) + sign * weight

    def _ranks(self, side: str, request: Request) -> tuple[str, ...]:
        """Return the names of the ranks that serve a request on one side."""
        if side == "prefill":
            number = request.prefill
            dp = request.prefill_dp
            sizes = self.fleet.prefill.sizes
        else:
            number = request.decode
            dp = request.decode_dp
            sizes = self.fleet.decode.sizes
        key = (side, (number, dp))
        if key not in self._names:
            self._names[key] = replica_names(self._engine(side, request), sizes, dp)
        return self._names[key]

    def _writers(self, request: Request) -> tuple[tuple[str, ...], ...]:
        """Return the prefill ranks that write to each decode rank. The first fills the aux row."""
        engine = f"P{request.prefill}"
        dp = request.prefill_dp
        writers = self._writers_of.get((engine, dp))
        if writers is None:
            prefill = self.fleet.prefill.sizes
            decode = self.fleet.decode.sizes
            mla = self.fleet.mla
            mappings = [
                map_ranks(prefill, decode, tp, mla, pp)
                for pp in range(decode.pp)
                for tp in range(decode.tp)
            ]
            writers = tuple(
                [
                    tuple(contacts(engine, prefill, dp, mapping, with_dummies=False))
                    for mapping in mappings
                ]
            )
            self._writers_of[engine, dp] = writers
        return writers

    def _send(self, side: str, request: Request, message: str, command: Command) -> None:
        """Send a command to an engine. A dead engine refuses it, and a severed link loses it."""
        engine = self._engine(side, request)
        leader = self._ranks(side, request)[0]
        is_connected = self.fleet.command(engine, leader, request, message, command)
        if not is_connected and message == "Request":
            self.host.after(
                self.fleet.latency_s, self.leg_answered, request, side, "connection_refused"
            )

    def _engine(self, side: str, request: Request) -> str:
        return f"P{request.prefill}" if side == "prefill" else f"D{request.decode}"

    # -- what comes back

    def leg_answered(self, request: Request, side: str, cause: str | None) -> None:
        """Handle the end of a leg: its first token if ``cause`` is None, or else its failure."""
        is_turned_away = side == "decode" and cause in (DRAINING, DECLINED)
        if request.rid in self.failed_over:
            current, _ = self.active[request.rid]
            if side == "decode" and request.decode != current.decode:
                return  # The connection to the first engine is closed.
            request = request._replace(decode=current.decode)
        elif is_turned_away and self._may_fail_over(request):
            self._fail_over(request, cause)
            return
        elif cause == DRAINING and self._is_about_to_fail_over(request):
            # Prefill has passed the rejection on faster than decode. The trace must show that a
            # healthy replica would have served the request (L8).
            self._fail_over(request, cause)
            request, _ = self.active[request.rid]
        if side == "prefill" and cause is None and request.rid in self.computing:
            self.computing.remove(request.rid)
            self._send("decode", request, "Request", ("open", request))
        if side == "prefill" and request.rid in self.active:
            self.prefilled.add(request.rid)
        success_fact = "DecodeAnswered" if side == "decode" else "PrefillAnswered"
        self._step(request, success_fact if cause is None else "LegFailed", (side, cause))

    def _may_fail_over(self, request: Request) -> bool:
        """Return whether a decode leg that is turned away goes to another replica.

        An abort can cross the rejection. The second replica would then run an aborted request.
        """
        is_wanted = request.rid in self.active and request.rid not in self.cancelled
        return self.fleet.fails_over and is_wanted

    def _is_about_to_fail_over(self, request: Request) -> bool:
        is_rejected = any(rid == request.rid for rid, _ in self.sent_to_draining)
        prefill_drains = self._engine("prefill", request) in self.draining
        return self._may_fail_over(request) and is_rejected and not prefill_drains

    def _fail_over(self, request: Request, cause: str | None) -> None:
        """Give the decode leg to the next engine, with the same room and attempt.

        Prefill's leg goes on.
        """
        request = request._replace(decode=(request.decode + 1) % self.fleet.decode.count)
        _, state = self.active[request.rid]
        self.active[request.rid] = (request, state)
        self.failed_over.add(request.rid)
        self.host.mark("R", "failed_over")
        # The invariants follow the ranks of the latest admission.
        self._trace_admission(request)
        if cause == DECLINED or not self.fleet.knows_failovers:
            self.host.emit(GivenUp(t=self.host.now, node="R", pair=request.pair, cause=str(cause)))
        if any(self._engine(side, request) in self.draining for side in SIDES):
            self.host.emit(GivenUp(t=self.host.now, node="R", pair=request.pair, cause=DRAINING))
        if self._engine("decode", request) in self.draining:
            self.sent_to_draining.add((request.rid, self._engine("decode", request)))
        if request.rid not in self.computing:
            self._send("decode", request, "Request", ("open", request))

    def client_leaves(self, rid: str) -> bool:
        """Close a client's connection. Return False if its request is already over."""
        if rid not in self.active:
            self.stayed += 1
            return False
        request, _ = self.active[rid]
        self.host.emit(GivenUp(t=self.host.now, node="R", pair=request.pair, cause="client_left"))
        self._step(request, "ClientLeft", None)
        return True

    def engine_crashed(self, name: str) -> None:
        """Reset the connections to an engine that has died."""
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

    def _step(self, request: Request, fact: str, detail: tuple[str, str | None] | None) -> None:
        if request.rid not in self.active:
            return
        _, state = self.active[request.rid]
        state, actions = self.host.machines.router.step(state, fact, detail)
        self.active[request.rid] = (request, state)
        for action, argument in actions:
            if action == "AnswerClient":
                self._answer(request, state, argument == "ok")
            elif action == "CancelLeg":
                self._cancel(request, argument, state.cause or "cancelled")
        if request.rid not in self.active:
            self.computing.discard(request.rid)
        elif request.rid in self.computing and detail is not None and detail[0] == "prefill":
            # Prefill has failed, so decode's leg is never sent, and no router can wait for it.
            self._step(request, "LegFailed", ("decode", detail[1]))
        if self.held_drains:
            self._start_drains()

    def _answer(self, request: Request, state: Routed, ok: bool) -> None:
        host = self.host
        del self.active[request.rid]
        self.sent_to_draining = {
            (rid, engine) for rid, engine in self.sent_to_draining if rid != request.rid
        }
        self.failed_over.discard(request.rid)
        self.cancelled.discard(request.rid)
        self.prefilled.discard(request.rid)
        self._add_load(request, sign=-1)
        ttft_s = host.now - request.t if ok else None
        cause = None
        if ttft_s is not None:
            self.succeeded += 1
            self.ttft_s.append(ttft_s)
        else:
            cause = (state.cause or "unknown").partition(":")[0]
            self.causes[cause] = self.causes.get(cause, 0) + 1
        host.emit(
            Resulted(
                t=host.now,
                node="R",
                rid=request.rid,
                pair=request.pair,
                ok=ok,
                cause=state.cause,
                ttft_s=ttft_s,
            )
        )
        if self.health is not None:
            self._count_outcome(self.health, request, cause)

    def cancel(self, request: Request, side: str | None, cause: str) -> None:
        """Abort one leg of a request, or both. No effect on a leg that is not open."""
        if request.rid in self.failed_over:
            # The caller may know only the first replica.
            request, _ = self.active[request.rid]
        if side is None or side in self._open_legs(request):
            self.host.emit(GivenUp(t=self.host.now, node="R", pair=request.pair, cause=cause))
            if side != "prefill" and self._may_fail_over(request):
                self.cancelled.add(request.rid)
            self._cancel(request, side, cause)
            # Prefill's answer may be on its way, and must not reach decode.
            if request.rid in self.computing:
                self._step(request, "LegFailed", ("prefill", cause))

    def is_leg_open(self, request: Request, side: str) -> bool:
        """Return whether a side has been sent an active request, and has not answered it."""
        has_answered = side == "prefill" and request.rid in self.prefilled
        return side in self._open_legs(request) and not has_answered

    def _open_legs(self, request: Request) -> tuple[str, ...]:
        """Return the sides that have a request now. With prefill first, that is one at a time."""
        if not self.fleet.prefill_first:
            return SIDES
        return ("prefill",) if request.rid in self.computing else ("decode",)

    def _cancel(self, request: Request, side: str | None, cause: str) -> None:
        for leg in self._open_legs(request):
            if side is None or leg == side:
                self._send(leg, request, "Cancel", ("abort", request.rid, cause))
