"""Reports as bad input what a user's rows do to the ranks, if it leaves no run to check."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from kvpoll.sim.simulator.world import World
from kvpoll.spec.protocol import Profile
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.machine import IllegalFact

CALLS_AT_ONCE_MAX: Final = 500_000
"""More calls than this, scheduled while no time passes, are an endless loop."""


@contextlib.contextmanager
def blaming_rows(profile: Profile) -> Iterator[None]:
    """Turn an endless recursion, or an illegal fact that no rank handles, into BadInput.

    Without rows of a user, both are bugs of kvpoll and pass through.
    """
    try:
        yield
    except (RecursionError, IllegalFact) as error:
        places = _places_of_rows(profile)
        if not places:
            raise
        if isinstance(error, RecursionError):
            problem = "a fact causes itself without end; remove the action that repeats it"
        else:
            problem = f"a fact comes where no row allows it: {error}; add a row for it"
        raise BadInput(f"{', '.join(places)}: with these rows, {problem}") from error


def stop_endless_calls(world: World, profile: Profile) -> None:
    """Let a recursion through the event queue raise RecursionError too, instead of hanging.

    Only a user's rows can cause one, so other runs do not pay for the count.
    """
    if not _places_of_rows(profile):
        return
    schedule = world.after
    counted_s = world.now
    count = 0

    def after(delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        nonlocal counted_s, count
        count = count + 1 if world.now == counted_s else 1
        counted_s = world.now
        if count > CALLS_AT_ONCE_MAX:
            raise RecursionError("calls are scheduled endlessly while no time passes")
        schedule(delay_s, function, *arguments)

    world.after = after  # type: ignore[method-assign]


def _places_of_rows(profile: Profile) -> list[str]:
    """Return "file:line" of each role whose rows a user's defect changes."""
    own = [defect for defect in profile.defects if not defect.is_shipped]
    return [defect.places[role] for defect in own for role in defect.lines]
