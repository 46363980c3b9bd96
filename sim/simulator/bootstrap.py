"""Simulates the bootstrap server and the HTTP calls to it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvpoll.sim.simulator.world import World
from kvpoll.spec.trace import Answered, NodeStarted, NodeStopped, Requested, Surveyed
from kvpoll.statemachine.hosting.dp_table import Asked, DpTable
from kvpoll.statemachine.ranks.host import HttpDetail
from kvpoll.statemachine.states import Registry

Reply = Callable[[int | str, Any], None]


HTTP_STATUS: Final = {
    "AnswerRoute": 200,
    "AnswerUnknownRank": 404,
    "AnswerStale": 409,
    "AnswerNotReady": 503,
}
"""Maps each action of the registry's machine to the status of the response."""


class BootstrapServer:
    """Serves the routes and DP ranks of one prefill engine. It can crash and restart.

    slow_s: the delay that faults add to each request.
    error_share: the share of requests that faults answer with 500.
    registry: the prefill ranks that have registered.
    has_missed_exit: since the tables were last emptied, a rank's call to unregister has failed,
        or a registration has outlived its timeout, and so may follow that call.
    dp_table: the prefill DP rank of each room.
    """

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.up = False
        self.epoch = -1
        self.slow_s = 0.0
        self.error_share = 0.0
        self.registry = Registry()
        self.has_missed_exit = False
        self.dp_table = DpTable(world.machines.dp_entry, world.profile)
        self._is_expiring = False
        self._draw = world.random(f"{name}/errors")
        world.alive[name] = False

    def start(self, amnesia: bool = True) -> None:
        """Start listening, with empty tables if ``amnesia`` is set."""
        if self.up:
            return
        self.up = True
        self.epoch += 1
        world = self.world
        world.epochs[self.name] = self.epoch
        world.alive[self.name] = True
        if amnesia:
            self.registry = Registry()
            self.has_missed_exit = False
            self.dp_table.filed.clear()
        world.emit(NodeStarted(t=world.now, node=self.name, epoch=self.epoch))
        self._is_expiring = False
        self._expire_later()

    def stop(self) -> None:
        """Stop listening, as after a crash."""
        if self.up:
            self.up = False
            self.world.alive[self.name] = False
            self.world.emit(NodeStopped(t=self.world.now, node=self.name, epoch=self.epoch))

    def survey_after_drain(self) -> None:
        """Trace the ranks that are still listed, although all have unregistered (R1)."""
        if self.up and self.registry.ranks and not self.has_missed_exit:
            tables = (("listed_ranks", len(self.registry.ranks)),)
            self.world.emit(
                Surveyed(t=self.world.now, node=self.name, tables=tables, gauges=(), overdue=0)
            )

    # -- HTTP as a client sees it

    def request(
        self, client: str, route: str, detail: HttpDetail, repeat: int, reply: Reply
    ) -> None:
        """Send one HTTP request to this server.

        ``reply`` gets the status and the body. The status is a code, "refused" or "timeout".
        """
        world = self.world
        world.emit(
            Requested(t=world.now, node=client, server=self.name, route=route, repeat=repeat)
        )
        timeout_s = world.profile.number("http_timeout_s")
        latency_s = world.topology.http_latency_s / 2 + world.network.latency_s(client)
        is_silent = world.network.is_silent(client, self.name)
        if self.slow_s and self.up and not is_silent:
            world.network.on_hit("server_slow", self.name)
        if is_silent:
            world.network.note_blocked(client, self.name)
            world.after(timeout_s, self.deliver_response, client, route, "timeout", None, reply)
        elif not self.up:
            world.after(latency_s, self.deliver_response, client, route, "refused", None, reply)
        elif self.slow_s + latency_s * 2 > timeout_s:
            world.after(timeout_s, self.deliver_response, client, route, "timeout", None, reply)
            world.postpone(self.slow_s, self._handle_unheard, route, detail, self.epoch)
            if route == "PUT /route" and self.slow_s > timeout_s:
                self.has_missed_exit = True
        else:
            world.after(
                latency_s + self.slow_s,
                self.handle_request,
                client,
                route,
                detail,
                self.epoch,
                reply,
            )

    def _handle_unheard(self, route: str, detail: HttpDetail, epoch: int) -> None:
        """Apply a request whose client has already timed out."""
        if self.up and epoch == self.epoch:
            self.world.mark(self.name, "request_applied_unheard")
            self.serve(route, detail)

    def handle_request(
        self, client: str, route: str, detail: HttpDetail, epoch: int, reply: Reply
    ) -> None:
        latency_s = self.world.topology.http_latency_s / 2
        if not self.up or epoch != self.epoch:
            self.world.after(
                latency_s, self.deliver_response, client, route, "refused", None, reply
            )
        elif self.error_share and self._draw.random() < self.error_share:
            self.world.network.on_hit("server_errors", self.name)
            self.world.mark(self.name, "http_error")
            self.world.after(latency_s, self.deliver_response, client, route, 500, None, reply)
        else:
            status, body = self.serve(route, detail)
            self.world.after(latency_s, self.deliver_response, client, route, status, body, reply)

    def deliver_response(
        self, client: str, route: str, status: int | str, body: Any, reply: Reply
    ) -> None:
        world = self.world
        if world.stream.wants(Answered):
            world.emit(
                Answered(t=world.now, node=client, server=self.name, route=route, status=status)
            )
        if route == "DELETE /route" and status not in HTTP_STATUS.values():
            self.has_missed_exit = True
        reply(status, body)

    # -- what the server does

    def serve(self, route: str, detail: Any) -> tuple[int, Any]:
        """Apply a request. Returns the status and body of the response."""
        machines = self.world.machines
        if route == "PUT /route":
            self.registry, _ = machines.registry.step(self.registry, "RankRegistered", detail)
            return 200, None
        if route == "DELETE /route":
            return self._step_registry("RankUnregistered", detail), None
        if route == "GET /route":
            status = self._step_registry("RouteRequested", detail)
            ranks = dict(self.registry.ranks) if status == 200 else None
            return status, ranks
        if route == "POST /register_dp_rank":
            key, dp_rank = detail
            self.dp_table.register(_table_key(key), dp_rank, self.world.now)
            self._expire_later()
            return 200, None
        # The remaining route is the batch query, which leaves out the rooms that it does not know.
        keys, client = detail
        dp_ranks = {}
        for key in keys:
            dp_rank = self.dp_table.rank(_table_key(key), client, self.world.now)
            if dp_rank is not None:
                dp_ranks[key] = dp_rank
        return 200, dp_ranks

    def _step_registry(self, fact: str, detail: Any) -> int:
        """Step the registry's machine, and return the HTTP status of its answer."""
        self.registry, actions = self.world.machines.registry.step(self.registry, fact, detail)
        answer, _ = actions[0]
        return HTTP_STATUS[answer]

    def _expire_later(self) -> None:
        expiry_s = self.dp_table.next_expiry_s
        if expiry_s is not None and not self._is_expiring:
            self._is_expiring = True
            self.world.forget_after(max(0.0, expiry_s - self.world.now), self._expire, expiry_s)

    def _expire(self, expiry_s: float) -> None:
        self._is_expiring = False
        self.dp_table.expire(expiry_s)
        self._expire_later()


def _table_key(key: int | tuple[int, int]) -> Asked:
    """Return (room, attempt) for a key that may be a bare room number."""
    return key if isinstance(key, tuple) else (key, None)
