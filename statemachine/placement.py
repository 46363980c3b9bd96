"""Decides where decode looks for a request, and what a prefill DP rank does to be found there.

Decode takes the DP rank that the router has named, derives it from the room number, or asks the
bootstrap server. Prefill registers a request if decode will ask, and rejects it if decode will look
on another rank (sglang#22901). ``kvpoll prove`` runs these functions for any number of DP ranks.
"""

from __future__ import annotations

from typing import NamedTuple

from kvpoll.spec.protocol import Profile
from kvpoll.statemachine import decisions
from kvpoll.statemachine.ranks.client import RankConfig
from kvpoll.statemachine.words import Topology


class Conflict(NamedTuple):
    """States that a request runs on one DP rank, and that decode will look on another.

    is_named: the router has named the sought rank to both sides.
    """

    dp: int
    sought: int
    is_named: bool

    @property
    def cause(self) -> str:
        """Return the failure cause, with both ranks and the remedy."""
        remedy = "route by room or set dp_lookup = query"
        if self.is_named:
            remedy = "route it to the rank that it names"
        problem = f"runs on dp {self.dp}, decode will look on dp {self.sought}"
        return f"dp_conflict: {problem}; {remedy}"


def conflict(profile: Profile, config: RankConfig, room: int, named: int | None) -> Conflict | None:
    """On prefill: return why decode will not find a request on this rank, or None.

    named: the DP rank that the router has named to both sides, if it has.
    """
    dp_size = config.sizes.dp
    if dp_size <= 1 or not decisions.checks_dp_rank(profile):
        return None
    if named is None and decisions.must_register(profile, dp_size, config.follows_room):
        return None
    dp = decisions.known_rank(profile, config.dp, config.dp_attention)
    sought = room % dp_size if named is None else named
    if sought == dp:
        return None
    return Conflict(dp=dp, sought=sought, is_named=named is not None)


def listed_rank(profile: Profile, config: RankConfig) -> int | None:
    """On prefill: return the DP rank to register for a request, or None if decode will not ask."""
    if decisions.must_register(profile, config.sizes.dp, config.follows_room):
        return decisions.known_rank(profile, config.dp, config.dp_attention)
    return None


def topology(dp_size: int, follows_room: bool, room: int, named: int | None) -> Topology | None:
    """On decode: return the detail of ``TopologyLearned``, or None if the named rank is absent."""
    if named is None or dp_size <= 1:
        return dp_size, follows_room, room % dp_size
    if 0 <= named < dp_size:
        return dp_size, True, named
    return None
