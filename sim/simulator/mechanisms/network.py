"""Control messages that pass through hooks, change or arrive malformed; listener threads; ports
that change.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvpoll.sim.hooks import Message
from kvpoll.sim.simulator.mechanisms.stage import Stage
from kvpoll.sim.simulator.network import SIDES, Network
from kvpoll.spec.trace import engine_of
from kvpoll.spec.vocabulary import Incarnation


class FallibleNetwork(Network):
    """A network on which messages between prefill and decode can fail one at a time.

    hooks_of: the transport hooks of a rank. is_hooked: hooks or faults look at messages, which are
    then ``Message``.
    """

    def __init__(self, stage: Stage, hooks_of: Callable[[str], Any]) -> None:
        super().__init__(stage.world)
        self.stage, self.hooks_of = stage, hooks_of
        self.is_hooked = False
        self._nodes = {"R", *stage.world.topology.ranks}

    def send(
        self,
        node: str,
        to: str,
        message: str,
        incarnation: Incarnation,
        deliver: Callable[..., None],
        *arguments: Any,
    ) -> None:
        # the second is sent again after a partition
        if not self.is_hooked or deliver == self._hand_over:
            super().send(node, to, message, incarnation, deliver, *arguments)
            return
        if to not in self._nodes:
            self.world.mark(node, "sent_to_nobody")  # an altered field has named it
            return
        send = self.transmit if node == "R" else self.hooks_of(node).send
        send(Message(message, node, to, incarnation, deliver, arguments))

    def transmit(self, message: Message) -> None:
        """The usual step ``send``."""
        message.arguments = self.stage.altered(message.sender, message.name, message.arguments)
        super().send(
            message.sender, message.receiver, message.name, message.about, self._hand_over, message
        )

    def _hand_over(self, message: Message) -> None:
        if message.receiver == "R":
            message.deliver(*message.arguments)
        else:
            self.hooks_of(message.receiver).receive(message)

    def keeps_address(self, engine: str) -> bool:
        return not (self.stage.model.ephemeral_ports and engine[0] == "P")

    def _is_deaf(self, node: str) -> bool:
        return ("listener", node, self.world.epochs[engine_of(node)]) in self.stage.stopped_threads

    def _ping(self, node: str, to: str) -> None:
        if not self._is_deaf(to):
            super()._ping(node, to)

    def _arrive(self, parcel: tuple[Any, ...]) -> None:
        node, to = parcel[:2]
        if node[0] + to[0] not in SIDES or not self.stage.defers(
            "listener", to, self._arrive, parcel
        ):
            super()._arrive(parcel)

    def is_lost(self, parcel: tuple[Any, ...]) -> bool:
        return super().is_lost(parcel) or not self._is_read(parcel)

    def _is_read(self, parcel: tuple[Any, ...]) -> bool:
        node, to, name, incarnation = parcel[:4]
        world, stage = self.world, self.stage
        epoch = world.epochs[engine_of(to)]
        if (
            stage.model.ephemeral_ports
            and to[0] == "P"
            and incarnation.epoch != epoch
            and incarnation.room
        ):
            world.mark(node, "sent_to_old_port")
            return False
        if self._is_deaf(to):
            return False
        if name in ("Ping", "Missed"):
            return True
        message: Message | None = parcel[-1][0] if self.is_hooked else None
        if not (message and message.is_malformed) and not stage.strikes(
            "message_malformed", node, name
        ):
            return True
        world.mark(to, "malformed_message")
        if message:
            self.hooks_of(to).malformed(message)
        return False
