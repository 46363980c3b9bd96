"""Implements prefill's part of ``spec/endings.toml``.

Prefill cannot look decode up. So an ended request stays listed at the bootstrap server, where
decode can find it.
"""

from __future__ import annotations

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.ranks.endings import EndingGuards, Endings


class PrefillEndingGuards(EndingGuards):
    """Evaluates the table's guards for one request on a prefill rank."""

    __slots__ = ("decodes",)

    def __init__(self, decodes: DecodeRanks, own: Incarnation) -> None:
        self.rank = decodes.rank
        self.own = own
        self.decodes = decodes

    @property
    def knows_peer(self) -> bool:
        """A decode rank has sent a message about the request."""
        return bool(self.decodes.instances(self.own))


class PrefillEndings(Endings):
    """Runs the ending machines of one prefill rank."""

    def __init__(self, decodes: DecodeRanks) -> None:
        super().__init__(decodes.rank)
        self._decodes = decodes

    def _guards(self, own: Incarnation) -> EndingGuards:
        return PrefillEndingGuards(self._decodes, own)

    def _act(self, action: str, own: Incarnation) -> None:
        """No-op: the callers of ``step_requests`` carry out both of prefill's actions."""
