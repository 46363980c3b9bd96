"""Lets ``Metadata`` pass only between releases that work together (``releases.py``)."""

from __future__ import annotations

from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.hosting.first_contact import FirstContacts
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.releases import WRONG_VERSION, Releases, unlisted_receipts
from kvpoll.spec import RELEASE
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.messages import Metadata
from kvpoll.statemachine.ranks.rank import Rank


class ReleaseGate:
    """Checks the Metadata that decode sends, or that prefill receives, in the loop's thread.

    unanswered: where decode's first Metadata waits until prefill's release is known.
    """

    def __init__(self, rank: Rank, loop: Loop, unanswered: FirstContacts) -> None:
        self._rank = rank
        self._loop = loop
        self._unanswered = unanswered
        side = "decode" if isinstance(rank, Sender) else "prefill"
        self.releases = Releases(loop, side, self._learned)

    def may_send(self, peer: PeerInstance, message: Metadata) -> bool:
        """Return whether prefill may get these pages. If it is too old, the request fails."""
        destination = message.destination
        release = self.releases.of(peer)
        if release == RELEASE and destination.publication:
            return True
        if release is None:
            self._ask(peer)
            return False
        reason = self.releases.refusal(release)
        is_unnumbered = not destination.publication and bool(destination.pages)
        if reason is None and is_unnumbered and self._rank.tracks_attempts:
            reason = unlisted_receipts(release)
        if reason is not None:
            # The rank is in the middle of a step.
            self._loop.soon(self._rank.fail, destination.incarnation, WRONG_VERSION, reason)
        return reason is None

    def may_take(self, peer: PeerInstance, message: wire.Metadata) -> bool:
        """Return whether prefill may use these pages. If decode is too old, it gets a failure.

        Decode answers that with an abort, which fails prefill's request with the same cause.
        """
        release = self.releases.of(peer)
        if release == RELEASE:
            return True
        rank = self._rank
        assert isinstance(rank, Sender)
        # The Hello went to the same predecessor, and the rank only answers that it is gone.
        if message.incarnation.epoch != rank.epoch:
            return True
        if release is None:
            self._ask(peer)
            return False
        reason = self.releases.refusal(release)
        if reason is not None:
            theirs = message.owner._replace(epoch=peer.epoch)
            rank.decodes.fail(peer.name, theirs, f"{WRONG_VERSION}: {reason}")
        return reason is None

    def _ask(self, peer: PeerInstance) -> None:
        if not peer.is_replaced:
            self.releases.ask(peer)

    def _learned(self, peer: PeerInstance) -> None:
        """Send the Metadata that has waited, or have decode repeat what was dropped."""
        if peer in self._unanswered:
            self._unanswered.answered(peer)
        elif isinstance(self._rank, Sender):
            self._loop.plane.send(peer.address, peer.own_name, peer.epoch, wire.Missed(1))
        else:
            self._rank.restored(peer.name)
