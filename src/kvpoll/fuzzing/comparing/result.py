"""The result of a comparison, and its verdict."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from kvpoll.fuzzing.case import Case, describe
from kvpoll.fuzzing.comparing.differences import Kind
from kvpoll.fuzzing.comparing.hunks import Hunk
from kvpoll.fuzzing.comparing.trees import Pair
from kvpoll.fuzzing.findings.finding import Finding
from kvpoll.spec.conclusion import Conclusion

Label = Literal["differs", "reached", "not reached"]

TITLES: dict[Kind, str] = {
    "new": "new violation",
    "gone": "violation gone",
    "refused": "support changed",
    "result": "result changed",
    "cause": "cause changed",
    "wait": "wait changed",
    "held": "release changed",
    "renamed": "taken as renamed",
}


@dataclass
class Difference:
    """Something that the two trees do differently.

    * kind: "new" or "gone" for a violation, and otherwise "refused", "result", "cause", "wait" or
      "held". "renamed" is a violation that both trees have, under different names.
    * what: the same in every case that shows it.
    * before: what the old tree does in ``case``.
    * after: what the new tree does.
    * cases: how many of the played cases show it.
    * found_cpu_s: the CPU time until the first of those, with both imports.
    * is_shrunk: False if the time ran out first.
    * finding: the run with its events, of the old tree if only that can show it.
    """

    kind: Kind
    what: str
    before: str
    after: str
    case: Case
    cases: int = 1
    found_cpu_s: float = 0.0
    is_shrunk: bool = False
    finding: Finding | None = field(default=None, repr=False)

    @property
    def title(self) -> str:
        """Its kind and ``what``, in words."""
        return f"{TITLES[self.kind]}: {self.what}"

    def __repr__(self) -> str:
        deployment, *steps = describe(self.case)
        lines = [self.title, f"  before: {self.before}", f"  after:  {self.after}"]
        lines += [f"  {deployment}"]
        lines += [f"  {number}. {step}" for number, step in enumerate(steps, 1)]
        return "\n".join(lines)


@dataclass
class LabelledHunk:
    """A hunk of a file that the target loads.

    * label: "differs" if it has run in a case that shows a difference.
    * statements_run: of ``hunk.statements``.
    * is_own: it is in the connector or the scheduler.
    """

    hunk: Hunk
    label: Label
    statements_run: int
    is_own: bool


@dataclass
class Comparison:
    """What ``compare`` has found. It is true only if the command would exit with status 0.

    * packages: the compared ones that the target loads, with their places in both trees.
    * differences: the most important first.
    * standing: the violations that both trees have shown in the same case.
    * unloaded: the changed files that the target never loaded.
    * cases: how many were played, of ``total``.
    * gaps: why the cases that were played do not suffice for a verdict.
    """

    old_title: str = ""
    new_title: str = ""
    packages: dict[str, Pair] = field(default_factory=dict)
    differences: list[Difference] = field(default_factory=list)
    hunks: list[LabelledHunk] = field(default_factory=list)
    standing: list[str] = field(default_factory=list)
    unloaded: list[str] = field(default_factory=list)
    cases: int = 0
    total: int = 0
    cpu_s: float = 0.0
    gaps: list[str] = field(default_factory=list)
    interrupted: bool = False

    @property
    def new_violations(self) -> list[Difference]:
        """The differences that fail the comparison."""
        return [difference for difference in self.differences if difference.kind == "new"]

    @property
    def conclusion(self) -> Conclusion:
        """The verdict, and what is missing for one."""
        undecided = list(self.gaps)
        if self.interrupted:
            undecided.append("the comparison was interrupted")
        # A change to a logger that every case reaches says nothing about one to the connector.
        decisive = [each for each in self.hunks if each.is_own] or self.hunks
        if decisive and all(each.label == "not reached" for each in decisive):
            where = "of the connector or scheduler " if decisive[0].is_own else ""
            undecided.append(
                f"no case has reached the changed code {where}(such as {decisive[0].hunk}); play "
                "more cases, give the flags that it needs with --flags, or --replay a case for it"
            )
        return Conclusion(is_broken=bool(self.new_violations), undecided=undecided)

    def __bool__(self) -> bool:
        return bool(self.conclusion)
