"""Recognizes the messages that belong to one use of a room: one attempt of one decode replica."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvpoll.spec.vocabulary import Incarnation

REFUSED: Final = -1
"""The attempt of a use that is paired with none. The sender's table answers it as stale."""

USES_MAX: Final = 16
"""How many uses of one room are remembered."""


class Use(NamedTuple):
    """attempt: prefill's. theirs: decode's incarnation. nodes: the decode ranks that have sent a
    message for it.
    """

    attempt: int
    theirs: Incarnation
    nodes: tuple[str, ...]
    since_s: float


def replica_of(node: str) -> str:
    """The replica of a decode rank. For a TP group it omits the engine, which each rank may name
    differently.
    """
    replica, is_in_group, _ = node.partition("/tp")
    return replica.partition("/")[2] if is_in_group else replica


def is_same_replica(node: str, epoch: int, nodes: Sequence[str], their_epoch: int) -> bool:
    """Is a decode rank one of ``nodes``, or another rank of their TP group?

    Each position in a group belongs to one rank. A second one would get a Success for bytes that
    went elsewhere (S5).
    """
    if epoch != their_epoch or replica_of(node) != replica_of(nodes[0]):
        return False
    return all(
        other == node or other.partition("/")[2] != node.partition("/")[2] for other in nodes
    )


def find(uses: Sequence[Use], node: str, theirs: Incarnation) -> Use | None:
    """The use that a decode rank's message belongs to. Among several, one of an engine with the
    same name wins.
    """
    engine = node.partition("/")[0]
    return max(
        (
            use
            for use in uses
            if use.theirs == theirs and is_same_replica(node, theirs.epoch, use.nodes, theirs.epoch)
        ),
        key=lambda use: (
            node in use.nodes,
            engine in [each.partition("/")[0] for each in use.nodes],
            use.attempt,
        ),
        default=None,
    )


def joined(uses: Sequence[Use], use: Use, node: str) -> tuple[Use, ...]:
    """The uses, with another rank in one of them."""
    return tuple(
        [
            each._replace(nodes=tuple(sorted({*use.nodes, node}))) if each is use else each
            for each in uses
        ]
    )


def recent(uses: Sequence[Use], current: int, since_s: float) -> tuple[Use, ...]:
    """The use of the current attempt, and the latest others. Decode may reuse the numbers of older
    ones.
    """
    latest = uses[-USES_MAX:]
    return tuple(
        [
            use
            for use in uses
            if use.attempt == current or (use.since_s >= since_s and use in latest)
        ]
    )
