"""Fails the requests that a lost decode was waiting for, before it had memory for them.

Such a decode has published no pages, so prefill knows it only by its keep-alives. Without this,
prefill would keep the whole queue of a dead decode until ``bootstrap_timeout_s`` (L9).
"""

from __future__ import annotations

from functools import partial

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill.attempts import Attempts
from kvpoll.statemachine.ranks.messages import KeepAlive

Wait = tuple[tuple[int, ...], Incarnation]
"""The key of prefill's request, and the incarnation of the decode rank that waits for it."""


class LostWaiters:
    """Applies the loss of a decode rank to the requests that it was waiting for."""

    def __init__(self, attempts: Attempts) -> None:
        self.rank = attempts.rank
        self.decodes = attempts.decodes
        self.attempts = attempts

    def lose(self, fact: str, node: str, epoch: int | None) -> None:
        """Fail the requests that wait for nothing but this decode rank."""
        waits = sorted(
            (key, waiters[node])
            for key, waiters in self.decodes.waiters.items()
            if node in waiters and epoch in (None, waiters[node].epoch)
        )
        if waits:
            self._lose(fact, node, tuple(waits))

    def _lose(self, fact: str, node: str, waits: tuple[Wait, ...]) -> None:
        """End these waits: at once if the router, like SGLang's, answers only after prefill.

        A router that calls prefill first has that answer, and may give the KV to another replica.
        """
        host = self.rank.host
        if self.attempts.admits_first:
            host.later(host.profile.number("takeover_wait_s"), self._end_waits, fact, node, waits)
        else:
            self._end_waits(fact, node, waits)

    def _end_waits(self, fact: str, node: str, waits: tuple[Wait, ...]) -> None:
        if not self.rank.stopped:
            self.rank.timers.spread(partial(self._end_wait, fact, node), waits)

    def _end_wait(self, fact: str, node: str, wait: Wait) -> None:
        key, theirs = wait
        room = self.rank.rooms.get(key[0])
        if room is None or room.local.poll != "Bootstrapping":
            return
        own = room.incarnation
        if self.rank.key(own) != key or not self.decodes.is_waiting(own, node, theirs):
            return
        if self.decodes.has_one_replica(own):
            self.rank.deliver(fact, own)
        else:
            # The request now depends on the other replica alone, whose loss must end it.
            self.decodes.drop_replica(own, node, theirs)

    def opened(self, own: Incarnation) -> None:
        """Find out who has waited for a request that the engine has only now read.

        The request may be a retry for another decode, which gets ``reuse_wait_s`` to show up.
        """
        messages = self.attempts.unread.take(own.room)
        if messages:
            wait_s = self.rank.host.profile.number("reuse_wait_s")
            self.rank.host.later(wait_s, self._recall, own, messages)

    def _recall(self, own: Incarnation, messages: tuple[KeepAlive, ...]) -> None:
        """Handle early keep-alives as if the network had delayed them until now.

        Their senders are watched from then on, so the loss of one is found as usual.
        """
        rank = self.rank
        room = rank.rooms.get(own.room)
        if room is None or room.incarnation != own or room.local.poll != "Bootstrapping":
            return
        if self.decodes.have_found(own):
            return
        for message in messages:
            rank.receive(message)
            peer = rank.peers.find(message.node, message.sender.epoch)
            if peer is not None and peer.is_gone:
                self._lose("PeerSuspected", message.node, ((rank.key(own), message.sender),))
