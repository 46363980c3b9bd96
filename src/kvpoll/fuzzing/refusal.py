"""The error of a case that cannot run."""

from __future__ import annotations

from kvpoll.fuzzing.checks.sources import Raised
from kvpoll.spec.source import BadInput


class Refusal(BadInput):
    """A case cannot run. Its fields survive the way from a forked process to its parent.

    * reason: the message without the rank, so that a search counts all ranks' refusals together.
    * node: the rank that does not start, or "".
    * raised: the exception that has stopped that rank, if any.
    * is_gap: the fuzzer lacks a stand-in, so the tested code is not to blame.
    """

    def __init__(
        self, reason: str, node: str = "", raised: Raised | None = None, is_gap: bool = False
    ) -> None:
        super().__init__(f"{node} does not start: {reason}" if node else reason)
        self.reason = reason
        self.node = node
        self.raised = raised
        self.is_gap = is_gap

    def __reduce__(self) -> tuple[type[Refusal], tuple[str, str, Raised | None, bool]]:
        return Refusal, (self.reason, self.node, self.raised, self.is_gap)

    @staticmethod
    def of(error: BadInput) -> Refusal:
        """Return any error that has kept a case from running as a refusal."""
        return error if isinstance(error, Refusal) else Refusal(str(error))

    def with_note(self, note: str) -> Refusal:
        """Return this refusal with a remark in parentheses after its reason."""
        reason = f"{self.reason} ({note})"
        return Refusal(reason, node=self.node, raised=self.raised, is_gap=self.is_gap)
