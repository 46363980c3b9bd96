"""Adds hooks, retries, and late, repeated, rejected or cut legs to the router."""

from __future__ import annotations

from typing import Final

from kvpoll.sim.hooks import RouterHooks
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.router import Fleet, Router
from kvpoll.sim.schedulers.router_health import EngineHealth
from kvpoll.sim.simulator.mechanisms.repeats import Repeats
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext
from kvpoll.spec.trace import GivenUp
from kvpoll.spec.vocabulary import DECLINED, DRAINING
from kvpoll.statemachine.ranks.host import Request

RESET: Final = "connection_reset"


class RetryingRouter(Router):
    """Routes and retries requests in a run with mechanisms.

    A retry is a new request, such as ``r0-retry``.

    lags: the fault ``router_lag``, for each request that it has hit.
    sent_t: when each delayed leg is sent, by its request and side.
    repeats: the legs that the fault ``leg_repeat`` sends again.
    """

    def __init__(self, stage: MechanismContext, fleet: Fleet, health: EngineHealth | None) -> None:
        super().__init__(stage.world, fleet, health)
        self.stage = stage
        self.lags: dict[str, Fault] = {}
        self.sent_t: dict[tuple[str, str | None], float] = {}
        self.before_dispatch.append(self._note_lags)
        self.repeats = Repeats(stage, fleet, super()._send)
        self.before_dispatch.append(self.repeats.choose)
        self.hooks = stage.chains.build(
            RouterHooks,
            "R",
            0,
            {
                "dispatch": self._dispatch,
                "cancel": self._send_cancel,
                "answered": super().leg_answered,
                "connection_lost": self._start_over,
                "health_checked": super().health_checked,
                "is_available": super().is_available,
                "is_ready": super().is_ready,
                "abandon": self._abandon,
            },
        )

    def health_checked(self, engine: str, has_passed: bool) -> None:
        self.hooks.health_checked(engine, has_passed)

    def is_available(self, engine: str) -> bool:
        return bool(self.hooks.is_available(engine))

    def is_ready(self) -> bool:
        return bool(self.hooks.is_ready())

    def _send(self, side: str, request: Request, message: str, command: Command) -> None:
        if message == "Request":
            self.hooks.dispatch(request, side)
        elif message == "Cancel":
            assert command[0] == "abort"
            _, _, cause = command
            self.hooks.cancel(request, side, cause)
        else:
            super()._send(side, request, message, command)

    def leg_answered(self, request: Request, side: str, cause: str | None) -> None:
        if request.rid not in self.repeats.rids:
            self.hooks.answered(request, side, cause)

    def is_leg_open(self, request: Request, side: str) -> bool:
        return super().is_leg_open(request, side) and self._can_cancel(request, side)

    def cancel(self, request: Request, side: str | None, cause: str) -> None:
        if self._can_cancel(request, side):
            super().cancel(request, side, cause)

    def _can_cancel(self, request: Request, side: str | None) -> bool:
        is_delayed = self.host.now < self.sent_t.get((request.rid, side), 0.0)
        # An engine cannot abort a leg that it has not got. The router itself ends a prefill-first
        # request that is still to be computed.
        return not is_delayed or request.rid in self.computing

    def _dispatch(self, request: Request, side: str) -> None:
        engine = self._engine(side, request)
        self.repeats.leg_dispatched(request, side)
        reset = self.stage.claim_fault(RESET, engine)
        if reset is not None:
            self.host.after(reset.parameters["after_s"], self._reset, reset, side, request)
        delay = self.stage.fire_fault("leg_delay", engine)
        if delay is not None:
            delay_s = delay.parameters["delay_s"]
            self.sent_t[request.rid, side] = self.host.now + delay_s
            self.stage.world.postpone(delay_s, self._send_request, side, request)
        elif request.rid in self.lags:
            self._send_lagging(side, request)
        else:
            self._send_request(side, request)

    def _note_lags(self, request: Request) -> None:
        fault = self.stage.claim_fault("router_lag", "R")
        if fault is not None:
            self.lags[request.rid] = fault

    def _lag_s(self, request: Request, parameter: str) -> float:
        """Return one of a request's lags, which the caller applies."""
        fault = self.lags[request.rid]
        lag_s: float = fault.parameters[parameter]
        if lag_s:
            self.stage.injector.fired(fault)
        return lag_s

    def _send_lagging(self, side: str, request: Request) -> None:
        """Send a leg late. It arrives even if its request ends meanwhile."""
        is_failover = side == "decode" and request.rid in self.failed_over
        lag_s = self._lag_s(request, "failover_s" if is_failover else f"{side}_s")
        if is_failover and lag_s > self.stage.world.bounds.propagate_s:
            # Prefill need not wait for so slow a router.
            self.host.emit(GivenUp(t=self.host.now, node="R", pair=request.pair, cause=DRAINING))
        self.sent_t[request.rid, side] = self.host.now + lag_s
        self.stage.world.postpone(lag_s, self._send_leg, side, request)

    def _send_request(self, side: str, request: Request) -> None:
        """Send a leg, unless its request has ended while it was delayed."""
        if request.rid in self.active:
            self._send_leg(side, request)

    def _send_leg(self, side: str, request: Request) -> None:
        """Send a leg now. If its engine has begun to drain meanwhile, trace why it is rejected."""
        engine = self._engine(side, request)
        is_traced = (request.rid, engine) in self.sent_to_draining
        is_late = (request.rid, side) in self.sent_t
        if is_late and engine in self.draining - self.held_drains and not is_traced:
            self.host.emit(GivenUp(t=self.host.now, node="R", pair=request.pair, cause=DRAINING))
        super()._send(side, request, "Request", ("open", request))

    def _send_cancel(self, request: Request, side: str, cause: str) -> None:
        command: Command = ("abort", request.rid, cause)
        if request.rid in self.lags and cause in (DRAINING, DECLINED):
            lag_s = self._lag_s(request, "cancel_s")
            self.stage.world.postpone(lag_s, super()._send, side, request, "Cancel", command)
        else:
            super()._send(side, request, "Cancel", command)

    def _reset(self, fault: Fault, side: str, request: Request) -> None:
        """Break a leg's connection. The router cannot know whether the engine runs the request."""
        if request.rid in self.active:
            self.stage.injector.fired(fault)
            self.host.emit(GivenUp(t=self.host.now, node="R", pair=request.pair, cause=RESET))
            self.hooks.connection_lost(request, side)

    def _start_over(self, request: Request, side: str) -> None:
        self._cancel(request, side, RESET)
        super().leg_answered(request, side, RESET)
        self.retry(request, keeps_room=False)

    def _abandon(self, request: Request, cause: str) -> None:
        if request.rid in self.active:
            _, state = self.active[request.rid]
            self._answer(request, state._replace(cause=cause), ok=False)
            self.computing.discard(request.rid)

    def retry(self, request: Request, keeps_room: bool) -> None:
        """Dispatch a request again. Its prefill rank is chosen afresh."""
        room, attempt = request.pair
        self.attempts.setdefault(room, attempt)
        self.host.mark("R", "retried")
        rid = f"{request.rid}-retry"
        while rid in self.active:
            rid += "-retry"
        self.submit(rid, request.input_tokens, request.output_tokens, room if keeps_room else None)
