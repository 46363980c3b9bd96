"""Translates between a rank's messages (a name and arguments) and the control messages on the wire."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope, Message, pack_pages, shortened, unpack_pages
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.writes import Reach, Writes
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Destination, PeerInstance
from kvpoll.statemachine.ranks.rank import Rank

if TYPE_CHECKING:
    from kvpoll.runtime.live_watch import PresumedWrites

REASONS_MAX: Final = 4096

OWNED: Final[dict[str, Any]] = {each.__name__: each for each in (wire.KeepAlive, wire.WriteRequest, wire.WriteGrant)}
"""The hints that carry the sender's own incarnation, by name."""


class FailureReasons:
    """The explanation of each room's failure. The rank knows only the cause; people and peers get "cause: reason"."""

    def __init__(self) -> None:
        self._reasons: dict[Pair, str] = {}

    def why(self, pair: Pair, cause: str) -> str:
        """Return "cause: reason", or just the cause if no reason is known."""
        reason = self._reasons.get(pair)
        return shortened(cause if reason is None else f"{cause}: {reason}")

    def explain(self, own: Incarnation, reason: str) -> None:
        """Keep the first reason given for a room's failure. "" forgets it, and a full table evicts the oldest."""
        if not reason:
            self._reasons.pop(own[:2], None)
        elif own.pair not in self._reasons:
            put_newest(self._reasons, own.pair, reason, REASONS_MAX)

    def cause_in(self, own: Incarnation, text: str | None) -> str | None:
        """Return the cause in a peer's "cause: reason", and keep the reason."""
        cause, _, reason = (text or "").partition(": ")
        if reason:
            self.explain(own, reason)
        return cause or None


class Codec:
    """Encodes what one rank sends, and decodes what it receives. Only for the loop's thread.

    features: what each prefill instance has registered, by (name, epoch). presumed: in monitored mode on decode, the
    writes that prefill may have in flight.
    """

    def __init__(
        self,
        rank: Rank,
        writes: Writes,
        write_guard: str,
        reasons: FailureReasons,
        features: Mapping[tuple[str, int], tuple[str, ...]],
        presumed: PresumedWrites | None,
    ) -> None:
        self._rank = rank
        self._writes = writes
        self._transport = writes.transport
        self._layout = writes.pool.layout
        self._encoded_layout = self._layout.to_bytes()
        self._has_generations = write_guard == "generations"
        self._reasons = reasons
        self._features = features
        self._presumed = presumed

    def encode(self, peer: PeerInstance, kind: str, incarnation: Incarnation, arguments: tuple[Any, ...]) -> Message:
        """Build the wire message. For Metadata, also let the transport accept that peer's writes."""
        if kind == "Metadata":
            (destination,) = arguments
            pages = pack_pages(destination.pages)
            generation = (destination.generation,) if self._has_generations else ()
            descriptor = b""  # a rank that gets no pages needs no access
            if destination.pages:
                descriptor = self._transport.invite(peer.own_name, destination.incarnation, *generation)
            if destination.row is not None and not self._transport.caps.one_sided:
                # The first rank that gets the page list fills the row; the others write to the same pages.
                allows = Published(self._layout, destination.pages, destination.row)
                self._transport.accept(destination.incarnation, allows)
            row = -1 if destination.row is None else destination.row
            position, own = (destination.bit, destination.siblings), destination.incarnation
            form = wire.AskingMetadata if destination.asks_first else wire.Metadata
            return form(incarnation, *position, own, pages, row, descriptor, self._encoded_layout)
        if kind == "Status":
            index, outcome, cause = arguments
            return wire.Status(incarnation, index, outcome, cause and shortened(cause))
        if kind == "Abort":
            index, _, own, cause = arguments
            return wire.Abort(incarnation, index, own, cause and self._reasons.why(own.pair, cause))
        if kind == "AbortAck":
            return wire.AbortAck(incarnation, arguments[0])
        if kind == "KeepAlive" and arguments[2] and wire.SEES_STALLS in self._features.get((peer.name, peer.epoch), ()):
            return wire.as_command(wire.PublishedKeepAlive(incarnation, arguments[1]))
        if kind in OWNED:
            return wire.as_command(OWNED[kind](incarnation, arguments[1]))
        if kind == "KeepAliveAck":
            return wire.as_command(wire.KeepAliveAck(incarnation))
        return wire.Goodbye("closed") if kind == "Goodbye" else wire.as_command(wire.Leaving(incarnation))

    def deliver(self, node: str, envelope: Envelope, kind: str, message: Any) -> None:
        """Unpack a message about a room, and pass it to the rank."""
        incarnation = message.incarnation
        if kind == "Metadata":
            # More pages than this rank has cannot be sent; one more is enough to see that.
            groups = self._writes.groups_in(message.layout)
            pages = unpack_pages(message.pages[: 4 * (self._writes.most_pages(groups) + 1)])
            memory = Reach(message.descriptor, message.layout, envelope.epoch)
            is_listed = type(pages) is tuple or groups or self._rank.config.groups
            nbytes = (40 if is_listed else 4) * len(pages) + len(message.descriptor) + len(message.layout)
            place = (message.index, pages, None if message.row < 0 else message.row, message.required)
            asks = type(message) is wire.AskingMetadata
            destination = Destination(node, _owner(message, envelope), *place, memory, nbytes, 0, asks, groups)
            self._rank.receive(kind, incarnation, destination)
        elif kind == "Status":
            if self._presumed is not None and message.outcome == "Success":
                self._presumed.quiet(incarnation, message.index)
            cause = message.cause and self._reasons.cause_in(incarnation, message.cause)
            self._rank.receive(kind, incarnation, message.index, message.outcome, cause)
        elif kind == "Abort":
            cause, _, reason = message.cause.partition(": ") if message.cause else (None, "", "")
            self._rank.receive(kind, incarnation, message.index, node, _owner(message, envelope), cause, reason)
        elif kind == "AbortAck":
            if self._presumed is not None:
                self._presumed.quiet(incarnation, message.index, envelope.epoch)
            self._rank.receive(kind, incarnation, message.index, envelope.epoch)
        elif kind == "KeepAlive":
            self._rank.receive(kind, incarnation, node, _owner(message, envelope), type(message) is not wire.KeepAlive)
        elif kind in OWNED:
            self._rank.receive(kind, incarnation, node, _owner(message, envelope))
        else:
            self._rank.receive(kind, incarnation)


def _owner(message: wire.Metadata | wire.Abort | wire.KeepAlive, envelope: Envelope) -> Incarnation:
    """The sender's own incarnation in a message. Its epoch is the envelope's, by which the sender is known."""
    return message.owner if message.owner[2] == envelope.epoch else message.owner._replace(epoch=envelope.epoch)
