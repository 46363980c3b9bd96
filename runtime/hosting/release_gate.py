"""Lets ``Metadata`` pass only between releases that work together (``releases.py``)."""

from __future__ import annotations

from typing import Final

from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.releases import (
    WRONG_VERSION,
    Releases,
    prefill_refusal,
    refusal,
    registered,
    tables_refusal,
)
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.messages import Abort, KeepAlive, Message, Metadata, Switch
from kvpoll.statemachine.ranks.rank import Rank

_OPENINGS: Final = (Metadata, KeepAlive)
"""Decode begins a request with one of these."""


class ReleaseGate:
    """Checks the Metadata that decode sends, or that prefill receives, in the loop's thread."""

    def __init__(self, rank: Rank, loop: Loop) -> None:
        self._rank = rank
        self._loop = loop
        self._profile = rank.host.profile
        self._release = wire.release(self._profile.own_tables)
        self._runs_the_same = wire.RUNS + self._release
        self.releases = Releases(loop, self._learned)

    def may_send(self, peer: PeerInstance, message: Message) -> bool:
        """Return whether a peer may get a message. A request fails if its peer is refused."""
        if type(message) is Switch:
            # A prefill of 0.10 would drop the descriptor in it, and later miss that.
            return wire.SWITCHES in peer.features
        # Other tables may end a request while it waits for memory, and hide the reason.
        if not isinstance(message, _OPENINGS) or self._runs_the_same in peer.features:
            return True
        reason = prefill_refusal(peer.features)
        if reason is not None and type(message) is KeepAlive:
            return True
        reason = reason or tables_refusal("prefill", registered(peer.features), self._profile)
        # The features of a rank that was replaced before its first answer are not kept.
        if reason is not None and not peer.is_replaced:
            # The rank is in the middle of a step.
            self._loop.soon(self._rank.fail, message.sender, WRONG_VERSION, reason)
        return reason is None

    def readable(self, peer: PeerInstance, abort: Abort) -> Abort:
        """Return the abort in a form that prefill can read. One that is refused got no pages."""
        is_served = prefill_refusal(peer.features) is None
        return abort if is_served else abort._replace(publication=0)

    def may_take(self, peer: PeerInstance, message: wire.Metadata) -> bool:
        """Return whether prefill may use these pages. If decode is too old, it gets a failure.

        Decode answers that with an abort, which fails prefill's request with the same cause.
        """
        release = self.releases.reported(peer.own_name, peer.epoch)
        if release == self._release:
            return True
        rank = self._rank
        assert isinstance(rank, Sender)
        # The Hello went to the same predecessor, and the rank only answers that it is gone.
        if message.incarnation.epoch != rank.epoch:
            return True
        if release is None:
            if not peer.is_replaced:
                self.releases.ask(peer)
            return False
        reason = refusal("decode", release) or tables_refusal("decode", release, self._profile)
        if reason is not None:
            theirs = message.owner._replace(epoch=peer.epoch)
            rank.decodes.fail(peer.name, theirs, f"{WRONG_VERSION}: {reason}")
        return reason is None

    def _learned(self, peer: PeerInstance) -> None:
        """Have decode repeat the Metadata that was dropped."""
        self._loop.plane.send(peer.address, peer.own_name, peer.epoch, wire.Missed(1))
