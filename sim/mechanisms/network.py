"""Control messages that vanish or arrive malformed, listener threads that die, and ports that change on restart."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

from kvpoll.sim.mechanisms.stage import Stage
from kvpoll.sim.network import Network
from kvpoll.spec.trace import LoopStopped, engine_of
from kvpoll.spec.vocabulary import Incarnation

SEND_S: Final = 1e-4
"""How long sending the frames of one message takes. Two sends on one socket within this time overlap."""


class FallibleNetwork(Network):
    """A network on which messages between prefill and decode can fail one at a time."""

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage.world)
        self.stage = stage
        self._latest: dict[tuple[str, str], tuple[float, int, int]] = {}
        self._interleaved: set[int] = set()
        self._deaf: set[tuple[str, int]] = set()

    def send(
        self, node: str, to: str, message: str, incarnation: Incarnation, deliver: Callable[..., None], *arguments: Any
    ) -> None:
        """Prefill's threads work on different rooms, so messages about one room never overlap."""
        super().send(node, to, message, incarnation, deliver, *arguments)
        if node[0] + to[0] == "PD" and self.stage.chooses("peer_socket", "shared"):
            sent_s, room, serial = self._latest.get((node, to), (-math.inf, 0, 0))
            self._latest[node, to] = (self.world.now, incarnation.room, self._serial)
            if self.world.now - sent_s < SEND_S and room != incarnation.room:
                self.world.mark(node, "frames_interleaved")
                self._interleaved |= {serial, self._serial}

    def keeps_address(self, engine: str) -> bool:
        return not (self.stage.model.ephemeral_ports and engine[0] == "P")

    def _ping(self, node: str, to: str) -> None:
        if (to, self.world.epochs[engine_of(to)]) not in self._deaf:
            super()._ping(node, to)

    def is_lost(self, parcel: tuple[Any, ...]) -> bool:
        node, to, message, incarnation, serial = parcel[:5]
        return super().is_lost(parcel) or not self._is_read(node, to, message, incarnation, serial)

    def _is_read(self, node: str, to: str, message: str, incarnation: Incarnation, serial: int) -> bool:
        world, stage = self.world, self.stage
        epoch = world.epochs[engine_of(to)]
        if stage.model.ephemeral_ports and to[0] == "P" and incarnation.epoch != epoch and incarnation.room:
            world.mark(node, "sent_to_old_port")
            return False
        if (to, epoch) in self._deaf:
            return False
        if message in ("Ping", "Missed"):
            return True
        if serial not in self._interleaved and not stage.strikes("message_malformed", node, message):
            return True
        world.mark(to, "malformed_message")
        if stage.chooses("listener", "unguarded"):
            self._deaf.add((to, epoch))
            world.emit(LoopStopped(world.now, to, "listener", f"a malformed {message} from {node}"))
        return False
