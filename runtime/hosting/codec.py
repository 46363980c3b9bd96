"""Translates between a rank's messages and the control messages on the wire."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope, pack_pages, shortened, unpack_pages
from kvpoll.runtime.hosting.repeats import PEERS_MAX, Repeats
from kvpoll.runtime.hosting.writes import Reach, Writes
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.system.log_escaping import escaped
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import believes_in_attempts, sends_again
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.messages import (
    Abort,
    AbortAck,
    Destination,
    Goodbye,
    KeepAlive,
    KeepAliveAck,
    Leaving,
    Message,
    Metadata,
    Receipt,
    Status,
    Switch,
    SwitchAck,
    WriteGrant,
    WriteRequest,
)
from kvpoll.statemachine.ranks.rank import Rank

if TYPE_CHECKING:
    from kvpoll.runtime.hosting.live_watch import PresumedWrites

REASONS_MAX: Final = 4096

PACKED_PAGE_BYTES: Final = 4
TUPLE_PAGE_BYTES: Final = 40
"""One page number takes this many bytes in a packed list, and in a tuple."""

OfRank = (
    wire.Metadata
    | wire.Status
    | wire.Abort
    | wire.AbortAck
    | wire.KeepAlive
    | wire.KeepAliveAck
    | wire.WriteRequest
    | wire.WriteGrant
    | wire.Switch
    | wire.SwitchAck
    | wire.Leaving
    | wire.Goodbye
)
"""A rank receives these wire messages."""


def wire_types(kinds: Iterable[type[Message]]) -> frozenset[type[OfRank]]:
    """Return the wire types of these messages: those of the same names, and their variants."""
    types = set()
    for kind in kinds:
        plain = getattr(wire, kind.__name__)
        types.add(plain)
        types.update(plain.__subclasses__())
    return frozenset(types)


class FailureReasons:
    """Keeps the explanation of each room's failure.

    The rank knows only the cause. People and peers get "cause: reason".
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
        """Keep the first reason that is given for a room's failure. An empty one forgets it."""
        if not reason:
            self._reasons.pop(own.pair, None)
        elif own.pair not in self._reasons:
            put_newest(self._reasons, own.pair, reason, REASONS_MAX)


