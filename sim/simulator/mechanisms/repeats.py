"""Sends legs a second time with the same room and attempt, for the fault ``leg_repeat``."""

from __future__ import annotations

from collections.abc import Callable

from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.router import SIDES, Fleet
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext
from kvpoll.spec.trace import GivenUp
from kvpoll.spec.vocabulary import REPEATED
from kvpoll.statemachine.ranks.host import Request

Send = Callable[[str, Request, str, Command], None]
"""Sends a command to one side of a request, given the name of its message."""


class Repeats:
    """Copies legs for a router that does not keep track of the copies.

    A copy has the prompt, room and attempt of its request, and an id of its own, such as
    ``r0-repeat1``. The client gets only the answers of the original legs.

    rids: the ids of all copies.
    """

    def __init__(self, stage: MechanismContext, fleet: Fleet, send: Send) -> None:
        self.rids: set[str] = set()
        self._stage = stage
        self._fleet = fleet
        self._send = send
        self._planned: dict[tuple[str, str], list[tuple[Fault, str]]] = {}

    def choose(self, request: Request) -> None:
        """Plan a copy of a new request for each active fault that has a count left."""
        injector = self._stage.injector
        for fault in self._stage.active("leg_repeat", "R"):
            if not injector.count_strike(fault):
                continue
            rid = f"{request.rid}-repeat{len(self.rids) + 1}"
            self.rids.add(rid)
            for side in SIDES:
                if fault.parameters["side"] in (side, "both"):
                    self._planned.setdefault((request.rid, side), []).append((fault, rid))

    def leg_dispatched(self, request: Request, side: str) -> None:
        """Start the delay of a leg's copies. With prefill first, decode's leg is due only later."""
        for fault, rid in self._planned.pop((request.rid, side), ()):
            copy = self._shifted(request._replace(rid=rid), fault)
            delay_s = fault.parameters["delay_s"]
            self._stage.world.postpone(delay_s, self._repeat, fault, side, copy)

    def _shifted(self, request: Request, fault: Fault) -> Request:
        """Move a copy to other engines. A side that is not repeated keeps its engine."""
        side = fault.parameters["side"]
        shift = fault.parameters["shift"]
        if side != "decode":
            request = request._replace(
                prefill=(request.prefill + shift) % self._fleet.prefill.count
            )
        if side != "prefill":
            request = request._replace(decode=(request.decode + shift) % self._fleet.decode.count)
        return request

    def _repeat(self, fault: Fault, side: str, copy: Request) -> None:
        stage = self._stage
        world = stage.world
        if stage.injector.healed:
            return
        stage.injector.fired(fault)
        stage.repeated.add(copy.pair)
        world.emit(GivenUp(t=world.now, node="R", pair=copy.pair, cause=REPEATED))
        self._send(side, copy, "Request", ("open", copy))
        if fault.parameters["abort_s"]:
            command: Command = ("abort", copy.rid, "cancelled")
            world.after(fault.parameters["abort_s"], self._send, side, copy, "Cancel", command)
