"""Derives how long prefill keeps a finished room from how long an operator lets decode wait."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvpoll.spec.protocol import REFERENCE, load

MARGIN_S: Final = 10
"""Prefill's tombstone outlasts decode's last message by this much."""

WAIT_MAX_S: Final = 900
"""A tombstone does not follow a longer ``waiting_timeout_s``.

Operators set a day to turn that timeout off, and prefill would keep a day of finished requests.
They keep the default, and get the warning of ``[limits.advised]``.
"""


def with_tombstone(numbers: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return an adapter's numbers, with a tombstone that outlasts decode's wait.

    numbers: all that the adapter sets. given: those of the operator, which win.
    """
    profile = load().profile(REFERENCE).with_values(numbers)
    waiting_s = profile.number("waiting_timeout_s")
    needed_s = waiting_s + profile.number("decode_tombstone_timeout_s") + MARGIN_S
    is_long_enough = needed_s <= profile.number("tombstone_timeout_s")
    if is_long_enough or "tombstone_timeout_s" in given or waiting_s > WAIT_MAX_S:
        return dict(numbers)
    return {**numbers, "tombstone_timeout_s": needed_s}
