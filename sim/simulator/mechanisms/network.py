"""Adds hooks, altered and malformed messages, lagging links, listener threads and changing ports to
the network.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvpoll.sim.hooks import Message
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext
from kvpoll.sim.simulator.network import Network, Parcel, crosses_sides
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import covers, engine_of
from kvpoll.spec.vocabulary import Incarnation


class FallibleNetwork(Network):
    """Lets messages between prefill and decode fail one at a time.

    hooks_of: returns the transport hooks of a rank.
    is_hooked: hooks or faults inspect messages, so each is wrapped in a ``Message``.
    """

    def __init__(self, stage: MechanismContext, hooks_of: Callable[[str], Any]) -> None:
        super().__init__(stage.world)
        self.stage = stage
        self.hooks_of = hooks_of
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
        # A message that is resent after a partition has already passed the hooks.
        if not self.is_hooked or deliver == self._hand_over:
            super().send(node, to, message, incarnation, deliver, *arguments)
            return
        if to not in self._nodes:
            self.world.mark(node, "sent_to_nobody")  # An altered field has named it.
            return
        send = self.transmit if node == "R" else self.hooks_of(node).send
        send(
            Message(
                name=message,
                sender=node,
                receiver=to,
                about=incarnation,
                deliver=deliver,
                arguments=arguments,
            )
        )

    def transmit(self, message: Message) -> None:
        """Put a message on the wire. This is the default of the hook ``send``."""
        message.arguments = self.stage.altered(message.sender, message.name, message.arguments)
        super().send(
            message.sender, message.receiver, message.name, message.about, self._hand_over, message
        )

    def _hand_over(self, message: Message) -> None:
        if message.receiver == "R":
            message.deliver(*message.arguments)
        else:
            self.hooks_of(message.receiver).receive(message)

    def _reserve_arrival(self, node: str, to: str, latency_s: float) -> float:
        injector = self.stage.injector
        for fault in self.stage.active("link_lag", node):
            if covers(fault.peer, to) and fault.parameters["delay_s"]:
                latency_s += fault.parameters["delay_s"]
                if fault.id not in injector.acted:
                    injector.fired(fault)
        return super()._reserve_arrival(node, to, latency_s)

    def keeps_address(self, engine: str) -> bool:
        return not (self.stage.model.ephemeral_ports and NodeName.parse(engine).is_prefill)

    def _has_dead_listener(self, node: str) -> bool:
        return ("listener", node, self.world.epochs[engine_of(node)]) in self.stage.stopped_threads

    def _ping(self, node: str, to: str) -> None:
        if not self._has_dead_listener(to):
            super()._ping(node, to)

    def _arrive(self, parcel: Parcel) -> None:
        if crosses_sides(parcel.sender, parcel.receiver):
            is_deferred = self.stage.defer_if_paused(
                "listener", parcel.receiver, self._arrive, parcel
            )
            if is_deferred:
                return
        super()._arrive(parcel)

    def apply_loss_faults(self, parcel: Parcel) -> bool:
        return super().apply_loss_faults(parcel) or not self._try_parse(parcel)

    def _try_parse(self, parcel: Parcel) -> bool:
        """Let the receiver's listener parse a message. Return False if it cannot."""
        node, to, name, incarnation, *_ = parcel
        world = self.world
        stage = self.stage
        epoch = world.epochs[engine_of(to)]
        is_for_predecessor = incarnation.room != 0 and incarnation.epoch != epoch
        if is_for_predecessor and not self.keeps_address(engine_of(to)):
            world.mark(node, "sent_to_old_port")
            return False
        if self._has_dead_listener(to):
            return False
        if name in ("Ping", "Missed"):
            return True
        message: Message | None = parcel.arguments[0] if self.is_hooked else None
        is_malformed = message is not None and message.is_malformed
        if not is_malformed and not stage.fire_fault("message_malformed", node, name):
            return True
        world.mark(to, "malformed_message")
        if message:
            self.hooks_of(to).malformed(message)
        return False
