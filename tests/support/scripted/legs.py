"""A *leg* is one side of a request: what its engine does, and what that engine must observe.

    prefill_leg(abort_at_s=1, fails="aborted", by_s=1.1)    # P0 aborts after a second,
    decode_leg(fails="aborted", by_s=1.2)                   # and D0 learns it a little later.

Without arguments, a leg is admitted at 0 s and must succeed within 0.2 s.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

START_S = 5.0
"""The simulated time at which a script's time is 0. All ranks have registered by then."""

NEVER = float("inf")

FIRST_ROOM = 7_000_000
"""The bootstrap room of a leg with ``room=0``."""

SUCCEEDS = "ok"
ANY_RESULT = ".*"
NO_RESULT = ""
"""The result of a leg whose engine declines it, or dies."""


@dataclass(frozen=True, eq=False)
class Leg:
    """One side of a request. All times are seconds of the script.

    What the engine must observe:

    * ends: a regular expression for its result, which is ``SUCCEEDS`` or a failure cause.
    * after_s, by_s: the earliest and the latest time of that result.
    * free_by_s: when its pages must be free; by default, soon after the result.
    * reason: a regular expression for the explanation of its failure.

    Which request it is:

    * at_s: when the engine admits it.
    * prefill: the engine at which decode looks for it.
    * dp, named_dp: the DP rank that gets it, and the prefill DP rank that the router names.

    What the engine does:

    * declines: it declines the request with this cause, instead of admitting it.
    * wait_s: the time from "ready" until it has pages.
    * gap_s: the time between two chunks.
    * computes_s: prefill computes the prompt at once, in this time, before decode has the request.
    * device_s: the time until the device is done with pages that the rank was given. If it is
      negative, the device is done already, but the rank still has to ask.
    * event: reports that instead of ``device_s``, and may be shared by several requests.
    * device_fails: asking the device raises, once it is done.
    * on_success: decode's first call after a success: "commit", "release" or "abort".
    * hold_s: how long decode then generates.
    * abort_at_s: when the engine's last rank aborts the request.
    * releases: that rank releases it instead.
    * takes_held_pages: by mistake, decode publishes the pages of another request.
    """

    engine: str
    ends: str = SUCCEEDS
    after_s: float = 0.0
    by_s: float = 0.2
    free_by_s: float | None = None
    reason: str = ""

    at_s: float = 0.0
    room: int = 0
    attempt: int = 0
    prefill: str = "P0"
    dp: int = 0
    named_dp: int | None = None
    pages: int = 4

    declines: str = ""
    wait_s: float = 0.0
    gap_s: float = 0.0
    computes_s: float | None = None
    device_s: float = 0.0
    event: Callable[[], bool] | None = None
    device_fails: bool = False
    on_success: str = "commit"
    hold_s: float = 0.0
    abort_at_s: float | None = None
    releases: bool = False
    takes_held_pages: bool = False

    @property
    def pair(self):
        return FIRST_ROOM + self.room, self.attempt

    @property
    def rid(self):
        return f"{self.room}/{self.attempt}"

    @property
    def is_decode(self):
        return self.engine.startswith("D")


def leg_on(engine, *, fails=None, **fields):
    """Return a leg of any engine. ``fails`` is ``ends``, for a leg that must fail."""
    if fails is None:
        return Leg(engine, **fields)
    return Leg(engine, ends=fails, **fields)


def prefill_leg(engine="P0", **fields):
    return leg_on(engine, **fields)


def decode_leg(engine="D0", **fields):
    return leg_on(engine, **fields)


def both_legs(*, at_s, room=2, within_s=0.4, **fields):
    """Return two equal legs on P0 and D0.

    Their default room is not that of a single leg, since they are often a second request.
    """
    fields |= {"at_s": at_s, "by_s": at_s + within_s, "room": room}
    return [prefill_leg(**fields), decode_leg(**fields)]
