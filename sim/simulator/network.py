"""Simulates the control plane, on which messages can be lost, repeated or delayed."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Delivered, Lost, Sent, covers, engine_of
from kvpoll.spec.vocabulary import NOBODY, Incarnation
from kvpoll.statemachine.decisions import sends_again
from kvpoll.statemachine.hosting.serials import Serials


@functools.lru_cache(maxsize=65536)
def crosses_sides(node: str, to: str) -> bool:
    """Return whether a channel joins prefill and decode.

    Only such channels number their messages.
    """
    return {NodeName.parse(node).role, NodeName.parse(to).role} == {"prefill", "decode"}


class Parcel(NamedTuple):
    """Holds a control message in flight.

    message: its name in the trace.
    serial: its number among all messages of the run.
    receiver_epoch: the process instance that it was sent to.
    deliver: the function that is called with ``arguments`` when it arrives.
    """

    sender: str
    receiver: str
    message: str
    incarnation: Incarnation
    serial: int
    receiver_epoch: int
    deliver: Callable[..., None]
    arguments: tuple[Any, ...]


class Channel:
    """Numbers the messages from one process of a rank to another rank.

    serial: the last serial number that was used.
    serials: what the receiver's process of ``receiver_epoch`` has seen.
    has_gap: a message was lost, and none has arrived since.
    awaits_ping: a heartbeat will reveal that gap, so a further loss needs no other.
    """

    __slots__ = ("awaits_ping", "epoch", "has_gap", "receiver_epoch", "serial", "serials")

    def __init__(self, epoch: int, receiver_epoch: int) -> None:
        self.epoch = epoch
        self.receiver_epoch = receiver_epoch
        self.serial = 0
        self.serials = Serials(1)
        self.has_gap = False
        self.awaits_ping = False


class Network:
    """Carries messages on ordered channels, with latency, disconnects and partitions.

    A channel keeps order, as TCP does; nothing orders two channels. A severed channel loses what is
    in flight on it and what is sent into it. The next message that arrives reveals the loss
    (``Serials``). Heartbeats are sent only where they would reveal something.

    severed, delays, duplicating, on_hit: the active faults, as in ``fault_targets.FaultNetwork``.
    losing: functions that decide from its sender and name whether a message is lost.
    refusing: the severed links on which connections are refused, as by a dead process.
    paused: the names of the paused processes.
    on_gap: called with a rank and its peer, at both ends of a channel that has lost messages.
    """

    def __init__(self, world: Simulated) -> None:
        self.world = world
        self._observers = world.stream.observers
        self.severed: list[tuple[str, str]] = []
        self.delays: list[tuple[str, float, bool]] = []
        self.duplicating: list[tuple[str, float]] = []
        self.losing: list[Callable[[str, str], bool]] = []
        self.refusing: list[tuple[str, str]] = []
        self.on_gap: Callable[[str, str], None] = lambda node, peer: None
        self.on_hit: Callable[..., None] = lambda effect, *nodes: None
        self.channels: dict[tuple[str, str], Channel] = {}
        self.paused: list[str] = []
        self._deferred: list[tuple[tuple[str, ...], Callable[..., None], tuple[Any, ...]]] = []
        self._last_arrival_s: dict[tuple[str, str], float] = {}
        self._unsent: list[Parcel] = []
        self._serial = 0
        self._jitter = world.random("latency")
        self._spread = world.topology.jitter
        self._duplicate_rng = world.random("duplicates")

    def is_severed(self, left: str, right: str) -> bool:
        """Return whether a partition separates two nodes.

        Engines are named by prefix, "*" is everyone.

        Ranks of one engine share their fate: a broken link inside it is a crash, not a lost
        message.
        """
        if not self.severed or engine_of(left) == engine_of(right):
            return False
        return _is_among(self.severed, left, right)

    def note_blocked(self, left: str, right: str) -> None:
        """Report to any partition between two nodes that it has stopped something."""
        for link in self.severed:
            if _is_among([link], left, right):
                self.on_hit("sever", *link)

    def is_refusing(self, left: str, right: str) -> bool:
        """Return whether connections between two nodes are refused, although both may be alive."""
        return bool(self.refusing) and _is_among(self.refusing, left, right)

    def is_silent(self, left: str, right: str) -> bool:
        """Return whether a partition or a pause leaves requests between two live nodes
        unanswered.
        """
        return self.is_severed(left, right) or self._is_paused(left, right)

    def keeps_address(self, engine: str) -> bool:
        """Return True, because an engine restarts at the same address."""
        return True

    def has_sent_all(self, engine: str) -> bool:
        """Return whether none of the messages that this engine has sent is still in flight."""
        if any(engine_of(nodes[0]) == engine for nodes, _, _ in self._deferred):
            return False
        return all(
            due_s < self.world.now
            for (sender, _), due_s in self._last_arrival_s.items()
            if covers(engine, sender)
        )

    def _is_paused(self, *nodes: str) -> bool:
        return any(covers(target, node) for target in self.paused for node in nodes)

    def defer_if_paused(
        self, nodes: tuple[str, ...], function: Callable[..., None], *arguments: Any
    ) -> bool:
        """Defer a call until all these nodes have resumed. Return False if none is paused.

        A paused process receives and sends nothing, and writes no bytes. Its timeouts keep running.
        """
        if self.paused and self._is_paused(*nodes):
            self._deferred.append((nodes, function, arguments))
            return True
        return False

    def resume(self, target: str) -> None:
        """Resume a paused process, which then receives its pending messages in order."""
        self.paused.remove(target)
        deferred = self._deferred
        self._deferred = []
        for nodes, function, arguments in deferred:
            if not self.defer_if_paused(nodes, function, *arguments):
                self.world.after(0.0, function, *arguments)

    def latency_s(self, node: str) -> float:
        """Draw a one-way latency to or from ``node``."""
        delay = self.world.topology.latency_s * (1.0 + self._spread * self._jitter.random())
        for prefix, extra_s, is_random in self.delays:
            if covers(prefix, node):
                self.on_hit("delay_messages", prefix)
                delay += extra_s * (self._jitter.random() if is_random else 1.0)
        return delay

    def send(
        self,
        node: str,
        to: str,
        message: str,
        incarnation: Incarnation,
        deliver: Callable[..., None],
        *arguments: Any,
    ) -> None:
        """Send a control message. If it arrives, ``deliver(*arguments)`` is called."""
        world = self.world
        self._serial += 1
        serial = self._serial
        if self._observers[Sent]:
            # R3 receives every message, so the event is built by position and passed on here.
            event = Sent(world.now, node, to, message, incarnation, serial)
            for observer in self._observers[Sent]:
                observer(event)
        delay_s = self._reserve_arrival(node, to, self.latency_s(node))
        epoch = world.epochs.get(engine_of(to), 0)
        # This runs for every message, and tuple.__new__ skips the NamedTuple's slow constructor.
        parcel = tuple.__new__(
            Parcel, (node, to, message, incarnation, serial, epoch, deliver, arguments)
        )
        world.after(delay_s, self._arrive, parcel)
        if self.duplicating and self._draw_duplicate(node, to):
            world.mark(node, "message_duplicated")
            # The channel numbers the copy on arrival, so it is not filtered and reaches the rank.
            world.after(delay_s, self._arrive, parcel)

    def _draw_duplicate(self, node: str, to: str) -> bool:
        """Draw whether a message between two engines arrives twice."""
        # The router uses HTTP, which duplicates nothing.
        if "R" in (node, to) or engine_of(node) == engine_of(to):
            return False
        for target, share in self.duplicating:
            if covers(target, node) and self._duplicate_rng.random() < share:
                self.on_hit("duplicate_messages", target)
                return True
        return False

    def _reserve_arrival(self, node: str, to: str, latency_s: float) -> float:
        """Reserve a message's place on its channel, and return a delay that keeps the order.

        SimPy orders by now + delay. If that sum is rounded down by its last bit, the message
        overtakes one that is due at the same time, so the delay is rounded up.
        """
        now = self.world.now
        link = (node, to)
        previous_s = self._last_arrival_s.get(link, 0.0)
        delay_s = max(previous_s, now + latency_s) - now
        while now + delay_s < previous_s:
            delay_s += math.ulp(previous_s)
        self._last_arrival_s[link] = now + delay_s
        return delay_s

    def _arrive(self, parcel: Parcel) -> None:
        node, to, message, incarnation, serial, epoch, deliver, arguments = parcel
        world = self.world
        is_severed = self.severed and self.is_severed(node, to)
        engine = engine_of(to)
        # A severed message of the router is resent later. Deferring it here would let it
        # overtake those that the partition has dropped before.
        is_resent = is_severed and node == "R"
        if self.paused and not is_resent and self.defer_if_paused((node, to), self._arrive, parcel):
            return
        is_receiver_gone = not world.alive.get(engine, True) or world.epochs.get(engine, 0) != epoch
        if is_receiver_gone and not is_severed:
            world.emit(
                Lost(
                    t=world.now,
                    node=to,
                    sender=node,
                    message=message,
                    incarnation=incarnation,
                    serial=serial,
                )
            )
            return
        is_numbered = to != "R" and crosses_sides(node, to)
        if is_severed or (is_numbered and self.apply_loss_faults(parcel)):
            self.lose(parcel, is_noticed=bool(is_severed) or world.topology.numbers_messages)
            return
        if is_numbered:
            self._count(node, to)
        if self._observers[Delivered]:
            world.emit(
                Delivered(
                    t=world.now,
                    node=to,
                    sender=node,
                    message=message,
                    incarnation=incarnation,
                    serial=serial,
                )
            )
        deliver(*arguments)

    def apply_loss_faults(self, parcel: Parcel) -> bool:
        """Let the active faults drop a message between the sides. Return whether one has."""
        return bool(self.losing) and any(
            strikes(parcel.sender, parcel.message) for strikes in self.losing
        )

    def lose(self, parcel: Parcel, is_noticed: bool = True) -> None:
        """Drop a message. If ``is_noticed``, it uses up a serial, so the next one reveals it."""
        node, to, message, incarnation, serial, *_ = parcel
        world = self.world
        self.note_blocked(node, to)
        world.mark(node, "message_lost")
        world.emit(
            Lost(
                t=world.now,
                node=to,
                sender=node,
                message=message,
                incarnation=incarnation,
                serial=serial,
            )
        )
        if "R" in (node, to):
            if sends_again(world.profile):
                self._unsent.append(parcel)
        elif is_noticed and crosses_sides(node, to):
            channel = self._channel(node, to)
            channel.serial += 1
            is_covered = channel.has_gap and channel.awaits_ping
            if not is_covered or message == "Ping":
                channel.has_gap = True
                channel.awaits_ping = True
                world.after(world.profile.number("heartbeat_interval_s"), self._ping, node, to)

    def _channel(self, node: str, to: str) -> Channel:
        """Return the channel between the current process instances.

        Serials continue if only the receiver has restarted.
        """
        epochs = self.world.epochs
        epoch = epochs.get(engine_of(node), 0)
        receiver_epoch = epochs.get(engine_of(to), 0)
        channel = self.channels.get((node, to))
        if channel is None or channel.epoch != epoch:
            channel = Channel(epoch, receiver_epoch)
            self.channels[node, to] = channel
        elif channel.receiver_epoch != receiver_epoch:
            channel.receiver_epoch = receiver_epoch
            channel.serials = Serials(1)
            channel.awaits_ping = False  # It may have gone to the predecessor.
            if not self.world.topology.numbers_messages:
                channel.serial = 0
        return channel

    def _count(self, node: str, to: str) -> None:
        """Number an arriving message, and notify both ends if earlier ones are missing."""
        channel = self._channel(node, to)
        channel.serial += 1
        channel.has_gap = False
        missing = channel.serials.accept(node, channel.epoch, channel.serial, 1, self.world.now)
        if missing:
            self.send(to, node, "Missed", NOBODY, self.on_gap, node, to)
            self.on_gap(to, node)

    def _ping(self, node: str, to: str) -> None:
        """Send a heartbeat on a channel that has lost its last message."""
        channel = self.channels.get((node, to))
        world = self.world
        is_up = world.alive.get(engine_of(node), True) and world.alive.get(engine_of(to), True)
        if channel is None or not channel.has_gap:
            return
        if not is_up:
            channel.awaits_ping = False
        elif not self.is_severed(node, to):
            self.send(node, to, "Ping", NOBODY, _answer_ping)

    def restore(self, left: str, right: str) -> None:
        """End a partition. Ranks probe a peer as soon as its connection is back."""
        self.severed.remove((left, right))
        for node, to in sorted(self.channels):
            self._ping(node, to)
        self._send_again()

    def _send_again(self) -> None:
        """Resend the messages between router and engines that a partition dropped.

        Nothing else repairs them.
        """
        unsent = self._unsent
        self._unsent = []
        for parcel in sorted(unsent, key=lambda parcel: parcel.serial):
            node, to, message, incarnation, _, epoch, deliver, arguments = parcel
            if self.is_severed(node, to):
                self._unsent.append(parcel)
            elif self.world.epochs.get(engine_of(to), 0) == epoch:
                self.send(node, to, message, incarnation, deliver, *arguments)


def _is_among(links: list[tuple[str, str]], left: str, right: str) -> bool:
    return any(
        (covers(a, left) and covers(b, right)) or (covers(a, right) and covers(b, left))
        for a, b in links
    )


def _answer_ping() -> None:
    """No-op: the detectors work out the answers to heartbeats."""
