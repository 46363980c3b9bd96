"""Moves a request's further writes to decode's new generation, so that a fence need not wait for
that request (``ranks/fence.py``).
"""

from __future__ import annotations

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill.aux_rows import AuxRows
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.ranks.messages import Switch, SwitchAck
from kvpoll.statemachine.ranks.rank import Rank


class Switches:
    """Applies each ``Switch`` on one prefill rank, and answers it once no earlier write runs.

    unanswered: the answers that wait for a room's writes, by decode rank.
    """

    def __init__(self, rank: Rank, decodes: DecodeRanks, rows: AuxRows) -> None:
        self.rank = rank
        self.decodes = decodes
        self.rows = rows
        self.unanswered: dict[Incarnation, dict[str, SwitchAck]] = {}

    def receive(self, own: Incarnation, message: Switch) -> None:
        """Post all further writes to this decode rank through the generation that it names."""
        known = self.decodes.destinations[self.rank.key(own)]
        for bit, destination in known.items():
            if destination.node == message.node and destination.generation < message.generation:
                known[bit] = destination._replace(
                    generation=message.generation, memory=message.memory
                )
                self.rows.redirect(own, known[bit])
        answer = SwitchAck(message.sender, self.rank.node, message.generation)
        self.unanswered.setdefault(own, {})[message.node] = answer
        self.answer_if_idle(own)

    def answer_if_idle(self, own: Incarnation) -> None:
        """Send a room's answers, unless closing the old generation could fail the request."""
        room = self.rank.rooms.get(own.room)
        # A write that waits for an aux row is not posted yet. The fence may be what frees that row.
        if (
            room is not None
            and room.incarnation == own
            and room.local.poll == "Transferring"
            and room.local.outstanding > self.rows.count_waiting(own)
        ):
            return
        for node, answer in sorted(self.unanswered.pop(own, {}).items()):
            self.rank.host.send(self.rank.node, node, answer)
