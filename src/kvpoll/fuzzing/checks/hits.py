"""What a cache has to load of a prompt that it has just been given. ``playing/hit_probe.py`` tests
that.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvpoll.fuzzing.case import Route, Side

MISSING: Final = "missing KV that it should have stored"
"""The rule of the contract (S10) that a cache breaks if it does not keep a promise."""


class Promise(NamedTuple):
    """Once a prompt of ``tokens`` has been served on ``stored_by``, ``side`` loads at least
    ``least`` of them.

    code: the connector's lookup. evicting: the lengths of the other prompts that push it out of the
    engine's own pool, where a flush would empty the cache too.
    """

    stored_by: Route
    side: Side
    tokens: int
    least: int
    code: str
    evicting: tuple[int, ...] = ()
