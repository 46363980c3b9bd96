"""Recognizes the messages that belong to one use of a room: one attempt of one decode replica."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.messages import Abort, Inquiry

REFUSED: Final = -1
"""A use that is paired with no attempt gets this number. The sender's table answers it as stale."""

USES_MAX: Final = 16
"""Most uses of one room to remember."""


class Use(NamedTuple):
    """Records one attempt of one decode replica at a room.

    attempt: prefill's attempt that it is paired with.
    theirs: decode's incarnation.
    nodes: the decode ranks that have sent a message for it.
    since_s: when it was paired.
    was_rejected: its replica was draining.
    """

    attempt: int
    theirs: Incarnation
    nodes: tuple[str, ...]
    since_s: float
    was_rejected: bool = False


def replica_of(node: str) -> str:
    """Return the name of a decode rank's replica.

    For a TP group it omits the engine, which each rank may name differently.
    """
    name = NodeName.parse(node)
    if not name.has_tp:
        return node
    return NodeName.parse(name.tp_group).position


def is_same_replica(node: str, epoch: int, nodes: Sequence[str], their_epoch: int) -> bool:
    """Return whether a decode rank is one of ``nodes``, or another rank of their TP group.

    Each position in a group belongs to one rank. A second one would get a Success for bytes that
    went elsewhere (S5).
    """
    if epoch != their_epoch or replica_of(node) != replica_of(nodes[0]):
        return False
    position = NodeName.parse(node).position
    return all(other == node or NodeName.parse(other).position != position for other in nodes)


def find(uses: Sequence[Use], node: str, theirs: Incarnation) -> Use | None:
    """Return the use that a decode rank's message belongs to, or None."""
    engine = NodeName.parse(node).engine

    def closeness(use: Use) -> tuple[bool, bool, int]:
        """Prefer the same rank, then the same engine name, then the latest attempt."""
        engines = [NodeName.parse(other).engine for other in use.nodes]
        return node in use.nodes, engine in engines, use.attempt

    candidates = [
        use
        for use in uses
        if use.theirs == theirs and is_same_replica(node, theirs.epoch, use.nodes, theirs.epoch)
    ]
    return max(candidates, key=closeness, default=None)


def of_message(uses: Sequence[Use], message: Inquiry) -> Use | None:
    """Return the use that a message belongs to, or None.

    Two TP groups with one epoch look alike. But a draining one sends only aborts, so any other
    message of an unknown rank comes from the group that takes its leg over.
    """
    if not isinstance(message, Abort):
        uses = [use for use in uses if not use.was_rejected or message.node in use.nodes]
    return find(uses, message.node, message.sender)


def joined(uses: Sequence[Use], use: Use, node: str) -> tuple[Use, ...]:
    """Return the uses, with another rank added to one of them."""
    extended = use._replace(nodes=tuple(sorted({*use.nodes, node})))
    return tuple([extended if other is use else other for other in uses])


def recent(uses: Sequence[Use], current: int, since_s: float) -> tuple[Use, ...]:
    """Keep the current attempt's use and the latest others. Decode may reuse older numbers."""
    latest = uses[-USES_MAX:]
    return tuple(
        [
            use
            for use in uses
            if use.attempt == current or (use.since_s >= since_s and use in latest)
        ]
    )
