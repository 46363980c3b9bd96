"""Chooses the prefill ranks to which decode sends a room's message again."""

from __future__ import annotations

from collections.abc import Sequence

from kvpoll.spec.trace import is_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.finder import PeerRank
from kvpoll.statemachine.ranks.messages import Destination, Metadata
from kvpoll.statemachine.ranks.rank import Rank, Repair, Trigger


def skipped(routes: Sequence[PeerRank], trigger: Trigger) -> int:
    """Return the mask of the ranks that a repair is not about."""
    if not isinstance(trigger, Repair):
        return 0
    return sum(1 << route.bit for route in routes if not is_of(route.node, trigger.peer))


def remind_dummies(
    rank: Rank, own: Incarnation, publication: int, routes: Sequence[PeerRank], skip: int
) -> None:
    """Repeat the metadata for the prefill ranks that write nothing, except those in ``skip``.

    Success needs no answer from them, so theirs may have been lost. Their group would then keep
    the KV.
    """
    for route in routes:
        if not route.dummy or skip & 1 << route.bit:
            continue
        if not rank.peers.confirm_quiet(route.node, route.epoch):
            destination = Destination(
                node=rank.node,
                incarnation=own,
                bit=rank.config.tp,
                pages=(),
                row=None,
                siblings=route.siblings,
                groups=rank.config.groups,
                publication=publication if rank.tracks_attempts else 0,
                writer_sizes=route.sizes if rank.tracks_attempts else None,
            )
            message = Metadata(addressed=route.addressed(own), destination=destination)
            rank.host.send(rank.node, route.node, message)