class Codec:
    """Encodes what one rank sends, and decodes what it receives, in the loop's thread.

    presumed: on a monitored decode rank, the writes that prefill may have in flight.
    """

    def __init__(
        self,
        rank: Rank,
        writes: Writes,
        write_guard: str,
        reasons: FailureReasons,
        presumed: PresumedWrites | None,
    ) -> None:
        self._rank = rank
        self._writes = writes
        self._transport = writes.transport
        self._can = writes.can
        self._layout = writes.pool.layout
        self._encoded_layout = self._layout.to_bytes()
        self._checks_writes = write_guard == "generations" or not self._transport.caps.one_sided
        self._reasons = reasons
        self._presumed = presumed
        self._descriptors = Repeats()
        self._layouts = Repeats()
        # An unknown digest counts as a lost message, so the profile must be able to repair one.
        profile = rank.host.profile
        self._sends_digests = sends_again(profile) and believes_in_attempts(profile)
        # The decode instances that have been told of an unknown digest, and owe the full value.
        self._reported: dict[tuple[OwnName, int], None] = {}

    def encode(self, peer: PeerInstance, message: Message) -> wire.Message:
        """Build the wire message."""
        if isinstance(message, Metadata):
            return self._encode_metadata(peer, message.addressed, message.destination)
        if isinstance(message, Status):
            cause = message.cause and shortened(message.cause)
            if message.receipt is not None:
                return wire.StatusWithReceipt(
                    message.addressed, message.bit, message.outcome, cause, *message.receipt
                )
            return wire.Status(
                incarnation=message.addressed,
                index=message.bit,
                outcome=message.outcome,
                cause=cause,
            )
        if isinstance(message, Abort):
            cause = message.cause and self._reasons.why(message.sender.pair, message.cause)
            fields = (message.addressed, message.bit, message.sender, cause)
            if message.publication:
                return wire.NumberedAbort(*fields, publication=message.publication)
            return wire.Abort(*fields)
        if isinstance(message, AbortAck) and message.name:
            ack = wire.DeclaredAbortAck(message.addressed, message.bit, message.name)
            return wire.as_command(ack)
        if isinstance(message, AbortAck):
            return wire.AbortAck(message.addressed, message.bit)
        if isinstance(message, Goodbye):
            return wire.Goodbye("closed")
        # The other messages are newer than the wire version, so they travel in a command.
        if isinstance(message, Switch):
            memory = self._shortened(peer, self._invite(peer, message.sender, message))
            return wire.as_command(
                wire.Switch(message.addressed, message.sender, message.generation, *memory)
            )
        return wire.as_command(self._hint(message))

    def _hint(
        self,
        message: KeepAlive | KeepAliveAck | WriteRequest | WriteGrant | SwitchAck | Leaving,
    ) -> wire.Hint:
        match message:
            case KeepAlive() if message.name:
                return wire.DeclaredKeepAlive(
                    message.addressed, message.sender, message.has_published, message.name
                )
            case KeepAliveAck() if message.name:
                return wire.DeclaredKeepAliveAck(message.addressed, message.name)
            case KeepAlive():
                if message.has_published:
                    return wire.PublishedKeepAlive(message.addressed, message.sender)
                return wire.KeepAlive(message.addressed, message.sender)
            case KeepAliveAck():
                return wire.KeepAliveAck(message.addressed)
            case WriteRequest():
                return wire.WriteRequest(message.addressed, message.sender)
            case WriteGrant():
                return wire.WriteGrant(message.addressed, message.sender)
            case SwitchAck():
                return wire.SwitchAck(message.addressed, message.generation)
            case Leaving():
                return wire.Leaving(message.addressed)

    def _encode_metadata(
        self, peer: PeerInstance, addressed: Incarnation, destination: Destination
    ) -> wire.Metadata:
        """Encode decode's pages, and give the peer access to them."""
        pages = pack_pages(destination.pages)
        descriptor = b""  # A rank that writes nothing needs no access.
        if destination.pages:
            descriptor = self._invite(peer, destination.incarnation, destination)
            if self._checks_writes:
                self._accept(destination)

        descriptor, layout = self._shortened(peer, descriptor)
        row = -1 if destination.row is None else destination.row
        owner = destination.incarnation
        fields = (addressed, destination.bit, destination.siblings, owner, pages, row)
        if destination.writer_sizes is not None:
            return wire.NumberedMetadata(
                *fields,
                descriptor,
                layout,
                destination.publication,
                destination.digest_bytes,
                destination.writer_sizes,
                destination.asks_first,
            )
        wire_type = wire.AskingMetadata if destination.asks_first else wire.Metadata
        return wire_type(*fields, descriptor, layout)

    def _shortened(self, peer: PeerInstance, descriptor: bytes) -> tuple[bytes, bytes]:
        """Return a descriptor and this rank's layout, each as a digest if the peer has it."""
        if not self._sends_digests:
            return descriptor, self._encoded_layout
        instance = (peer.own_name, peer.epoch)
        layout = self._layouts.shorten(instance, self._encoded_layout)
        return self._descriptors.shorten(instance, descriptor), layout

    def _accept(self, destination: Destination) -> None:
        """Let the transport fill a room's pages and its aux row, for the ranks that are invited.

        This is done for each of them, because any can be the first to get its Metadata.
        """
        own = destination.incarnation
        entry = self._rank.entries.get(own.pair)
        if entry is not None and entry.incarnation == own:
            self._transport.accept(own, Published(self._layout, destination.pages, entry.row))

    def _invite(self, peer: PeerInstance, own: Incarnation, way: Destination | Switch) -> bytes:
        """Let a prefill rank reach this one's transport. Returns the descriptor that it needs."""
        if way.is_read and self._can.reads is not None:
            return self._can.reads.invite_offers(peer.own_name, own, way.generation)
        if self._can.fence is not None:
            return self._can.fence.invite(peer.own_name, own, way.generation)
        return self._transport.invite(peer.own_name, own)

    def send_in_full(self, node: OwnName, epoch: int) -> None:
        """Send a peer the whole descriptor and layout again, because messages have been lost."""
        if self._rank.role == "receiver":
            self._drop((node, epoch))

    def forget(self, peer: PeerInstance) -> None:
        """Drop what is kept for a peer that is no longer watched."""
        # Prefill keeps the values of a decode rank that is only idle, which may still send digests.
        if peer.has_ended or self._rank.role == "receiver":
            self._drop((peer.own_name, peer.epoch))

    def _drop(self, instance: tuple[OwnName, int]) -> None:
        self._descriptors.forget(instance)
        self._layouts.forget(instance)

    def restore(
        self,
        envelope: Envelope,
        message: wire.Metadata | wire.Switch,
        report_loss: Callable[[Envelope], None],
    ) -> wire.Metadata | wire.Switch | None:
        """Return the message with its digests replaced by their values, or None if one is unknown.

        Only the first of a series of such messages is reported as lost.
        """
        # A message for a predecessor needs no values: the rank only answers that it is gone.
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

    def as_routed(self, names: tuple[str, ...], sender: str, message: Any) -> tuple[str, Any]:
        """Return the name under which a message's room knows its sender, and the message.

        An acknowledgement also gets that rank's index. It is not the sender's own if the request's
        server has reported false parallel sizes.
        """
        if isinstance(self._rank, Receiver):
            for route in self._rank.routes.get(self._rank.key(message.incarnation), ()):
                if route.node in names and isinstance(message, wire.AbortAck):
                    return route.node, replace(message, index=route.bit)
                if route.node in names:
                    return route.node, message
        return sender, message

    def deliver(self, node: str, envelope: Envelope, message: OfRank) -> None:
        """Decode a message of the peer ``node``, and pass it to the rank."""
        self._rank.receive(self._decode(node, envelope, message))

    def _decode(self, node: str, envelope: Envelope, message: OfRank) -> Message:
        epoch = envelope.epoch
        if isinstance(message, wire.Goodbye):
            return Goodbye(
                addressed=Incarnation(room=0, attempt=0, epoch=self._rank.epoch),
                node=node,
                sender_epoch=epoch,
            )
        addressed = message.incarnation
        match message:
            case wire.Metadata():
                return Metadata(addressed, self._destination(envelope, message))
            case wire.Status():
                if self._presumed is not None and message.outcome == "Success":
                    self._presumed.quiet(addressed, message.index)
                return _status(node, message)
            case wire.Abort():
                head, _, reason = (message.cause or "").partition(": ")
                cause = head if message.cause else None
                return Abort(
                    addressed=addressed,
                    bit=message.index,
                    node=node,
                    sender=_sender(message.owner, epoch),
                    cause=cause,
                    reason=reason,
                    publication=message.publication if type(message) is wire.NumberedAbort else 0,
                )
            case wire.AbortAck():
                if self._presumed is not None:
                    self._presumed.quiet(addressed, message.index, epoch)
                return AbortAck(addressed, message.index, node, epoch, getattr(message, "name", ""))
            case wire.DeclaredKeepAlive():
                sender = _sender(message.owner, epoch)
                return KeepAlive(addressed, node, sender, message.has_published, message.name)
            case wire.KeepAlive():
                return KeepAlive(
                    addressed=addressed,
                    node=node,
                    sender=_sender(message.owner, epoch),
                    has_published=type(message) is not wire.KeepAlive,
                )
            case wire.KeepAliveAck():
                return KeepAliveAck(addressed, node, getattr(message, "name", ""))
            case wire.WriteRequest():
                return WriteRequest(
                    addressed=addressed, node=node, sender=_sender(message.owner, epoch)
                )
            case wire.WriteGrant():
                return WriteGrant(
                    addressed=addressed, node=node, sender=_sender(message.owner, epoch)
                )
            case wire.Switch():
                sender = _sender(message.owner, epoch)
                memory = Reach(message.descriptor, message.layout, envelope.node, epoch)
                return Switch(addressed, node, sender, message.generation, memory)
            case wire.SwitchAck():
                return SwitchAck(addressed, node, message.generation)
            case wire.Leaving():
                return Leaving(addressed=addressed, node=node, sender_epoch=epoch)

    def _destination(self, envelope: Envelope, message: wire.Metadata) -> Destination:
        node, epoch = envelope.node, envelope.epoch
        groups = self._writes.groups_in(message.layout)
        # A list that is too long is refused later, and one page beyond the limit shows that.
        pages_max = self._writes.most_pages(groups) + 1
        pages = unpack_pages(message.pages[: PACKED_PAGE_BYTES * pages_max])
        sizes = self._writes.size_differences(message.layout)
        if sizes.ratios:
            pages = sizes.repeated(pages, pages_max)
        page_bytes = TUPLE_PAGE_BYTES if type(pages) is tuple else PACKED_PAGE_BYTES
        publication = digest_bytes = 0
        writer_sizes = None
        asks_first = type(message) is wire.AskingMetadata
        if type(message) is wire.NumberedMetadata:
            publication = message.publication
            digest_bytes = message.digest_bytes
            # Every tombstone keeps its destinations, so they share the usual value.
            own_sizes = self._rank.config.sizes
            writer_sizes = own_sizes if message.writer_sizes == own_sizes else message.writer_sizes
            asks_first = message.asks_first
        return Destination(
            node=node,
            incarnation=_sender(message.owner, epoch),
            bit=message.index,
            pages=pages,
            row=None if message.row < 0 else message.row,
            siblings=message.required,
            memory=Reach(message.descriptor, message.layout, node, epoch),
            nbytes=page_bytes * len(pages) + len(message.descriptor) + len(message.layout),
            asks_first=asks_first,
            groups=groups,
            publication=publication,
            digest_bytes=digest_bytes,
            writer_sizes=writer_sizes,
        )


def _status(node: str, message: wire.Status) -> Status:
    """Decode a status, whose text is "cause: reason"."""
    cause, _, reason = (message.cause or "").partition(": ")
    receipt = None
    if type(message) is wire.StatusWithReceipt:
        receipt = Receipt(message.publication, message.digest)
    return Status(
        message.incarnation, message.index, node, message.outcome, cause or None, receipt, reason
    )


def _sender(owner: Incarnation, epoch: int) -> Incarnation:
    """Return the sender's incarnation with the envelope's epoch, by which the sender is known."""
    return owner if owner.epoch == epoch else owner._replace(epoch=epoch)
