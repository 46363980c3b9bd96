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
from kvpoll.statemachine.states import Ending

OPEN: Final = Ending()


class EndingGuards:
    """Evaluates the table's guards for one request, as properties.

    Those of the other side are false.
    """

    __slots__ = ("own", "rank")

    def __init__(self, rank: Rank, own: Incarnation) -> None:
        self.rank = rank
        self.own = own

    @property
    def room(self) -> Room:
        """Return the room with the request's number. For a rejected request it is the holder's."""
        return self.rank.rooms.get(self.own.room) or Room(self.own, ABSENT)

    @property
    def searches_late(self) -> bool:
        """The profile notifies a peer that was not known when the request ended."""
        return decisions.searches_late(self.rank.host.profile)

    @property
    def peer_may_wait(self) -> bool:
        """The request has failed in a way that the other side may not know of."""
        return decisions.tells_failure(self.rank.host.profile, self.room.local)


class Endings(ABC):
    """Runs the ending machines of one rank.

    states: the state of each request that is not Open.
    """

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.states: dict[Incarnation, Ending] = {}

    def step(self, fact: str, own: Incarnation) -> None:
        """Apply a fact, and carry out the actions."""
        for action in self._take(fact, own):
            self._act(action, own)

    def step_requests(self, action: str, fact: str, own: Incarnation) -> bool:
        """Take a step, and return whether it requests ``action``.

        The caller carries that action out. All others are carried out here.
        """
        actions = self._take(fact, own)
        for other in actions:
            if other != action:
                self._act(other, own)
        return action in actions

    def _take(self, fact: str, own: Incarnation) -> list[str]:
        before = self.states.get(own, OPEN)
        after, actions = self.rank.host.machines.ending.decide(before, fact, self._guards(own))
        if after.state == "Open":
            self.states.pop(own, None)
        else:
            self.states[own] = after
        return [action for action, _ in actions]

    def forget(self, own: Incarnation) -> None:
        """Drop a request whose room is deleted, or belongs to a later attempt."""
        self.states.pop(own, None)

    @abstractmethod
    def _guards(self, own: Incarnation) -> EndingGuards:
        """Return this side's guards for a request."""

    @abstractmethod
    def _act(self, action: str, own: Incarnation) -> None:
        """Carry out an action."""
