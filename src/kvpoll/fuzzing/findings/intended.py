"""The violations that an engine's source describes as deliberate.

They stay findings, because an operator meets their effects, but are listed apart from the bugs.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvpoll.fuzzing.findings.causes import FAILED, Cause


class Intended(NamedTuple):
    """One deliberate behaviour. The same symptom in other circumstances is a bug.

    * place: the table or function in the cause's key, or the function that logs the decision.
    * needs: the circumstance in which the engine means to act like this, if there is only one.
    """

    invariant: str
    place: str
    why: str
    needs: str | None = None

    def fits(self, cause: Cause) -> bool:
        """Return whether a cause is this behaviour."""
        has_place = any(self.place in name for name in (cause.symptom, *cause.logs))
        return (
            cause.invariant == self.invariant and has_place and self.needs in (None, *cause.needs)
        )


INTENDED: Final = (
    Intended(
        invariant="S1",
        place="resolve_deferred_releases (disaggregation/decode.py)",
        why="SGLang's decode frees a failed request's pages after a timeout, even without an ack",
        needs="fault past the timeout",
    ),
    Intended(
        invariant="R1",
        place="P: _deferred_ack_poisoned_rooms",
        why="SGLang remembers a room whose transfer may still write, until that room is used again",
        needs=FAILED,
    ),
    Intended(
        invariant="L6",
        place="_wait_sends_drained (disaggregation/prefill.py)",
        why="SGLang's prefill waits a limited time for a running transfer before it frees pages",
    ),
)


def intent_of(cause: Cause) -> str:
    """Return why the engine behaves like this on purpose, or "" if it is not known to."""
    return next((row.why for row in INTENDED if row.fits(cause)), "")
