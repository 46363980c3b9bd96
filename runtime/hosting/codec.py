"""Translates between a rank's messages and the control messages on the wire."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope, pack_pages, shortened, unpack_pages
from kvpoll.runtime.hosting.repeats import PEERS_MAX, Repeats
from kvpoll.runtime.hosting.writes import Reach, Writes
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.system.log_escaping import escaped
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import believes_in_attempts, sends_again
from kvpoll.statemachine.ranks.host import Destination, PeerInstance
from kvpoll.statemachine.ranks.messages import (
    Abort,
    AbortAck,
    Goodbye,
    KeepAlive,
    KeepAliveAck,
    Leaving,
    Message,
    Metadata,
    Status,
    WriteGrant,
    WriteRequest,
)
from kvpoll.statemachine.ranks.rank import Rank

if TYPE_CHECKING:
    from kvpoll.runtime.hosting.live_watch import PresumedWrites

REASONS_MAX: Final = 4096

OfRank = (
    wire.Metadata
    | wire.Status
    | wire.Abort
    | wire.AbortAck
    | wire.KeepAlive
    | wire.KeepAliveAck
    | wire.WriteRequest
    | wire.WriteGrant
    | wire.Leaving
    | wire.Goodbye
)
"""The wire messages that a rank receives."""


def wire_types(kinds: Iterable[type[Message]]) -> frozenset[type[OfRank]]:
    """The wire messages for these types: each has one of the same name, which may have variants."""
    plain = [getattr(wire, each.__name__) for each in kinds]
    return frozenset(variant for each in plain for variant in (each, *each.__subclasses__()))


class FailureReasons:
    """The explanation of each room's failure. The rank knows only the cause; people and peers get
    "cause: reason".
    """

    def __init__(self) -> None:
        self._reasons: dict[Pair, str] = {}

    def why(self, pair: Pair, cause: str) -> str:
        """Return "cause: reason", or just the cause if no reason is known."""
        reason = self._reasons.get(pair)
        text = shortened(cause if reason is None else f"{cause}: {reason}")
        # It may quote a client or a peer, and engines write it to loggers of their own.
        return shortened(escaped(text))

    def explain(self, own: Incarnation, reason: str) -> None:
        """Keep the first reason given for a room's failure. "" forgets it, and a full table evicts
        the oldest.
        """
        if not reason:
            self._reasons.pop(own.pair, None)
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

    features: what each prefill instance has registered, by (name, epoch). presumed: in monitored
    mode on decode, the writes that prefill may have in flight.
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
        self._transport, self._can = writes.transport, writes.can
        self._layout = writes.pool.layout
        self._encoded_layout = self._layout.to_bytes()
        self._has_generations = write_guard == "generations"
        self._reasons = reasons
        self._features = features
        self._presumed = presumed
        self._descriptors, self._layouts = Repeats(), Repeats()
        self._sends_digests = sends_again(rank.host.profile) and believes_in_attempts(
            rank.host.profile
        )
        self._reported: dict[tuple[str, int], None] = {}

    def encode(self, peer: PeerInstance, message: Message) -> wire.Message:
        """Build the wire message."""
        if isinstance(message, Metadata):
            return self._encode_metadata(peer, message.addressed, message.destination)
        if isinstance(message, Status):
            cause = message.cause and shortened(message.cause)
            return wire.Status(message.addressed, message.bit, message.outcome, cause)
        if isinstance(message, Abort):
            cause = message.cause and self._reasons.why(message.sender.pair, message.cause)
            return wire.Abort(message.addressed, message.bit, message.sender, cause)
        if isinstance(message, AbortAck):
            return wire.AbortAck(message.addressed, message.bit)
        return (
            wire.Goodbye("closed")
            if isinstance(message, Goodbye)
            else wire.as_command(self._hint(peer, message))
        )

    def _hint(
        self,
        peer: PeerInstance,
        message: KeepAlive | KeepAliveAck | WriteRequest | WriteGrant | Leaving,
    ) -> wire.Hint:
        match message:
            case KeepAlive():
                sees_stalls = wire.SEES_STALLS in self._features.get((peer.name, peer.epoch), ())
                form = (
                    wire.PublishedKeepAlive
                    if message.has_published and sees_stalls
                    else wire.KeepAlive
                )
                return form(message.addressed, message.sender)
            case KeepAliveAck():
                return wire.KeepAliveAck(message.addressed)
            case WriteRequest():
                return wire.WriteRequest(message.addressed, message.sender)
            case WriteGrant():
                return wire.WriteGrant(message.addressed, message.sender)
            case Leaving():
                return wire.Leaving(message.addressed)

    def _encode_metadata(
        self, peer: PeerInstance, addressed: Incarnation, destination: Destination
    ) -> wire.Metadata:
        """Also let the transport accept that peer's writes."""
        pages = pack_pages(destination.pages)
        invited = peer.own_name, destination.incarnation
        descriptor = b""  # a rank that gets no pages needs no access
        if destination.pages and destination.is_read and self._can.reads is not None:
            descriptor = self._can.reads.invite_offers(*invited, destination.generation)
        elif destination.pages and self._can.fence is not None:
            descriptor = self._can.fence.invite(*invited, destination.generation)
        elif destination.pages:
            descriptor = self._transport.invite(*invited)
        if destination.row is not None and (
            self._has_generations or not self._transport.caps.one_sided
        ):
            # The first rank that gets the page list fills the row; the others write to the same
            # pages.
            allows = Published(self._layout, destination.pages, destination.row)
            self._transport.accept(destination.incarnation, allows)
        row = -1 if destination.row is None else destination.row
        position, own = (destination.bit, destination.siblings), destination.incarnation
        form = wire.AskingMetadata if destination.asks_first else wire.Metadata
        layout, instance = self._encoded_layout, (peer.own_name, peer.epoch)
        if self._sends_digests and wire.TAKES_DIGESTS in self._features.get(
            (peer.name, peer.epoch), ()
        ):
            descriptor = self._descriptors.shorten(instance, descriptor)
            layout = self._layouts.shorten(instance, layout)
        return form(addressed, *position, own, pages, row, descriptor, layout)

    def send_in_full(self, node: str, epoch: int) -> None:
        """Messages to or from a peer were lost, so it may not know this rank's descriptor and
        layout.
        """
        if self._rank.role == "receiver":
            self._drop((node, epoch))

    def forget(self, peer: PeerInstance) -> None:
        """A peer is no longer watched. A decode rank that is only idle may still send digests."""
        if peer.has_ended or self._rank.role == "receiver":
            self._drop((peer.own_name, peer.epoch))

    def _drop(self, instance: tuple[str, int]) -> None:
        self._descriptors.forget(instance)
        self._layouts.forget(instance)

    def restore(
        self, envelope: Envelope, message: wire.Metadata, report_loss: Callable[[Envelope], None]
    ) -> wire.Metadata | None:
        """Replace the digests in a message. None if one is unknown; the first of a series of those
        is reported.
        """
        # the rank answers that its predecessor is gone
        if message.incarnation.epoch != self._rank.epoch:
            return message
        instance = envelope.node, envelope.epoch
        descriptor = self._descriptors.restore(instance, message.descriptor)
        layout = self._layouts.restore(instance, message.layout)
        if descriptor is not None and layout is not None:
            self._reported.pop(instance, None)
            return replace(message, descriptor=descriptor, layout=layout)
        if instance not in self._reported:
            put_newest(self._reported, instance, None, PEERS_MAX)
            report_loss(envelope)
        return None

    def deliver(self, node: str, envelope: Envelope, message: OfRank) -> None:
        """Decode a message of the peer ``node``, and pass it to the rank."""
        self._rank.receive(self._decode(node, envelope.epoch, message))

    def _decode(self, node: str, epoch: int, message: OfRank) -> Message:
        if isinstance(message, wire.Goodbye):
            return Goodbye(Incarnation(0, 0, self._rank.epoch), node, epoch)
        addressed = message.incarnation
        match message:
            case wire.Metadata():
                return Metadata(addressed, self._destination(node, epoch, message))
            case wire.Status():
                if self._presumed is not None and message.outcome == "Success":
                    self._presumed.quiet(addressed, message.index)
                cause = message.cause and self._reasons.cause_in(addressed, message.cause)
                return Status(addressed, message.index, message.outcome, cause)
            case wire.Abort():
                cause, _, reason = (
                    message.cause.partition(": ") if message.cause else (None, "", "")
                )
                return Abort(
                    addressed, message.index, node, _sender(message.owner, epoch), cause, reason
                )
            case wire.AbortAck():
                if self._presumed is not None:
                    self._presumed.quiet(addressed, message.index, epoch)
                return AbortAck(addressed, message.index, epoch)
            case wire.KeepAlive():
                return KeepAlive(
                    addressed,
                    node,
                    _sender(message.owner, epoch),
                    type(message) is not wire.KeepAlive,
                )
            case wire.KeepAliveAck():
                return KeepAliveAck(addressed)
            case wire.WriteRequest():
                return WriteRequest(addressed, node, _sender(message.owner, epoch))
            case wire.WriteGrant():
                return WriteGrant(addressed, node, _sender(message.owner, epoch))
            case wire.Leaving():
                return Leaving(addressed, node, epoch)

    def _destination(self, node: str, epoch: int, message: wire.Metadata) -> Destination:
        # More pages than this rank has cannot be sent; one more is enough to see that.
        groups = self._writes.groups_in(message.layout)
        pages = unpack_pages(message.pages[: 4 * (self._writes.most_pages(groups) + 1)])
        memory = Reach(message.descriptor, message.layout, epoch)
        nbytes = (
            (40 if type(pages) is tuple else 4) * len(pages)
            + len(message.descriptor)
            + len(message.layout)
        )
        place = (message.index, pages, None if message.row < 0 else message.row, message.required)
        asks = type(message) is wire.AskingMetadata
        return Destination(
            node, _sender(message.owner, epoch), *place, memory, nbytes, 0, asks, groups
        )


def _sender(owner: Incarnation, epoch: int) -> Incarnation:
    """The sender's own incarnation in a message. Its epoch is the envelope's, by which the sender
    is known.
    """
    return owner if owner.epoch == epoch else owner._replace(epoch=epoch)
