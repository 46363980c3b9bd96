"""Asks a bootstrap server once in a while whether it lives, and whether it still lists this rank."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from kvpoll.runtime.bootstrap.client import Act, Reply
from kvpoll.runtime.bootstrap.rows import RankInfo
from kvpoll.statemachine.ranks.host import Host
from kvpoll.statemachine.roles import Peer

FORGOTTEN: Final = 404


class CallingHost(Host, Protocol):
    """A host that can call bootstrap servers. info: what its rank registers as, on prefill."""

    info: RankInfo | None

    def call(self, engine: str, act: Act, then: Callable[[Reply], None]) -> bool:
        """Call the bootstrap server of an engine in another thread."""


class ServerWatch:
    """A failure detector of one bootstrap server, the peer machine driven by GET /health."""

    def __init__(
        self,
        host: CallingHost,
        engine: str,
        forgotten: Callable[[], Any] = lambda: None,
        suspect: Callable[[], Any] = lambda: None,
    ) -> None:
        """forgotten: the server does not list this rank: it was restarted, or somebody has taken the rank out. Said
        again and again until it does. suspect: it does not answer.
        """
        self.host = host
        self.state = Peer("Alive", None)
        self._engine = engine
        self._forgotten = forgotten
        self._suspect = suspect
        self._interval_s = host.profile.number("heartbeat_interval_s")
        self._ask()

    @property
    def is_down(self) -> bool:
        """Has the server missed enough probes in a row to count as lost? Any thread."""
        return self.state.state == "Lost"

    def _ask(self) -> None:
        self.host.after(self._interval_s, self._ask)
        self.host.call(self._engine, lambda client: client.health(self.host.info), self._heard)

    def _heard(self, reply: Reply) -> None:
        if reply.status == FORGOTTEN:
            self._forgotten()
        fact = "ProbeAnswered" if reply.status in (200, FORGOTTEN) else "ProbeMissed"
        self.state, orders = self.host.machines.peer.step(self.state, fact, 0 if fact == "ProbeAnswered" else None)
        if any(order == "DeclareSuspected" for order, _ in orders):
            self._suspect()
