"""Runs ``spec/endings.toml``: who must still learn that a request has ended. Each side adds its
guards and actions.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import decisions
from kvpoll.statemachine.machine import ABSENT, Room
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.roles import Ending

OPEN: Final = Ending()


class Seen:
    """One request on one rank. The guards of the table are its properties; those of the other side
    are false.
    """

    __slots__ = ("own", "rank")

    def __init__(self, rank: Rank, own: Incarnation) -> None:
        self.rank, self.own = rank, own

    @property
    def room(self) -> Room:
        """The room with the request's number. For a rejected request it is the holder's."""
        return self.rank.rooms.get(self.own.room) or Room(self.own, ABSENT)

    @property
    def searches_late(self) -> bool:
        """Does the profile notify a peer that was not known when the request ended?"""
        return decisions.searches_late(self.rank.host.profile)

    @property
    def peer_may_wait(self) -> bool:
        """Has the request failed in a way that the other side may not know of?"""
        return decisions.tells_failure(self.rank.host.profile, self.room.local)


class Endings(ABC):
    """The machines of one rank. states: of the requests that are not Open."""

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.states: dict[Incarnation, Ending] = {}

    def step(self, fact: str, own: Incarnation) -> None:
        """Apply a fact, and carry out the actions."""
        for action in self._take(fact, own):
            self._act(action, own)

    def orders(self, action: str, fact: str, own: Incarnation) -> bool:
        """Apply a fact. Returns whether the table orders ``action``, which the caller
        carries out.
        """
        actions = self._take(fact, own)
        for other in actions:
            if other != action:
                self._act(other, own)
        return action in actions

    def _take(self, fact: str, own: Incarnation) -> list[str]:
        after, orders = self.rank.host.machines.ending.decide(
            self.states.get(own, OPEN), fact, self._seen(own)
        )
        if after.state == "Open":
            self.states.pop(own, None)
        else:
            self.states[own] = after
        return [action for action, _ in orders]

    def forget(self, own: Incarnation) -> None:
        """The room of a request is deleted, or belongs to a later attempt."""
        self.states.pop(own, None)

    @abstractmethod
    def _seen(self, own: Incarnation) -> Seen:
        """What the guards observe."""

    @abstractmethod
    def _act(self, action: str, own: Incarnation) -> None:
        """Carry out an action."""
