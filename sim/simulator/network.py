"""The simulated control plane: ordered channels with latency, on which messages can be lost,
repeated or held up.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.spec.trace import Delivered, Lost, Sent, covers, engine_of
from kvpoll.spec.vocabulary import NOBODY, Incarnation
from kvpoll.statemachine.decisions import sends_again
from kvpoll.statemachine.hosting.serials import Serials

SIDES: Final = ("PD", "DP")
"""The first letters of the two ends of a channel between prefill and decode. Only those channels
number messages.
"""


class Channel:
    """The numbering of the messages from one process of a rank to another rank.

    serial: the last one used. serials: what the receiver's process of ``receiver_epoch`` has seen.
    has_gap: a message was lost, and none has arrived since.
    """

    __slots__ = ("epoch", "has_gap", "receiver_epoch", "serial", "serials")

    def __init__(self, epoch: int, receiver_epoch: int) -> None:
        self.epoch, self.receiver_epoch = epoch, receiver_epoch
        self.serial = 0
        self.serials = Serials(1)
        self.has_gap = False


class Network:
    """Ordered channels between nodes, with latency, disconnects and partitions.

    A channel keeps order (TCP); nothing orders two channels. A severed channel loses what is in
    flight on it and what is sent into it. The next message that arrives reveals the loss
    (``statemachine/hosting/serials.py``), and both ends are notified (``on_gap``: the rank, and its peer).
    Heartbeats are sent only where they would reveal something.

    losing: functions that decide whether a message (sender, name) is lost. refusing: the severed
    links on which connections are refused, as by a dead process.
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
        self.channels: dict[tuple[str, str], Channel] = {}
        self.paused: list[str] = []
        self._kept: list[tuple[tuple[str, ...], Callable[..., None], tuple[Any, ...]]] = []
        self._last: dict[tuple[str, str], float] = {}
        self._unsent: list[tuple[Any, ...]] = []
        self._serial = 0
        self._jitter = world.random("latency")
        self._spread = world.topology.jitter
        self._copies = world.random("duplicates")

    def is_severed(self, left: str, right: str) -> bool:
        """Is there a partition between two nodes? Engines are named by prefix, "*" is everyone.

        Ranks of one engine share their fate: a broken link inside it is a crash, not a lost
        message.
        """
        if not self.severed or engine_of(left) == engine_of(right):
            return False
        return _is_among(self.severed, left, right)

    def is_refusing(self, left: str, right: str) -> bool:
        """Are connections between two nodes refused, although both may be alive?"""
        return bool(self.refusing) and _is_among(self.refusing, left, right)

    def is_silent(self, left: str, right: str) -> bool:
        """Whether a request between two live nodes would go unanswered, because of a partition or a
        pause.
        """
        return self.is_severed(left, right) or self._is_paused(left, right)

    def keeps_address(self, engine: str) -> bool:
        """True: an engine restarts at the same address."""
        return True

    def has_sent_all(self, engine: str) -> bool:
        """Is nothing in flight that the ranks of this engine have sent?"""
        is_kept = any(engine_of(nodes[0]) == engine for nodes, *_ in self._kept)
        return not is_kept and all(
            at < self.world.now for (node, _), at in self._last.items() if covers(engine, node)
        )

    def _is_paused(self, *nodes: str) -> bool:
        return any(covers(target, node) for target in self.paused for node in nodes)

    def keeps(self, nodes: tuple[str, ...], function: Callable[..., None], *arguments: Any) -> bool:
        """Is one of these nodes paused? Then the function is called when all of them have resumed.

        A paused process receives and sends nothing, and writes no bytes. Its timeouts keep running.
        """
        if self.paused and self._is_paused(*nodes):
            self._kept.append((nodes, function, arguments))
            return True
        return False

    def go_on(self, target: str) -> None:
        """A paused process resumes, and receives its pending messages in order."""
        self.paused.remove(target)
        kept, self._kept = self._kept, []
        for nodes, function, arguments in kept:
            if not self.keeps(nodes, function, *arguments):
                self.world.after(0.0, function, *arguments)

    def latency_s(self, node: str) -> float:
        """One draw of one-way latency to or from ``node``."""
        delay = self.world.topology.latency_s * (1.0 + self._spread * self._jitter.random())
        for prefix, extra_s, is_random in self.delays:
            if covers(prefix, node):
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
        """Send a control message; ``deliver(*arguments)`` is called when it arrives, if
        it arrives.
        """
        world = self.world
        self._serial += 1
        serial = self._serial
        if self._observers[Sent]:
            world.emit(Sent(world.now, node, to, message, incarnation, serial))
        delay_s = self._in_turn(node, to, self.latency_s(node))
        epoch = world.epochs.get(engine_of(to), 0)
        parcel = (node, to, message, incarnation, serial, epoch, deliver, arguments)
        world.after(delay_s, self._arrive, parcel)
        if (
            self.duplicating
            and engine_of(node) != engine_of(to)
            and "R" not in (node, to)  # the router uses HTTP, which duplicates nothing
            and any(
                covers(p, node) and self._copies.random() < share for p, share in self.duplicating
            )
        ):
            world.mark(node, "message_duplicated")
            # with a serial of its own, so that it reaches the rank
            world.after(delay_s, self._arrive, parcel)

    def _in_turn(self, node: str, to: str, latency_s: float) -> float:
        """The delay of a message, such that it does not overtake the previous one on its channel.

        SimPy orders by now + delay. If that sum is rounded down by its last bit, the message
        overtakes one that is due at the same time, so the delay is rounded up.
        """
        now, link = self.world.now, (node, to)
        last, due = self._last.get(link, 0.0), now + latency_s
        delay_s: float = (due if due > last else last) - now
        while (due := now + delay_s) < last:
            delay_s += math.ulp(last)
        self._last[link] = due
        return delay_s

    def _arrive(self, parcel: tuple[Any, ...]) -> None:
        node, to, message, incarnation, serial, epoch, deliver, arguments = parcel
        world = self.world
        is_severed, engine = self.severed and self.is_severed(node, to), engine_of(to)
        # it must not overtake those that the partition has dropped before
        is_resent = is_severed and node == "R"
        if self.paused and not is_resent and self.keeps((node, to), self._arrive, parcel):
            return
        if not is_severed and (
            not world.alive.get(engine, True) or world.epochs.get(engine, 0) != epoch
        ):
            world.emit(Lost(world.now, to, node, message, incarnation, serial))
            return
        is_numbered = to != "R" and node[0] + to[0] in SIDES
        if is_severed or (is_numbered and self.is_lost(parcel)):
            self.lose(parcel, bool(is_severed) or world.topology.numbers_messages)
            return
        if is_numbered:
            self._count(node, to)
        if self._observers[Delivered]:
            world.emit(Delivered(world.now, to, node, message, incarnation, serial))
        deliver(*arguments)

    def is_lost(self, parcel: tuple[Any, ...]) -> bool:
        """Whether a fault drops this message between prefill and decode."""
        return bool(self.losing) and any(strikes(parcel[0], parcel[2]) for strikes in self.losing)

    def lose(self, parcel: tuple[Any, ...], is_noticed: bool = True) -> None:
        """Drop a message. is_noticed: it has used up a serial, so the next message reveals the
        loss.
        """
        node, to, message, incarnation, serial = parcel[:5]
        world = self.world
        world.mark(node, "message_lost")
        world.emit(Lost(world.now, to, node, message, incarnation, serial))
        if "R" in (node, to):
            self._unsent += [parcel] * sends_again(world.profile)
        elif is_noticed and node[0] + to[0] in SIDES:
            channel = self._channel(node, to)
            channel.serial += 1
            if not channel.has_gap or message == "Ping":
                channel.has_gap = True
                world.after(world.profile.number("heartbeat_interval_s"), self._ping, node, to)

    def _channel(self, node: str, to: str) -> Channel:
        """The channel between the current process instances. Serials continue if only the receiver
        has restarted.
        """
        epochs = self.world.epochs
        epoch, receiver_epoch = epochs.get(engine_of(node), 0), epochs.get(engine_of(to), 0)
        channel = self.channels.get((node, to))
        if channel is None or channel.epoch != epoch:
            channel = self.channels[node, to] = Channel(epoch, receiver_epoch)
        elif channel.receiver_epoch != receiver_epoch:
            channel.receiver_epoch, channel.serials = receiver_epoch, Serials(1)
            channel.serial *= self.world.topology.numbers_messages
        return channel

    def _count(self, node: str, to: str) -> None:
        """A message arrives. If earlier ones are missing, its receiver reports that to its rank and
        to the sender.
        """
        channel = self._channel(node, to)
        channel.serial += 1
        channel.has_gap = False
        if channel.serials.accept(node, channel.epoch, channel.serial, 1, self.world.now):
            self.send(to, node, "Missed", NOBODY, self.on_gap, node, to)
            self.on_gap(to, node)

    def _ping(self, node: str, to: str) -> None:
        """Send a heartbeat on a channel that has lost its last message."""
        channel, world = self.channels.get((node, to)), self.world
        is_up = world.alive.get(engine_of(node), True) and world.alive.get(engine_of(to), True)
        if channel is not None and channel.has_gap and is_up and not self.is_severed(node, to):
            self.send(node, to, "Ping", NOBODY, _answer_ping)

    def restore(self, left: str, right: str) -> None:
        """A partition ends. Ranks probe a peer as soon as its connection is back."""
        self.severed.remove((left, right))
        for node, to in sorted(self.channels):
            self._ping(node, to)
        self._send_again()

    def _send_again(self) -> None:
        """Resend the messages between router and engines that a partition dropped. Nothing else
        repairs them.
        """
        unsent, self._unsent = self._unsent, []
        for parcel in sorted(unsent, key=lambda parcel: parcel[4]):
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
