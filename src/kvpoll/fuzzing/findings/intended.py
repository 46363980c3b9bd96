"""The violations that an engine's source describes as deliberate.

They stay findings, because an operator meets their effects, but are listed apart from the bugs.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvpoll.fuzzing.findings.causes import FAILED, PAST_TIMEOUT, Cause


class Intended(NamedTuple):
    """One deliberate behaviour. The same symptom in other circumstances is a bug.

    * place: the table or function in the cause's key, or the function that logs the decision.
    * why: the engine's reason, for the report.
    * needs: the circumstance in which the engine means to act like this, if there is only one.
    """

    invariant: str
    place: str
    why: str
    needs: str | None = None

    def fits(self, cause: Cause) -> bool:
        """Return whether a cause is this behaviour."""
        if cause.invariant != self.invariant:
            return False
        if self.needs is not None and self.needs not in cause.needs:
            return False
        return any(self.place in key for key in (cause.symptom, *cause.logs))


INTENDED: Final = (
    Intended(
        invariant="S1",
        place="resolve_deferred_releases (disaggregation/decode.py)",
        why="SGLang's decode frees a failed request's pages after a timeout, even without an ack",
        needs=PAST_TIMEOUT,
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
    for behaviour in INTENDED:
        if behaviour.fits(cause):
            return behaviour.why
    return ""
