"""Sends decode's keep-alives and takes their answers. Declared messages travel as these do."""

from __future__ import annotations

from collections.abc import Iterable
from typing import cast

from kvpoll.spec.declarations import REPLY, fact_of
from kvpoll.spec.trace import is_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.finder import PeerRank
from kvpoll.statemachine.ranks.endings import Endings
from kvpoll.statemachine.ranks.messages import Answer, KeepAlive, KeepAliveAck
from kvpoll.statemachine.ranks.rank import LIVE, Rank, Repair, Trigger


def send(
    rank: Rank, own: Incarnation, routes: Iterable[PeerRank], has_published: bool, name: str = ""
) -> None:
    """Send a keep-alive, or the declared message with this name, to these prefill ranks."""
    for route in routes:
        message = KeepAlive(route.addressed(own), rank.node, own, has_published, name)
        rank.host.send(rank.node, route.node, message)


def send_declared(rank: Rank, action: str, own: Incarnation, name: str, trigger: Trigger) -> None:
    """Action: send a declared message to the prefill ranks of a room, or answer one of them."""
    routes = _routes_of(rank, own)
    if action == REPLY:
        asker = trigger.node if isinstance(trigger, Answer) else None
        routes = [route for route in routes if route.node == asker]
    elif isinstance(trigger, Repair):
        routes = [route for route in routes if is_of(route.node, trigger.peer)]
    if routes:
        local = rank.rooms[own.room].local
        # Prefill takes a rank that has not published for one that waits for memory.
        waits = local.poll in LIVE and local.lease == "Unreserved"
        send(rank, own, routes, has_published=not waits, name=name)


def receive(rank: Rank, endings: Endings, own: Incarnation, message: KeepAliveAck) -> None:
    """Handle prefill's answer to a keep-alive, or a declared message that promises nothing."""
    if not message.name:
        # A group fails together, so one rank's answer is enough.
        endings.step("SidesMet", own)
        rank.deliver("KeepAliveReceived", own, trigger=message)
        return
    for route in _routes_of(rank, own):
        if route.node == message.node:
            rank.deliver(fact_of(message.name), own, route.bit, message)


def _routes_of(rank: Rank, own: Incarnation) -> list[PeerRank]:
    room = rank.rooms.get(own.room)
    if room is None or rank.key(room.incarnation) != rank.key(own):
        return []
    return cast(list[PeerRank], list(rank.others(room)))
