"""The state of a transfer as hooks see it: equal to its name, and to the runtime's and SGLang's
number for it.
"""

from __future__ import annotations

from enum import StrEnum

from kvpoll.spec.vocabulary import POLL_NUMBERS


class KVPoll(StrEnum):
    """The result of the step ``poll``. States are ordered by their numbers, from Failed
    to Success.
    """

    Failed = "Failed"
    Bootstrapping = "Bootstrapping"
    WaitingForInput = "WaitingForInput"
    Transferring = "Transferring"
    Success = "Success"

    @classmethod
    def _missing_(cls, value: object) -> KVPoll | None:
        return next((each for each in cls if each == value), None)

    def __int__(self) -> int:
        return POLL_NUMBERS[self.value]

    def __hash__(self) -> int:
        return str.__hash__(self)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, int) and not isinstance(other, bool):
            return int(self) == other
        return str.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __lt__(self, other: object) -> bool:
        return int(self) < int(as_poll(other))

    def __gt__(self, other: object) -> bool:
        return as_poll(other) < self

    def __le__(self, other: object) -> bool:
        return not self > other

    def __ge__(self, other: object) -> bool:
        return not self < other


def as_poll(value: object) -> KVPoll:
    """The state with this name or number. Raises ValueError."""
    return KVPoll(value)  # type: ignore[arg-type]
