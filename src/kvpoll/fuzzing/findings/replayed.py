"""The result of replaying one case."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kvpoll.fuzzing.findings.finding import Finding
from kvpoll.spec.conclusion import Conclusion


@dataclass(repr=False)
class Replayed(Finding):
    """A case that has run once more. It is true only if it was checked as before, and held.

    checked_before: the invariants that its saved file was checked with.
    """

    checked_before: Sequence[str] = ()

    @property
    def conclusion(self) -> Conclusion:
        """The verdict, and what is missing for one."""
        idle = []
        if not self.violations:
            idle = [
                f"your fault never fired: {kind}; it needs a library call that this code makes"
                for kind in self.unfired
            ]
        return Conclusion(bool(self.violations), list(self._unchecked()), idle)

    def _unchecked(self) -> Iterator[str]:
        names = [name for name in self.checked_before if name not in self.invariants]
        remedy = "replay it with the backend that it was found with"
        if "S7" in names:  # Only the real schedulers can break it.
            remedy = "add --schedulers to run it as it was found"
        if names:
            yield f"this run did not check {', '.join(names)}, unlike the saved one; {remedy}"

    def __bool__(self) -> bool:
        return bool(self.conclusion)
