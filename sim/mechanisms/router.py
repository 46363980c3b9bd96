"""A router whose legs can be late, rejected or cut, and which retries."""

from __future__ import annotations

from typing import Any, Final

from kvpoll.sim.mechanisms.stage import Stage
from kvpoll.spec.trace import GivenUp
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.router import Fleet, Router

RESET: Final = "connection_reset"


class RetryingRouter(Router):
    """The router of a run with mechanisms. A retry counts as a request of its own, named ``r0-retry``."""

    def __init__(self, stage: Stage, fleet: Fleet) -> None:
        super().__init__(stage.world, fleet)
        self.stage = stage

    def _send(self, side: str, request: Request, message: str, command: tuple[Any, ...]) -> None:
        engine = self._engine(side, request)
        if message == "Request" and (reset := self.stage.strikes(RESET, engine)):
            self.host.after(reset.parameters["after_s"], self._reset, side, request)
        if message == "Request" and (delay := self.stage.strikes("leg_delay", engine)):
            self.host.after(delay.parameters["delay_s"], self._send_late, side, request, command)
        else:
            super()._send(side, request, message, command)

    def _send_late(self, side: str, request: Request, command: tuple[Any, ...]) -> None:
        """A leg that was cancelled on its way never arrives."""
        if request.rid in self.active:
            super()._send(side, request, "Request", command)

    def _reset(self, side: str, request: Request) -> None:
        """A leg's connection has broken, and the router cannot know whether the engine runs the request."""
        if request.rid not in self.active:
            return
        self.host.emit(GivenUp(self.host.now, "R", request.pair, RESET))
        keeps_room = self.stage.chooses("router_retry", "same_room")
        if keeps_room:
            self._answer(request, self.active[request.rid][1]._replace(cause=RESET), False)
            self.computing.discard(request.rid)
        else:
            self._cancel(request, side, RESET)
            self.leg_answered(request, side, RESET)
        self.retry(request, keeps_room)

    def retry(self, request: Request, keeps_room: bool) -> None:
        """Dispatch a request again. Its prefill rank is chosen afresh."""
        room, attempt = request.pair
        self.attempts.setdefault(room, attempt)
        self.host.mark("R", "retried")
        self.submit(f"{request.rid}-retry", request.input_tokens, request.output_tokens, room if keeps_room else None)
