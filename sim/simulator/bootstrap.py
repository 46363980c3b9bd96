"""The simulated bootstrap server, which can crash, lose its tables and restart, and the HTTP calls
to it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvpoll.sim.simulator.world import World
from kvpoll.spec.trace import Answered, NodeStarted, NodeStopped, Requested
from kvpoll.statemachine.hosting.dp_table import Asked, DpTable
from kvpoll.statemachine.roles import Registry

Reply = Callable[[int | str, Any], None]


class BootstrapServer:
    """Rank registration, route lookup, DP-rank registration and batch query of one
    prefill engine.
    """

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.up = False
        self.epoch = -1
        self.slow_s = 0.0
        self.error_share = 0.0
        self.registry = Registry()
        self.dp_table = DpTable(world.machines.dp_entry, world.profile)
        self._is_expiring = False
        self._draw = world.random(f"{name}/errors")
        world.alive[name] = False

    def start(self, amnesia: bool = True) -> None:
        """Start listening. amnesia: start with empty tables, as after a crash."""
        if self.up:
            return
        self.up = True
        self.epoch += 1
        world = self.world
        world.epochs[self.name] = self.epoch
        world.alive[self.name] = True
        if amnesia:
            self.registry = Registry()
            self.dp_table.filed.clear()
        world.emit(NodeStarted(world.now, self.name, self.epoch))
        self._is_expiring = False
        self._expire_later()

    def stop(self) -> None:
        """Stop listening, as after a crash."""
        if self.up:
            self.up = False
            self.world.alive[self.name] = False
            self.world.emit(NodeStopped(self.world.now, self.name, self.epoch))

    # -- HTTP as a client sees it

    def request(self, client: str, route: str, detail: Any, repeat: int, reply: Reply) -> None:
        """Send one request; ``reply(status, body)`` is called with a code, "refused"
        or "timeout".
        """
        world = self.world
        world.emit(Requested(world.now, client, self.name, route, repeat))
        timeout_s = world.profile.number("http_timeout_s")
        latency_s = world.topology.http_latency_s / 2 + world.network.latency_s(client)
        if world.network.is_silent(client, self.name):
            world.after(timeout_s, self._answer, client, route, "timeout", None, reply)
        elif not self.up:
            world.after(latency_s, self._answer, client, route, "refused", None, reply)
        elif self.slow_s + latency_s * 2 > timeout_s:
            world.after(timeout_s, self._answer, client, route, "timeout", None, reply)
            world.after(self.slow_s, self._handle_unheard, route, detail, self.epoch)
        else:
            world.after(
                latency_s + self.slow_s, self._handle, client, route, detail, self.epoch, reply
            )

    def _handle_unheard(self, route: str, detail: Any, epoch: int) -> None:
        """Apply a request whose client has already timed out."""
        if self.up and epoch == self.epoch:
            self.world.mark(self.name, "request_applied_unheard")
            self.serve(route, detail)

    def _handle(self, client: str, route: str, detail: Any, epoch: int, reply: Reply) -> None:
        latency_s = self.world.topology.http_latency_s / 2
        if not self.up or epoch != self.epoch:
            self.world.after(latency_s, self._answer, client, route, "refused", None, reply)
        elif self.error_share and self._draw.random() < self.error_share:
            self.world.mark(self.name, "http_error")
            self.world.after(latency_s, self._answer, client, route, 500, None, reply)
        else:
            status, body = self.serve(route, detail)
            self.world.after(latency_s, self._answer, client, route, status, body, reply)

    def _answer(self, client: str, route: str, status: int | str, body: Any, reply: Reply) -> None:
        world = self.world
        if world.stream.wants(Answered):
            world.emit(Answered(world.now, client, self.name, route, status))
        reply(status, body)

    # -- what the server does

    def serve(self, route: str, detail: Any) -> tuple[int, Any]:
        """Apply a request. Returns the status and body of the response."""
        machines = self.world.machines
        if route == "PUT /route":
            self.registry, _ = machines.registry.step(self.registry, "RankRegistered", detail)
            return 200, None
        if route == "DELETE /route":
            self.registry, actions = machines.registry.step(
                self.registry, "RankUnregistered", detail
            )
            return {"AnswerRoute": 200, "AnswerUnknownRank": 404, "AnswerStale": 409}[
                actions[0][0]
            ], None
        if route == "GET /route":
            self.registry, actions = machines.registry.step(self.registry, "RouteRequested", detail)
            status = {"AnswerRoute": 200, "AnswerNotReady": 503, "AnswerUnknownRank": 404}[
                actions[0][0]
            ]
            return status, dict(self.registry.ranks) if status == 200 else None
        table, now_s = self.dp_table, self.world.now
        if route == "POST /register_dp_rank":
            table.register(_asked(detail[0]), detail[1], now_s)
            self._expire_later()
            return 200, None
        keys, asker = detail
        return 200, {
            key: rank for key in keys if (rank := table.rank(_asked(key), asker, now_s)) is not None
        }

    def _expire_later(self) -> None:
        expiry_s = self.dp_table.next_expiry_s
        if expiry_s is not None and not self._is_expiring:
            self._is_expiring = True
            self.world.forget_after(max(0.0, expiry_s - self.world.now), self._expire, expiry_s)

    def _expire(self, expiry_s: float) -> None:
        self._is_expiring = False
        self.dp_table.expire(expiry_s)
        self._expire_later()


def _asked(key: int | tuple[int, int]) -> Asked:
    return key if isinstance(key, tuple) else (key, None)
