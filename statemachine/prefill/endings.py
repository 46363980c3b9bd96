"""Prefill's part of ``spec/endings.toml``. It cannot look decode up, so it stays listed at the
bootstrap server.
"""

from __future__ import annotations

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.ranks.endings import Endings, Seen


class PrefillSeen(Seen):
    """One request on a prefill rank."""

    __slots__ = ("decodes",)

    def __init__(self, decodes: DecodeRanks, own: Incarnation) -> None:
        self.rank, self.own, self.decodes = decodes.rank, own, decodes

    @property
    def knows_peer(self) -> bool:
        """Has a decode rank sent a message about the request?"""
        return bool(self.decodes.instances(self.own))


class PrefillEndings(Endings):
    """The machines of one prefill rank."""

    def __init__(self, decodes: DecodeRanks) -> None:
        super().__init__(decodes.rank)
        self._decodes = decodes

    def _seen(self, own: Incarnation) -> Seen:
        return PrefillSeen(self._decodes, own)

    def _act(self, action: str, own: Incarnation) -> None:
        """No-op: the callers of ``orders`` carry out both of prefill's actions."""
