"""What a cache has to load of a prompt that it has just been given.

``playing/hit_probe.py`` tests that.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvpoll.fuzzing.case import Route, Side

MISSING: Final = "missing KV that it should have stored"
"""The rule of the contract (S10) that a cache breaks if it does not keep a promise."""


class Promise(NamedTuple):
    """After a prompt of ``tokens`` has been served, ``side`` loads at least ``least`` of them.

    * stored_by: the route on which the prompt is served first.
    * code: the connector's lookup, which is blamed for a miss.
    * evicting: the lengths of other prompts that push it out of the engine's pool. They are for a
      cache that a flush would empty too.
    """

    stored_by: Route
    side: Side
    tokens: int
    least: int
    code: str
    evicting: tuple[int, ...] = ()
